//! Downloads models from the hub ModelScope, for URLs such as `ms://ORG/NAME`.
//!
//! Programs normally fetch these models with ModelScope's Python client. ossc reads the same environment variables as
//! that client, and fills the same cache folder, so that the client finds the files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use serde::Deserialize;

use super::hub::repository::{HubHeaders, Repository, file, parse_json};
use crate::credentials::token_client::TokenClient;
use crate::list::choose::Selection;
use crate::list::patterns::ObjectFilter;
use crate::route::Route;
use crate::saved::SavedVersion;
use crate::session::Session;

use super::hub::{self, expand, url};
use crate::config::{ClientCache, Kind, SourceConfig};
use crate::credentials::instance_role::{ALIBABA_CLOUD, InstanceRole};
use crate::error::Result;
use crate::http_source::HttpSource;
use crate::location::{Location, Parsed};
use crate::provider::Provider;
use crate::settings::{SettingError, Settings, Variables, is_machine_vendor};
use crate::source::Source;
use ossc_base::{Algorithm, Digest, Object, lock};
use ossc_http::request_observer::RequestObserver;
use ossc_http::uri;

/// The minor version of ModelScope's client 1.38, which changed the layout of the cache (see `folder`).
const SNAPSHOTS_SINCE: u32 = 38;

static PROVIDER: Provider = hub::provider("ModelScope", "ms", "ms:");

/// The description of sources with the URL `ms://ORG/NAME`.
pub static MODELSCOPE: Kind = Kind {
    scheme: "ms",
    noun: "the hub",
    url_noun: "a model of a hub",
    variables: &[],
    ignores: |_, _, _| false,
    secret_variables: &[c"MODELSCOPE_API_TOKEN"],
    key_variables: &["MODELSCOPE_API_TOKEN"],
    endpoint_variables: &["MODELSCOPE_ENDPOINT"],
    has_global_keys: false,
    has_layers: false,
    hub: Some(ClientCache {
        hub: crate::Hub::ModelScope,
        default_revision: "master",
        offline_variables: &[],
        folder,
    }),
    configure,
    advice: |error, config, _| hub::advice(error, config, "MODELSCOPE_API_TOKEN", "MODELSCOPE_ENDPOINT"),
    parse_url,
    provider: |_| &PROVIDER,
    open,
};

fn parse_url(text: &str) -> Option<Parsed> {
    // A URL may also be the model's web page. Each host is paired with its endpoint, or `None` for the default.
    let hosts = [("modelscope.cn", None), ("modelscope.ai", Some("https://www.modelscope.ai"))];
    let with_organization = |url: Location| {
        if url.bucket.contains('/') { Ok(url) } else { Err("the name of the model must be ORG/NAME") }
    };
    Some(url::parse(text, &["ms", "modelscope"], &hosts)?.and_then(with_organization))
}

/// Chooses the endpoint and the token, and decides how to find the cloud region of this machine.
///
/// The region matters because the hub serves the files from its storage in that region, if the request states the
/// region.
fn configure(config: &mut SourceConfig, settings: &mut Settings<'_>) -> Result<(), SettingError> {
    let env = settings.env;
    let first_of = |names: [&str; 2]| names.into_iter().find_map(|name| env.get(name));

    let region = first_of(["MODELSCOPE_DOWNLOAD_INTRA_CLOUD_REGION", "INTRA_CLOUD_ACCELERATION_REGION"]);
    config.region = config.region.take().or(region.map(str::to_owned));

    let is_intra_cloud_disabled = ["MODELSCOPE_DOWNLOAD_INTRA_CLOUD", "INTRA_CLOUD_ACCELERATION"]
        .iter()
        .any(|name| env.get_bool(name) == Some(false));
    // Only a machine in Alibaba Cloud has the metadata service that tells its region.
    let may_ask_for_region = !is_intra_cloud_disabled && is_machine_vendor("Alibaba Cloud");
    config.metadata_service = may_ask_for_region.then(|| InstanceRole::new(&ALIBABA_CLOUD));

    let endpoint =
        first_of(["MODELSCOPE_ENDPOINT", "MODELSCOPE_DOMAIN"]).unwrap_or("https://www.modelscope.cn");
    let token = hub::token_in_variables(config, settings);
    hub::configure(config, settings, endpoint, token)
}

/// Returns the folder in which ModelScope's client caches a repository.
///
/// The folder depends on the version of the installed client:
///
/// - Before 1.38, it is `hub/models/ORG/NAME` in the cache. If `MODELSCOPE_CACHE` is set, `hub/` is omitted.
/// - Later clients keep using such an old folder if it is not empty (`_find_legacy_repo_dir` of modelscope-hub).
/// - Otherwise they use `models/ORG--NAME`, which has a snapshot for each revision.
fn folder(repository: &str, env: &dyn Variables, home: Option<&Path>) -> Option<PathBuf> {
    let configured_cache = env.get("MODELSCOPE_CACHE").map(|path| expand(path, env, home));
    let cache = configured_cache.clone().or_else(|| Some(home?.join(".cache/modelscope")))?;
    let (organization, name) = repository.split_once('/')?;
    // The old folder. Its name has three underscores in place of each dot in the model's name.
    let flat_folder_in = |root: &Path| root.join("models").join(organization).join(name.replace('.', "___"));

    if has_client_before_snapshots(env, home) {
        return Some(flat_folder_in(&configured_cache.unwrap_or_else(|| cache.join("hub"))));
    }

    let old_folder_in_use = [flat_folder_in(&cache), flat_folder_in(&cache.join("hub"))]
        .into_iter()
        .find(|folder| entries(folder).next().is_some());
    Some(old_folder_in_use.unwrap_or_else(|| cache.join("models").join(repository.replace('/', "--"))))
}

/// Whether a ModelScope client older than 1.38 is installed, either for a Python in `PATH` or in the user's `~/.local`.
fn has_client_before_snapshots(env: &dyn Variables, home: Option<&Path>) -> bool {
    let minor_version = |package: PathBuf| {
        let version = package.file_name()?.to_str()?.strip_prefix("modelscope-1.")?;
        version.split('.').next()?.parse::<u32>().ok()
    };

    // For each `PREFIX/bin` in `PATH`, look for `PREFIX/lib/python3*/site-packages/modelscope-1.MINOR.*`, and likewise
    // in `dist-packages`.
    let bin_folders = std::env::split_paths(env.get_raw("PATH").unwrap_or_default());
    let prefixes = bin_folders
        .filter_map(|bin| Some(bin.parent()?.to_owned()))
        .chain(home.map(|home| home.join(".local")));
    prefixes
        .flat_map(|prefix| entries(&prefix.join("lib")))
        .filter(|python| {
            python.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"python3"))
        })
        .flat_map(|python| {
            entries(&python.join("site-packages")).chain(entries(&python.join("dist-packages")))
        })
        .filter_map(minor_version)
        .any(|minor| minor < SNAPSHOTS_SINCE)
}

/// Returns the entries of a folder, or no entries if the folder cannot be read.
fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    // The first `flatten` skips a folder that cannot be read, and the second skips an entry that cannot be read.
    std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Maximum number of files and folders in a listing. The hub silently truncates a longer listing
/// (`REPO_FILES_TRUNCATION_LIMIT` in its client).
const MAX_ENTRIES: usize = 3000;
/// The additional headers for ModelScope.
///
/// Like the hub's own client, ossc sends the token both in `Authorization` and in a cookie, because older parts of the
/// hub read only the cookie. If the request states a region, the hub redirects to the internal address of its storage
/// in that region, which is faster and has no traffic fees.
const HEADERS: HubHeaders = HubHeaders { cookie: Some("m_session_id"), region: Some("x-aliyun-region-id") };

/// A repository on ModelScope. The protocol follows `_legacy_api.py` of modelscope-hub.
#[derive(Debug)]
struct ModelScope {
    repository: Arc<Repository>,
    /// The cloud's metadata service, which tells the region of this machine.
    metadata_service: Option<InstanceRole>,
    /// For the path of each file, the commit that last changed the file.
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
    /// The commit that last changed the file. It serves as the file's version if the listing has no SHA-256 for the
    /// file.
    revision: Option<String>,
    /// The time of that commit, in seconds since 1970.
    committed_date: Option<u64>,
}

fn open(config: &SourceConfig, observer: Arc<RequestObserver>) -> Result<Source> {
    let mut repository = Repository::open(config, HEADERS, observer)?;
    // Requests name a branch or a tag and not a commit, so a file may change during the download.
    repository.session.routes.is_mutable = true;
    Ok(Source::Http(Box::new(ModelScope {
        repository: repository.into(),
        metadata_service: config.metadata_service.clone(),
        last_commits: Mutex::default(),
    })))
}

impl ModelScope {
    /// Builds the path and query of a request to the repository's API, for the configured revision.
    fn target(&self, path: &str) -> String {
        let Repository { name, revision, .. } = &*self.repository;
        format!("{}/api/v1/models/{name}/{path}?Revision={revision}", self.repository.base())
    }
}

#[async_trait]
impl HttpSource for ModelScope {
    fn session(&self) -> &Session {
        &self.repository.session
    }

    async fn list(&self, filter: &ObjectFilter) -> Result<Selection> {
        let response = self.repository.get(&(self.target("repo/files") + "&Recursive=True"), &[]).await?;
        // A parse error is ignored here, because `parse_page` below reports it.
        let entries = parse_json::<Page>(&response.body).map(|page| page.data.files).unwrap_or_default();
        *lock(&self.last_commits) =
            entries.into_iter().filter_map(|entry| Some((entry.path, entry.revision?))).collect();

        let files = parse_page(&response.body).map_err(|reason| self.repository.bad_listing(&reason))?;
        self.repository.select(files, filter)
    }

    fn last_commits(&self) -> BTreeMap<String, String> {
        lock(&self.last_commits).clone()
    }

    fn save_version(&self) -> SavedVersion {
        SavedVersion::LastCommits(self.last_commits())
    }

    fn restore_version(&self, version: SavedVersion) {
        if let SavedVersion::LastCommits(commits) = version {
            *lock(&self.last_commits) = commits;
        }
    }

    async fn route(&self, object: &Object) -> Result<Option<Arc<Route>>> {
        let target = format!("{}&FilePath={}", self.target("repo"), uri::component(&object.key));
        self.repository.route(object, &target).await.map(Some)
    }

    async fn probe_rate_limit(&self) -> Result<()> {
        self.repository.ask_once(&self.target("repo/files")).await
    }

    /// Asks the cloud's metadata service for this machine's region, unless the region is already known.
    ///
    /// Always returns true, which means that no retry is needed. Without a region, the hub's public storage is used.
    async fn locate(&self) -> bool {
        let session = &self.repository.session;
        let Some(service) = &self.metadata_service else { return true };
        if session.endpoint.region().is_some() {
            return true;
        }

        match service.region(TokenClient::new(&session.dialer, &session.clock)).await {
            Ok(region) => {
                let is_accepted = session.endpoint.set_region(&region);
                if is_accepted {
                    tracing::info!(
                        event = "region_discovered",
                        region,
                        "reading from the storage in the region of this machine"
                    );
                }
            }
            Err(error) => {
                tracing::debug!(event = "region_unknown", error = %error.with_origin(service.name()), "reading from the public storage")
            }
        }
        true
    }
}

/// Parses the files of a listing. Fails if the listing is so long that the hub may have truncated it.
pub(crate) fn parse_page(body: &[u8]) -> Result<Vec<Object>, String> {
    let entries = parse_json::<Page>(body)?.data.files;
    if entries.len() >= MAX_ENTRIES {
        return Err(format!(
            "it has more files than ModelScope lists, which is {MAX_ENTRIES} with the folders"
        ));
    }

    let to_object = |Entry { path, size, sha256, revision, committed_date, .. }| {
        let sha256 = sha256.filter(|id: &String| !id.is_empty());
        let digest = sha256.as_deref().and_then(|id| Digest::from_hex(Algorithm::Sha256, id));
        let time =
            committed_date.and_then(|time| SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(time)));
        let version = sha256.or(revision);
        file(path, size, version.as_deref(), digest, time.unwrap_or(SystemTime::UNIX_EPOCH))
    };
    entries
        .into_iter()
        .filter(|entry| matches!(entry.r#type.as_str(), "file" | "blob"))
        .map(to_object)
        .collect()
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
