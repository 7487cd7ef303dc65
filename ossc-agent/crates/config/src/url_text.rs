//! Finds the secrets in the text of a URL, so that messages can omit them.
//!
//! Users sometimes paste a URL with a password or a signature. The text need not be a valid URL.

use ossc_base::text::escape_control;

/// Returns the URL without its secrets, for use in messages.
///
/// The password is hidden. The query is removed, because a query may contain a signature.
#[must_use]
pub fn shown(text: &str) -> String {
    if has_login(text) {
        return escape_control(&ossc_origin::without_secrets(text));
    }
    let (url, _) = split_query(text);
    escape_control(url)
}

/// Splits a URL before the `?` that starts its query.
///
/// In a URL such as `s3://BUCKET/a?b`, the `?` is part of the object's key, and the returned query is empty.
fn split_query(text: &str) -> (&str, &str) {
    let has_query = is_http_address(text) || ossc_origin::has_signature(text);
    let start = if has_query { text.find('?') } else { None };
    text.split_at(start.unwrap_or(text.len()))
}

/// Whether the URL has the form `SCHEME://USER:TOKEN@HOST`, which users copy from `git clone`.
///
/// Other uses of `@` name a profile, an account, a revision or a digest.
fn has_login(url: &str) -> bool {
    let (_, rest) = url.split_once("://").unwrap_or_default();
    // A secret key of AWS may contain a slash, so the `@` may come after this first part.
    let first_part = rest.split('/').next().unwrap_or_default();
    let is_port = |text: &str| text.parse::<u16>().is_ok();

    let has_password =
        rest.contains('@') && first_part.split_once(':').is_some_and(|(_, after)| !is_port(after));
    let has_token = is_http_address(url) && first_part.contains('@');
    has_password || has_token
}

/// Whether the text looks like an HTTP or HTTPS address.
pub(super) fn is_http_address(text: &str) -> bool {
    text.get(..4).is_some_and(|start| start.eq_ignore_ascii_case("http"))
}
