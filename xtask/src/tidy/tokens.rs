//! Splits Rust source into tokens, without its comments and its test code.
//!
//! The lint rules need only names, paths and string literals, so this is much less than a parser. It expects code
//! that compiles.

/// Attributes that mark test code, as rustfmt writes them.
const TEST_ATTRIBUTES: [&str; 2] = ["#[cfg(test)]", "#[cfg(any(test, fuzzing))]"];

/// A name, a literal, `::`, an attribute that marks test code, or one character of punctuation.
#[derive(Debug, Clone, Copy)]
pub(super) struct Token<'a> {
    pub(super) text: &'a str,
    /// Line number, starting with 1.
    pub(super) line: usize,
}

impl<'a> Token<'a> {
    /// Whether this is an identifier or a keyword.
    pub(super) fn is_name(self) -> bool {
        self.text.chars().all(is_name_char) && !self.text.starts_with(|c: char| c.is_ascii_digit())
    }

    /// The text between the quotes, if this is a string literal.
    pub(super) fn string(self) -> Option<&'a str> {
        let (_prefix, rest) = self.text.split_once('"')?;
        let (content, _suffix) = rest.rsplit_once('"')?;
        Some(content)
    }
}

/// The tokens that are compiled into the product.
pub(super) fn without_tests(source: &str) -> Vec<Token<'_>> {
    let tokens = split(source);

    let mut kept = Vec::new();
    let mut rest = tokens.as_slice();
    while let Some((token, following)) = rest.split_first() {
        if TEST_ATTRIBUTES.contains(&token.text) {
            rest = &following[item_length(following)..];
        } else {
            kept.push(*token);
            rest = following;
        }
    }
    kept
}

/// The number of tokens in the first item, statement or field.
fn item_length(tokens: &[Token<'_>]) -> usize {
    let mut depth = 0;
    // A comma ends a field or a variant, but in an item it separates generic parameters.
    let mut is_item = false;

    for (index, token) in tokens.iter().enumerate() {
        match token.text {
            "(" | "[" | "{" => depth += 1,
            ")" | "]" | "}" if depth == 0 => return index,
            "}" if depth == 1 => return index + 1,
            ")" | "]" | "}" => depth -= 1,
            ";" if depth == 0 => return index + 1,
            "," if depth == 0 && !is_item => return index + 1,
            "const" | "enum" | "fn" | "impl" | "let" | "static" | "struct" | "trait" | "type" => {
                is_item = true
            }
            _ => {}
        }
    }
    tokens.len()
}

fn split(source: &str) -> Vec<Token<'_>> {
    let mut tokens = Vec::new();
    let mut line = 1;
    let mut rest = source;

    while !rest.is_empty() {
        let (text, following) = rest.split_at(token_length(rest));
        let is_comment = text.starts_with("//") || text.starts_with("/*");
        if !is_comment && !text.trim().is_empty() {
            tokens.push(Token { text, line });
        }

        line += text.matches('\n').count();
        rest = following;
    }
    tokens
}

/// The length in bytes of the token or comment at the start of `text`.
fn token_length(text: &str) -> usize {
    if let Some(attribute) = TEST_ATTRIBUTES.iter().find(|attribute| text.starts_with(**attribute)) {
        return attribute.len();
    }
    if let Some(length) = raw_string_length(text) {
        return length;
    }

    let first_chars: Vec<char> = text.chars().take(3).collect();
    match first_chars[..] {
        ['/', '/', ..] => text.find('\n').unwrap_or(text.len()),
        ['/', '*', ..] => text.find("*/").map_or(text.len(), |end| end + 2),
        [':', ':', ..] => 2,
        ['"', ..] => quoted_length(text, '"'),
        // Any other apostrophe starts a lifetime.
        ['\'', '\\', _] | ['\'', _, '\''] => quoted_length(text, '\''),
        [first, ..] if is_name_char(first) => text.find(|c| !is_name_char(c)).unwrap_or(text.len()),
        [first, ..] => first.len_utf8(),
        [] => 0,
    }
}

/// The length of a literal that starts and ends with `quote`, and may contain escapes.
fn quoted_length(text: &str, quote: char) -> usize {
    let mut chars = text.char_indices().skip(1);
    while let Some((index, c)) = chars.next() {
        if c == '\\' {
            chars.next();
        } else if c == quote {
            return index + 1;
        }
    }
    text.len()
}

/// The length of a literal such as `r#"text"#`, if `text` starts with one.
fn raw_string_length(text: &str) -> Option<usize> {
    let after_prefix = ["r", "br", "cr"].iter().find_map(|prefix| text.strip_prefix(prefix))?;
    let after_hashes = after_prefix.trim_start_matches('#');
    let content = after_hashes.strip_prefix('"')?;

    let end = format!("\"{}", "#".repeat(after_prefix.len() - after_hashes.len()));
    let (_, following) = content.split_once(&end)?;
    Some(text.len() - following.len())
}

fn is_name_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}
