//! `cargo xtask dist`: builds the packages that users install.
//!
//! They are in target/dist, for this machine's architecture, and for the other one if its compiler is installed (`arch`).
//! The release agent, its manual pages, completions, units, a sample configuration and documents are copied into one
//! directory tree (`tree`). The tools of the distributions build a .deb, an .rpm and a .tar.gz from it (`pack`). The
//! files of the container image are there, too.
//!
//! The packages are reproducible: the same commit, path and toolchain give the same bytes, and `--again` checks this.
//! All files have the time of the commit and belong to root. In another folder the program has the same code, but the
//! names of some functions end in another number (`.llvm.N`). `--try` tests the packages on a new Debian with a real
//! systemd (`install_test`).

mod install_test;
mod notices;
mod pack;
pub(crate) mod release;
mod reproducible;
mod tree;
mod wheel;

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::Value;

use crate::arch::Arch;
use crate::{build, cmd, setup};

/// Arguments of the command.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Also install, start, upgrade and remove the packages on a new Debian in a container, while programs read (root)
    #[arg(long = "try")]
    install_test: bool,
    /// Also build the packages a second time from scratch, and compare the bytes; takes some minutes
    #[arg(long)]
    again: bool,
    /// Also write a list of all components of the agent (CycloneDX); compiles cargo-cyclonedx the first time
    #[arg(long)]
    sbom: bool,
}

/// Folder for the build context of packaging/container/Dockerfile.
const IMAGE: &str = "image";

/// Version and time of the packages.
#[derive(Debug)]
struct Release {
    version: String,
    /// Time of all files, in seconds since 1970.
    epoch: String,
}

/// Builds the packages, and runs the selected tests.
pub(crate) fn dist(args: &Args) -> Result<()> {
    if args.install_test {
        cmd::require_root("dist --try")?;
    }
    setup::packers()?;
    let release = Release { version: env!("CARGO_PKG_VERSION").to_owned(), epoch: epoch()? };
    let out = cmd::root().join("target/dist");
    let programs = programs()?;
    let packages = packages(&release, &programs, &out)?;
    if args.sbom {
        sbom(&release, &out)?;
    }
    for package in &packages {
        println!("dist: {}", package.display());
    }
    if args.again {
        reproducible::compare(&release, &packages)?;
    }
    if args.install_test { install_test::test_packages(&release, &programs, &packages) } else { Ok(()) }
}

/// Builds the agent for all available architectures, first for that of this machine.
fn programs() -> Result<Vec<(Arch, PathBuf)>> {
    Arch::available().into_iter().map(|arch| Ok((arch, build::portable(&cmd::root(), arch)?))).collect()
}

/// Builds all packages of a release with these programs, in a directory that is emptied first. Those of the first program
/// come first.
fn packages(release: &Release, programs: &[(Arch, PathBuf)], out: &Path) -> Result<Vec<PathBuf>> {
    if out.exists() {
        fs::remove_dir_all(out).with_context(|| format!("cannot empty {}", out.display()))?;
    }
    fs::create_dir_all(out).with_context(|| format!("cannot create {}", out.display()))?;
    let mut packages = Vec::new();
    for (arch, program) in programs {
        let scratch =
            tempfile::tempdir().context("cannot create a directory for the files of the packages")?;
        let tree = scratch.path().join("tree");
        // This machine may not be able to run the other programs.
        let own = programs.first().map_or(program, |(_, own)| own);
        tree::lay_out(*arch, program, own, &tree)?;
        tree::lay_out_image(&tree, &out.join(IMAGE).join(arch.debian))?;
        packages.extend([
            pack::deb(release, *arch, &tree, scratch.path(), out)?,
            pack::rpm(release, *arch, &tree, scratch.path(), out)?,
            pack::tarball(release, *arch, &tree, scratch.path(), out)?,
            wheel::wheel(release, *arch, &tree, out)?,
        ]);
    }
    packages.push(pack::chart(release, out)?);
    let names: Vec<_> = packages.iter().filter_map(|package| package.file_name()).collect();
    let sums = cmd::output(Command::new("sha256sum").args(names).current_dir(out))?;
    fs::write(out.join("SHA256SUMS"), sums).context("cannot write SHA256SUMS")?;
    Ok(packages)
}

/// Time of the commit, or SOURCE_DATE_EPOCH if it is set (https://reproducible-builds.org/specs).
fn epoch() -> Result<String> {
    if let Ok(epoch) = env::var("SOURCE_DATE_EPOCH") {
        return Ok(epoch);
    }
    let mut git = Command::new("git");
    let time = cmd::output(git.args(["log", "-1", "--format=%ct"]).current_dir(cmd::root()));
    Ok(time.context("cannot read the time of the commit; set SOURCE_DATE_EPOCH")?.trim().to_owned())
}

/// Writes the list of components. It contains neither times nor paths, so it is reproducible.
fn sbom(release: &Release, out: &Path) -> Result<()> {
    let tool = setup::cargo_tool("cargo-cyclonedx", "0.5.9")?;
    let manifest = cmd::root().join("ossc-agent/Cargo.toml");
    let mut command = Command::new(tool);
    command.env("SOURCE_DATE_EPOCH", &release.epoch).args([
        "cyclonedx",
        "--format=json",
        "--spec-version=1.5",
        "--quiet",
        "--override-filename=ossc-sbom",
    ]);
    cmd::run(command.arg("--manifest-path").arg(&manifest).current_dir(cmd::root()))?;
    // The tool always writes its files beside the manifests of all workspace members.
    let metadata = cmd::output(&mut cmd::cargo(&["metadata", "--no-deps", "--format-version=1"]))?;
    let metadata: Value =
        serde_json::from_str(&metadata).context("cannot parse the output of cargo metadata")?;
    let list = fs::read_to_string(manifest.with_file_name("ossc-sbom.json"));
    let members = metadata["packages"].as_array().into_iter().flatten();
    for manifest in members.filter_map(|package| package["manifest_path"].as_str()) {
        fs::remove_file(Path::new(manifest).with_file_name("ossc-sbom.json")).ok();
    }
    let list = list.context("cannot read the list of components")?;
    let list = list.replace(&format!("{}/", cmd::root().display()), "/");
    fs::write(out.join("ossc-sbom.json"), list).context("cannot write the list of components")
}

/// Prints the result of a test step.
fn report_step(result: &str) {
    println!("dist: {result}");
}
