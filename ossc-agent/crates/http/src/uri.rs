//! Encodes and splits URLs, for requests to object stores and for their signatures.
//!
//! A store recomputes the signature of each request, so both sides must percent-encode the request in the same way. The
//! rules here are those of Alibaba Cloud OSS (`escapePath` in its Go SDK v2, and `quote` in its Python SDK v2). The
//! characters `A-Za-z0-9-._~` stay as they are, and so does `/` in a path. Every other byte of the UTF-8 text is
//! encoded.

use std::borrow::Cow;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// Characters that are encoded in a query key or value: all except `A-Za-z0-9-._~`.
const QUERY: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
/// Characters that are encoded in a path: those of `QUERY`, except `/`.
const PATH: &AsciiSet = &QUERY.remove(b'/');

/// Encodes an object's key, or a path of the form `/bucket/key`.
pub fn path(raw: &str) -> String {
    utf8_percent_encode(raw, PATH).to_string()
}

/// Encodes a single key or value of a query string.
pub fn component(raw: &str) -> String {
    utf8_percent_encode(raw, QUERY).to_string()
}

/// Builds a query string. The same string is sent in the request and used for the V4 signature of OSS.
///
/// The pairs are sorted by encoded key, written as `k=v`, and joined with `&`. A key with an empty value is written
/// as `k` alone.
pub fn query(pairs: &[(&str, &str)]) -> String {
    query_with_empty_values(pairs, "")
}

/// Like [`query`], but appends the text `empty` to each key whose value is empty. For example, S3's signature needs
/// `k=` for such a key, so its signer passes `=`.
pub fn query_with_empty_values(pairs: &[(&str, &str)], empty: &str) -> String {
    let mut encoded: Vec<(String, String)> =
        pairs.iter().map(|(key, value)| (component(key), component(value))).collect();
    encoded.sort();

    let joined: Vec<String> = encoded
        .into_iter()
        .map(|(key, value)| if value.is_empty() { key + empty } else { format!("{key}={value}") })
        .collect();
    joined.join("&")
}

/// Splits a URL into `[scheme://]host[:port]` and what follows, which is empty or begins with `/`.
pub fn split_address(url: &str) -> (&str, &str) {
    let host_start = url.find("://").map_or(0, |at| at + "://".len());
    let path_start =
        url.get(host_start..).and_then(|rest| rest.find('/')).map_or(url.len(), |at| host_start + at);
    url.split_at(path_start)
}

/// Splits a URL into `[scheme://]host[:port]` and the request target, which is the path with the query. An empty path
/// becomes `/` (RFC 9112, 3.2.1).
pub fn split_target(url: &str) -> (&str, String) {
    let (before_query, query) = url.split_at(url.find('?').unwrap_or(url.len()));
    let (address, path) = split_address(before_query);
    let path = if path.is_empty() { "/" } else { path };
    (address, [path, query].concat())
}

/// Returns the address of a server for a message: without its login, and without its query, which may be a signature.
pub fn without_secrets(address: &str) -> String {
    let (before_query, query) = address.split_once('?').unwrap_or((address, ""));
    // The `?` may be part of a password.
    let is_login_cut = query.contains('@');
    let (scheme, rest) = before_query.split_at(before_query.find("://").map_or(0, |at| at + "://".len()));

    match rest.rsplit_once('@') {
        _ if is_login_cut => format!("{scheme}***"),
        Some((_, server)) => format!("{scheme}***@{server}"),
        None => before_query.to_owned(),
    }
}

/// Decodes a percent-encoded text, such as a key in a listing. Returns `None` if the result is not UTF-8.
pub fn decode(encoded: &str) -> Option<Cow<'_, str>> {
    percent_decode_str(encoded).decode_utf8().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percent_encoding_matches_the_sdks() {
        assert_eq!(
            path("dir a/模型+v1 (q4_k_m)~!*'.gguf"),
            "dir%20a/%E6%A8%A1%E5%9E%8B%2Bv1%20%28q4_k_m%29~%21%2A%27.gguf"
        );
        assert_eq!(query(&[("prefix", "a/b c"), ("empty", ""), ("a", "1")]), "a=1&empty&prefix=a%2Fb%20c");
    }

    #[test]
    fn an_address_is_shown_without_login_and_query() {
        for (address, shown) in [
            ("https://host:1/path", "https://host:1/path"),
            ("https://user:HUSH@host/path?sig=HUSH", "https://***@host/path"),
            ("https://user:HU@SH/HUSH@host", "https://***@host"),
            ("https://user:HUSH?HUSH@host", "https://***"),
            ("HUSH@host", "***@host"),
        ] {
            assert_eq!(without_secrets(address), shown);
        }
    }

    #[test]
    fn percent_decoding_keeps_plus() {
        assert_eq!(decode("a%2Bb+c%20d").as_deref(), Some("a+b+c d"));
        assert_eq!(decode("%FF"), None);
    }
}
