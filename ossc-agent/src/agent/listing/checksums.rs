//! Gets the checksums of objects whose files exist already.
//!
//! With them, the store can take a matching file over. A bucket names the checksum in its answer to HEAD. A hub has only ids of the
//! contents, so the file itself is read.

use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use tokio::task::JoinSet;

use crate::agent::{Error, content_id};
use ossc_base::{BlockSize, Object};
use ossc_store::Store;

/// Most concurrent requests for checksums, and most files that are read at the same time.
const MAX_PARALLEL: usize = 32;
/// Smaller files say nothing about the speed of the disk.
const MIN_MEASURED_FILE: u64 = 16 << 20;

/// The objects, with the checksums of those whose file exists already.
pub(in crate::agent) async fn with_checksums(
    client: &ossc_origin::Client,
    model_dir: &Path,
    mut objects: Vec<Object>,
) -> Result<Vec<Object>, Error> {
    let indices = ossc_store::objects_needing_checksum(model_dir, &objects)?;
    if indices.is_empty() {
        return Ok(objects);
    }
    tracing::info!(
        event = "checksums_requested",
        files = indices.len(),
        "files exist already; asking the store for the checksums of their objects"
    );
    let block_size =
        BlockSize::for_model(objects.iter().map(|object| object.size).fold(0, u64::saturating_add));
    let needed = indices.into_iter().filter_map(|index| Some((index, objects.get(index)?.clone())));
    let (to_read, to_request): (Vec<_>, Vec<_>) =
        needed.partition(|(_, object)| content_id::of(object).is_some());
    let mut found = request(client, to_request).await?;
    found.extend(read(model_dir, block_size, to_read).await?);
    for (index, crc64) in found {
        objects
            .get_mut(index)
            .into_iter()
            .for_each(|object| object.digest = crc64.map(|crc64| object.digest_of(crc64)));
    }
    Ok(objects)
}

/// Asks the store. An object that has changed since the listing gets no checksum.
async fn request(
    client: &ossc_origin::Client,
    objects: Vec<(usize, Object)>,
) -> Result<Vec<(usize, Option<u64>)>, Error> {
    let (mut objects, mut requests, mut found) = (objects.into_iter(), JoinSet::new(), Vec::new());
    loop {
        for (index, object) in objects.by_ref().take(MAX_PARALLEL - requests.len()) {
            let client = client.clone();
            let checksum = async move {
                let current = client.head(&object).await?;
                Ok::<_, Error>((index, current.crc64().filter(|_| current.etag == object.etag)))
            };
            requests.spawn(checksum);
        }
        let Some(response) = requests.join_next().await else { return Ok(found) };
        found.push(response.map_err(failed)??);
    }
}

/// Reads the files. A hash takes one processor, so a fast disk needs several files at once. From a slow disk they would all be finished
/// at the very end, and a start that is interrupted before that would have achieved nothing. So the number of files doubles while
/// processors are the limit, and halves otherwise.
async fn read(
    model_dir: &Path,
    block_size: BlockSize,
    objects: Vec<(usize, Object)>,
) -> Result<Vec<(usize, Option<u64>)>, Error> {
    let (mut objects, mut reads, mut found) = (objects.into_iter(), JoinSet::new(), Vec::new());
    let mut limit = 1_usize;
    loop {
        for (index, object) in objects.by_ref().take(limit.saturating_sub(reads.len())) {
            let model_dir = model_dir.to_owned();
            reads.spawn_blocking(move || (index, read_one(&model_dir, block_size, &object)));
        }
        let Some(read) = reads.join_next().await else { return Ok(found) };
        let (index, (crc64, was_busy)) = read.map_err(failed)?;
        found.push((index, crc64));
        limit = was_busy
            .map_or(limit, |was_busy| if was_busy { limit * 2 } else { limit / 2 })
            .clamp(1, MAX_PARALLEL);
    }
}

/// The checksum of a file that is the object. If a large file was read: whether this thread computed for most of the time.
fn read_one(model_dir: &Path, block_size: BlockSize, object: &Object) -> (Option<u64>, Option<bool>) {
    let mut was_busy = None;
    let crc64 = Store::checksum_by_content(model_dir, object, block_size, |bytes| {
        let (started, used) = (Instant::now(), processor_time());
        let is_object = content_id::of(object)
            .is_some_and(|id| content_id::is_id_of(bytes, object.size, id).unwrap_or(false));
        was_busy = Some(processor_time().saturating_sub(used) * 2 > started.elapsed());
        is_object
    });
    (crc64, was_busy.filter(|_| object.size >= MIN_MEASURED_FILE))
}

/// Processor time of this thread.
fn processor_time() -> Duration {
    let usage = getrusage(UsageWho::RUSAGE_THREAD);
    let micros = usage.map_or(0, |usage| (usage.user_time() + usage.system_time()).num_microseconds());
    Duration::from_micros(micros.unsigned_abs())
}

fn failed(error: tokio::task::JoinError) -> ossc_sys::Error {
    ossc_sys::Error::context("get the checksum of an object")(std::io::Error::from(error))
}
