//! Serves a complete model to other nodes, without locking or writing anything.
//!
//! Nodes that load the same model (*peers*) fetch blocks from each other, which relieves the object store. A *seed* is
//! a node that has the whole model and only serves it.
//!
//! The files may have changed since they were loaded. So each block is sent with the checksum that the load has
//! *recorded* for it, and the peer checks the block. A file in the cache of a hub, such as Hugging Face, may have been
//! fetched by the hub's own client. Such a file has no record, so the peer verifies the whole file against the hub's
//! checksum.

use std::collections::HashMap;
use std::fs::File;

use crate::destination::Destination;
use crate::error::Result;
use crate::listing::Listing;
use crate::plan::{Place, plan};
use crate::target::Target;
use crate::version::Purpose;
use crate::{peer_bridge, recorded};
use ossc_base::{BlockSize, Layout, Object, total_size};
use ossc_hub_cache::CachedFile;
use ossc_modeldir::{Condition, FileRecord, UsageLock};
use ossc_origin::Observers;
use ossc_peer::{CompleteFile, Peers};
use ossc_spec::LoadSpec;

/// A model that this process serves to peers, once it is complete. Another process may still be loading it.
#[derive(Debug)]
pub struct Seed<'a> {
    spec: &'a LoadSpec,
    /// The list of the model's files. It is needed only in a hub's cache, where some files may have no record. Its
    /// field `objects` has the files that the cache still lacks.
    listing: Option<Listing>,
}

impl<'a> Seed<'a> {
    /// Creates the seed. If the model is in the cache of a hub, this also determines the model's files.
    pub async fn new(spec: &'a LoadSpec) -> Result<Self> {
        if spec.hub_cache.is_none() {
            return Ok(Self { spec, listing: None });
        }

        // If the hub does not list the files, use the records of an earlier load.
        let place = Place::Download(Target::ModelDir);
        let listing = match plan(spec, Purpose::Inspect, place, Observers::default()).await {
            Ok(plan) => plan.listing,
            Err(_) => recorded::listing(spec, &Destination::of(spec))?,
        };
        Ok(Self { spec, listing: Some(listing) })
    }

    /// Opens the model's files. Returns `None` if a load is running in the model directory, or if a file is missing.
    pub fn open(&mut self) -> Option<OpenSeed<'a>> {
        let spec = self.spec;
        let model_dir = &spec.files.model_dir;
        // A load holds two locks. Every user can see `UsageLock`, whereas `is_locked` needs access to the lock file.
        let is_loading = UsageLock::is_held(model_dir) || ossc_modeldir::is_locked(model_dir);
        if is_loading {
            return None;
        }

        let records = ossc_modeldir::file_records(model_dir).unwrap_or_default();
        let complete = records.iter().filter(|record| record.is_complete());
        let records = complete.map(|record| (record.object().name.as_str(), record)).collect();
        match &mut self.listing {
            Some(listing) => open_in_cache(spec, listing, &records),
            None => open_in_directory(spec, &records),
        }
    }
}

/// A [`Seed`] whose model is complete.
#[derive(Debug)]
pub struct OpenSeed<'a> {
    spec: &'a LoadSpec,
    /// The name of each file of the model, with its division into blocks.
    pub layouts: Vec<(String, Layout)>,
    /// The files that peers may get.
    offered: Vec<CompleteFile>,
}

impl OpenSeed<'_> {
    /// Starts serving. Returns `None` if sharing is off.
    pub fn serve(self) -> Result<Option<Peers>> {
        let Some(peers) = &self.spec.peers else { return Ok(None) };
        Ok(Some(Peers::seed(peers, &peer_bridge::buckets(self.spec), self.offered)?))
    }
}

/// The records of complete files, by their names.
type Records<'a> = HashMap<&'a str, &'a FileRecord>;

/// Opens the model's files in a plain directory. Returns `None` if any file is not recorded as complete.
///
/// A file that has changed since it was loaded, or that cannot be opened, is not offered.
fn open_in_directory<'a>(spec: &'a LoadSpec, records: &Records<'_>) -> Option<OpenSeed<'a>> {
    let model_dir = &spec.files.model_dir;
    let mut layouts = Vec::new();
    let mut offered = Vec::new();

    for object in recorded::objects(spec, model_dir, None).ok()? {
        let record = records.get(object.name.as_str())?;
        let (layout, crcs) = record.blocks();
        layouts.push((object.name.clone(), layout));

        if let Ok(file) = ossc_sys::user_path::open(&model_dir.join(&object.name))
            && is_unchanged(record, &file)
        {
            offered.push(CompleteFile::new(object, layout, file, crcs));
        }
    }
    Some(OpenSeed { spec, layouts, offered })
}

/// Opens the model's files in a hub cache. Returns `None` if the cache still lacks any file.
fn open_in_cache<'a>(
    spec: &'a LoadSpec,
    listing: &mut Listing,
    records: &Records<'_>,
) -> Option<OpenSeed<'a>> {
    let Listing { objects, excluded, hub, .. } = listing;
    let hub = hub.as_mut()?;
    // Move the files that have arrived since the last call from `objects` to `hub.downloaded`.
    hub.exclude_downloaded(objects, excluded);
    if !objects.is_empty() {
        return None;
    }

    // Peers must agree on the block size, so use the size that a node with an empty cache would choose.
    let block_size =
        spec.files.block_size.unwrap_or_else(|| BlockSize::for_model(total_size(&hub.downloaded)));
    let objects: HashMap<_, _> = hub.downloaded.iter().map(|object| (&object.name, object)).collect();

    let to_complete_file = |CachedFile { name, size, file }| {
        let object: &Object = objects.get(&name).filter(|object| object.size == size)?;
        let layout = Layout::new(size, block_size)?;
        // `blocks()` returns a file's *layout* (its division into blocks), and the checksum of each block. The recorded
        // checksums are usable only if the peers use the same layout.
        let crcs = match records.get(name.as_str()).filter(|record| record.object().etag == object.etag) {
            Some(record) if !is_unchanged(record, &file) => return None,
            Some(record) if record.blocks().0 == layout => record.blocks().1,
            // Without checksums for the blocks, offer the file only if the object has a digest, with which a peer can
            // verify the whole file.
            _ if object.digest.is_some() => &[][..],
            _ => return None,
        };
        Some(CompleteFile::new(object.clone(), layout, file, crcs))
    };
    let offered = hub.open_downloaded().into_iter().filter_map(to_complete_file).collect();

    let to_layout = |object: &Object| Some((object.name.clone(), Layout::new(object.size, block_size)?));
    let layouts = hub.downloaded.iter().filter_map(to_layout).collect();
    Some(OpenSeed { spec, layouts, offered })
}

/// Whether a file still matches its record.
///
/// A file with another inode than the recorded inode is accepted. All inodes change when a directory is copied, for
/// example into a container image.
fn is_unchanged(record: &FileRecord, file: &File) -> bool {
    file.metadata().is_ok_and(|metadata| metadata.len() == record.object().size)
        && !matches!(record.condition_of(file), Condition::Edited | Condition::Damaged)
}
