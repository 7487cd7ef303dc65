//! Lint rule: docs/reference/kernels.md must have a row for each kernel of `cargo xtask vm`. That command writes the
//! table, but takes minutes. This rule finds missing and unknown rows at once.

use super::Finding;
use super::tree::Tree;
use crate::vm::document;

pub(super) fn check(tree: &Tree) -> Vec<Finding> {
    // The test trees of other rules have no such file. In the real tree, the rule for links ensures that it exists.
    let Some(text) = tree.text(document::PATH) else { return Vec::new() };
    let Err(why) = document::check_form(text) else { return Vec::new() };
    let advice = format!("{why}; update the table with `cargo xtask vm`");
    vec![Finding { path: document::PATH.to_owned(), line: 1, rule: "kernels", advice }]
}
