//! `cargo xtask release`: builds all that a tag publishes, and uploads it.
//!
//! The workflow in `.github/workflows` calls it. Without `--publish`, it prints the uploads instead.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::{arch, cmd, ebpf, setup};

/// Arguments of the command.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The tag, such as v1.2.3
    tag: String,
    /// The repository on GitHub. The image goes to `ghcr.io/OWNER/NAME`, and the chart to `ghcr.io/OWNER/charts`
    #[arg(long, value_name = "OWNER/NAME", default_value = "ossc/ossc")]
    repository: String,
    /// Upload; podman, helm and gh must be logged in
    #[arg(long)]
    publish: bool,
}

pub(crate) fn release(args: &Args) -> Result<()> {
    let (root, version) = (cmd::root(), env!("CARGO_PKG_VERSION"));
    let changelog = fs::read_to_string(root.join("CHANGELOG.md"))?;
    let notes = notes(&changelog, version, &args.tag)?;
    // Registries take only lower case.
    let name = args.repository.to_lowercase();
    let (owner, _) = name.split_once('/').context("--repository must be OWNER/NAME")?;
    cmd::require_root("release")?;
    arch::ALL[1..].iter().copied().try_for_each(setup::cross_compiler)?;
    setup::ebpf()?;
    ebpf::check()?;
    super::dist(&super::Args { install_test: false, again: false, sbom: false })?;

    // `dist` has emptied this folder, so the manifest list has no image of an earlier run.
    let out = root.join("target/dist");
    let command = |line: &str| {
        let mut command = Command::new("env");
        command.args(line.split_whitespace()).current_dir(&out);
        command
    };
    let (podman, image) =
        ("podman --root ./storage --storage-driver vfs", format!("ghcr.io/{name}:{version}"));
    for arch in arch::ALL.map(|arch| arch.debian) {
        let line =
            format!("{podman} build --platform linux/{arch} --manifest {image} {} --file", super::IMAGE);
        cmd::run(command(&line).arg(root.join("packaging/container/Dockerfile")))?;
    }
    fs::write(out.join("notes.md"), notes)?;
    let sums = fs::read_to_string(out.join("SHA256SUMS"))?;
    let files = Vec::from_iter(sums.split_whitespace().skip(1).step_by(2)).join(" ");
    // The release comes last, so that it announces nothing that has failed.
    for upload in [
        format!("{podman} manifest push --all {image} docker://{image}"),
        format!("helm push ossc-{version}.tgz oci://ghcr.io/{owner}/charts"),
        format!(
            "gh release create {} --repo {name} --verify-tag --notes-file notes.md SHA256SUMS {files}",
            args.tag
        ),
    ] {
        if args.publish {
            cmd::run(&mut command(&upload))?;
        } else {
            println!("release: --publish runs in target/dist: {upload}");
        }
    }
    Ok(())
}

/// The first section of the changelog, if it and the tag are those of this version.
fn notes<'a>(changelog: &'a str, version: &str, tag: &str) -> Result<&'a str> {
    ensure!(
        tag == format!("v{version}"),
        "the tag is {tag}, but Cargo.toml has the version {version}; tag v{version}"
    );
    let (heading, text) =
        changelog.split("\n## ").nth(1).and_then(|it| it.split_once('\n')).unwrap_or_default();
    ensure!(
        heading.split(' ').next() == Some(version),
        "the first section of CHANGELOG.md is `{heading}`; give it the version {version}"
    );
    Ok(text.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tag_version_and_changelog_must_agree() {
        let changelog = "# Changelog\n\n## 1.2.3 (2027-01-01)\n\n### New\n\n- a\n\n## 1.2.2\n\n- b\n";
        assert_eq!(notes(changelog, "1.2.3", "v1.2.3").unwrap(), "### New\n\n- a");
        assert!(notes(changelog, "1.2.3", "v1.2.4").is_err());
        assert!(notes(changelog, "1.2.2", "v1.2.2").is_err());
    }
}
