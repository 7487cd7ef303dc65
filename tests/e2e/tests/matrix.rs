//! Holds each way to start a model to the same promises.
//!
//! A cell is an entrance, a source, a place, a user and a history (`cell`). It runs on a `node` of its own, with a
//! `source`. `history` says what happens, `entrance` starts the program, and `oracle` judges what the program and the
//! commands of ossc report. `rules` has the checks that follow every cell. `table` is the manual's table of starts,
//! which the oracle takes as its rule for a first start. `storm` uses the same nodes to stop starts at random moments.
//!
//! `OSSC_TEST_CELLS=run-url/modelcar,python/update cargo xtask test every_cell` runs the cells that have all values
//! of one entry. The whole name of a cell selects only that cell.

mod advice;
mod cell;
mod entrance;
mod failing_source;
mod history;
mod model;
mod node;
mod oracle;
mod pairwise;
mod rules;
mod share;
mod source;
mod storm;
mod table;
mod volume;

use anyhow::{Context, ensure};

use self::cell::{Cell, User};
use self::rules::footprint::Footprint;
use crate::parallel;

/// Environment variable that selects cells.
const SELECTION: &str = "OSSC_TEST_CELLS";

#[test]
fn each_pair_of_values_keeps_the_promises_slow() -> anyhow::Result<()> {
    // The next test plays the examples.
    run(pairwise::select(&Cell::all(), &table::examples()?))
}

#[test]
fn each_row_of_the_manual_is_what_a_first_start_does_slow() -> anyhow::Result<()> {
    run(table::examples()?)
}

#[test]
fn each_form_of_a_url_keeps_the_promises_slow() -> anyhow::Result<()> {
    let examples = [
        "first/disk/user",
        "gguf-model/first/memory-with-copy/root",
        "gguf-model/first/copy-dir",
        "gguf-model/update/disk/user",
    ];
    let mut cells = Cell::url_forms();
    cells.retain(|cell| examples.iter().any(|values| cell.has_values(values)));
    run(cells)
}

#[test]
fn every_cell_keeps_the_promises_slow() -> anyhow::Result<()> {
    let mut cells = [Cell::all(), Cell::url_forms()].concat();
    // Root's cell plays the user's, too.
    cells.retain(|cell| Cell { user: User::Root, ..*cell }.twin() != Some(*cell));
    run(cells)
}

/// Runs those of `cells` that [`SELECTION`] selects, and continues after a failure.
fn run(mut cells: Vec<Cell>) -> anyhow::Result<()> {
    if let Ok(selection) = std::env::var(SELECTION) {
        cells.retain(|cell| selection.split(',').any(|entry| cell.has_values(entry)));
        ensure!(!cells.is_empty(), "{SELECTION}={selection} selects no cell of this test");
    }

    let failed = parallel::failures(&cells, |cell| play(*cell))?;
    let names = failed.join("\n");
    ensure!(
        failed.is_empty(),
        "{} of {} cells have failed; {SELECTION} selects them:\n{names}",
        failed.len(),
        cells.len()
    );
    Ok(())
}

/// Plays a cell, and compares it with its twin if it has one.
fn play(cell: Cell) -> anyhow::Result<()> {
    let footprint = parallel::on_new_thread(|| history::play(cell))?;

    if let Some(twin) = cell.twin() {
        let of_twin = parallel::on_new_thread(|| history::play(twin)).context("for an ordinary user")?;
        Footprint::compare(&footprint, &of_twin).context("rule 6")?;
    }
    Ok(())
}
