//! Lists a branch or tag of a repository of ModelScope.
//!
//! Protocol: `_legacy_api.py` of modelscope-hub.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use serde::Deserialize;

use crate::config::Config;
use crate::credentials::instance_role::InstanceRole;
use crate::error::Error;
use crate::http_source::HttpSource;
use crate::sources::hub::repository::{HubHeaders, Repository, file, parse_json};
use crate::sources::hub::routing::{Api, Hub};
use ossc_base::{Algorithm, Digest, Object, lock};
use ossc_http::request_observer::RequestObserver;
use ossc_http::uri;

/// The hub leaves out what is beyond so many files and folders, without a word (`REPO_FILES_TRUNCATION_LIMIT` of its client).
const MAX_ENTRIES: usize = 3000;
/// Older parts of the hub know only the cookie, so its client sends both. With the region, the hub names the internal address of
/// its storage there, which is faster and costs no traffic.
const HEADERS: HubHeaders = HubHeaders { cookie: Some("m_session_id"), region: Some("x-aliyun-region-id") };

#[derive(Debug)]
struct ModelScope {
    repository: Repository,
    /// Names the region of this machine.
    metadata_service: Option<InstanceRole>,
    last_commits: Mutex<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Page {
    data: Files,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Files {
    files: Vec<Entry>,
}

/// A file or a folder.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry {
    r#type: String,
    path: String,
    #[serde(default)]
    size: u64,
    sha256: Option<String>,
    /// Commit that changed the file last; the only id of some files.
    revision: Option<String>,
    /// Time of that commit, seconds since 1970.
    committed_date: Option<u64>,
}

pub(super) fn open(config: &Config, observer: Arc<RequestObserver>) -> Result<Box<dyn HttpSource>, Error> {
    let repository = Repository::open(config, HEADERS, observer)?;
    Ok(Hub::boxed(ModelScope {
        repository,
        metadata_service: config.metadata_service.clone(),
        last_commits: Mutex::default(),
    }))
}

impl ModelScope {
    fn target(&self, path: &str) -> String {
        let Repository { name, revision, .. } = &self.repository;
        format!("{}/api/v1/models/{name}/{path}?Revision={revision}", self.repository.base())
    }
}

impl Api for ModelScope {
    const IS_MUTABLE: bool = true;

    fn repository(&self) -> &Repository {
        &self.repository
    }

    async fn files(&self) -> Result<Vec<Object>, Error> {
        let response =
            self.repository.get_document(format!("{}&Recursive=True", self.first_target())).await?;
        let entries = parse_json::<Page>(&response.body).map(|page| page.data.files).unwrap_or_default();
        *lock(&self.last_commits) =
            entries.into_iter().filter_map(|it| Some((it.path, it.revision?))).collect();
        parse_page(&response.body).map_err(|reason| self.repository.bad_listing(&reason))
    }

    fn last_commits(&self) -> BTreeMap<String, String> {
        lock(&self.last_commits).clone()
    }

    async fn file_target(&self, path: &str) -> Result<String, Error> {
        Ok(format!("{}&FilePath={}", self.target("repo"), uri::component(path)))
    }

    fn first_target(&self) -> String {
        self.target("repo/files")
    }

    async fn discover(&self) {
        let session = &self.repository.session;
        let Some(service) = self.metadata_service.as_ref().filter(|_| session.endpoint.region().is_none())
        else {
            return;
        };
        match service.region(&session.dialer).await {
            Ok(region) if session.endpoint.set_region(&region) => {
                tracing::info!(
                    event = "region_discovered",
                    region,
                    "reading from the storage in the region of this machine"
                );
            }
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(event = "region_unknown", %error, "reading from the public storage")
            }
        }
    }
}

/// The files of a listing.
pub(crate) fn parse_page(body: &[u8]) -> Result<Vec<Object>, String> {
    let entries = parse_json::<Page>(body)?.data.files;
    if entries.len() >= MAX_ENTRIES {
        return Err(format!(
            "it has more files than ModelScope lists, which is {MAX_ENTRIES} with the folders"
        ));
    }
    let object = |Entry { path, size, sha256, revision, committed_date, .. }| {
        let sha256 = sha256.filter(|id: &String| !id.is_empty());
        let digest = sha256.as_deref().and_then(|id| Digest::from_hex(Algorithm::Sha256, id));
        let time =
            committed_date.and_then(|time| SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(time)));
        file(path, size, sha256.or(revision).as_deref(), digest, time.unwrap_or(SystemTime::UNIX_EPOCH))
    };
    entries.into_iter().filter(|entry| matches!(entry.r#type.as_str(), "file" | "blob")).map(object).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(entries: &[String]) -> Result<Vec<Object>, String> {
        parse_page(
            format!(r#"{{"Code":200,"Data":{{"Files":[{}]}},"Message":"ok"}}"#, entries.join(",")).as_bytes(),
        )
    }

    fn entry(kind: &str, sha256: &str) -> String {
        let (commit, rest) = ("c".repeat(40), r#""Path":"a b","Size":77,"CommittedDate":1708340265"#);
        format!(r#"{{"Type":"{kind}","Sha256":"{sha256}","Revision":"{commit}",{rest}}}"#)
    }

    #[test]
    fn only_a_sha256_is_a_digest() {
        let sha256 = "2".repeat(64);
        let files = page(&[entry("tree", ""), entry("blob", &sha256), entry("blob", "")]).unwrap();
        let found: Vec<_> =
            files.iter().map(|file| (file.size, file.etag.as_str().len(), file.digest.clone())).collect();
        assert_eq!(found, [(77, 66, Digest::from_hex(Algorithm::Sha256, &sha256)), (77, 42, None)]);
        assert_eq!(httpdate::fmt_http_date(files[0].modified), "Mon, 19 Feb 2024 10:57:45 GMT");
        assert!(parse_page(br#"{"Data":{"Files":null}}"#).is_err());
    }

    #[test]
    fn folders_count_towards_the_limit_at_which_the_hub_cuts_a_listing() {
        let mut entries = vec![entry("blob", ""); MAX_ENTRIES - 1];
        assert!(page(&entries).is_ok());
        entries.push(entry("tree", ""));
        assert!(page(&entries).unwrap_err().contains("3000"));
    }
}
