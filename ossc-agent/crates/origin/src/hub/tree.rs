//! Parses what hubs say about a repository: its commit and its files. Pure.

use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use serde::Deserialize;

use crate::object_headers::{MAX_OBJECT_BYTES, parse_etag};
use crate::uri;
use ossc_base::{Algorithm, Digest, Object, Polynomial, SourceId};

/// The version of a repository that is loaded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Commit {
    /// `ORG/NAME`, as the hub writes it.
    pub(super) repository: String,
    pub(super) id: String,
    pub(super) time: SystemTime,
}

#[derive(Deserialize)]
struct RepositoryInfo {
    id: Option<String>,
    sha: String,
    #[serde(rename = "lastModified")]
    last_modified: Option<String>,
}

/// The files of a page: an array from Hugging Face, an envelope from ModelScope.
#[derive(Deserialize)]
#[serde(untagged)]
enum Page {
    HuggingFace(Vec<Entry>),
    #[serde(rename_all = "PascalCase")]
    ModelScope {
        data: Files,
    },
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Files {
    files: Vec<Entry>,
}

/// A file or a folder. The names in capitals are those of ModelScope.
#[derive(Deserialize)]
struct Entry {
    #[serde(rename = "type", alias = "Type")]
    kind: String,
    #[serde(alias = "Path")]
    path: String,
    #[serde(default, alias = "Size")]
    size: u64,
    /// SHA-1 of git's object, or SHA-256 of the content.
    #[serde(alias = "Sha256")]
    oid: Option<String>,
    /// The large file that git's object stands for.
    lfs: Option<LargeFile>,
    /// Commit that changed the file last; the only id of some files on ModelScope.
    #[serde(rename = "Revision")]
    revision: Option<String>,
    /// Time of the last change, seconds since 1970.
    #[serde(rename = "CommittedDate")]
    changed: Option<u64>,
}

#[derive(Deserialize)]
struct LargeFile {
    oid: String,
}

/// The commit that a branch, tag or commit of `repository` means on Hugging Face.
pub(super) fn parse_commit(body: &[u8], repository: &str) -> Result<Commit, String> {
    let info: RepositoryInfo = parse_json(body)?;
    if info.sha.is_empty() || !info.sha.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err("the response names no commit".to_owned());
    }
    let time = info.last_modified.and_then(|time| time.parse::<Timestamp>().ok());
    Ok(Commit {
        // It becomes part of requests.
        repository: uri::path(info.id.as_deref().unwrap_or(repository)),
        id: info.sha,
        time: time.map_or(SystemTime::UNIX_EPOCH, SystemTime::from),
    })
}

/// The files of one page, each with its path as key and name. Where the listing has no times, they get that of the commit.
pub(crate) fn parse(body: &[u8], committed: SystemTime) -> Result<Vec<Object>, String> {
    let (Page::HuggingFace(entries) | Page::ModelScope { data: Files { files: entries } }) =
        parse_json(body)?;
    let files = entries.into_iter().filter(|entry| matches!(entry.kind.as_str(), "file" | "blob"));
    files
        .map(|Entry { path, size, oid, lfs, revision, changed, .. }| {
            let ids = [lfs.map(|lfs| lfs.oid), oid, revision];
            let parse = |id| {
                Digest::from_hex(Algorithm::Sha256, id).or_else(|| Digest::from_hex(Algorithm::GitSha1, id))
            };
            let digest = ids.iter().take(2).flatten().next().map(String::as_str).and_then(parse);
            let id = ids.iter().flatten().find_map(|id| parse_etag(id));
            let Some(etag) = id.filter(|_| size <= MAX_OBJECT_BYTES) else {
                return Err(format!("{path} has no usable id or size"));
            };
            let changed =
                changed.and_then(|time| SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(time)));
            Ok(Object {
                name: path.clone(),
                key: path,
                size,
                etag,
                modified: changed.unwrap_or(committed),
                digest,
                polynomial: Polynomial::Xz,
                source: SourceId::default(),
            })
        })
        .collect()
}

fn parse_json<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, String> {
    serde_json::from_slice(body).map_err(|error| format!("the response is not that of a hub: {error}"))
}

/// The cursor of the next page, as in `<https://hub/api/...?cursor=X>; rel="next"`. Mirrors name the hub, not themselves.
pub(super) fn next_cursor(link: &str) -> Option<&str> {
    let next = link.split(',').find(|part| part.contains("rel=\"next\""))?;
    let (_, cursor) = next.split_once("cursor=")?;
    cursor.split(['&', '>']).next().filter(|cursor| !cursor.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_both_hubs_have_the_id_of_their_content() {
        let info = br#"{"sha":"607a","lastModified":"2024-02-19T10:57:45.000Z","x":[]}"#;
        let commit = parse_commit(info, "org/name").unwrap();
        let hugging_face = br#"[{"type":"directory","oid":"d","size":0,"path":"onnx"},
            {"type":"file","oid":"10c6","size":665,"path":"onnx/config.json"},
            {"type":"file","oid":"44b3","size":77,"lfs":{"oid":"248d","size":77,"pointerSize":134},"path":"a b"}]"#;
        let model_scope = br#"{"Code":200,"Data":{"Files":[{"Type":"tree","Path":"onnx","Size":0,"Sha256":""},
            {"Type":"blob","Path":"onnx/config.json","Size":665,"Sha256":"10c6","CommittedDate":1708340265},
            {"Type":"blob","Path":"a b","Size":77,"Sha256":"248d","CommittedDate":1708340265}]},"Message":"ok"}"#;
        for body in [hugging_face.as_slice(), model_scope] {
            let objects = parse(body, commit.time).unwrap();
            let found: Vec<_> =
                objects.iter().map(|one| (one.key.as_str(), one.size, one.etag.as_str())).collect();
            assert_eq!(found, [("onnx/config.json", 665, "\"10c6\""), ("a b", 77, "\"248d\"")]);
            assert_eq!(httpdate::fmt_http_date(objects[1].modified), "Mon, 19 Feb 2024 10:57:45 GMT");
        }
        for wrong in
            ["", "{}", "[{}]", r#"[{"type":"file","path":"a","size":1}]"#, r#"{"Data":{"Files":null}}"#]
        {
            assert!(parse(wrong.as_bytes(), commit.time).is_err(), "{wrong}");
        }
        for wrong in ["{}", r#"{"sha":""}"#, r#"{"sha":"a/../b"}"#] {
            assert!(parse_commit(wrong.as_bytes(), "org/name").is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_cursor_is_in_the_link_to_the_next_page() {
        let link = r#"<https://h/x?cursor=A>; rel="prev", <https://h/x?recursive=true&cursor=Zm9v%3D&limit=2>; rel="next""#;
        assert_eq!(next_cursor(link), Some("Zm9v%3D"));
        assert_eq!(next_cursor(r#"<https://h/x?cursor=A>; rel="prev""#), None);
    }
}
