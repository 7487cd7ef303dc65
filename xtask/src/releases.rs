//! The released versions, and how to get their programs from the history of the repository.
//!
//! `cargo xtask kubernetes` upgrades from them, and `cargo xtask contract` runs their contracts on them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::{cmd, toolchain};

/// All releases, the oldest first.
pub(crate) const RELEASES: [Release; 6] = [
    Release { version: "0.1.0", commit: "d038c667" },
    Release { version: "0.2.0", commit: "5091a1dd" },
    Release { version: "0.3.0", commit: "798d18f1" },
    Release { version: "0.4.0", commit: "66ec6533" },
    Release { version: "0.5.0", commit: "3d6ce203" },
    Release { version: "0.6.0", commit: "b9aafe05" },
];

/// The oldest release that has a contract. Each later one has one, too.
const FIRST_WITH_CONTRACT: &str = "0.5.0";

/// A released version.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Release {
    pub(crate) version: &'static str,
    pub(crate) commit: &'static str,
}

/// The releases that have a contract, the oldest first.
pub(crate) fn with_contract() -> impl Iterator<Item = Release> {
    RELEASES.into_iter().skip_while(|release| release.version != FIRST_WITH_CONTRACT)
}

/// Finds a version among some releases. The error lists their versions.
pub(crate) fn find(releases: impl IntoIterator<Item = Release>, version: &str) -> Result<Release> {
    let releases = Vec::from_iter(releases);
    let found = releases.iter().find(|release| release.version == version);

    found.copied().with_context(|| {
        let versions: Vec<_> = releases.iter().map(|release| release.version).collect();
        format!("`{version}` is none of {}", versions.join(", "))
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
        self.extract(".", sources.path())?;

        let mut cargo = cmd::cargo(&["build", "--locked", "--package=ossc-agent", "--target-dir=target"]);
        cmd::run(cargo.current_dir(sources.path()))?;

        fs::rename(sources.path().join("target/debug/ossc-agent"), &agent)
            .with_context(|| format!("cannot create {}", agent.display()))?;
        Ok(agent)
    }

    /// Writes a folder of this release's tree to the same relative path in `destination`.
    pub(crate) fn extract(self, folder: &str, destination: &Path) -> Result<()> {
        let archive = destination.join("sources.tar");

        let mut git = Command::new("git");
        git.args(["archive", "--output"]).arg(&archive).args([self.commit, folder]).current_dir(cmd::root());
        cmd::run_quietly(&mut git)
            .context("the tests need the whole history: run `git fetch --unshallow`")?;

        cmd::run_quietly(Command::new("tar").arg("-xf").arg(&archive).current_dir(destination))
    }

    /// The name of the end-to-end test that runs this release's contract, without its module.
    pub(crate) fn contract_test(self) -> String {
        format!("v{}_holds_slow", self.version.replace('.', "_"))
    }
}
