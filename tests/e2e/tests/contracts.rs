//! Holds the program to its contract, a page of shell sessions.
//!
//! `contracts/README.md` explains the page. `transcript` parses it, `session` runs the commands of one case, and
//! `machine` and `store` are what these commands find. `updates::releases` runs its own page in the same way.
//!
//! `OSSC_TEST_CONTRACT_CASE=Python cargo xtask test contracts` runs the cases whose titles contain that text.

pub(crate) mod machine;
mod model;
pub(crate) mod session;
mod store;
pub(crate) mod transcript;

use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Context, ensure};

use self::machine::Machine;
use self::transcript::Case;
use crate::parallel;

/// Environment variable that selects cases.
const SELECTION: &str = "OSSC_TEST_CONTRACT_CASE";

#[test]
fn the_contract_holds_slow() -> anyhow::Result<()> {
    let cases = read_page(&folder().join("contract.md"))?;
    check(&cases, |case| session::play(&Machine::new()?, case))
}

/// The folder with the contract and the scripts that it runs.
fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/contracts")
}

/// The cases of a page that [`SELECTION`] selects.
pub(crate) fn read_page(path: &Path) -> anyhow::Result<Vec<Case>> {
    let text = fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
    let mut cases = transcript::parse(&text).with_context(|| format!("parse {}", path.display()))?;

    if let Ok(selection) = env::var(SELECTION) {
        cases.retain(|case| case.title.contains(&selection));
    }
    Ok(cases)
}

/// Plays all cases, also after a failure.
pub(crate) fn check(cases: &[Case], play: impl Fn(&Case) -> anyhow::Result<()> + Sync) -> anyhow::Result<()> {
    let failed = parallel::failures(cases, play)?;
    ensure!(
        failed.is_empty(),
        "{} of {} cases have failed; {SELECTION} selects one by its title:\n{}",
        failed.len(),
        cases.len(),
        failed.join("\n")
    );
    Ok(())
}
