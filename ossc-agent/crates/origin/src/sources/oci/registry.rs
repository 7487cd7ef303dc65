//! A repository of a registry as a source: lists its files, and locates their bytes.
//!
//! The ETag of a file is the digest of its layer. That of a file in a tar also has its offset and the size of the layer, so a
//! recorded listing is enough to fetch it.

use std::collections::HashMap;
use std::future::ready;
use std::sync::{Arc, Mutex};

use hyper::Method;
use sha2::{Digest as _, Sha256};
use tokio::sync::{OnceCell, Semaphore};
use tokio::task::JoinSet;

use super::login::{Authorization, Login};
use super::manifest::{Layer, MEDIA_TYPES, Manifest, Packing};
use super::reference::sha256;
use super::tar::TarIndex;
use crate::config::Config;
use crate::credentials::cache::CredentialCache;
use crate::credentials::source::CredentialSource;
use crate::endpoint::{AddressingStyle, Endpoint};
use crate::error::Error;
use crate::http_source::{Archive, HttpSource};
use crate::list::choose::{Selection, select_some};
use crate::list::patterns::ObjectFilter;
use crate::route::{MAX_REDIRECTS, Route};
use crate::session::{ControlRequest, RetryState, Session};
use crate::sources::hub::repository::{below_prefix, file};
use ossc_base::{Digest, Object, lock, validate_object_name};
use ossc_http::authority::Authority;
use ossc_http::exchange::Response;
use ossc_http::request_observer::RequestObserver;
use ossc_http::{BoxFuture, uri};

/// Most layers whose headers are read at the same time.
const MAX_PARALLEL_LAYERS: usize = 32;

#[derive(Debug)]
struct Registry {
    repository: Arc<Repository>,
    /// Tag or digest of the settings.
    reference: String,
    /// Read once, so that a tag that moves changes nothing.
    contents: OnceCell<Contents>,
    /// The address of each blob, by its path at the registry.
    routes: Mutex<HashMap<String, Arc<Route>>>,
}

#[derive(Debug)]
struct Repository {
    session: Session,
    /// `/v2/NAME`.
    path: String,
}

#[derive(Debug, Default)]
struct Contents {
    /// Digest of the manifest.
    version: String,
    files: Vec<Object>,
    /// By the keys of their files.
    archives: HashMap<String, Arc<Archive>>,
}

pub(super) fn open(config: &Config, observer: Arc<RequestObserver>) -> Result<Box<dyn HttpSource>, Error> {
    let (server, base) = uri::split_address(config.endpoint.trim());
    let server =
        Authority::parse(server).map_err(|reason| Error::setting("endpoint", &config.endpoint, reason))?;
    let endpoint =
        Endpoint::new(&super::PROVIDER, server, &config.bucket_with_revision(), AddressingStyle::Path, None);
    let mut session = config.session(endpoint, Authorization, observer)?;
    if let Some(proxy) = &session.proxy {
        // The token service is behind it, too.
        let proxies = &mut session.dialer.proxies;
        (proxies.http, proxies.https) = (Some(Arc::clone(proxy)), Some(Arc::clone(proxy)));
    }
    let name = config.bucket.split_once('/').unwrap_or_default().1.to_owned();
    let (path, reference) =
        (format!("{}/v2/{name}", base.trim_end_matches('/')), config.revision.clone().unwrap_or_default());
    let login = Login {
        keys: config.credentials.clone(),
        server: session.endpoint.authority().clone(),
        name,
        manifest: format!("{path}/manifests/{reference}"),
        timeout: config.request_timeout,
        shell: Default::default(),
    };
    session.credentials = CredentialCache::new(CredentialSource::provider(login), session.clock.clone());
    let repository = Arc::new(Repository { session, path });
    Ok(Box::new(Registry { repository, reference, contents: OnceCell::new(), routes: Mutex::default() }))
}

impl Repository {
    /// Gets a manifest or a range of a blob, also from the storage to which the registry redirects.
    async fn get(&self, path: &str, header: (&'static str, &str)) -> Result<Response, Error> {
        let mut route =
            Route::at_hub(self.session.endpoint.authority().clone(), &format!("{}/{path}", self.path));
        for _ in 0..=MAX_REDIRECTS {
            let request = ControlRequest {
                method: Method::GET,
                key: "",
                query: &[],
                headers: &[header],
                route: Some(&route),
            };
            let response = self.session.send(&request).await?;
            if response.status < 300 {
                return Ok(response);
            }
            route =
                self.session.follow(response.header("location").unwrap_or_default(), &route.server, "")?;
        }
        Err(self.session.bad_listing("", "too many redirects"))
    }

    /// A manifest and its digest.
    async fn manifest(&self, reference: &str) -> Result<(Manifest, String), Error> {
        let response = self.get(&format!("manifests/{reference}"), ("accept", MEDIA_TYPES)).await?;
        let expected = sha256(reference).or_else(|| sha256(response.header("docker-content-digest")?));
        let found = Sha256::digest(&*response.body);
        if expected.is_some_and(|expected| *expected.value() != *found) {
            return Err(Error::protocol(
                &self.session.object_url(""),
                "the manifest does not have its digest",
            ));
        }
        let manifest =
            Manifest::parse(&response.body).map_err(|reason| self.session.bad_listing("", &reason))?;
        Ok((manifest, format!("sha256:{}", ossc_base::text::hex(&found))))
    }

    /// The headers of a tar layer. They may have changed on the way, so each error allows another try.
    async fn index(&self, layer: &Layer, folder: &str) -> Result<TarIndex, Error> {
        let (mut index, Layer { digest, size, .. }) = (TarIndex::default(), layer);
        let invalid = |reason: String| {
            Error::protocol(
                &self.session.object_url(""),
                format!("layer sha256:{digest}: {}", crate::error::sanitize_for_log(&reason)),
            )
        };
        while let Some(range) = index.next_range(*size) {
            let header = format!("bytes={}-{}", range.start(), range.end() - 1);
            let response = self.get(&format!("blobs/sha256:{digest}"), ("range", &header)).await?;
            if response.body.len() as u64 != range.len() {
                return Err(Error::NoRanges { target: self.session.object_url("") });
            }
            index.add(&response.body, *size, folder).map_err(invalid)?;
        }
        if index.unread.is_empty() && *Sha256::digest(&index.tail) != *digest.value() {
            return Err(invalid("it does not have its digest".to_owned()));
        }
        Ok(index)
    }

    /// The files of a layer, and how to check those that have no digest.
    async fn files(
        &self,
        layer: Layer,
        manifest: &Manifest,
    ) -> Result<(Vec<Object>, Option<Archive>), Error> {
        let object = |name: String, size, id: String, digest: Option<Digest>| {
            let name = name.strip_prefix("./").unwrap_or(&name);
            let checked =
                validate_object_name(name).map_err(|reason| format!("{name} cannot be a file: {reason}"));
            let object =
                checked.and_then(|()| file(name.to_owned(), size, Some(&id), digest, manifest.created()));
            object.map_err(|reason| self.session.bad_listing("", &reason))
        };
        let Layer { digest, size, packing } = &layer;
        let (folder, of_file) = match packing {
            Packing::Raw(name) => {
                return Ok((
                    vec![object(name.clone(), *size, digest.to_string(), Some(digest.clone()))?],
                    None,
                ));
            }
            Packing::Tar { folder, of_file } => (folder, of_file),
        };
        let TarIndex { members, unread, tail, .. } = self.index(&layer, folder).await?;
        let of_file = of_file.clone().filter(|_| members.len() == 1);
        let mut files = Vec::new();
        for member in members {
            let id = format!("{digest}-{}-{size}", member.range.start());
            files.push(object(member.name, member.range.len(), id, member.digest.or(of_file.clone()))?);
        }
        let parts = unread.into_iter().map(|(before, name)| Some((before, name?))).collect::<Option<_>>();
        let archive = parts.map(|parts| Archive { digest: digest.clone(), size: *size, parts, tail });
        Ok((files, archive.filter(|_| of_file.is_none())))
    }

    async fn contents(self: &Arc<Self>, reference: &str) -> Result<Contents, Error> {
        let (mut manifest, version) = self.manifest(reference).await?;
        if let Some(digest) = manifest.in_index() {
            manifest = self.manifest(&format!("sha256:{digest}")).await?.0;
        }
        let (manifest, permits) = (Arc::new(manifest), Arc::new(Semaphore::new(MAX_PARALLEL_LAYERS)));
        let (mut contents, mut tasks) = (Contents { version, ..Contents::default() }, JoinSet::new());
        for layer in manifest.layers().map_err(|reason| self.session.bad_listing("", &reason))? {
            let (this, manifest, permits) = (Arc::clone(self), Arc::clone(&manifest), Arc::clone(&permits));
            tasks.spawn(async move {
                let _permit = permits.acquire().await;
                this.files(layer, &manifest).await
            });
        }
        while let Some(ended) = tasks.join_next().await {
            let (files, archive) =
                ended.map_err(|error| self.session.bad_listing("", &error.to_string()))??;
            contents.files.extend(files);
            if let Some(archive) = archive.map(Arc::new) {
                contents
                    .archives
                    .extend(archive.parts.iter().map(|(_, key)| (key.clone(), Arc::clone(&archive))));
            }
        }
        contents.files.sort_by(|a, b| a.key.cmp(&b.key));
        match contents.files.array_windows().find(|[a, b]| a.key == b.key) {
            Some([twice, _]) => {
                Err(self.session.bad_listing("", &format!("it has two files named {}", twice.key)))
            }
            None => Ok(contents),
        }
    }
}

impl Registry {
    async fn contents(&self) -> Result<&Contents, Error> {
        let mut retry = RetryState::default();
        loop {
            match self.contents.get_or_try_init(|| self.repository.contents(&self.reference)).await {
                // The session has repeated a request that failed in another way.
                Err(error @ Error::Protocol { .. }) => {
                    tokio::time::sleep(retry.next_delay(&error, fastrand::f64()).ok_or(error)?).await;
                }
                result => return result,
            }
        }
    }

    /// The path of the blob that has a file.
    fn blob_path(&self, object: &Object) -> String {
        format!("{}/blobs/sha256:{:.64}", self.repository.path, object.etag.as_str().trim_matches('"'))
    }
}

impl HttpSource for Registry {
    fn session(&self) -> &Session {
        &self.repository.session
    }

    fn list<'a>(&'a self, filter: &'a ObjectFilter) -> BoxFuture<'a, Result<Selection, Error>> {
        Box::pin(async {
            let (session, files) = (self.session(), self.contents().await?.files.clone());
            select_some(below_prefix(session, files), filter)
                .map_err(|reason| session.bad_listing(&session.prefix, &reason))
        })
    }

    fn in_blob(&self, object: &Object) -> Option<(u64, u64)> {
        let (offset, size) = object.etag.as_str().trim_matches('"').split_once('-')?.1.split_once('-')?;
        offset.parse().ok().zip(size.parse().ok())
    }

    fn archive_of(&self, object: &Object) -> Option<Arc<Archive>> {
        self.contents.get()?.archives.get(&object.key).cloned()
    }

    /// No HEAD asks for the address of a blob, because public ECR refuses that (github.com/distribution/distribution/issues/4383).
    fn route<'a>(&'a self, object: &'a Object) -> BoxFuture<'a, Result<Option<Arc<Route>>, Error>> {
        let (path, mut routes) = (self.blob_path(object), lock(&self.routes));
        let known = routes.get(&path).filter(|route| !route.has_expired()).cloned();
        let route = known
            .unwrap_or_else(|| Arc::new(Route::at_hub(self.session().endpoint.authority().clone(), &path)));
        routes.insert(path, Arc::clone(&route));
        Box::pin(ready(Ok(Some(route))))
    }

    fn reroute(&self, object: &Object, from: &Arc<Route>, location: Option<&str>) -> Result<(), Error> {
        let (path, mut routes) = (self.blob_path(object), lock(&self.routes));
        if let Some(location) = location {
            routes.insert(path, Arc::new(self.session().follow(location, &from.server, &object.key)?));
        } else if routes.get(&path).is_some_and(|current| Arc::ptr_eq(current, from)) {
            routes.remove(&path);
        }
        Ok(())
    }

    fn commit(&self) -> BoxFuture<'_, Result<Option<String>, Error>> {
        Box::pin(async { Ok(Some(self.contents().await?.version.clone())) })
    }
}
