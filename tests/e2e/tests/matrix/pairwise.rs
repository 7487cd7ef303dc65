//! Selects a few cells that together cover every pair of values.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::cell::Cell;

/// All pairs of a cell's values.
fn pairs(cell: Cell) -> impl Iterator<Item = [&'static str; 2]> {
    let values = cell.values();
    (0..values.len()).flat_map(move |first| (0..first).map(move |second| [values[first], values[second]]))
}

/// Takes the cell with the most new pairs until none is left, besides those that the `played` cells have. The result
/// depends only on the arguments.
pub(super) fn select(cells: &[Cell], played: &[Cell]) -> Vec<Cell> {
    let mut missing: BTreeSet<_> = cells.iter().copied().flat_map(pairs).collect();
    for pair in played.iter().copied().flat_map(pairs) {
        missing.remove(&pair);
    }

    let mut selected = Vec::new();
    while !missing.is_empty() {
        // Of equal cells the first one wins, so each search begins elsewhere. 37 shares no factor with a dimension's
        // size.
        let (before, after) = cells.split_at(selected.len() * 37 % cells.len());
        let gain = |cell: &&Cell| Reverse(pairs(**cell).filter(|pair| missing.contains(pair)).count());
        let Some(&best) = after.iter().chain(before).min_by_key(gain) else { break };

        for pair in pairs(best) {
            missing.remove(&pair);
        }
        selected.push(best);
    }
    selected
}

#[test]
fn the_selection_has_each_pair_that_any_cell_has() {
    let cells = Cell::all();
    let selected = select(&cells, &[]);
    let names: Vec<_> = selected.iter().map(|cell| cell.values()).collect();
    for values in cells.iter().map(|cell| cell.values()) {
        for (one, other) in values.iter().flat_map(|one| values.iter().map(move |other| (one, other))) {
            assert!(
                names.iter().any(|name| name.contains(one) && name.contains(other)),
                "{one} with {other}"
            );
        }
    }
    assert!(selected.len() * 5 < cells.len(), "{} of {} cells", selected.len(), cells.len());
}
