# Tests each change, and publishes a tag. The logic is in xtask, which needs root.
name: CI
on:
  pull_request:
  push:
    branches: [main]
    tags: ["v*"]
permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: sudo env -u SUDO_UID -u SUDO_GID -u SUDO_USER "PATH=$PATH" "RUSTUP_HOME=$HOME/.rustup" .ci/run

  release:
    if: github.ref_type == 'tag'
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Log in to the registry
        run: |
          sudo podman login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          sudo helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
      - run: >-
          sudo --preserve-env=GH_TOKEN env "PATH=$PATH" "RUSTUP_HOME=$HOME/.rustup"
          cargo xtask release "$GITHUB_REF_NAME" --repository "$GITHUB_REPOSITORY" --publish
