//! A repository as a source: selects its files, and finds the addresses of their bytes.
//!
//! A hub redirects the request for a large file to a signed address in its storage, which is valid for a while. The first
//! connection that needs a file asks the hub for this [`Route`], and all connections use it. The token goes to the hub only.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Debug;
use std::future::ready;
use std::io;
use std::sync::{Arc, Mutex, OnceLock};

use hyper::Method;
use sha2::{Digest as _, Sha256};
use tokio::sync::OnceCell;
use tokio::task::JoinHandle;

use super::formats::split_off_copies;
use super::repository::{Repository, below_prefix};
use crate::error::Error;
use crate::http_source::{HeaderLookup, HttpSource};
use crate::list::choose::{Selection, select_some};
use crate::list::patterns::ObjectFilter;
use crate::response::parse_etag;
use crate::route::{MAX_REDIRECTS, Route};
use crate::session::Session;
use crate::sources::bucket::head::crc64_xz;
use ossc_base::text::hex;
use ossc_base::{Algorithm, Digest, ETag, Object, lock};
use ossc_http::BoxFuture;
use ossc_http::exchange::Response;

/// Size from which a hub is asked where a file is before its first range is requested, bytes. Requests for smaller files go
/// to the hub, which sends or redirects them.
const MIN_STORED_BYTES: u64 = 1 << 20;

/// The interface of one hub.
pub(crate) trait Api: Debug + Send + Sync + 'static {
    /// The hub reads only branches and tags, so that a file may change during the load.
    const IS_MUTABLE: bool;

    fn repository(&self) -> &Repository;

    /// All files of the repository.
    fn files(&self) -> impl Future<Output = Result<Vec<Object>, Error>> + Send;

    /// Path and query of the address of a file.
    fn file_target(&self, path: &str) -> impl Future<Output = Result<String, Error>> + Send;

    /// Path and query of the first request of a listing.
    fn first_target(&self) -> String;

    /// As [`HttpSource::commit`].
    fn commit_id(&self) -> impl Future<Output = Result<Option<String>, Error>> + Send {
        ready(Ok(None))
    }

    /// As [`HttpSource::last_commits`].
    fn last_commits(&self) -> BTreeMap<String, String> {
        BTreeMap::new()
    }

    /// Finds out what the settings do not say.
    fn discover(&self) -> impl Future<Output = ()> + Send {
        ready(())
    }
}

/// A repository with the routes of its files.
#[derive(Debug)]
pub(crate) struct Hub<A>(Arc<Shared<A>>);

#[derive(Debug)]
struct Shared<A> {
    api: A,
    /// By path of the file.
    routes: Mutex<HashMap<String, Arc<FileRoute>>>,
    /// ETags of the first responses for the files of a branch.
    pins: Mutex<HashMap<String, Arc<OnceLock<ETag>>>>,
}

/// Where a file is, as far as it is known.
#[derive(Debug, Default)]
struct FileRoute {
    route: OnceCell<Arc<Route>>,
    /// The request to the hub, which continues if the load gives up waiting: the next try then gets its result.
    search: tokio::sync::Mutex<Option<JoinHandle<Result<Route, Error>>>>,
}

impl<A: Api> Hub<A> {
    pub(crate) fn boxed(api: A) -> Box<dyn HttpSource> {
        Box::new(Self(Arc::new(Shared { api, routes: Mutex::default(), pins: Mutex::default() })))
    }
}

impl<A: Api> HttpSource for Hub<A> {
    fn session(&self) -> &Session {
        self.0.session()
    }

    fn list<'a>(&'a self, filter: &'a ObjectFilter) -> BoxFuture<'a, Result<Selection, Error>> {
        Box::pin(async {
            let session = self.session();
            let listed = below_prefix(session, self.0.api.files().await?);
            let (listed, mut copies) =
                if filter.is_empty() { split_off_copies(listed) } else { (listed, Vec::new()) };
            let (chosen, mut excluded) = select_some(listed, filter)
                .map_err(|reason| session.bad_listing(&session.prefix, &reason))?;
            excluded.append(&mut copies);
            Ok((chosen, excluded))
        })
    }

    fn locate(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            self.0.api.discover().await;
            true
        })
    }

    fn digest_in(&self, header: HeaderLookup<'_>, _: bool) -> (Option<Digest>, bool) {
        (crc64_xz(header), true)
    }

    fn route<'a>(&'a self, object: &'a Object) -> BoxFuture<'a, Result<Option<Arc<Route>>, Error>> {
        let file = {
            let mut routes = lock(&self.0.routes);
            let file = routes.entry(object.key.clone()).or_default();
            if file.route.get().is_some_and(|route| route.has_expired()) {
                *file = Arc::default();
            }
            Arc::clone(file)
        };
        Box::pin(async move {
            let find = || async {
                let mut search = file.search.lock().await;
                let start = || {
                    let (shared, object) = (Arc::clone(&self.0), object.clone());
                    tokio::spawn(async move { shared.find_route(&object).await })
                };
                let found = search.get_or_insert_with(start).await;
                *search = None;
                let failed = |error| {
                    let step = "asking the hub for the address";
                    Error::transport(&self.session().object_url(&object.key), step, io::Error::other(error))
                };
                Ok(self.0.pin(found.map_err(failed)??, &object.key))
            };
            file.route.get_or_try_init(find).await.cloned().map(Some)
        })
    }

    fn reroute(&self, object: &Object, from: &Arc<Route>, location: Option<&str>) -> Result<(), Error> {
        let route = location
            .map(|location| self.session().follow(location, &from.server, &object.key))
            .transpose()?;
        let route = route.map(|route| self.0.pin(route, &object.key));
        let mut routes = lock(&self.0.routes);
        let file = routes.entry(object.key.clone()).or_default();
        // Another connection may have replaced it already.
        if route.is_some() || file.route.get().is_some_and(|current| Arc::ptr_eq(current, from)) {
            *file = Arc::new(FileRoute { route: OnceCell::new_with(route), ..FileRoute::default() });
        }
        Ok(())
    }

    fn commit(&self) -> BoxFuture<'_, Result<Option<String>, Error>> {
        Box::pin(self.0.api.commit_id())
    }

    fn last_commits(&self) -> BTreeMap<String, String> {
        self.0.api.last_commits()
    }

    fn probe_rate_limit(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async { self.0.api.repository().ask_once(&self.0.api.first_target()).await })
    }
}

impl<A: Api> Shared<A> {
    fn session(&self) -> &Session {
        &self.api.repository().session
    }

    /// The address, for the version of the file that earlier addresses had. A commit has one version.
    fn pin(&self, mut route: Route, path: &str) -> Arc<Route> {
        if A::IS_MUTABLE {
            route.pin = Arc::clone(lock(&self.pins).entry(path.to_owned()).or_default());
        }
        Arc::new(route)
    }

    /// Asks the hub where a file is, and follows redirects as huggingface_hub does: with the token to the hub itself, and
    /// to no other server before the bytes are requested. Small files are mostly at the hub.
    async fn find_route(&self, object: &Object) -> Result<Route, Error> {
        let (url, at) = (self.session().object_url(&object.key), self.session().endpoint.authority());
        let mut target = self.api.file_target(&object.key).await?;
        if object.size < MIN_STORED_BYTES {
            if A::IS_MUTABLE {
                self.pin_contents(object, &target).await?;
            }
            return Ok(Route::at_hub(at.clone(), &target));
        }
        for _ in 0..MAX_REDIRECTS {
            let response = self.api.repository().ask(Method::HEAD, &object.key, &target).await?;
            self.check_version(&response, object)?;
            if response.status == 200 {
                return Ok(Route::at_hub(at.clone(), &target));
            }
            let location = response.header("location").unwrap_or_default();
            let route = self.session().follow(location, at, &object.key)?;
            if !route.is_at_hub {
                tracing::debug!(
                    event = "file_located",
                    object = url,
                    server = route.server.host,
                    "the hub named the server of a file"
                );
                return Ok(route);
            }
            target = route.target().to_owned();
        }
        Err(Error::protocol(&url, "too many redirects"))
    }

    /// Reads a small file of a branch, and compares its contents with the SHA-256 of the listing: the branch may have got
    /// another version since. From then on, the file has to keep the ETag of this response.
    async fn pin_contents(&self, object: &Object, target: &str) -> Result<(), Error> {
        let response = self.api.repository().ask(Method::GET, &object.key, target).await?;
        let listed = object.digest.as_ref().filter(|digest| digest.algorithm() == Algorithm::Sha256);
        let Some(listed) = listed.filter(|_| response.status == 200) else { return Ok(()) };
        let found = Sha256::digest(&*response.body);
        if *found != *listed.value() {
            return Err(Error::changed(
                &self.session().object_url(&object.key),
                &object.etag,
                &ETag::new(&hex(&found)),
                false,
            ));
        }
        if let Some(etag) = response.header("etag").and_then(parse_etag) {
            lock(&self.pins).entry(object.key.clone()).or_default().get_or_init(|| etag);
        }
        Ok(())
    }

    /// Compares size and id of a file with those of the listing, where the hub's response has them.
    fn check_version(&self, response: &Response, object: &Object) -> Result<(), Error> {
        let found = response.any_header(&["x-linked-etag", "etag"]).map(|etag| etag.trim_start_matches("W/"));
        // Mirrors may have ids of another kind.
        let found =
            found.and_then(parse_etag).filter(|etag| etag.as_str().len() == object.etag.as_str().len());
        if let Some(found) = found.filter(|found| *found != object.etag) {
            return Err(Error::changed(&self.session().object_url(&object.key), &object.etag, &found, false));
        }
        let size = response.header("x-linked-size").and_then(|size| size.parse::<u64>().ok());
        match size.filter(|size| *size != object.size) {
            Some(size) => Err(Error::protocol(
                &self.session().object_url(&object.key),
                format!("the hub has {size} bytes, but listed {}", object.size),
            )),
            None => Ok(()),
        }
    }
}
