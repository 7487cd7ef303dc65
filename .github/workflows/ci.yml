# Tests each change, runs the long tests each night, and publishes a tag. The logic is in xtask, which needs root.
name: CI
on:
  pull_request:
  push:
    branches: [main]
    tags: ["v*"]
  schedule:
    - cron: "17 2 * * *"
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
      - run: .github/prepare
      - run: sudo env -u SUDO_UID -u SUDO_GID -u SUDO_USER "PATH=$PATH" "RUSTUP_HOME=$HOME/.rustup" .ci/run

  test-all:
    if: github.event_name == 'schedule' || github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    # The most that a hosted runner allows.
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: .github/prepare
      - name: Install micromamba, which installs other S3 servers
        run: |
          "$CONDA/bin/conda" create --yes --prefix "$RUNNER_TEMP/mamba" --override-channels --channel conda-forge micromamba
          sudo install "$RUNNER_TEMP/mamba/bin/micromamba" /usr/local/bin
      - run: sudo env -u SUDO_UID -u SUDO_GID -u SUDO_USER "PATH=$PATH" "RUSTUP_HOME=$HOME/.rustup" cargo xtask test --all

  release:
    if: github.ref_type == 'tag'
    needs: [test, test-all]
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
      - run: .github/prepare
      - name: Log in to the registry
        run: |
          sudo podman login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          sudo helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
      - run: >-
          sudo --preserve-env=GH_TOKEN env "PATH=$PATH" "RUSTUP_HOME=$HOME/.rustup"
          cargo xtask release "$GITHUB_REF_NAME" --repository "$GITHUB_REPOSITORY" --publish
