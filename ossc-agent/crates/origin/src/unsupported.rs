//! Names the parts of a URL that other tools understand, and ossc does not.
//!
//! A key may contain any character: wget saves a file as `model.gguf?download=true`, and people upload that. So these
//! parts are looked for only in a URL that has failed, to explain the failure.

/// The explanation of a query.
pub(crate) const QUERY: &str = "a query (?NAME=VALUE) is not supported here; \
     hint: leave it out; use options such as --region for settings, and @REVISION behind the name of a hub's model";
const FRAGMENT: &str = "a fragment (#TEXT) is not supported here; hint: leave it out";
const WILDCARD: &str =
    "a wildcard is not supported here; hint: write only the folder, and select files with --include";
const REVISION: &str = "a revision (@NAME) is not supported here; \
     hint: only the name of a hub's model or of an image takes one; write the path of that version";
const TAG: &str = "a tag (:NAME) is not supported here; hint: write the path of the file or folder";

/// Explains the unsupported part of a path, if the path seems to have one. The text ends with a hint.
pub(crate) fn part_of(path: &str) -> Option<&'static str> {
    let has_pair = |open, close| path.split_once(open).is_some_and(|(_, rest)| rest.contains(close));
    // A colon before a digit is more likely part of a time.
    let has_tag = path.rsplit_once(':').is_some_and(|(_, tag)| tag.starts_with(char::is_alphabetic));

    if has_query(path) {
        Some(QUERY)
    } else if path.contains('#') {
        Some(FRAGMENT)
    } else if path.contains(['*', '?']) || has_pair('[', ']') || has_pair('{', '}') {
        Some(WILDCARD)
    } else if path.contains('@') {
        Some(REVISION)
    } else if has_tag {
        Some(TAG)
    } else {
        None
    }
}

/// Whether a `?` is followed by a parameter. Otherwise it stands for any character.
pub(crate) fn has_query(path: &str) -> bool {
    path.split_once('?').is_some_and(|(_, query)| query.contains('='))
}

/// Whether a query has a signature, which is a secret. Azure names it `sig`, and the other stores `...Signature`.
#[must_use]
pub fn has_signature(url: &str) -> bool {
    let (_, query) = url.split_once('?').unwrap_or_default();
    ["sig=", "signature="].iter().any(|name| query.to_ascii_lowercase().contains(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_part_is_called_by_its_name() {
        for (path, part) in [
            ("m/a.gguf?versionId=7", Some(QUERY)),
            ("m?region=eu-west-1#x", Some(QUERY)),
            ("m/#main", Some(FRAGMENT)),
            ("m/*.gguf", Some(WILDCARD)),
            ("m/a-0000?.gguf", Some(WILDCARD)),
            ("m/a-[12].gguf", Some(WILDCARD)),
            ("m/{a,b}.gguf", Some(WILDCARD)),
            ("m@v2/", Some(REVISION)),
            ("m:Q4_K_M", Some(TAG)),
            ("runs/2026-01-02T03:04:05/", None),
            ("m/a b.gguf", None),
        ] {
            assert_eq!(part_of(path), part, "{path}");
        }
    }
}
