//! Checks that the documented settings are exactly those that the agent reads. Every key of the JSON file and every
//! environment variable must be listed in docs/reference/configuration.md or docs/reference/sources.md, and every key
//! and variable on these pages must be read. The schema of the Helm chart accepts the same keys.

use std::collections::BTreeSet;
use std::path::Path;

use serde::de::value::MapDeserializer;
use serde::de::{Deserialize, Deserializer, Error as _, Visitor};
use serde::forward_to_deserialize_any;

use crate::peer_flags::PeerFlags;
use crate::{Environment, Flags, PrefetchFlags, config_file, merge};

const CONFIGURATION: &str = include_str!("../../../../../docs/reference/configuration.md");
const SOURCES: &str = include_str!("../../../../../docs/reference/sources.md");
const CHART_SCHEMA: &str = include_str!("../../../../../packaging/helm/ossc/values.schema.json");
/// Files that read variables.
const READERS: [&str; 13] = [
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

/// Keeps the names of a struct's fields.
struct Fields<'a>(&'a mut Vec<&'static str>);

impl<'de> Deserializer<'de> for Fields<'_> {
    type Error = serde::de::value::Error;

    fn deserialize_any<V: Visitor<'de>>(self, _visitor: V) -> Result<V::Value, Self::Error> {
        Err(Self::Error::custom("only structs have fields"))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        self.0.extend(fields);
        visitor.visit_map(MapDeserializer::new(std::iter::empty::<(&str, &str)>()))
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

/// Keys that are read, `section.key` below a section.
fn keys() -> BTreeSet<String> {
    fn of<T: Deserialize<'static>>(section: &str) -> Vec<String> {
        let mut fields = Vec::new();
        T::deserialize(Fields(&mut fields)).unwrap();
        let name = |field: &&str| {
            let below = field.strip_prefix(section).unwrap_or(field);
            let first = below.chars().next().unwrap().to_ascii_lowercase();
            if section.is_empty() { below.to_owned() } else { format!("{section}.{first}{}", &below[1..]) }
        };
        fields.iter().map(name).collect()
    }
    let mut keys: BTreeSet<String> = of::<Flags>("").into_iter().collect();
    assert!(keys.remove("peers") && keys.remove("prefetch"));
    keys.extend(merge::KEY_ALIASES.map(|(alias, _)| alias.to_owned()));
    keys.extend(of::<PeerFlags>("peers"));
    keys.extend(of::<PrefetchFlags>("prefetch"));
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
    for key in &named {
        let (section, below) = key.split_once('.').unwrap_or(("", key));
        let object = |inner: &str| {
            if section.is_empty() { inner.to_owned() } else { format!("{{\"{section}\": {inner}}}") }
        };
        let file = config_file::parse(&object(&format!("{{\"{below}\": null}}"))).unwrap();
        let merged = merge::merge(&Flags::default(), &Environment::default(), file, Path::new("")).unwrap();
        assert!(merged.unknown.is_empty() || key == "fastList", "{key}");
    }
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
