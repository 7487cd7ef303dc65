//! Lists the objects of the model and resolves symbolic links among them. It fetches all pages of the listing, then
//! looks up the target of each link among the chosen objects. Called through `Client` at the start of a load, by
//! `verify` and by the doctor.

use std::collections::HashSet;
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use hyper::Method;
use tokio::task::JoinSet;

use super::choose::{is_weight, select_model_objects, summarize_names};
use super::formats::leave_out_copies;
use super::{Cursor, ListedObject, MAX_KEYS, parse};
use crate::client::{Client, ClientInner};
use crate::dialect::Dialect;
use crate::error::{Error, sanitize_for_log};
use ossc_base::{Object, SourceId};

/// Most objects below a prefix. With more, OSS_PATH usually names a whole bucket by mistake.
const MAX_OBJECTS: usize = 200_000;
/// Most pages of a listing. Empty pages need not be the last, but so many pages mean that the server repeats itself.
const MAX_PAGES: usize = 10_000;
/// Symbolic links that are resolved at the same time.
const SYMLINK_CONCURRENCY: usize = 32;
/// A store whose listing takes longer counts as distant. Those in the same data centre list a model in a few milliseconds.
const DISTANT_FROM: Duration = Duration::from_millis(25);

/// The objects of a model.
#[derive(Debug, Clone)]
pub struct Listing {
    /// In key order, or with several sources in the order of their names. Markers of empty folders are among them, with a
    /// `/` at the end of the name.
    pub objects: Vec<Object>,
    /// Those of them that can be read only after a restore, or with real-time access of archived objects.
    pub archived: Vec<Object>,
    /// Objects that are no part of the model, because `--include`, `--exclude` or the default exclusions leave them out.
    pub excluded: Vec<Object>,
}

impl Client {
    /// All objects of the model under the prefix, or the one object that the prefix names. An empty result is an error.
    /// The log names archived objects and those that are left out.
    pub async fn list(&self) -> Result<Vec<Object>, Error> {
        Ok(self.list_with_excluded().await?.objects)
    }

    /// Like [`Client::list`], with the objects that patterns leave out.
    pub async fn list_with_excluded(&self) -> Result<Listing, Error> {
        self.list_and_connect(0..=0).await
    }

    /// Like [`Client::list_with_excluded`], for a load. Meanwhile it opens connections to each source, so that the first
    /// requests for bytes need not wait for handshakes: the fewest of `connections` at once, and the most to a distant store.
    pub async fn list_and_connect(&self, connections: RangeInclusive<u32>) -> Result<Listing, Error> {
        let listing = self.list_sources(connections).await?;
        let archived = &listing.archived;
        if !archived.is_empty() {
            let keys: Vec<String> = archived.iter().map(|object| sanitize_for_log(&object.key)).collect();
            tracing::warn!(
                event = "archived_objects_found",
                objects = summarize_names(&keys, keys.len()),
                "archived objects cannot be read: restore them, or allow real-time access of archived objects for the \
                 bucket"
            );
        }
        Ok(listing)
    }

    /// Like [`Client::list`], but returns archived objects separately instead of logging them.
    pub async fn list_with_archived(&self) -> Result<Listing, Error> {
        self.list_sources(0..=0).await
    }

    /// Lists all sources at the same time. Of several errors, that of the first source is returned.
    async fn list_sources(&self, connections: RangeInclusive<u32>) -> Result<Listing, Error> {
        let (near, distant) = connections.into_inner();
        let mut others = JoinSet::new();
        for (index, source) in (1..).zip(self.more.iter().cloned()) {
            others.spawn(async move { (index, source.list(near, distant).await) });
        }
        let mut all = self.inner.list(near, distant).await?;
        if self.more.is_empty() {
            return Ok(all);
        }
        let mut others = others.join_all().await;
        others.sort_by_key(|(index, _)| *index);
        for (index, listing) in others {
            let mut listing = listing?;
            let lists = [&mut listing.objects, &mut listing.archived, &mut listing.excluded];
            lists.into_iter().flatten().for_each(|object| object.source = SourceId(index));
            all.objects.append(&mut listing.objects);
            all.archived.append(&mut listing.archived);
            all.excluded.append(&mut listing.excluded);
        }
        let objects = &mut all.objects;
        objects.sort_by(|a, b| a.name.cmp(&b.name));
        objects.dedup_by(|a, b| a.name == b.name && a.name.ends_with('/'));
        let twins = objects.iter().zip(objects.iter().skip(1)).find(|(a, b)| a.name == b.name);
        let Some((one, other)) = twins else { return Ok(all) };
        let url = |object| self.source_of(object).object_url(&object.key);
        let reason = format!(
            "{} would be the same file of the model: remove one of them, or leave out both with --exclude",
            url(other)
        );
        Err(Error::Listing { target: url(one), reason })
    }
}

impl ClientInner {
    /// Starts to open connections to the endpoint.
    fn connect_ahead(self: &Arc<Self>, connections: u32) {
        for _ in 0..connections {
            let (client, to) = (Arc::clone(self), self.endpoint.authority().clone());
            tokio::spawn(async move { client.dialer.connect_ahead(&to).await });
        }
    }

    /// The objects of this source. Meanwhile, so many connections to a `near` or a `distant` store are opened.
    async fn list(self: &Arc<Self>, near: u32, distant: u32) -> Result<Listing, Error> {
        let assumed = self.endpoint.authority();
        self.connect_ahead(near);
        // The end of the listing cancels this task.
        let (mut timer, client) = (JoinSet::new(), Arc::clone(self));
        timer.spawn(async move {
            tokio::time::sleep(DISTANT_FROM).await;
            client.connect_ahead(distant.saturating_sub(near));
        });
        if self.discover_region_and_style().await {
            self.discovery.set(()).unwrap_or_default();
        }
        if self.endpoint.authority() != assumed {
            self.connect_ahead(distant);
        }
        let prefix = self.prefix.as_str();
        let (listed, excluded) = if self.hub.is_some() || prefix.is_empty() || prefix.ends_with('/') {
            self.list_model_objects(prefix).await?
        } else {
            self.object_or_folder(prefix).await?
        };
        if listed.is_empty() {
            return Err(Error::NoObject { target: self.object_url(prefix) });
        }
        let archived = listed.iter().filter(|one| one.is_archived).map(|one| one.object.clone()).collect();
        Ok(Listing { objects: listed.into_iter().map(|one| one.object).collect(), archived, excluded })
    }

    /// The objects for a prefix without a trailing slash: one object, or a folder. An empty object beside a folder of
    /// the same name is the folder's marker.
    async fn object_or_folder(
        self: &Arc<Self>,
        prefix: &str,
    ) -> Result<(Vec<ListedObject>, Vec<Object>), Error> {
        let folder = format!("{prefix}/");
        let mut found = self.head_with_attributes(prefix).await;
        let is_unexplained =
            |error: &Error| error.service().is_some_and(|error| matches!(error.status, 400 | 403));
        if self.endpoint.provider.dialect == Dialect::S3 && found.as_ref().is_err_and(is_unexplained) {
            // The response to a HEAD has no error code. That to a GET corrects clock and region, if one of them is wrong.
            let query = [("list-type", "2"), ("max-keys", "1"), ("prefix", prefix)];
            self.request(Method::GET, "", &query, &[]).await.ok();
            found = self.head_with_attributes(prefix).await;
        }
        match found {
            Ok(one) if one.object.size > 0 => Ok((vec![one], Vec::new())),
            Ok(one) => {
                let below = self.list_model_objects(&folder).await?;
                if below.0.is_empty() {
                    return Ok((vec![one], Vec::new()));
                }
                tracing::info!(
                    event = "folder_markers_skipped",
                    object = self.object_url(prefix),
                    "left out an empty object that only marks a folder; the files in the folder are loaded"
                );
                Ok(below)
            }
            // No such object, or permission only for the objects below it: the prefix may be a folder.
            Err(Error::Service(error))
                if error.code != "NoSuchBucket" && matches!(error.status, 403 | 404) =>
            {
                tracing::debug!(
                    event = "folder_assumed",
                    %error,
                    "the path names no readable object; listing it as a folder"
                );
                self.list_model_objects(&folder).await
            }
            Err(error) => Err(error),
        }
    }

    /// The objects of the model below a prefix, and those that patterns leave out.
    async fn list_model_objects(
        self: &Arc<Self>,
        prefix: &str,
    ) -> Result<(Vec<ListedObject>, Vec<Object>), Error> {
        let mut listed = self.list_all_pages(prefix).await?;
        let count = listed.len();
        let mut copies = Vec::new();
        if self.hub.is_some() && self.filter.is_empty() {
            (listed, copies) = leave_out_copies(listed);
        }
        let (chosen, mut excluded) = select_model_objects(listed, &self.filter);
        excluded.append(&mut copies);
        if chosen.is_empty() && count > 0 {
            let reason = format!("all of its {count} objects are left out; check --include and --exclude");
            return Err(Error::Listing { target: self.object_url(prefix), reason });
        }
        Ok((self.resolve_symlinks(chosen).await?, excluded))
    }

    /// All objects below a prefix, in key order.
    async fn list_all_pages(&self, prefix: &str) -> Result<Vec<ListedObject>, Error> {
        if let Some(hub) = &self.hub {
            return self.list_repository(hub, prefix).await;
        }
        let refuse = |reason: String| Error::Listing {
            target: self.object_url(prefix),
            reason: sanitize_for_log(&reason),
        };
        let provider = self.endpoint.provider;
        let is_s3 = provider.dialect == Dialect::S3;
        let mut objects: Vec<ListedObject> = Vec::new();
        let mut cursor: Option<Cursor> = None;
        let mut seen = HashSet::new();
        for _ in 0..MAX_PAGES {
            let mut query = vec![("max-keys", MAX_KEYS)];
            query.extend((!prefix.is_empty()).then_some(("prefix", prefix)));
            // S3 encodes a space as `+`, and some stores encode without saying so, so only OSS is asked to encode.
            query.extend((!is_s3).then_some(("encoding-type", "url")));
            match &cursor {
                None => query.push(("list-type", "2")),
                Some(Cursor::Token(token)) => {
                    query.extend([("list-type", "2"), ("continuation-token", token)])
                }
                Some(Cursor::Marker(marker)) => query.push(("marker", marker)),
            }
            let response = self.request(Method::GET, "", &query, &[]).await?;
            let page = parse(&response.body, prefix, provider).map_err(refuse)?;
            // Some stores that speak S3 return the same pages again and again, with new tokens.
            let first = page.objects.first().filter(|_| is_s3).map(|first| first.object.key.clone());
            let token = match &page.next {
                Some(Cursor::Token(token)) => Some(format!("token {token}")),
                _ => None,
            };
            if first.into_iter().chain(token).any(|mark| !seen.insert(mark)) {
                match (cursor, objects.last()) {
                    (Some(Cursor::Token(_)), Some(last)) if is_s3 => {
                        cursor = Some(Cursor::Marker(last.object.key.clone()));
                        continue;
                    }
                    _ => return Err(refuse("the store returned the same page twice".to_owned())),
                }
            }
            objects.extend(page.objects);
            if objects.len() > MAX_OBJECTS {
                return Err(refuse(format!(
                    "it has more than {MAX_OBJECTS} objects; check that the path names a model, not a whole bucket"
                )));
            }
            cursor = page.next;
            if cursor.is_none() {
                objects.sort_by(|a, b| a.object.key.cmp(&b.object.key));
                objects.dedup_by(|a, b| a.object.key == b.object.key);
                return Ok(objects);
            }
        }
        Err(refuse(format!("it has more than {MAX_PAGES} pages")))
    }

    /// Gives symbolic links the size and version of their targets, and finds out which archived objects of S3 are restored,
    /// because its listing does not say it. A link without a readable target is left out, unless it is a weight file.
    async fn resolve_symlinks(
        self: &Arc<Self>,
        listed: Vec<ListedObject>,
    ) -> Result<Vec<ListedObject>, Error> {
        let is_s3 = self.endpoint.provider.dialect == Dialect::S3;
        let needs_head = |one: &ListedObject| one.is_symlink || one.is_archived && is_s3;
        let keys: Vec<String> =
            listed.iter().filter(|one| needs_head(one)).map(|one| one.object.key.clone()).collect();
        if keys.is_empty() {
            return Ok(listed);
        }
        let (mut keys, mut tasks, mut found) = (keys.into_iter(), JoinSet::new(), Vec::new());
        loop {
            for key in keys.by_ref().take(SYMLINK_CONCURRENCY - tasks.len()) {
                let client = Arc::clone(self);
                tasks.spawn(async move { (client.head_with_attributes(&key).await, key) });
            }
            let Some(done) = tasks.join_next().await else { break };
            let join_error = |error| {
                Error::transport(&self.object_url(""), "resolving a symbolic link", io::Error::other(error))
            };
            match done.map_err(join_error)? {
                (Ok(one), _) => found.push(one),
                (Err(Error::Service(error)), key)
                    if (400..500).contains(&error.status) && !is_weight(&key) =>
                {
                    tracing::warn!(
                        event = "symlink_skipped",
                        %error,
                        "left out a symbolic link whose target cannot be read; check the link in the bucket"
                    );
                }
                (Err(error), _) => return Err(error),
            }
        }
        found.extend(listed.into_iter().filter(|one| !needs_head(one)));
        found.sort_by(|a, b| a.object.key.cmp(&b.object.key));
        Ok(found)
    }
}
