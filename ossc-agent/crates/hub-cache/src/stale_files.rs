//! Finds the files in a snapshot of ModelScope that the hub has dropped.
//!
//! ModelScope has one snapshot for all commits of a branch. transformers prefers a stale `model.safetensors` there to the shards of a
//! later commit.

use std::collections::HashSet;
use std::fs::File;
use std::time::{SystemTime, UNIX_EPOCH};

use super::contents::{Contents, locate};
use super::paths::loaded_commit;
use ossc_base::Object;
use ossc_config::{Hub, HubCache};
use ossc_modeldir::{Condition, FileRecord};

/// The objects below `prefix` whose files a load has put into the snapshot, and whose names are not `listed`. Edited files are not among
/// them.
pub(crate) fn find_stale<'a>(
    cache: &HubCache,
    commit: &str,
    prefix: &str,
    listed: impl Iterator<Item = &'a Object>,
) -> Vec<Object> {
    if cache.hub != Hub::ModelScope {
        return Vec::new();
    }
    let listed: HashSet<&str> = listed.map(|object| object.name.as_str()).collect();
    let was_interrupted = loaded_commit(cache).is_none();
    let is_stale = |record: &&FileRecord| {
        let object = record.object();
        let is_dropped = object.key.starts_with(prefix) && !listed.contains(object.name.as_str());
        is_dropped
            && locate(cache, commit, object).is_some_and(|file| match record.condition_of(&file) {
                Condition::Edited => false,
                // An interrupted update was about to replace the file, or the cache is a copy.
                Condition::Unknown => was_interrupted || !record.is_complete() || is_unedited(&file, object),
                _ => true,
            })
    };
    Contents::read(cache, commit).records().filter(is_stale).map(|record| record.object().clone()).collect()
}

/// Whether a file has the size of its object, and its time to the second.
pub(crate) fn is_unedited(file: &File, object: &Object) -> bool {
    let seconds = |time: SystemTime| time.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    file.metadata().is_ok_and(|about| {
        about.len() == object.size
            && about.modified().is_ok_and(|time| seconds(time) == seconds(object.modified))
    })
}
