//! Helpers for text: decoding files, cleaning up user input, sorting names, formatting errors.
//!
//! All files and settings that users write for the agent pass through here, so that every place accepts the same
//! byte-order marks, encodings, quotes and blanks.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::error::Error;

use crate::hint::Message;

/// The quotes that a file of variables leaves around a value.
const QUOTES: [char; 2] = ['"', '\''];
/// The quotes that word processors and chat programs put in their place.
pub const CURLY_QUOTES: [char; 4] = ['“', '”', '‘', '’'];

/// The bytes are not text in a known encoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not UTF-8 text; hint: save the file as UTF-8")]
pub struct TextDecodeError {
    /// The number of the line that contains the first undecodable bytes, counted from 1.
    pub line: usize,
}

/// Decodes a file in UTF-8, or in UTF-16 if its byte-order mark says so.
///
/// No text contains the character NUL. Refusing it gives UTF-16 without a mark the right message.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, TextDecodeError> {
    let (text, _encoding, has_errors) = encoding_rs::UTF_8.decode(bytes);

    let is_wrong = |c: char| c == '\0' || (has_errors && c == char::REPLACEMENT_CHARACTER);
    match text.lines().position(|line| line.contains(is_wrong)) {
        Some(index) => Err(TextDecodeError { line: index + 1 }),
        None => Ok(text),
    }
}

/// Converts a file to UTF-8. Bytes in an unknown encoding are returned unchanged.
///
/// This suits parsers of formats such as PEM, which search for ASCII text among arbitrary bytes.
#[must_use]
pub fn to_utf_8(bytes: &[u8]) -> Cow<'_, [u8]> {
    match decode(bytes) {
        Ok(Cow::Borrowed(text)) => text.as_bytes().into(),
        Ok(Cow::Owned(text)) => text.into_bytes().into(),
        Err(_) => bytes.into(),
    }
}

/// The bytes in hexadecimal, as checksums are written.
#[must_use]
pub fn hex(bytes: &[u8]) -> String {
    hex::encode(bytes)
}

/// Removes blanks, invisible characters and matching quotes around a value.
#[must_use]
pub fn unquote(text: &str) -> &str {
    let mut rest = trim_invisible(text);
    loop {
        let inside = QUOTES.into_iter().find_map(|quote| {
            let inside = rest.strip_prefix(quote)?.strip_suffix(quote)?;
            // In a text such as `'a' 'b'`, the first and the last quote are not a pair, so they stay.
            if inside.contains(quote) { None } else { Some(inside) }
        });
        match inside {
            Some(inside) => rest = trim_invisible(inside),
            None => return rest,
        }
    }
}

fn trim_invisible(text: &str) -> &str {
    // The code points are the byte-order mark, the zero-width characters, the direction marks and the word joiner.
    let invisible =
        |c: char| c.is_whitespace() || matches!(c, '\u{feff}' | '\u{200b}'..='\u{200f}' | '\u{2060}');
    text.trim_matches(invisible)
}

/// Whether a value still begins or ends with a quote after [`unquote`].
#[must_use]
pub fn has_unbalanced_quote(text: &str) -> bool {
    text.starts_with(QUOTES) || text.ends_with(QUOTES)
}

/// Escapes control characters, so that a value takes one line in a message.
#[must_use]
pub fn escape_control(text: &str) -> String {
    let escaped = |c: char| if c.is_control() { c.escape_debug().to_string() } else { c.to_string() };
    text.chars().map(escaped).collect()
}

/// Replaces control characters with `?`.
///
/// This is for printing names that come from object stores or from other programs, because control characters in such
/// a name could manipulate a terminal.
#[must_use]
pub fn printable(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { '?' } else { c }).collect()
}

/// Parses the usual words for on and off.
#[must_use]
pub fn parse_bool(text: &str) -> Option<bool> {
    match unquote(text).to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Some(true),
        "false" | "no" | "off" | "0" => Some(false),
        _ => None,
    }
}

/// Normalises a name for comparison: `AccessKeyID`, `access_key_id` and `access-key-id` are the same.
#[must_use]
pub fn normalize_key(name: &str) -> String {
    name.chars().filter(|c| !matches!(c, '_' | '-' | ' ')).flat_map(char::to_lowercase).collect()
}

/// Joins the messages of an error and of its causes with colons, and moves all their hints to the end.
///
/// A cause is left out if the preceding message already ends with the cause's text. Some errors, such as those of the
/// eBPF library aya, print their cause and also return it from `source`. The cause would otherwise appear twice.
#[must_use]
pub fn error_chain(error: &dyn Error) -> String {
    let mut message = Message::parse(&error.to_string());

    let mut cause = error.source();
    while let Some(inner) = cause {
        let text = inner.to_string();
        let problem = message.take_hints(&text);
        if !message.problem.ends_with(problem) {
            message.problem.push_str(": ");
            message.problem.push_str(problem);
        }
        cause = inner.source();
    }

    message.to_string()
}

/// Compares two names in natural order, in which digits are compared as numbers. The result is `Equal` only for
/// identical names.
///
/// Inference engines such as vLLM read the shards of a model in this order. Some models number their shards without
/// leading zeros, as in `model-2-of-61.safetensors`.
#[must_use]
pub fn natural_order(a: &str, b: &str) -> Ordering {
    alphanumeric_sort::compare_str(a, b)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf_16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn decodes_what_editors_save() {
        let text = "{\"a\": \"模型\"}\r\n";
        let marked = format!("\u{feff}{text}");
        for bytes in [
            text.as_bytes().to_vec(),
            marked.clone().into_bytes(),
            utf_16(&marked, u16::to_le_bytes),
            utf_16(&marked, u16::to_be_bytes),
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(text), "{bytes:?}");
        }
        assert_eq!(decode(b""), Ok("".into()));
        assert_eq!(*to_utf_8(&utf_16("\u{feff}--", u16::to_le_bytes)), *b"--");
        assert_eq!(*to_utf_8(b"\xE9--"), *b"\xE9--");
    }

    #[test]
    fn names_the_line_that_is_no_text() {
        let odd = [utf_16("\u{feff}a\nb", u16::to_le_bytes), vec![0]].concat();
        for bytes in [b"a\nb\xC4\xE3".as_slice(), &odd, b"\xFF\xFEa\0\n\0\0\xD8"] {
            assert_eq!(decode(bytes), Err(TextDecodeError { line: 2 }), "{bytes:?}");
        }
        assert_eq!(decode(&utf_16("{}", u16::to_le_bytes)), Err(TextDecodeError { line: 1 }));
    }

    #[test]
    fn cleans_around_a_value_and_not_within() {
        for (typed, meant) in [
            ("/models/x", "/models/x"),
            ("\"/models/x\"", "/models/x"),
            (" '/models/x'\r\n", "/models/x"),
            ("'\"/models/x\"'", "/models/x"),
            ("\u{feff}/models/a b\u{a0}", "/models/a b"),
            ("\"a\",\"b\"", "\"a\",\"b\""),
            ("\"it's\"", "it's"),
            ("\"\"", ""),
            ("\"", "\""),
            ("\"/models/x", "\"/models/x"),
        ] {
            assert_eq!(unquote(typed), meant, "{typed}");
        }
        assert!(
            has_unbalanced_quote("\"/models/x")
                && has_unbalanced_quote("x'")
                && !has_unbalanced_quote("it's x")
        );
    }

    #[test]
    fn knows_words_and_names_in_any_spelling() {
        assert_eq!(["true", " 'Yes'", "ON", "1"].map(parse_bool), [Some(true); 4]);
        assert_eq!(["false", "No", "off", "0"].map(parse_bool), [Some(false); 4]);
        assert_eq!(["", "maybe", "2"].map(parse_bool), [None; 3]);
        assert!(
            ["AccessKeyID", "access_key_id", "ACCESS-KEY-ID"]
                .iter()
                .all(|name| normalize_key(name) == "accesskeyid")
        );
    }

    #[test]
    fn the_causes_of_an_error_come_before_its_hints() {
        #[derive(Debug, thiserror::Error)]
        #[error("{0}")]
        struct Layer(&'static str, #[source] Option<Box<dyn Error>>);

        let chain = |outer, inner| error_chain(&Layer(outer, Some(Box::new(Layer(inner, None)))));
        assert_eq!(chain("a; hint: x", "b; hint: y"), "a: b; hint: x; hint: y");
        assert_eq!(chain("a; hint: x", "b; hint: x"), "a: b; hint: x");
        assert_eq!(chain("a: b; hint: y", "b; hint: y"), "a: b; hint: y");
        assert_eq!(chain("a", "b"), "a: b");
    }

    #[test]
    fn numbers_compare_by_their_value() {
        let sorted = [
            "",
            "config.json",
            "model-1-of-61",
            "model-01-of-61",
            "model-2-of-61",
            "model-10-of-61",
            "model-18446744073709551616",
            "model.safetensors",
            "model/1",
            "model1",
            "模型",
            "模型2",
            "模型10",
        ];
        for (i, a) in sorted.iter().enumerate() {
            for (j, b) in sorted.iter().enumerate() {
                assert_eq!(natural_order(a, b), i.cmp(&j), "{a} {b}");
            }
        }
    }
}
