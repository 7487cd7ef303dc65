//! Checks that the documented settings are exactly those that the agent reads. Every key of the JSON file and every
//! environment variable must be listed in docs/reference/configuration.md or docs/reference/sources.md, and every key
//! and variable on these pages must be read. The schema of the Helm chart accepts the same keys.

use std::collections::BTreeSet;

use crate::keys::KEYS;

const CONFIGURATION: &str = include_str!("../../../../../docs/reference/configuration.md");
const SOURCES: &str = include_str!("../../../../../docs/reference/sources.md");
const CHART_SCHEMA: &str = include_str!("../../../../../packaging/helm/ossc/values.schema.json");
/// Files that read variables.
const READERS: [&str; 19] = [
    include_str!("../../../origin/src/sources/azure/identity.rs"),
    include_str!("../../../origin/src/sources/azure/settings.rs"),
    include_str!("../../../origin/src/sources/oci.rs"),
    include_str!("../../../origin/src/sources/s3/google.rs"),
    include_str!("../../../origin/src/sources/oss.rs"),
    include_str!("../../../origin/src/sources/s3.rs"),
    include_str!("../../../origin/src/sources/s3/settings.rs"),
    include_str!("../flags.rs"),
    include_str!("../merge.rs"),
    include_str!("../resolve.rs"),
    include_str!("../resolve/agent.rs"),
    include_str!("../resolve/folder.rs"),
    include_str!("../resolve/load.rs"),
    include_str!("../resolve/monitoring.rs"),
    include_str!("../partial.rs"),
    include_str!("../resolve/warnings.rs"),
    include_str!("../source.rs"),
    include_str!("../peers.rs"),
    include_str!("../url_cache.rs"),
];
/// Beginnings of the variables that these files read.
const PREFIXES: &str = "OSS_ OSSC_ ALIBABA_ AWS_ AZURE_ CLOUDSDK_ DOCKER_ GCE_ GOOGLE_ IDENTITY_ MSI_ REGISTRY_ XDG_CONFIG XDG_RUNTIME HTTP_SOURCE MODEL_";
/// Variables of the shell, of Kubernetes, of Hugging Face, of the processes of `run`, and of the OSS Connector, which only
/// cause warnings.
const NOT_SETTINGS: [&str; 7] = [
    "HOME",
    "KUBERNETES_SERVICE_HOST",
    "HF_HOME",
    "HF_HUB_CACHE",
    "OSSC_RUN_VERSION",
    "LD_PRELOAD",
    "ENABLE_CONNECTOR",
];

/// Keys that are read, `section.key` below a section.
fn keys() -> BTreeSet<String> {
    let mut keys: BTreeSet<String> = KEYS.iter().cloned().collect();
    assert!(keys.remove("peers") && keys.remove("prefetch"));
    keys
}

/// The words in backticks in the column of a document's tables whose heading contains `word`.
pub(super) fn column(document: &str, word: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let mut at = None;
    for line in document.lines() {
        let cells: Vec<&str> = line.split(" |").collect();
        if !line.starts_with('|') {
            at = None;
        } else if at.is_none() {
            at = cells.iter().position(|cell| cell.contains(word)).or(Some(usize::MAX));
        } else if let Some(cell) = at.and_then(|at| cells.get(at)) {
            found.extend(cell.split('`').skip(1).step_by(2).map(str::to_owned));
        }
    }
    found
}

#[test]
fn documented_json_keys_match_the_config_file() {
    let keys = keys();
    assert!(keys.len() > 30 && keys.contains("peers.pskFile") && keys.contains("logLevel"), "{keys:?}");
    let named = column(CONFIGURATION, "JSON key");
    assert!(named.contains("peers.pskFile"), "the tables are not read");
    let unknown: Vec<_> = named.difference(&keys).collect();
    assert!(unknown.is_empty(), "no such keys: {unknown:?}");
    let silent = keys.difference(&named).filter(|key| !CONFIGURATION.contains(&format!("`{key}`")));
    let silent: Vec<_> = silent.collect();
    assert!(silent.is_empty(), "in no document: {silent:?}");
}

#[test]
fn the_chart_accepts_the_keys_of_the_config_file() {
    let keys = keys();
    let names = |section: Option<&str>| -> BTreeSet<&str> {
        let parts = keys.iter().map(|key| key.split_once('.').unwrap_or((key, "")));
        parts
            .filter_map(|(first, below)| section.map_or(Some(first), |name| (name == first).then_some(below)))
            .collect()
    };
    let schema: String = CHART_SCHEMA.split_whitespace().collect();
    for section in [None, Some("peers"), Some("prefetch")] {
        let expected =
            format!(r#""propertyNames":{{"enum":{:?}}}"#, Vec::from_iter(names(section))).replace(' ', "");
        assert!(schema.contains(&expected), "values.schema.json needs {expected}");
    }
}

#[test]
fn documented_variables_match_the_code() {
    let is_variable = |word: &&str| {
        word.len() > 3
            && word.trim_matches('_').len() == word.len()
            && word.contains('_')
            && word.chars().all(|c| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_')
    };
    let literals = READERS.iter().flat_map(|code| code.split('"').skip(1).step_by(2));
    let after_module = READERS.iter().flat_map(|code| code.split("env_vars::").skip(1));
    let constants =
        after_module.filter_map(|rest| rest.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_')).next());
    let mut read: BTreeSet<&str> = literals.chain(constants).filter(is_variable).collect();
    for other in NOT_SETTINGS {
        read.remove(other);
    }
    // Test hooks, which no release build has.
    read.retain(|name| !name.starts_with("OSSC_TEST_"));
    assert!(read.contains("OSS_ACCESS_KEY_SECRET") && read.contains("OSSC_PEERS"), "{read:?}");
    let code = [CONFIGURATION, SOURCES].into_iter().flat_map(|page| page.split('`').skip(1).step_by(2));
    let words = code.flat_map(|code| code.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_')));
    let named: BTreeSet<&str> = words
        .filter(|word| PREFIXES.split(' ').any(|start| word.starts_with(start)))
        .filter(is_variable)
        .collect();
    let unknown: Vec<_> = named.difference(&read).collect();
    assert!(unknown.is_empty(), "read by no file: {unknown:?}");
    let silent: Vec<_> = read.difference(&named).collect();
    assert!(silent.is_empty(), "in no document: {silent:?}");
}
