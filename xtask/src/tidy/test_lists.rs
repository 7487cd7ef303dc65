//! Lint rule: each end-to-end test or module that `.config/nextest.toml` names must exist. A test that is renamed would
//! otherwise lose its mark without a word.

use super::Finding;
use super::tree::Tree;

const CONFIG: &str = ".config/nextest.toml";
/// Folder of the modules of the end-to-end tests.
const MODULES: &str = "tests/e2e/tests";

pub(super) fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (index, line) in tree.text(CONFIG).unwrap_or_default().lines().enumerate() {
        let patterns = line.split("test(#").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
        for pattern in patterns.filter(|pattern| !line.starts_with('#') && !exists(tree, pattern)) {
            let advice = format!("no end-to-end test matches `{pattern}`; rename or remove it");
            findings.push(Finding { path: CONFIG.to_owned(), line: index + 1, rule: "test-lists", advice });
        }
    }
    findings
}

/// Whether the module of `module::name` has the name. A `*` at its end stands for any text.
fn exists(tree: &Tree, pattern: &str) -> bool {
    let Some((module, name)) = pattern.rsplit_once("::") else { return false };
    let text = tree.text(&format!("{MODULES}/{}.rs", module.replace("::", "/")));
    text.is_some_and(|text| text.contains(name.trim_end_matches('*')))
}
