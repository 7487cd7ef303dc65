//! Stops starts at random moments, and checks that no user is worse off afterwards.
//!
//! A seed determines a `case`: an entrance, a user, a medium, and a first load or an update. The case runs on a `machine`
//! of its own. `play` interrupts its starts, each with a `stop` at a `moment`, and `promises` checks what they leave.
//! The storm sees what a user sees: files, processes, requests and exit statuses, but no message of ossc.
//!
//! `OSSC_TEST_CASES` is the number of cases, and `OSSC_TEST_SEED` the seed of the first. A seed repeats the steps of its
//! case, but not the order in which the processes run.

mod case;
mod changes;
mod machine;
mod model;
mod moment;
mod play;
mod promises;
mod stop;

use anyhow::{Context, ensure};

use self::case::{Case, Entrance, Llama};
use crate::parallel;

/// Number of cases in continuous integration. They include each entrance with each of its media.
const CASES: usize = 24;
/// Number of cases with the real llama-server.
const CASES_WITH_LLAMA_SERVER: usize = 22;

#[test]
fn no_stop_leaves_a_user_worse_off_slow() -> anyhow::Result<()> {
    let count = number("OSSC_TEST_CASES", CASES)?;
    run(cases(Llama::StandIn)?.take(count).collect())
}

#[test]
fn the_real_llama_server_starts_after_each_stop_slow() -> anyhow::Result<()> {
    crate::run::llama::install()?;

    let count = number("OSSC_TEST_CASES", CASES_WITH_LLAMA_SERVER)?;
    let cases = cases(Llama::Real)?.filter(|case| case.entrance == Entrance::RunLlama);
    run(cases.take(count).collect())
}

/// The cases from the first seed on.
fn cases(llama: Llama) -> anyhow::Result<impl Iterator<Item = Case>> {
    let first = number("OSSC_TEST_SEED", 0)?;
    Ok((first..).map(move |seed| Case::from_seed(seed, llama)))
}

fn number(variable: &str, default: usize) -> anyhow::Result<usize> {
    match std::env::var(variable) {
        Ok(text) => text.parse().with_context(|| format!("{variable} is not a number")),
        Err(_) => Ok(default),
    }
}

fn run(cases: Vec<Case>) -> anyhow::Result<()> {
    let failed = parallel::failures(&cases, |case| play::play(*case))?;
    ensure!(
        failed.is_empty(),
        "{} of {} cases failed; OSSC_TEST_CASES=1 and the seed repeat one:\n{}",
        failed.len(),
        cases.len(),
        failed.join("\n")
    );
    Ok(())
}
