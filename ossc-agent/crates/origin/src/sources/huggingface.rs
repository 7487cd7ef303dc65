//! Hugging Face and its mirrors as a kind of source.
//!
//! The settings come from the environment variables of huggingface_hub, the Python client.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use async_trait::async_trait;
use serde::Deserialize;
use tokio::sync::OnceCell;

use super::hub::repository::{HubHeaders, Repository, file, parse_json};
use crate::clock::parse_time;
use crate::list::choose::Selection;
use crate::list::patterns::ObjectFilter;
use crate::route::Route;
use crate::saved::{Commit, SavedVersion};
use crate::session::Session;

use super::hub::{self, expand, url};
use crate::config::{ClientCache, Kind, SourceConfig};
use crate::credentials::source::CredentialSource;
use crate::error::{Error, ErrorResponse, Result, ServiceError};
use crate::http_source::HttpSource;
use crate::provider::Provider;
use crate::settings::{SettingError, Settings, Variables};
use crate::source::Source;
use crate::xet::Xet;
use ossc_base::{Algorithm, Digest, Object};
use ossc_http::exchange::Response;
use ossc_http::request_observer::RequestObserver;
use ossc_http::uri;

static PROVIDER: Provider = hub::provider("Hugging Face", "hf", "hf:");

/// Describes the sources of the form `hf://ORG/NAME`: their variables, their URLs, and how to open them.
pub static HUGGING_FACE: Kind = Kind {
    scheme: "hf",
    noun: "the hub",
    url_noun: "a model of a hub",
    variables: &[],
    // `variables` is empty, so there is no variable to ignore.
    ignores: |_, _, _| false,
    secret_variables: &[c"HF_TOKEN", c"HUGGING_FACE_HUB_TOKEN"],
    key_variables: &["HF_TOKEN", "HUGGING_FACE_HUB_TOKEN"],
    endpoint_variables: &["HF_ENDPOINT"],
    has_global_keys: false,
    has_layers: false,
    hub: Some(ClientCache {
        hub: crate::Hub::HuggingFace,
        default_revision: "main",
        offline_variables: &["HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE"],
        folder,
    }),
    configure,
    advice: |error, config, _| hub::advice(error, config, "HF_TOKEN", "HF_ENDPOINT"),
    parse_url: |text| {
        let hosts =
            [("huggingface.co", None), ("hf.co", None), ("hf-mirror.com", Some("https://hf-mirror.com"))];
        url::parse(text, &["hf", "huggingface"], &hosts)
    },
    provider: |_| &PROVIDER,
    open,
};

/// Fills in the settings of a Hugging Face source from the environment.
fn configure(config: &mut SourceConfig, settings: &mut Settings<'_>) -> Result<(), SettingError> {
    let env = settings.env;

    // Regions exist only for object stores.
    config.region = None;
    config.uses_xet = env.get_bool("HF_HUB_DISABLE_XET") != Some(true);
    let endpoint = env.get("HF_ENDPOINT").unwrap_or("https://huggingface.co");
    let token = client_token(config, settings);
    hub::configure(config, settings, endpoint, token)
}

/// Returns the token that huggingface_hub would send (`get_token_to_send` in its `utils/_headers.py`).
///
/// `--credentials env` and `--credentials file` ask for the token in that place, which is then not an implicit one.
fn client_token(config: &SourceConfig, settings: &Settings<'_>) -> Option<CredentialSource> {
    let env = settings.env;
    let in_variables = hub::token_in_variables(config, settings);

    match settings.credentials {
        "env" => in_variables,
        "file" => stored_token(settings),
        _ if env.get_bool("HF_HUB_DISABLE_IMPLICIT_TOKEN") == Some(true) => None,
        _ if env.get("HF_PROFILE").is_some() => stored_token(settings),
        _ => in_variables.or_else(|| stored_token(settings)),
    }
}

/// Returns the token that `hf auth login` has stored: that of `HF_PROFILE`, or else that of the active login.
fn stored_token(settings: &Settings<'_>) -> Option<CredentialSource> {
    let env = settings.env;
    let home = settings.engine_home.as_deref();

    // The token file is `HF_TOKEN_PATH`, or else the file `token` in the home folder of huggingface_hub.
    let configured_path = env.get("HF_TOKEN_PATH").map(|path| expand(path, env, home));
    let token_file = configured_path.or_else(|| Some(client_home(env, home)?.join("token")))?;

    Some(match env.get("HF_PROFILE") {
        // The tokens of all profiles are in a file beside the token file.
        Some(name) => CredentialSource::HubProfile {
            path: token_file.with_file_name("stored_tokens"),
            name: name.to_owned(),
        },
        None => CredentialSource::TokenFile(token_file),
    })
}

/// Returns the repository's folder in the cache of huggingface_hub.
fn folder(repository: &str, env: &dyn Variables, home: Option<&Path>) -> Option<PathBuf> {
    let configured_path =
        ["HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE"].into_iter().find_map(|name| env.get(name));
    let cache = configured_path
        .map(|path| expand(path, env, home))
        .or_else(|| Some(client_home(env, home)?.join("hub")))?;
    Some(cache.join(format!("models--{}", repository.replace('/', "--"))))
}

/// Returns the folder in which huggingface_hub keeps its token and its cache (`huggingface_hub/constants.py`).
fn client_home(env: &dyn Variables, home: Option<&Path>) -> Option<PathBuf> {
    if let Some(named) = env.get("HF_HOME") {
        return Some(expand(named, env, home));
    }
    let caches = env.get("XDG_CACHE_HOME").map(|path| expand(path, env, home));
    Some(caches.or_else(|| Some(home?.join(".cache")))?.join("huggingface"))
}

/// The servers to which huggingface_hub 2.9 passes its token after a redirect, apart from the endpoint (`_HUB_ORIGINS`
/// in its `utils/_http.py`). Scheme and port must match too.
const HUB_ORIGINS: &[&str] = &["https://huggingface.co", "https://hf.co", "https://hub-ci.huggingface.co"];

/// Maximum number of pages in a listing. A page holds 1000 files.
const MAX_PAGES: usize = 200;

/// A repository on Hugging Face. The protocol is described at huggingface.co/docs/hub/api and in `file_download.py` of
/// huggingface_hub.
#[derive(Debug)]
struct HuggingFace {
    repository: Arc<Repository>,
    /// The commit to which the revision was resolved. All requests use this commit, so the files belong to one version.
    commit: OnceCell<Commit>,
    /// The Xet storage, or `None` if Xet is disabled. The cell is filled when a file first turns out to be stored in
    /// Xet.
    xet: Option<OnceLock<Arc<Xet>>>,
}

/// The hub's response to the request that resolves a revision.
#[derive(Deserialize)]
struct RepositoryInfo {
    id: Option<String>,
    /// The hash of the commit.
    sha: String,
    #[serde(rename = "lastModified")]
    last_modified: Option<String>,
}

/// An entry of the hub's listing: a file or a folder.
#[derive(Deserialize)]
struct Entry {
    #[serde(rename = "type")]
    kind: String,
    path: String,
    #[serde(default)]
    size: u64,
    /// The SHA-1 under which git stores the entry.
    oid: Option<String>,
    /// Set for a large file. For such a file, git stores only a pointer (Git LFS), so `oid` does not describe the
    /// content.
    lfs: Option<LargeFile>,
}

#[derive(Deserialize)]
struct LargeFile {
    /// SHA-256 of the content.
    oid: String,
}

fn open(config: &SourceConfig, observer: Arc<RequestObserver>) -> Result<Source> {
    let mut repository = Repository::open(config, HubHeaders::default(), observer)?;
    repository.session.routes.hub_origins = HUB_ORIGINS;
    let xet = config.uses_xet.then(OnceLock::new);
    Ok(Source::Http(Box::new(HuggingFace { repository: repository.into(), commit: OnceCell::new(), xet })))
}

impl HuggingFace {
    /// Returns the path and query of the request that resolves the revision to a commit.
    fn revision_target(&self) -> String {
        let Repository { name, revision, .. } = &*self.repository;
        format!("{}/api/models/{name}/revision/{revision}", self.repository.base())
    }

    /// Returns the commit that all requests use. The first call asks the hub to resolve the revision to a commit.
    async fn pinned(&self) -> Result<&Commit> {
        let resolve_revision = || async {
            let response = self.ask_for_commit().await?;
            parse_commit(&response.body, &self.repository.name)
                .map_err(|reason| self.repository.bad_listing(&reason))
        };
        self.commit.get_or_try_init(resolve_revision).await
    }

    /// Asks the hub for the revision's commit. If the hub rejects the token from the token file, asks again
    /// anonymously.
    ///
    /// `hf auth login` stores a token that expires unless Hugging Face's client renews it. An expired token should not
    /// prevent the download of a public model, which can be read without any token.
    async fn ask_for_commit(&self) -> Result<Response> {
        let target = self.revision_target();
        let ask = || self.repository.get(&target, &[]);
        let credentials = &self.repository.session.credentials;
        let has_token_file =
            matches!(&credentials.source, CredentialSource::TokenFile(path) if path.exists());

        let mut refusal = match ask().await {
            Err(Error::Service(refusal))
                if refusal.status == 401 && has_token_file && !refusal.is_from_proxy() =>
            {
                refusal
            }
            result => return result,
        };

        // Stop sending the token. If the anonymous request succeeds, all later requests are anonymous too.
        credentials.set_suspended(true);
        if let Ok(response) = ask().await {
            tracing::warn!(
                event = "token_rejected",
                source = credentials.source.name(),
                "the hub rejects the stored token, so requests are anonymous; \
                 hint: run `hf auth login` to renew it"
            );
            return Ok(response);
        }

        credentials.set_suspended(false);
        refusal.wrong_settings.push("if the token has expired, `hf auth login` renews it".to_owned());
        Err(Error::Service(refusal))
    }

    /// Lists the files of the pinned commit.
    async fn list_files(&self, filter: &ObjectFilter) -> Result<Selection> {
        let Commit { repository, id, time } = self.pinned().await?;
        let first = format!("{}/api/models/{repository}/tree/{id}?recursive=true", self.repository.base());

        let mut target = first.clone();
        let mut files = Vec::new();
        for _ in 0..MAX_PAGES {
            let response = self.repository.get(&target, &[]).await?;
            let page =
                parse_page(&response.body, *time).map_err(|reason| self.repository.bad_listing(&reason))?;
            // For a model with restricted access (see `gated`), the hub replaces the hashes of the files with
            // asterisks.
            if page.iter().any(|file| file.etag.as_str().starts_with("\"****")) {
                return Err(self.gated());
            }

            files.extend(page);
            let Some(cursor) = response.header("link").and_then(next_cursor) else {
                return self.repository.select(files, filter);
            };
            target = format!("{first}&cursor={cursor}");
        }
        Err(self.repository.bad_listing(&format!("it has more than {MAX_PAGES} pages")))
    }

    /// Builds the error for a gated model, that is, a model whose terms of use the user must accept first.
    ///
    /// The hub lists the files of such a model for everybody, but hides their hashes (ids) from a user without access
    /// (github.com/huggingface/huggingface_hub/issues/4595).
    fn gated(&self) -> Error {
        let session = &self.repository.session;
        let body = b"the listing hides the ids of the files";
        let response = ErrorResponse {
            ec: Some("GatedRepo"),
            body,
            ..ErrorResponse::new(session.endpoint.provider, 403)
        };
        Error::Service(Box::new(ServiceError::new("GET", &session.object_url(""), &response)))
    }
}

#[async_trait]
impl HttpSource for HuggingFace {
    fn session(&self) -> &Session {
        &self.repository.session
    }

    async fn list(&self, filter: &ObjectFilter) -> Result<Selection> {
        self.list_files(filter).await
    }

    fn save_version(&self) -> SavedVersion {
        self.commit.get().cloned().map(SavedVersion::Commit).unwrap_or_default()
    }

    fn restore_version(&self, version: SavedVersion) {
        if let SavedVersion::Commit(commit) = version {
            // `set` fails if a commit is pinned already, and that commit then stays in use.
            self.commit.set(commit).ok();
        }
    }

    async fn route(&self, object: &Object) -> Result<Option<Arc<Route>>> {
        let Commit { repository, id, .. } = self.pinned().await?;
        let target =
            format!("{}/{repository}/resolve/{id}/{}", self.repository.base(), uri::path(&object.key));
        self.repository.route(object, &target).await.map(Some)
    }

    fn xet(&self, object: &Object) -> Option<Arc<Xet>> {
        let xet = self.xet.as_ref()?;
        let Commit { repository, id, .. } = self.commit.get()?;

        // Use Xet only for a file with a SHA-256, because only that digest would reveal a wrong chunk.
        if object.digest.as_ref()?.algorithm() != Algorithm::Sha256 {
            return None;
        }

        let file_route = self.session().routes.for_file(&object.key);
        let base = self.repository.base();
        if file_route.xet_hash.get().is_none() {
            // The Xet hash arrives together with the file's download address. So a known address without a hash means
            // that the file is not in Xet.
            //
            // If the address is not known yet, the file may still turn out to be in Xet. Return the Xet storage for
            // such a file, if another file has already created that storage.
            return match xet.get() {
                Some(xet) if file_route.get().is_none() => Some(Arc::clone(xet)),
                _ => None,
            };
        }

        let new_xet = || {
            let token_target = format!("{base}/api/models/{repository}/xet-read-token/{id}");
            Xet::new(Arc::clone(&self.repository), token_target, format!("{base}/{repository}/resolve/{id}"))
        };
        Some(Arc::clone(xet.get_or_init(new_xet)))
    }

    async fn probe_rate_limit(&self) -> Result<()> {
        self.repository.ask_once(&self.revision_target()).await
    }

    async fn commit(&self) -> Result<Option<String>> {
        let commit = self.pinned().await?;
        Ok(Some(commit.id.clone()))
    }
}

/// Parses the commit that a branch, tag or commit of `repository` resolves to.
fn parse_commit(body: &[u8], repository: &str) -> Result<Commit, String> {
    let info: RepositoryInfo = parse_json(body)?;
    if info.sha.is_empty() || !info.sha.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err("the response names no commit".to_owned());
    }

    Ok(Commit {
        // Percent-encode the name, because it becomes part of later requests.
        repository: uri::path(info.id.as_deref().unwrap_or(repository)),
        id: info.sha,
        time: info.last_modified.as_deref().and_then(parse_time).unwrap_or(SystemTime::UNIX_EPOCH),
    })
}

/// Parses the files of one page. The listing contains no times, so the time of the commit is used.
pub(crate) fn parse_page(body: &[u8], committed: SystemTime) -> Result<Vec<Object>, String> {
    let entries = parse_json::<Vec<Entry>>(body)?.into_iter().filter(|entry| entry.kind == "file");
    let to_object = |entry: Entry| {
        let Entry { path, size, oid, lfs, .. } = entry;
        let (id, algorithm) = match lfs {
            Some(lfs) => (Some(lfs.oid), Algorithm::Sha256),
            None => (oid, Algorithm::GitSha1),
        };
        // Use the id as the digest. If it is not a valid hash of the expected algorithm, try to read it as a SHA-256.
        let digest = id.as_deref().and_then(|id| {
            Digest::from_hex(algorithm, id).or_else(|| Digest::from_hex(Algorithm::Sha256, id))
        });
        file(path, size, id.as_deref(), digest, committed)
    };
    entries.map(to_object).collect()
}

/// Extracts the cursor of the next page from a `Link` header such as `<https://hub/api/...?cursor=X>; rel=next`.
///
/// The URL in the header is not used, because a mirror sends the URL of the original hub rather than its own URL.
fn next_cursor(link: &str) -> Option<&str> {
    let next = link.split(',').find(|part| part.contains("rel=\"next\""))?;
    let (_, cursor) = next.split_once("cursor=")?;
    cursor.split(['&', '>']).next().filter(|cursor| !cursor.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_have_the_id_of_their_content() {
        let info = br#"{"sha":"607a","lastModified":"2024-02-19T10:57:45.000Z","x":[]}"#;
        let commit = parse_commit(info, "org/name").unwrap();
        let (git, sha256) = ("1".repeat(40), "2".repeat(64));
        let page = format!(
            r#"[{{"type":"directory","oid":"d","size":0,"path":"onnx"}},
            {{"type":"file","oid":"{git}","size":665,"path":"onnx/config.json"}},
            {{"type":"file","oid":"{git}","size":77,"lfs":{{"oid":"{sha256}","size":77,"pointerSize":134}},"path":"a b"}}]"#
        );
        let objects = parse_page(page.as_bytes(), commit.time).unwrap();
        let found: Vec<_> =
            objects.iter().map(|one| (one.key.as_str(), one.size, one.digest.clone())).collect();
        let digests =
            [Digest::from_hex(Algorithm::GitSha1, &git), Digest::from_hex(Algorithm::Sha256, &sha256)];
        assert_eq!(found, [("onnx/config.json", 665, digests[0].clone()), ("a b", 77, digests[1].clone())]);
        assert_eq!(objects[1].etag.as_str(), format!("\"{sha256}\""));
        assert_eq!(httpdate::fmt_http_date(objects[1].modified), "Mon, 19 Feb 2024 10:57:45 GMT");
        for wrong in ["", "{}", "[{}]", r#"[{"type":"file","path":"a","size":1}]"#] {
            assert!(parse_page(wrong.as_bytes(), commit.time).is_err(), "{wrong}");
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
