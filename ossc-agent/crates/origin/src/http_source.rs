//! The trait of a server: what differs between buckets and hubs of each kind.
//!
//! `source` lists through it, and `connection` asks it for the form of each GET. `sources` has the implementations.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::future::ready;
use std::sync::Arc;

use super::error::Error;
use super::list::choose::Selection;
use super::list::patterns::ObjectFilter;
use super::route::Route;
use super::session::{Headers, Session};
use ossc_base::{Digest, Object};
use ossc_http::BoxFuture;

/// Finds the value of a response header by its name in lower case.
pub(crate) type HeaderLookup<'a> = &'a dyn Fn(&str) -> Option<&'a str>;

/// A tar archive with files that have no digests of their own.
#[derive(Debug)]
pub struct Archive {
    /// Of all its bytes.
    pub digest: Digest,
    /// Bytes.
    pub size: u64,
    /// The key of each such file, after the bytes that come before it.
    pub parts: Vec<(Vec<u8>, String)>,
    /// The bytes after the last one.
    pub tail: Vec<u8>,
}

/// A bucket or a repository. Only `session` and `list` are required; the defaults are those of a server that sends each object
/// from its endpoint, and has no checksums beside those in its listing.
pub(crate) trait HttpSource: Debug + Send + Sync {
    /// Signs and sends its requests.
    fn session(&self) -> &Session;

    /// The objects at the prefix of the session, in key order.
    fn list<'a>(&'a self, filter: &'a ObjectFilter) -> BoxFuture<'a, Result<Selection, Error>>;

    /// Finds out what the settings do not say, such as the region. False if it has to be tried again.
    fn locate(&self) -> BoxFuture<'_, bool> {
        Box::pin(ready(true))
    }

    /// Current metadata of a listed object, with its digest.
    fn head<'a>(&'a self, object: &'a Object) -> BoxFuture<'a, Result<Object, Error>> {
        Box::pin(ready(Ok(object.clone())))
    }

    /// The same without a digest whose parts are inferred, which may take a request for each part.
    fn head_exactly<'a>(&'a self, object: &'a Object) -> BoxFuture<'a, Result<Object, Error>> {
        self.head(object)
    }

    /// Headers of a GET. `is_whole`: it has no range.
    fn get_headers(&self, _is_whole: bool) -> Headers {
        &[]
    }

    /// Called if a GET of a whole object has succeeded only without these headers.
    fn on_refused_headers(&self) {}

    /// Whether digests come only with a HEAD, or with a GET that has no range.
    fn needs_digest_request(&self) -> bool {
        false
    }

    /// The digest in the response to a GET, and whether a HEAD would tell nothing more.
    fn digest_in(&self, _header: HeaderLookup<'_>, _is_whole: bool) -> (Option<Digest>, bool) {
        (None, true)
    }

    /// The offset of an object that is a part of a larger blob, and the size of this blob.
    fn in_blob(&self, _: &Object) -> Option<(u64, u64)> {
        None
    }

    /// The archive whose digest covers a listed object.
    fn archive_of(&self, _: &Object) -> Option<Arc<Archive>> {
        None
    }

    /// Where to request an object; None = at the endpoint, by its key.
    fn route<'a>(&'a self, _: &'a Object) -> BoxFuture<'a, Result<Option<Arc<Route>>, Error>> {
        Box::pin(ready(Ok(None)))
    }

    /// Replaces the route of an object by the address in a redirect. Without one, the next request asks for a new route.
    fn reroute(&self, _: &Object, _from: &Arc<Route>, _location: Option<&str>) -> Result<(), Error> {
        Ok(())
    }

    /// The commit that the load is pinned to, if the source has commits. Sends no request after a listing.
    fn commit(&self) -> BoxFuture<'_, Result<Option<String>, Error>> {
        Box::pin(ready(Ok(None)))
    }

    /// The commit that changed each file last, by its path, if the last listing names these.
    fn last_commits(&self) -> BTreeMap<String, String> {
        BTreeMap::new()
    }

    /// Sends one request whose error shows a rate limit, for which a listing would wait.
    fn probe_rate_limit(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(ready(Ok(())))
    }
}
