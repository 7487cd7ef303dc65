//! Parses the URLs of models on hubs such as Hugging Face.
//!
//! Users write `SCHEME://ORG/NAME`, or paste the address of a model's web page. This module does no I/O.

use crate::location::{Location, Parsed, decode};
use crate::unsupported::{QUERY, has_query};

/// Maximum length of a repository's name (`huggingface_hub/utils/_validators.py`).
const MAX_REPOSITORY_LEN: usize = 96;

/// Parses a URL that has one of the `schemes`, or that is a web page at one of the `hosts`. Returns `None` for any
/// other URL.
///
/// Each entry of `hosts` pairs the host name of a web page with the server (endpoint) from which its models are
/// downloaded. An endpoint of `None` stands for the hub's default server.
pub(crate) fn parse(text: &str, schemes: &[&str], hosts: &[(&str, Option<&str>)]) -> Option<Parsed> {
    let (scheme, rest) = text.split_once("://").unwrap_or(("", text));
    match scheme.to_ascii_lowercase().as_str() {
        scheme if schemes.contains(&scheme) => Some(parse_short(rest)),
        "" | "http" | "https" => {
            let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
            let host = host.to_ascii_lowercase();
            let name = host.trim_prefix("www.");
            let (_, endpoint) = hosts.iter().find(|(known, _)| *known == name)?;
            Some(parse_page(path).map(|url| Location { endpoint: endpoint.map(str::to_owned), ..url }))
        }
        _ => None,
    }
}

/// Parses `[models/]ORG/NAME[@REVISION][/PATH]`, the form that huggingface_hub uses.
fn parse_short(text: &str) -> Parsed {
    if has_query(text) {
        return Err(QUERY);
    }
    let text = text.trim_matches('/');
    refuse_other_kinds(text)?;
    let text = text.trim_prefix("models/");

    // An `@` starts the revision only if it directly follows the repository's name. An `@` after the second slash
    // belongs to the path.
    let (repository, path, revision) = match text.split_once('@') {
        Some((name, rest)) if name.matches('/').count() <= 1 => {
            // Find the slash at which the revision ends and the path begins. A revision has one component, except that
            // a revision such as `refs/pr/1` has three.
            let revision_parts = if rest.starts_with("refs/") { 3 } else { 1 };
            let end = rest.match_indices('/').nth(revision_parts - 1).map_or(rest.len(), |(at, _)| at);
            let (revision, path) = rest.split_at(end);
            (name, path, Some(decode(revision)?))
        }
        _ => {
            // Without a revision, the repository's name ends at the second slash.
            let end = text.match_indices('/').nth(1).map_or(text.len(), |(at, _)| at);
            let (repository, path) = text.split_at(end);
            (repository, path, None)
        }
    };
    validated_location(repository, revision, path.trim_matches('/'))
}

/// Parses the path of a model's web page, such as `ORG/NAME` or `ORG/NAME/tree/REVISION/PATH`. On ModelScope, the path
/// begins with `models/`.
fn parse_page(path: &str) -> Parsed {
    // Other parameters of a page, such as `download=true`, do not change which files are meant.
    if path.split_once('?').is_some_and(|(_, query)| query.to_ascii_lowercase().contains("revision=")) {
        return Err(QUERY);
    }
    let path = path.split(['?', '#']).next().unwrap_or(path).trim_matches('/');
    refuse_other_kinds(path)?;
    let path = path.trim_prefix("models/");

    let mut parts = path.split('/');
    let repository = [parts.next(), parts.next()].into_iter().flatten().collect::<Vec<_>>().join("/");

    // `tab` is the component after the repository. It selects the view of the web page, such as `tree`.
    let mut tab = parts.next().unwrap_or_default();
    if tab == "file" {
        // On ModelScope, the page of a file is `file/view/REVISION/PATH`, so the next component is the tab.
        tab = parts.next().unwrap_or_default();
    }

    let tab_has_revision = ["tree", "blob", "resolve", "raw", "commit", "view"].contains(&tab);
    let revision = match parts.next() {
        Some(revision) if tab_has_revision => Some(decode(revision)?),
        _ => None,
    };
    let file_path = parts.collect::<Vec<_>>().join("/");
    // The page of a folder or a file has a path after its revision. Any other page, including that of a commit, stands
    // for the whole repository.
    let file_path = if revision.is_some() && tab != "commit" { decode(&file_path)? } else { String::new() };
    validated_location(&repository, revision, &file_path)
}

/// Fails if the path names something other than a model, such as a dataset.
fn refuse_other_kinds(path: &str) -> Result<(), &'static str> {
    match path.split('/').next() {
        Some("datasets" | "spaces" | "buckets" | "studios" | "collections") => {
            Err("only models can be loaded, not a hub's datasets, spaces or buckets")
        }
        _ => Ok(()),
    }
}

/// Validates the parts of a URL, and builds the location from them.
fn validated_location(repository: &str, revision: Option<String>, path: &str) -> Parsed {
    if repository.contains(':') {
        return Err(
            "a ':' cannot follow the name; hint: write @ before a branch, tag or commit; to choose a \
             quantization, write --include '*Q4_K_M*'",
        );
    }
    if !is_repository(repository) {
        return Err("the name of the model must be ORG/NAME, of letters, digits, '-', '_' and '.'");
    }

    // Reject a revision that git would not accept as a name, or that would change the meaning of a URL.
    let is_revision = |name: &String| {
        !name.is_empty()
            && !name.starts_with(['/', '-'])
            && !name.contains("..")
            && !name.contains(|c: char| c.is_control() || c.is_whitespace() || "?#\\~^:*[".contains(c))
    };
    if revision.as_ref().is_some_and(|name| !is_revision(name)) {
        return Err("the revision must be a branch, a tag or a commit");
    }

    // `Location` is shared with object stores. A repository takes the place of the bucket.
    Ok(Location { bucket: repository.to_owned(), prefix: path.to_owned(), revision, ..Location::default() })
}

/// Whether a hub accepts this as the name of a model. The name is `ORG/NAME`, or `NAME` alone.
fn is_repository(name: &str) -> bool {
    let is_part = |part: &str| {
        !part.is_empty()
            && !part.starts_with(['-', '.'])
            && !part.ends_with(['-', '.'])
            && part.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
    };
    name.len() <= MAX_REPOSITORY_LEN
        && name.matches('/').count() <= 1
        && name.split('/').all(is_part)
        && !name.contains("--")
        && !name.contains("..")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Option<Parsed> {
        crate::parse_url(text).filter(|(kind, _)| kind.hub.is_some()).map(|(_, location)| location)
    }

    fn parsed(text: &str) -> (String, Option<String>, String) {
        let url = parse(text).unwrap_or_else(|| panic!("{text} is not a hub's")).unwrap();
        (url.bucket, url.revision, url.prefix)
    }

    #[test]
    fn urls_are_understood_as_people_paste_them() {
        let commit = "0123456789abcdef0123456789abcdef01234567";
        for (text, repository, revision, path) in [
            ("hf://Qwen/Qwen3-8B", "Qwen/Qwen3-8B", None, ""),
            ("HF://Qwen/Qwen3-8B/", "Qwen/Qwen3-8B", None, ""),
            ("hf://models/Qwen/Qwen3-8B@v1.0/a b/c", "Qwen/Qwen3-8B", Some("v1.0"), "a b/c"),
            ("hf://gpt2", "gpt2", None, ""),
            ("hf://gpt2@main", "gpt2", Some("main"), ""),
            ("hf://a/b@refs/pr/7/x", "a/b", Some("refs/pr/7"), "x"),
            ("hf://a/b@refs%2Fpr%2F7/x", "a/b", Some("refs/pr/7"), "x"),
            ("hf://a/b/c@d.json", "a/b", None, "c@d.json"),
            ("https://huggingface.co/Qwen/Qwen3-8B", "Qwen/Qwen3-8B", None, ""),
            ("https://huggingface.co/a/b/tree/main", "a/b", Some("main"), ""),
            (
                "https://www.huggingface.co/a/b/tree/refs%2Fpr%2F7/x%20y?a=1#z",
                "a/b",
                Some("refs/pr/7"),
                "x y",
            ),
            ("https://huggingface.co/a/b/blob/main/x.gguf", "a/b", Some("main"), "x.gguf"),
            ("https://huggingface.co/a/b/resolve/main/x.gguf?download=true", "a/b", Some("main"), "x.gguf"),
            (&format!("https://huggingface.co/a/b/commit/{commit}"), "a/b", Some(commit), ""),
            ("https://huggingface.co/a/b/discussions/3", "a/b", None, ""),
            ("hf.co/a/b", "a/b", None, ""),
            ("ms://Qwen/Qwen3-8B", "Qwen/Qwen3-8B", None, ""),
            ("modelscope://Qwen/Qwen3-8B@v1", "Qwen/Qwen3-8B", Some("v1"), ""),
            ("https://modelscope.cn/models/Qwen/Qwen3-8B/files", "Qwen/Qwen3-8B", None, ""),
            (
                "https://www.modelscope.cn/models/a/b/file/view/master/x.json?status=1",
                "a/b",
                Some("master"),
                "x.json",
            ),
            ("https://modelscope.cn/models/a/b/resolve/master/x.json", "a/b", Some("master"), "x.json"),
        ] {
            let wanted = (repository.to_owned(), revision.map(str::to_owned), path.to_owned());
            assert_eq!(parsed(text), wanted, "{text}");
        }
        assert_eq!(
            parse("https://hf-mirror.com/a/b").unwrap().unwrap().endpoint.unwrap(),
            "https://hf-mirror.com"
        );
        assert_eq!(parse("hf.co/a/b").unwrap().unwrap().endpoint, None);
    }

    #[test]
    fn other_addresses_are_left_or_refused() {
        for text in ["oss://models/x", "s3://models/x", "https://example.com/a/b", "a/b", "/models/x", ""] {
            assert_eq!(parse(text), None, "{text}");
        }
        for (text, words) in [
            ("hf://", "ORG/NAME"),
            ("hf://a/../b", "ORG/NAME"),
            ("hf://a b/c", "ORG/NAME"),
            ("hf://a--b/c", "ORG/NAME"),
            ("hf.co/a/b-GGUF:Q4_K_M", "--include"),
            ("hf://a/b@", "revision"),
            ("hf://a/b@..%2F..%2Fx", "revision"),
            ("hf://a/b@x%0Ay", "revision"),
            ("hf://datasets/a/b", "only models"),
            ("https://huggingface.co/datasets/a/b", "only models"),
            ("https://huggingface.co/", "ORG/NAME"),
            ("ms://gpt2", "ORG/NAME"),
        ] {
            let error = parse(text).unwrap().unwrap_err();
            assert!(error.contains(words), "{text}: {error}");
        }
    }
}
