//! Requests the checksums of objects whose files already exist.
//!
//! The model directory may already contain some of the model's files, for example from `aws s3 sync`. ossc keeps such a
//! file if it matches the checksum of its *object*, the file at the source. Without the checksum, ossc would have to
//! replace the file.
//!
//! A bucket returns the checksum in its response to HEAD. If the source provides no checksum and another tool created
//! the file, ossc reads the object and computes the checksum itself.

use std::collections::HashSet;
use std::path::Path;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::error::Result;
use ossc_base::Object;
use ossc_sys::crc64::Crc64;

/// The maximum number of concurrent requests while a load is being prepared.
pub const MAX_PARALLEL_REQUESTS: usize = 32;

/// Adds the checksums of the objects whose files already exist. Skips an object that changed since the listing.
pub(crate) async fn add_checksums(
    client: &ossc_origin::Client,
    model_dir: &Path,
    objects: &mut [Object],
) -> Result<()> {
    let indices: HashSet<_> =
        ossc_modeldir::objects_needing_checksum(model_dir, objects)?.into_iter().collect();
    if indices.is_empty() {
        return Ok(());
    }

    tracing::info!(
        event = "checksums_requested",
        files = indices.len(),
        "files already exist; requesting their checksums from the source, or their bytes if it has no \
         checksums"
    );

    // Earlier loads have recorded which files they created. Without readable records, every file counts as foreign.
    let recorded = ossc_modeldir::recorded_objects(model_dir).unwrap_or_default();
    let recorded: HashSet<_> = recorded.iter().map(|object| &object.name).collect();
    let add = async |object: &mut Object| {
        let current = client.head(object).await?;
        if current.etag != object.etag {
            // The object was replaced after the listing, so this checksum belongs to another version.
            return Ok(());
        }
        object.digest = current.digest;

        // If the source has no checksum, compute it from the source's bytes, but only for a file that another tool
        // created. A file from an earlier load is simply fetched again, because computing the checksum would download
        // just as much.
        let is_foreign = !recorded.contains(&object.name) && model_dir.join(&object.name).exists();
        if object.digest.is_none() && is_foreign {
            // Stores use different variants of CRC-64. The object names the variant of its store.
            let mut crc64 = Crc64::new(object.polynomial);
            client.read_pieces(object, object.size, |piece| crc64.update(piece)).await?;
            object.digest = Some(object.digest_of(crc64.value()));
        }
        Ok(())
    };

    let without_checksum = objects.iter_mut().enumerate().filter(|(index, _)| indices.contains(index));
    stream::iter(without_checksum)
        .map(|(_, object)| add(object))
        .buffer_unordered(MAX_PARALLEL_REQUESTS)
        .try_collect()
        .await
}

/// Sends a HEAD request for each object, and returns the objects' current metadata in the same order. Offline,
/// returns the objects as they are.
pub async fn head_objects(
    spec: &ossc_spec::LoadSpec,
    client: &ossc_origin::Client,
    objects: impl Iterator<Item = &Object>,
) -> Result<Vec<Object>> {
    if spec.offline {
        return Ok(objects.cloned().collect());
    }

    let requests = stream::iter(objects).map(|object| client.head(object));
    Ok(requests.buffered(MAX_PARALLEL_REQUESTS).try_collect().await?)
}
