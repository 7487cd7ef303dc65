//! Finds weights files that are shorter than their own headers say.
//!
//! A model on the disk must not be replaced by a version whose upload was cut off. So before such an update, the module
//! `update` passes the source's [objects](ossc_base::Object) to this module. The header of a safetensors or GGUF file
//! implies a minimum length, which is compared with the object's size.
//!
//! A header that cannot be read or parsed proves nothing, so such a file passes. If the source has a real problem, the
//! download reports it later.

use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use tokio::time::timeout;

use crate::listing::MAX_PARALLEL_REQUESTS;
use ossc_base::Object;
use ossc_formats::header::{HeaderError, has_known_header, min_file_len};
use ossc_origin::Client;

/// The size of the first request, which is enough for most safetensors headers. GGUF headers are several MiB long.
const FIRST_BYTES: u64 = 64 << 10;
/// The minimum factor by which each further request is larger than the previous one.
const GROWTH: u64 = 4;
/// Timeout for checking one header. After it, the check is skipped, so that a stalled request does not delay the load.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Describes the first truncated file among these objects. Skips the files that were once complete in `model_dir`.
pub(super) async fn find(
    client: &Client,
    model_dir: &Path,
    objects: impl Iterator<Item = &Object>,
) -> Option<String> {
    // Compute this lazily, because it reads the record of every file in the directory. If the records cannot be read,
    // the set is empty, and no file is skipped.
    let complete_etags_on_disk =
        LazyLock::new(|| ossc_modeldir::complete_etags(model_dir).unwrap_or_default());
    let new_objects = objects.filter(|object| {
        has_known_header(&object.name) && !complete_etags_on_disk.contains(object.etag.as_str())
    });

    let checks = stream::iter(new_objects).map(|object| timeout(HEADER_TIMEOUT, check(client, object)));
    let faults: Vec<_> = checks.buffered(MAX_PARALLEL_REQUESTS).collect().await;
    // A check that timed out has found no fault.
    faults.into_iter().find_map(|timed_check| timed_check.unwrap_or(None))
}

/// Describes the fault if `object` is truncated. Reads ever more of the object's start, until the header is complete.
async fn check(client: &Client, object: &Object) -> Option<String> {
    let Object { name, size, .. } = object;
    let mut length = FIRST_BYTES;
    loop {
        let first_bytes = client.read_start(object, length).await.ok()?;
        match min_file_len(name, &first_bytes) {
            // Either the whole file or its header alone needs more bytes than the object has.
            Ok(needed) | Err(HeaderError::NeedMore(needed)) if needed > *size => {
                return Some(format!(
                    "{name} is shorter than its header says: {size} of at least {needed} bytes"
                ));
            }
            Err(HeaderError::NeedMore(needed)) => length = needed.max(length.saturating_mul(GROWTH)),
            Ok(_) | Err(HeaderError::Unknown) => return None,
        }
    }
}
