//! A repository of a registry as a source: lists its files, and locates their bytes.
//!
//! The ETag of a file is the digest of its layer. That of a file in a tar also has its offset and the size of the layer, so a
//! recorded listing is enough to fetch it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::SystemTime;

use async_trait::async_trait;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use sha2::{Digest as _, Sha256};
use tokio::sync::OnceCell;

use super::login::Login;
use super::manifest::{Layer, MEDIA_TYPES, Manifest, Packing};
use super::reference::sha256;
use super::tar::TarIndex;
use crate::config::Config;
use crate::credentials::cache::CredentialCache;
use crate::credentials::source::CredentialSource;
use crate::error::{Error, Result, sanitize_for_log};
use crate::http_source::{Archive, HeaderLookup, HttpSource};
use crate::list::choose::Selection;
use crate::list::patterns::ObjectFilter;
use crate::route::Route;
use crate::session::{RetryState, Session};
use crate::source::Source;
use crate::sources::hub::repository::{HubHeaders, Repository, file};
use ossc_base::{Digest, Object, validate_object_name};
use ossc_http::proxy_variables::ProxyVariables;
use ossc_http::request_observer::RequestObserver;

/// Most layers whose headers are read at the same time.
const MAX_PARALLEL_LAYERS: usize = 32;

#[derive(Debug)]
struct Registry {
    repository: Repository,
    /// `/v2/NAME`.
    path: String,
    /// Tag or digest of the settings.
    reference: String,
    /// Read once, so that a tag that moves changes nothing.
    contents: OnceCell<Contents>,
}

#[derive(Debug)]
struct Contents {
    /// Digest of the manifest.
    version: String,
    files: Vec<Object>,
    /// By the keys of their files.
    archives: HashMap<String, Arc<Archive>>,
}

pub(super) fn open(config: &Config, observer: Arc<RequestObserver>) -> Result<Source> {
    let mut repository = Repository::open(config, HubHeaders::default(), observer)?;
    let session = &mut repository.session;
    if session.proxy.is_some() {
        // The token service is behind it, too.
        session.dialer.proxies = ProxyVariables {
            http: session.proxy.clone(),
            https: session.proxy.clone(),
            no_proxy: String::new(),
        };
    }
    let name = config.bucket.split_once('/').unwrap_or_default().1.to_owned();
    let (path, reference) =
        (format!("{}/v2/{name}", session.endpoint.base), config.revision.clone().unwrap_or_default());
    let login = Login {
        keys: config.credentials.clone(),
        server: session.endpoint.authority().clone(),
        name,
        manifest: format!("{}{path}/manifests/{reference}", session.endpoint.server.origin()),
        shell: Default::default(),
    };
    session.credentials = CredentialCache::new(CredentialSource::provider(login), session.clock.clone());
    Ok(Source::Http(Box::new(Registry { repository, path, reference, contents: OnceCell::new() })))
}

impl Registry {
    /// A manifest and its digest.
    async fn manifest(&self, reference: &str) -> Result<(Manifest, String)> {
        let target = format!("{}/manifests/{reference}", self.path);
        let response = self.repository.get(&target, &[("accept", MEDIA_TYPES)]).await?;
        let expected = sha256(reference).or_else(|| sha256(response.header("docker-content-digest")?));
        let found = Sha256::digest(&*response.body);
        if expected.is_some_and(|expected| *expected.value() != *found) {
            return Err(Error::protocol(
                &self.session().object_url(""),
                "the manifest does not have its digest",
            ));
        }
        let manifest =
            Manifest::parse(&response.body).map_err(|reason| self.repository.bad_listing(&reason))?;
        Ok((manifest, format!("sha256:{}", ossc_base::text::hex(&found))))
    }

    /// The files of a layer, and how to check those that have no digest.
    async fn files(&self, layer: Layer, created: SystemTime) -> Result<(Vec<Object>, Option<Archive>)> {
        let object = |name: &str, size, id: &str, digest| {
            let name = name.strip_prefix("./").unwrap_or(name);
            let checked =
                validate_object_name(name).map_err(|reason| format!("{name} cannot be a file: {reason}"));
            checked
                .and(file(name.to_owned(), size, Some(id), digest, created))
                .map_err(|reason| self.repository.bad_listing(&reason))
        };
        let Layer { digest, size, packing } = layer;
        let (folder, of_file) = match packing {
            Packing::Raw(name) => {
                return Ok((vec![object(&name, size, &digest.to_string(), Some(digest))?], None));
            }
            Packing::Tar { folder, of_file } => (folder, of_file),
        };
        let TarIndex { members, unread, tail, .. } = self.index(&digest, size, folder).await?;
        let of_file = of_file.filter(|_| members.len() == 1);
        let mut files = Vec::new();
        for member in members {
            let id = format!("{digest}-{}-{size}", member.range.start());
            files.push(object(&member.name, member.range.len(), &id, member.digest.or(of_file.clone()))?);
        }
        let parts: Option<_> = unread.into_iter().map(|(before, name)| Some((before, name?))).collect();
        Ok((files, parts.filter(|_| of_file.is_none()).map(|parts| Archive { digest, size, parts, tail })))
    }

    /// The headers of a tar layer. They may have changed on the way, so each error allows another try.
    async fn index(&self, digest: &Digest, size: u64, folder: &str) -> Result<TarIndex> {
        let (target, blob) = (self.session().object_url(""), format!("{}/blobs/sha256:{digest}", self.path));
        let invalid = |reason: &str| {
            Error::protocol(&target, format!("layer sha256:{digest}: {}", sanitize_for_log(reason)))
        };
        let mut index = TarIndex::default();
        while let Some(range) = index.next_range(size) {
            let header = format!("bytes={}-{}", range.start(), range.end() - 1);
            let headers = [("range", header.as_str())];
            // The files are checked against these bytes, so fetching a file again would not mend an error in them.
            let get = || self.repository.get(&blob, &headers);
            let (response, again) = tokio::try_join!(get(), get())?;
            if response.body != again.body {
                return Err(invalid("two responses for one range differ"));
            }
            if response.body.len() as u64 != range.len() {
                return Err(Error::NoRanges { target });
            }
            index.add(&response.body, size, folder).map_err(|reason| invalid(&reason))?;
        }
        if index.unread.is_empty() && *Sha256::digest(&index.tail) != *digest.value() {
            return Err(invalid("it does not have its digest"));
        }
        Ok(index)
    }

    async fn read_contents(&self) -> Result<Contents> {
        let (mut manifest, version) = self.manifest(&self.reference).await?;
        if let Some(digest) = manifest.in_index() {
            manifest = self.manifest(&format!("sha256:{digest}")).await?.0;
        }
        let layers = manifest.layers().map_err(|reason| self.repository.bad_listing(&reason))?;
        let mut layers = stream::iter(layers)
            .map(|layer| self.files(layer, manifest.created()))
            .buffer_unordered(MAX_PARALLEL_LAYERS);
        let (mut files, mut archives) = (Vec::new(), HashMap::new());
        while let Some((of_layer, archive)) = layers.try_next().await? {
            files.extend(of_layer);
            if let Some(archive) = archive.map(Arc::new) {
                archives.extend(archive.parts.iter().map(|(_, key)| (key.clone(), Arc::clone(&archive))));
            }
        }
        manifest.check_weights(&files).map_err(|reason| self.repository.bad_listing(&reason))?;
        files.sort_by(|a, b| a.key.cmp(&b.key));
        match files.array_windows().find(|[a, b]| a.key == b.key) {
            Some([twice, _]) => {
                Err(self.repository.bad_listing(&format!("it has two files named {}", twice.key)))
            }
            None => Ok(Contents { version, files, archives }),
        }
    }

    async fn contents(&self) -> Result<&Contents> {
        let mut retry = RetryState::default();
        loop {
            match self.contents.get_or_try_init(|| self.read_contents()).await {
                // The session has repeated a request that failed in another way.
                Err(error @ Error::Protocol { .. }) => {
                    tokio::time::sleep(retry.next_delay(&error, fastrand::f64()).ok_or(error)?).await;
                }
                result => return result,
            }
        }
    }
}

#[async_trait]
impl HttpSource for Registry {
    fn session(&self) -> &Session {
        &self.repository.session
    }

    async fn list(&self, filter: &ObjectFilter) -> Result<Selection> {
        self.repository.select(self.contents().await?.files.clone(), filter)
    }

    /// The checksum of the storage would be that of the whole layer.
    fn digest_in(&self, _: HeaderLookup<'_>, _: bool) -> (Option<Digest>, bool) {
        (None, true)
    }

    fn in_blob(&self, object: &Object) -> Option<(u64, u64)> {
        let (offset, size) = object.etag.as_str().trim_matches('"').split_once('-')?.1.split_once('-')?;
        offset.parse().ok().zip(size.parse().ok())
    }

    fn archive_of(&self, object: &Object) -> Option<Arc<Archive>> {
        self.contents.get()?.archives.get(&object.key).cloned()
    }

    /// No HEAD asks for the address of a blob, because public ECR refuses that (github.com/distribution/distribution/issues/4383).
    async fn route(&self, object: &Object) -> Result<Option<Arc<Route>>> {
        let blob = format!("{}/blobs/sha256:{:.64}", self.path, object.etag.as_str().trim_matches('"'));
        let file = self.session().routes.of(&object.key);
        Ok(Some(file.get().unwrap_or_else(|| file.set(self.repository.at_hub(&blob)))))
    }

    async fn commit(&self) -> Result<Option<String>> {
        Ok(Some(self.contents().await?.version.clone()))
    }
}
