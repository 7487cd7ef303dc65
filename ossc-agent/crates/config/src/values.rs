//! Deserializes the settings whose value has more than one documented form.
//!
//! The module `merge` passes an environment variable as a string. So a switch is also `"on"`, and a list is also one
//! string with commas. A port, a size and the Connector's log level are also numbers. The fields of [`crate::Flags`]
//! name these functions, and every other field takes only the JSON type that serde expects.

use serde::de::{Deserialize, DeserializeOwned, Deserializer, Error as _, IntoDeserializer as _};
use serde_json::Value;

use super::source_url;
use ossc_base::text::{parse_bool, unquote};
use ossc_base::{ByteSize, Nic};

/// A string, a number or a boolean, as text.
fn scalar<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    match Value::deserialize(deserializer)? {
        Value::String(text) => Ok(text),
        value @ (Value::Number(_) | Value::Bool(_)) => Ok(value.to_string()),
        _ => Err(D::Error::custom("write a single value, without brackets or braces")),
    }
}

/// A text that may be a number, such as a port.
pub(super) fn text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    scalar(deserializer).map(Some)
}

/// A number of bytes, such as `64G`.
pub(super) fn size<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<ByteSize>, D::Error> {
    scalar(deserializer)?.parse().map(Some).map_err(D::Error::custom)
}

/// A variant of the enum `T`, in any letter case.
pub(super) fn word<'de, D, T>(deserializer: D) -> Result<Option<T>, D::Error>
where
    D: Deserializer<'de>,
    T: DeserializeOwned,
{
    let word = scalar(deserializer)?.to_ascii_lowercase();
    T::deserialize(word.into_deserializer()).map(Some)
}

/// A boolean, or a word such as `on`.
pub(super) fn switch<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    parse_bool(&scalar(deserializer)?).ok_or_else(|| D::Error::custom("write true or false"))
}

/// A negated [`switch`], for a field such as `no_warm` whose key is `warm`.
pub(super) fn is_off<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    switch(deserializer).map(|is_on| !is_on)
}

/// A [`switch`] that the word `requester` also turns on, as in the HTTP header `x-oss-request-payer`.
pub(super) fn requester<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    let text = scalar(deserializer)?;
    let is_on = if text.eq_ignore_ascii_case("requester") { Some(true) } else { parse_bool(&text) };
    is_on.ok_or_else(|| D::Error::custom("write true, false or requester"))
}

/// A list of strings, or one string that `split` turns into a list.
fn list<'de, D: Deserializer<'de>>(
    deserializer: D,
    split: impl FnOnce(&str) -> Vec<String>,
) -> Result<Vec<String>, D::Error> {
    #[derive(serde::Deserialize)]
    #[serde(untagged, expecting = "write a string, or a list of strings")]
    enum Texts {
        List(Vec<String>),
        Text(String),
    }

    Ok(match Texts::deserialize(deserializer)? {
        Texts::List(list) => list,
        Texts::Text(text) => split(&text),
    })
}

pub(super) fn urls<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    list(deserializer, source_url::split)
}

/// The addresses of peers. The module `peers` splits each string, as it does with a flag.
pub(super) fn seeds<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    list(deserializer, |text| vec![text.to_owned()])
}

pub(super) fn patterns<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    list(deserializer, split_commas)
}

pub(super) fn nics<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Nic>, D::Error> {
    let texts = list(deserializer, split_commas)?;
    let names = texts.iter().map(|text| unquote(text)).filter(|name| !name.is_empty());
    names.map(|name| name.parse().map_err(D::Error::custom)).collect()
}

/// Splits a text at its commas. A comma inside braces, as in `*.{json,txt}`, belongs to its pattern.
fn split_commas(text: &str) -> Vec<String> {
    let mut brace_depth = 0_u32;
    let is_separator = |c: char| {
        match c {
            '{' => brace_depth += 1,
            '}' => brace_depth = brace_depth.saturating_sub(1),
            _ => {}
        }
        c == ',' && brace_depth == 0
    };
    text.split(is_separator).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commas_outside_of_braces_separate_patterns() {
        assert_eq!(split_commas("*.{json,txt},*.bin"), ["*.{json,txt}", "*.bin"]);
    }
}
