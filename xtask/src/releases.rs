//! The released versions, and how to get their programs from the history of the repository.
//!
//! `cargo xtask kubernetes` upgrades from them, and `cargo xtask record` records what they store.

use std::fs;
use std::path::{self, Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::{build, cmd, setup, test, toolchain};

/// All releases, the oldest first. 0.0.0 stands for the first one, which the changelog names by its date.
pub(crate) const RELEASES: [Release; 8] = [
    Release { version: "0.0.0", commit: "64d91d7" },
    Release { version: "0.1.0", commit: "d038c667" },
    Release { version: "0.2.0", commit: "5091a1dd" },
    Release { version: "0.3.0", commit: "798d18f1" },
    Release { version: "0.4.0", commit: "66ec6533" },
    Release { version: "0.5.0", commit: "3d6ce203" },
    Release { version: "0.6.0", commit: "b9aafe05" },
    Release { version: "0.7.0", commit: "1b8fd236" },
];

/// A released version.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Release {
    pub(crate) version: &'static str,
    pub(crate) commit: &'static str,
}

/// Arguments of `cargo xtask record`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The version of the release, such as 0.7.0
    version: String,
    /// Use this agent of the release, instead of building one from the history of the repository
    #[arg(long, value_name = "PATH")]
    agent: Option<PathBuf>,
}

/// `cargo xtask record`: writes the image of what a release stores, and opens it with today's program.
pub(crate) fn record(args: &Args) -> Result<()> {
    let release = find(&args.version).context("no such release")?;
    cmd::require_root("record")?;
    setup::tests()?;

    let recorded_agent = match &args.agent {
        Some(agent) => path::absolute(agent).context("invalid --agent")?,
        None => release.agent()?,
    };
    build::build()?;

    let mut nextest = test::nextest("all", &cmd::root().join("target/release/ossc-agent"))?;
    nextest.env("OSSC_TEST_RECORDED_VERSION", release.version);
    nextest.env("OSSC_TEST_RECORDED_AGENT", recorded_agent);
    cmd::run(nextest.args(["--test=main", "--no-capture", "updates::releases::a_new_recording_opens_slow"]))
}

/// Finds a release by its version. The error lists all versions.
pub(crate) fn find(version: &str) -> Result<Release> {
    RELEASES.into_iter().find(|release| release.version == version).with_context(|| {
        format!("`{version}` is none of {}", RELEASES.map(|release| release.version).join(", "))
    })
}

impl Release {
    /// Builds the debug agent of this release, unless the cache folder has it.
    pub(crate) fn agent(self) -> Result<PathBuf> {
        let agent = toolchain::tools_dir().join(format!("ossc-agent-{}", self.commit));
        if agent.is_file() {
            return Ok(agent);
        }

        // Outside of this workspace, whose settings do not apply to that build.
        let sources =
            tempfile::tempdir_in(toolchain::tools_dir()).context("cannot create a folder for sources")?;
        self.extract(sources.path())?;

        let mut cargo = cmd::cargo(&["build", "--locked", "--package=ossc-agent", "--target-dir=target"]);
        cmd::run(cargo.current_dir(sources.path()))?;

        fs::rename(sources.path().join("target/debug/ossc-agent"), &agent)
            .with_context(|| format!("cannot create {}", agent.display()))?;
        Ok(agent)
    }

    /// Writes this release's tree into `destination`.
    fn extract(self, destination: &Path) -> Result<()> {
        let archive = destination.join("sources.tar");

        let mut git = Command::new("git");
        git.args(["archive", "--output"]).arg(&archive).arg(self.commit).current_dir(cmd::root());
        cmd::run_quietly(&mut git)
            .context("the tests need the whole history: run `git fetch --unshallow`")?;

        cmd::run_quietly(Command::new("tar").arg("-xf").arg(&archive).current_dir(destination))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_release_has_an_image_of_what_it_stores() {
        for Release { version, .. } in RELEASES {
            let image = cmd::root().join(format!("tests/e2e/tests/updates/releases/{version}.ext4.zst"));
            assert!(image.is_file(), "run `cargo xtask record {version}`");
        }
    }
}
