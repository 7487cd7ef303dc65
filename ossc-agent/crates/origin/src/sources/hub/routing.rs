//! Finds the address from which each file of a model hub is downloaded.
//!
//! A hub redirects the request for a large file to its storage. The address there is presigned: it needs no token, but
//! is valid only for a limited time. The first connection that needs the file asks the hub for the address, and all
//! connections then use the same address, which is the file's [`Route`]. The user's token is sent only to the hub, and
//! never to the storage.
//!
//! Before the download, the hub has listed the model's files with their sizes and hashes. A branch may move on after
//! that listing. So this module also checks that each file is still the listed version.

use std::io;
use std::sync::Arc;

use hyper::Method;
use sha2::{Digest as _, Sha256};

use super::repository::Repository;
use crate::error::{Error, Result, SizeAndTime};
use crate::response::parse_etag;
use crate::route::{MAX_REDIRECTS, Route};

use ossc_base::{Algorithm, ETag, Object};
use ossc_http::exchange::Response;

/// Minimum size in bytes of a file whose address is looked up before its first range is requested.
///
/// Requests for smaller files go directly to the hub, which either serves or redirects them.
const MIN_LOOKUP_BYTES: u64 = 1 << 20;

impl Repository {
    /// Returns the route to a file. `target` is its path and query at the hub.
    pub(crate) async fn route(self: &Arc<Self>, object: &Object, target: &str) -> Result<Arc<Route>> {
        let file_route = self.session.routes.for_file(&object.key);
        if let Some(route) = file_route.get() {
            return Ok(route);
        }

        // Only one connection at a time asks the hub. `search` holds the task of a lookup that is under way.
        let mut search = file_route.search.lock().await;
        // Another connection may have found the address while this task was waiting for the lock.
        if let Some(route) = file_route.get() {
            return Ok(route);
        }

        let this = Arc::clone(self);
        let task_object = object.clone();
        let route = self.at_hub(target);
        // Look up the address in a separate task, which continues even if this caller's future is dropped. If an
        // earlier caller has left such a task behind, wait for that task instead of starting another.
        let joined = search
            .get_or_insert_with(|| tokio::spawn(async move { this.find_route(&task_object, route).await }))
            .await;
        *search = None;

        let failed = |error| {
            Error::transport(
                &self.session.object_url(&object.key),
                "asking the hub for the address",
                io::Error::other(error),
            )
        };
        let search_result = joined.map_err(failed)?;
        Ok(file_route.set(search_result?))
    }

    /// Asks the hub where a file is stored. Small files are not looked up, because the hub usually serves them itself.
    ///
    /// Like huggingface_hub, this function follows redirects within the hub, and sends the token with those requests.
    /// That includes a redirect from a mirror to Hugging Face. It stops at the first redirect to another server. That
    /// server is not contacted until the file's bytes are requested.
    async fn find_route(&self, object: &Object, mut route: Route) -> Result<Route> {
        let url = self.session.object_url(&object.key);
        if object.size < MIN_LOOKUP_BYTES {
            self.pin_contents(&url, object, &route).await?;
            return Ok(route);
        }

        for _ in 0..MAX_REDIRECTS {
            let response = self.ask(Method::HEAD, &object.key, &route, &[]).await?;
            Self::check_version(&url, &response, object)?;
            if response.status == 200 {
                return Ok(route);
            }

            let next = self.session.follow(response.header("location").unwrap_or_default(), &route.server);
            route = next.map_err(|reason| Error::protocol(&url, reason))?;
            if !route.is_at_hub {
                // The response may state the file's hash in Xet, the storage system of Hugging Face. Validate that
                // hash, because it becomes part of later requests (huggingface.co/docs/xet/file-id).
                let is_hash =
                    |text: &&str| text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
                if let Some(hash) = response.header("x-xet-hash").filter(is_hash) {
                    self.session.routes.for_file(&object.key).xet_hash.get_or_init(|| hash.to_owned());
                }
                tracing::debug!(
                    event = "file_located",
                    object = url,
                    server = route.server.host,
                    "the hub named the server of a file"
                );
                return Ok(route);
            }
        }
        Err(Error::protocol(&url, "too many redirects"))
    }

    /// Reads a small file, and compares its contents with the SHA-256 in the listing.
    ///
    /// The comparison detects that the branch has moved to another commit since the listing. If the contents match, the
    /// ETag of the response is pinned, and all later responses must have the same ETag.
    ///
    /// This function does nothing if requests name a commit rather than a branch, because the file then cannot change.
    async fn pin_contents(&self, url: &str, object: &Object, route: &Route) -> Result<()> {
        let Some(pin) = &self.session.routes.for_file(&object.key).pin else { return Ok(()) };
        let response = self.ask(Method::GET, &object.key, route, &[]).await?;

        let listed = object.digest.as_ref().filter(|digest| digest.algorithm() == Algorithm::Sha256);
        let Some(listed) = listed else { return Ok(()) };
        // A redirect does not contain the file, so there is nothing to compare.
        if response.status != 200 {
            return Ok(());
        }

        let found = Sha256::digest(&*response.body);
        if *found != *listed.value() {
            return Err(Error::changed(
                url,
                &object.etag,
                &ETag::new(&hex::encode(found)),
                SizeAndTime::DifferentOrUnknown,
            ));
        }

        if let Some(etag) = response.header("etag").and_then(parse_etag) {
            pin.get_or_init(|| etag);
        }
        Ok(())
    }

    /// Compares the size and the id (the ETag) of a file with the listing, if the hub's response includes them.
    ///
    /// In a redirect, the headers `x-linked-etag` and `x-linked-size` describe the file to which the redirect leads.
    fn check_version(url: &str, response: &Response, object: &Object) -> Result<()> {
        let found = response.any_header(&["x-linked-etag", "etag"]).map(|etag| etag.trim_start_matches("W/"));
        // Ignore an id whose length differs from the listed id, because a mirror may use another kind of id, which
        // cannot be compared.
        let found =
            found.and_then(parse_etag).filter(|etag| etag.as_str().len() == object.etag.as_str().len());
        if let Some(found) = found
            && found != object.etag
        {
            return Err(Error::changed(url, &object.etag, &found, SizeAndTime::DifferentOrUnknown));
        }

        let size = response.header("x-linked-size").and_then(|size| size.parse::<u64>().ok());
        if let Some(size) = size
            && size != object.size
        {
            return Err(Error::protocol(
                url,
                format!("the hub serves {size} bytes, but listed {}", object.size),
            ));
        }
        Ok(())
    }
}
