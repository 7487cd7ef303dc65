//! `cargo xtask build`: compiles the release agent to target/release/ossc-agent. Other commands build their programs
//! here, too. [`portable`] builds the agent for the packages, which runs on any Linux for its architecture.

use std::env;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::arch::Arch;
use crate::cmd;

/// Builds these programs and the end-to-end tests in the debug profile. Without a test, cargo would select other features
/// of the dependencies than for [`tests`], and compile everything above them a second time.
pub fn debug(programs: &[&str]) -> Result<()> {
    let programs = programs.iter().flat_map(|program| ["--bin", program]);
    cmd::run(cmd::cargo(&["build", "--test=main"]).args(WORKSPACE_PACKAGES).args(programs))
}

/// Builds the programs of the demo in the debug profile. The test server is not optimised, which saves a quarter of a
/// minute: unlike the tests, the demo sends only some megabytes.
pub(crate) fn demo() -> Result<()> {
    let unoptimised = "profile.dev.package.oss-server.opt-level=0";
    let programs = ["--bin=ossc-agent", "--bin=oss-server", "--config", unoptimised];
    cmd::run(cmd::cargo(&["build"]).args(WORKSPACE_PACKAGES).args(programs))
}

/// Packages of each debug build. With fewer packages, cargo would select other features of the dependencies and compile
/// them again.
pub(crate) const WORKSPACE_PACKAGES: [&str; 2] = ["--workspace", "--exclude=ossc-ebpf"];

/// Builds the tests and the programs that they run, in the debug profile.
pub(crate) fn tests() -> Result<()> {
    cmd::run(cmd::cargo(&["test", "--no-run", "--tests"]).args(WORKSPACE_PACKAGES))
}

/// Builds the release agent.
pub fn build() -> Result<()> {
    cmd::run(&mut cmd::cargo(&["build", "--release", "--package=ossc-agent"]))
}

/// Builds the agent from the sources in `root`, with the C library linked statically and without paths of this machine.
/// Returns the path of the program.
pub(crate) fn portable(root: &Path, arch: Arch) -> Result<PathBuf> {
    let home = || env::home_dir().map(|home| home.join(".cargo"));
    let crates = env::var_os("CARGO_HOME").map(PathBuf::from).or_else(home);
    let crates = crates.context("no CARGO_HOME and no HOME")?;
    // Only for dependencies: the paths of the workspace's own sources are relative.
    let renamed = format!("--remap-path-prefix={}=/cargo", crates.display());
    // Separated by this character, because paths may contain spaces.
    let flags = ["-Ctarget-feature=+crt-static", &renamed].join("\x1f");
    let target = root.join("target");
    let mut command = cmd::cargo(&["build", "--release", "--package=ossc-agent", "--locked"]);
    // Without a target, cargo would apply the flags to build scripts and macros, too.
    arch.select(&mut command);
    command.arg("--target-dir").arg(&target).env("CARGO_ENCODED_RUSTFLAGS", flags);
    // Packages have no debug information.
    command.env("CARGO_PROFILE_RELEASE_DEBUG", "0");
    cmd::run(command.current_dir(root))?;
    Ok(portable_folder(root, arch).join("release/ossc-agent"))
}

/// Target directory of programs for this architecture, if it was selected.
pub(crate) fn portable_folder(root: &Path, arch: Arch) -> PathBuf {
    root.join("target").join(arch.target())
}
