//! Parses the JSON files that people write, which may contain comments and trailing commas.
//!
//! The callers are the crate `config` for the configuration file, and the crate `origin` for credentials. An error
//! states the line and the column. It never quotes a value, which may be a secret.

use std::collections::HashSet;
use std::ops::Deref;

use jsonc_parser::{CollectOptions, ParseOptions, ast};
use serde::de::Error as _;
use serde_json::{Error, Value};
use zeroize::Zeroize as _;

/// JSON with the two additions that the OSS Connector accepts.
const SYNTAX: ParseOptions = ParseOptions {
    allow_comments: true,
    allow_trailing_commas: true,
    allow_loose_object_property_names: false,
    allow_missing_commas: false,
    allow_single_quoted_strings: false,
    allow_hexadecimal_numbers: false,
    allow_unary_plus_numbers: false,
    allow_bare_decimal_point_numbers: false,
    allow_non_finite_numbers: false,
    allow_extended_string_escapes: false,
};

/// A parsed file, which is `null` if the file is empty. Its strings are overwritten with zeros when it is dropped,
/// because some are secrets.
pub struct Json(Value);

impl Json {
    /// Parses a file of ossc. A key that occurs twice in one object is an error, because one of its values would be lost.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let tree = parse_tree(text)?;
        match tree.as_ref().and_then(repeated_key) {
            Some(key) => {
                Err(Error::custom(format!("the key {key:?} occurs twice; hint: remove one of them")))
            }
            None => Ok(Self(tree.into())),
        }
    }

    /// Parses a file of another tool. If a key occurs twice, its last value wins, as in Go and Python.
    pub fn parse_foreign(text: &str) -> Result<Self, Error> {
        Ok(Self(parse_tree(text)?.into()))
    }
}

impl Deref for Json {
    type Target = Value;

    fn deref(&self) -> &Value {
        &self.0
    }
}

impl Drop for Json {
    fn drop(&mut self) {
        wipe(&mut self.0);
    }
}

fn parse_tree(text: &str) -> Result<Option<ast::Value<'_>>, Error> {
    let advice =
        "keys and texts stand in straight double quotes, commas separate entries, and comments begin with //";
    match jsonc_parser::parse_to_ast(text, &CollectOptions::default(), &SYNTAX) {
        Ok(parsed) => Ok(parsed.value),
        Err(error) => Err(Error::custom(format!("{error}; hint: {advice}"))),
    }
}

fn repeated_key<'t>(value: &'t ast::Value<'_>) -> Option<&'t str> {
    let mut seen = HashSet::new();
    for entry in &value.as_object()?.properties {
        let key = entry.name.as_str();
        if !seen.insert(key) {
            return Some(key);
        }
        if let Some(nested) = repeated_key(&entry.value) {
            return Some(nested);
        }
    }
    None
}

fn wipe(value: &mut Value) {
    match value {
        Value::String(text) => text.zeroize(),
        Value::Array(items) => items.iter_mut().for_each(wipe),
        Value::Object(entries) => entries.values_mut().for_each(wipe),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn takes_comments_and_trailing_commas() {
        let typed =
            "// head\n{\"a\": [\"x//y, ]\", 1, /* , */ ], // one\r\n \"b\": {\"c\": null ,\n},\n}\n//";
        assert_eq!(*Json::parse(typed).unwrap(), json!({"a": ["x//y, ]", 1], "b": {"c": null}}));
        assert_eq!(*Json::parse(" // nothing\n").unwrap(), Value::Null);
    }

    #[test]
    fn an_error_names_the_place_and_no_value() {
        for (text, place) in [
            ("{ // x\n 'a': \"HUSH\"}", "line 2 column 2"),
            ("{\n\n\"a\": HUSH}", "line 3 column 6"),
            ("{\"a\": \"HUSH\"\n \"b\": 1}", "Expected comma"),
            ("{\"a\": “HUSH”}", "straight double quotes"),
            ("{\"a\": 1 # HUSH\n}", "comments begin with //"),
            ("{\"a\": \"HUSH", "line 1"),
            ("{\"b\": {\"a\": \"HUSH\", \"a\": 2}}", "the key \"a\" occurs twice"),
            (&"[".repeat(100_000), "depth"),
        ] {
            let error = Json::parse(text).err().unwrap().to_string();
            assert!(error.contains(place) && !error.contains("HUSH"), "{text:.40}: {error}");
        }
    }

    #[test]
    fn in_a_file_of_another_tool_the_last_of_two_keys_wins() {
        assert_eq!(*Json::parse_foreign(r#"{"a": 1, "A": 2, "a": 3}"#).unwrap(), json!({"a": 3, "A": 2}));
    }
}
