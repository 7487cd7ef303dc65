//! Lint rule: the names of log events in the code are exactly the listed ones.
//!
//! Users select log lines by `event`, so a name must not vanish unnoticed. `cargo xtask log-events` writes the list.

use std::collections::{BTreeMap, BTreeSet};

use super::Finding;
use super::tree::Tree;

/// The list, with one name on each line.
pub(super) const LIST: &str = "docs/reference/log-events.txt";
/// Folder of the code that logs.
const CODE: &str = "ossc-agent/";
/// The texts between which string literals are names: the field of a log macro, whose value may be an `if`, and the
/// head of a loop over pairs that begin with a name.
const FORMS: [(&str, char); 2] = [("event = ", ','), ("for (event, ", '{')];

pub(super) fn check(tree: &Tree) -> Vec<Finding> {
    let listed: Vec<_> = tree.text(LIST).unwrap_or_default().lines().collect();
    let logged = logged(tree);
    let mut findings = Vec::new();
    let mut report = |path: &str, line, advice| {
        findings.push(Finding { path: path.to_owned(), line, rule: "log-events", advice });
    };
    for (index, name) in listed.iter().enumerate().filter(|(_, name)| !logged.contains_key(*name)) {
        let advice = format!(
            "no code logs the event `{name}`, which users may rely on; restore the name, or if its cause can no longer \
             occur, say so in CHANGELOG.md and run `cargo xtask log-events`"
        );
        report(LIST, index + 1, advice);
    }
    for (name, (path, line)) in logged.iter().filter(|(name, _)| !listed.contains(*name)) {
        report(path, *line, format!("the event `{name}` is not in {LIST}; run `cargo xtask log-events`"));
    }
    findings
}

/// The text of the list for the code in `tree`.
pub(super) fn list(tree: &Tree) -> String {
    logged(tree).into_keys().flat_map(|name| [name, "\n"]).collect()
}

/// Each name outside of tests and comments, with the path and the line of its first use.
fn logged(tree: &Tree) -> BTreeMap<&str, (&str, usize)> {
    let mut logged = BTreeMap::new();
    let is_product = |path: &str| path.starts_with(CODE) && !path.contains("/tests");
    for (path, text) in tree.ending_in(".rs").filter(|(path, _)| is_product(path)) {
        let code = text.split_once("#[cfg(test)]\nmod tests {").map_or(text, |(code, _)| code);
        for (at, name) in names_in(code) {
            logged.entry(name).or_insert_with(|| (path, code[..at].matches('\n').count() + 1));
        }
    }
    logged
}

/// The names in a Rust file, each with the offset of its field or loop.
fn names_in(code: &str) -> BTreeSet<(usize, &str)> {
    let mut names = BTreeSet::new();
    for (start, end) in FORMS {
        for (at, _) in code.match_indices(start) {
            let before = code[..at].rsplit('\n').next().unwrap_or_default().trim();
            // A field begins its line, or follows a parenthesis or a comma. A variable or a longer name does not.
            let is_field = before.is_empty() || before.ends_with(['(', ',']);
            if is_field && !before.starts_with("//") {
                let value = code[at + start.len()..].split([end, ';']).next().unwrap_or_default();
                names.extend(value.split('"').skip(1).step_by(2).map(|name| (at, name)));
            }
        }
    }
    names
}
