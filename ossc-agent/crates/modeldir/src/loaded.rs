//! Reports which files a model directory contains, and where they were loaded from.
//!
//! A *load* downloads the objects of a model into a directory. For each file it writes a record, the *ready file*, with
//! the object's version, its URL, and the checksums of the downloaded blocks. This module reads those records, so it
//! works without the store. A directory may contain the files of several URLs.

use std::collections::HashSet;
use std::path::Path;

use super::error::{Error, Result};
use super::model_dir::ModelDir;
use super::ready_file::{LoadedFrom, ReadyRecord};
use super::recover::{Validity, is_same_version, validate};
use super::state_dir;
use super::verifier::{self, digest_of};
use ossc_base::{Object, SourceId};

/// Where the objects of a model are stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Location {
    /// Name of the bucket or repository, without a revision. It is stored in the ready files.
    pub bucket: String,
    /// The folder or the single object, within the bucket.
    pub prefix: String,
    /// The whole URL, with its tag, digest or revision and without a final slash. It is stored in the ready files.
    pub url: String,
    /// The address of the store, or nothing for the provider's default. It is stored in the ready files, because two
    /// stores may have different models at the same URL.
    pub endpoint: String,
    /// Whether only the whole URL identifies the version, for example because the URL names a revision.
    ///
    /// If so, a ready file without a URL does not match this location, even if its bucket and prefix do.
    pub needs_url: bool,
}

impl Location {
    /// Whether the record's object has the key `PREFIX/NAME`, where `NAME` is the file's name. Ignores the bucket.
    fn contains(&self, record: &ReadyRecord) -> bool {
        let folder = self.prefix.trim_end_matches('/');
        let Object { key, name, .. } = &record.object;
        if folder.is_empty() { key == name } else { *key == format!("{folder}/{name}") }
    }

    /// Whether a load from this location, at any revision, created the file of a record.
    ///
    /// Some releases of ossc recorded no bucket. For their records, a matching prefix is proof enough. An empty prefix
    /// proves nothing, because all repositories of a model hub have an empty prefix.
    pub(super) fn has_made(&self, record: &ReadyRecord) -> bool {
        let bucket = record.loaded_from.bucket.as_ref();
        let accepts_bucket = match bucket {
            Some(bucket) => *bucket == self.bucket,
            None => !self.prefix.is_empty(),
        };
        self.contains(record) && accepts_bucket
    }

    /// Whether the file of a record was loaded from exactly this URL and endpoint.
    pub(super) fn is_url_of(&self, record: &ReadyRecord) -> bool {
        self.has_url_of(record) && self.other_endpoint(record).is_none()
    }

    /// The endpoint of a record, if it is not this one. A record of an older release has none, and fits any.
    pub(super) fn other_endpoint<'a>(&self, record: &'a ReadyRecord) -> Option<&'a str> {
        record.loaded_from.endpoint.as_deref().filter(|endpoint| *endpoint != self.endpoint)
    }

    /// The endpoint from which a directory has the files of this URL, if that is not this location's endpoint.
    #[must_use]
    pub fn other_endpoint_in(&self, model_dir: &Path) -> Option<String> {
        let records = listed_records(model_dir).ok()?;
        let mut of_this_url = records.iter().filter(|record| self.has_url_of(record));
        of_this_url.find_map(|record| self.other_endpoint(record)).map(str::to_owned)
    }

    fn has_url_of(&self, record: &ReadyRecord) -> bool {
        match &record.loaded_from {
            LoadedFrom { url: Some(url), .. } => *url == self.url,
            // The record has no URL, because an older release wrote it. Compare the bucket and the key, if they
            // suffice.
            _ if self.needs_url => false,
            LoadedFrom { bucket: Some(bucket), .. } if *bucket != self.bucket => false,
            _ => self.contains(record) || record.object.key == self.prefix,
        }
    }
}

/// The objects that the ready files of a model directory describe, in name order.
///
/// This is for a load that cannot reach the store, and so has no listing. The caller then requires each file to be
/// complete. Objects that the last listing did not contain are omitted.
///
/// Fails if a ready file is damaged, because a model that lacks a file is worse than no model.
pub fn recorded_objects(model_dir: &Path) -> Result<Vec<Object>> {
    Ok(listed_records(model_dir)?.into_iter().map(|record| record.object).collect())
}

/// The [`recorded_objects`] that were loaded from the URLs of these locations. Each object receives the `SourceId` of
/// its location.
pub fn objects_loaded_from(model_dir: &Path, locations: &[Location]) -> Result<Vec<Object>> {
    let with_source = |record: ReadyRecord| {
        let (_, index) = locations.iter().zip(0..).find(|(location, _)| location.is_url_of(&record))?;
        Some(Object { source: SourceId(index), ..record.object })
    };
    Ok(listed_records(model_dir)?.into_iter().filter_map(with_source).collect())
}

/// Where the files of a directory came from.
#[derive(Debug)]
pub struct RecordedSource {
    /// See [`Location::url`].
    pub url: String,
    /// See [`Location::endpoint`]. Older releases did not record it.
    pub endpoint: Option<String>,
}

/// The source of the [`recorded_objects`], if they all have the same.
#[must_use]
pub fn recorded_source(model_dir: &Path) -> Option<RecordedSource> {
    let records = listed_records(model_dir).ok()?;
    let first = &records.first()?.loaded_from;
    let has_one_source = records.iter().all(|record| record.loaded_from == *first);
    // No URL has a blank, but the mark of a model that another has damaged does.
    let url = first.url.clone().filter(|url| has_one_source && !url.contains(' '))?;
    Some(RecordedSource { url, endpoint: first.endpoint.clone() })
}

/// The ETags of the objects that were loaded completely. This includes hidden files and files of earlier versions.
pub fn complete_etags(model_dir: &Path) -> Result<HashSet<String>> {
    let records = state_dir::read_unlocked(&ModelDir::open_existing(model_dir)?)?;
    let complete = records.all().filter(|record| record.completion.is_some());
    Ok(complete.map(|record| record.object.etag.as_str().to_owned()).collect())
}

/// Returns the current records in name order, except for objects that the source's last listing did not contain.
fn listed_records(model_dir: &Path) -> Result<Vec<ReadyRecord>> {
    let records = state_dir::read_unlocked(&ModelDir::open_existing(model_dir)?)?;
    if let Some((path, _)) = records.damaged.into_iter().next() {
        return Err(Error::DamagedReadyFile { path });
    }

    let mut listed: Vec<_> = records.by_hash.into_values().filter(|record| !record.is_unlisted).collect();
    listed.sort_by(|a, b| a.object.name.cmp(&b.object.name));
    Ok(listed)
}

/// Compares the visible files with their objects, without a lock and without a write.
///
/// A file is read only if no valid ready file confirms its contents.
///
/// Returns `None` if a file is missing or differs. Otherwise returns the number of unverified files, which are those
/// that were never compared with a checksum from their source.
#[must_use]
pub fn compare_read_only(model_dir: &Path, objects: &[Object]) -> Option<usize> {
    let model = ModelDir::open_existing(model_dir).ok()?;
    let cache_epoch = model.cache_epoch().ok()?;
    let records = state_dir::read_unlocked(&model).ok()?;

    // Checks one file. Returns `None` if it is missing or differs, and otherwise whether it is unverified.
    let is_unverified = |object: &Object| {
        let name = model.parse_name(&object.name)?;
        let Ok(Some(entry)) = model.find(&name) else { return None };
        let stat = entry.stat;
        let record = records.by_hash.get(&name.hash());

        // Do not open an incomplete file, because a running load may block the open until the file has arrived.
        let is_incomplete = record.is_some_and(|record| record.completion.is_none());
        if !stat.is_file || stat.size != object.size || is_incomplete {
            return None;
        }
        // Without a ready file of this version, only the object's digest can confirm the file.
        let record_of_version = record.filter(|record| is_same_version(record, object));
        let Some(record) = record_of_version else {
            if object.size > 0 {
                let expected = object.digest.as_ref()?;
                let found = digest_of(&model.open_read_only(&name).ok()?, expected).ok()?;
                if found != *expected {
                    return None;
                }
            }
            return Some(/* is unverified */ false);
        };

        // If the file's metadata is not as recorded, compare each block with its recorded checksum.
        if validate(record, &stat, &cache_epoch) != Validity::Complete {
            let file = model.open_read_only(&name).ok()?;
            let piece = |(block, _)| (&file, record.layout.range_of(block), object.polynomial);
            let pieces: Vec<_> = record.ready_blocks().map(piece).collect();
            let (found, _) =
                verifier::compute(&pieces, /* expected */ None, /* on_read */ |_, _| ());
            // `flatten` drops each block that could not be read, which makes the two sequences differ.
            let matches_record = found.iter().flatten().eq(&record.crcs);
            if !matches_record {
                return None;
            }
        }
        Some(!record.is_verified() && object.size > 0)
    };

    // A name that ends in a slash stands for a folder.
    let files = objects.iter().filter(|object| !object.name.ends_with('/'));
    // The sum of `Option`s is `None` as soon as one of them is `None`.
    files.map(|object| is_unverified(object).map(usize::from)).sum()
}
