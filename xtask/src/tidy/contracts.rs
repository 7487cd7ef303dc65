//! Lint rule: each release has a contract, and no contract changes after its release.
//!
//! The rule compares checksums, not commits, because a clone may have no history.

use crc_fast::CrcAlgorithm;

use super::Finding;
use super::tree::Tree;
use crate::releases;

/// The CRC-32 of each released contract. Change one only for a corrected wrong result, whose reason stands in its case.
const CHECKSUMS: [(&str, u64); 2] = [("0.5.0", 0xa956a238), ("0.6.0", 0x7b246a3e)];

/// The file with a test for each contract.
const TESTS: &str = "tests/e2e/tests/contracts.rs";

pub(super) fn check(tree: &Tree) -> Vec<Finding> {
    // The test trees of other rules have no such file. In the real tree, the rule for links ensures that it exists.
    let Some(tests) = tree.text(TESTS) else { return Vec::new() };
    let mut findings = Vec::new();

    for release in releases::with_contract() {
        let version = release.version;
        let path = format!("tests/e2e/tests/contracts/{version}.md");

        let test = release.contract_test();
        if !tests.contains(&format!("fn {test}(")) {
            let advice = format!("add the test `{test}`, which runs the contract of {version}");
            findings.push(Finding { path: TESTS.to_owned(), line: 1, rule: "contract", advice });
        }

        if let Some(advice) = find_problem(version, tree.text(&path)) {
            findings.push(Finding { path, line: 1, rule: "contract", advice });
        }
    }

    findings
}

/// What is wrong with the text of a release's contract.
fn find_problem(version: &str, text: Option<&str>) -> Option<String> {
    let Some(text) = text else {
        return Some(format!(
            "release {version} has no contract; see \"Releasing\" in docs/developers/commands.md"
        ));
    };

    let checksum = crc_fast::checksum(CrcAlgorithm::Crc32IsoHdlc, text.as_bytes());
    let record = format!("record (\"{version}\", {checksum:#010x}) in xtask/src/tidy/contracts.rs");

    match CHECKSUMS.iter().find(|(known, _)| *known == version) {
        Some((_, recorded)) if *recorded == checksum => None,
        Some(_) => Some(format!(
            "a contract is never edited after its release, so undo the edit and change the program. Only if the \
             released result was wrong, write the reason into that case and {record}"
        )),
        None => Some(format!("the contract has no checksum; {record}")),
    }
}
