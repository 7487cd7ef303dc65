//! Reads the record of which blocks of one model file are downloaded.
//!
//! The state directory of a model has a folder `ready/`, with one [ready file](crate::ready_file) for each data file. A
//! ready file is named after the hash of its data file's name. Blocks that arrived after the ready file was written are
//! listed in the [journal](crate::journal).

use std::fs::File;
use std::io;

use super::layout::{JOURNAL_SUFFIX, is_earlier, read_whole};
use crate::ready_file::ReadyRecord;

/// Reads one ready file, or returns why it cannot be used.
///
/// `ready` is the folder `ready/`, and `hash` is the ready file's name. `model_path_len` is the length of the model
/// directory's path, which is needed to validate the recorded name. If the data file is incomplete, the result includes
/// the blocks from the journal.
pub(super) fn read_record(ready: &File, hash: &str, model_path_len: usize) -> Result<ReadyRecord, String> {
    let bytes = read_whole(ready, hash).map_err(|error| error.to_string())?;
    let mut record = ReadyRecord::decode(&bytes, model_path_len).map_err(|error| error.to_string())?;
    // Check that the ready file belongs to the data file that it names. Ignore a suffix such as `.old`.
    let hash_without_suffix = hash.split('.').next();
    if Some(&*record.name.hash()) != hash_without_suffix {
        return Err("it describes another file".to_owned());
    }

    if record.completion.is_none() {
        match read_whole(ready, &format!("{hash}{JOURNAL_SUFFIX}")) {
            Ok(journal) => record.replay(&journal),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(
                event = "journal_read_failed",
                hash,
                %error,
                "cannot read a journal; the blocks that only it records are fetched again"
            ),
        }
    }
    Ok(record)
}

/// Whether a data file in the state directory is an earlier version that must be kept.
///
/// An update keeps the version that it replaces as a backup, normally only until the update has finished. The flag
/// `is_unlisted` in the backup's ready file means that the backup stays afterwards too.
pub(super) fn is_aside(ready: &File, data_name: &str) -> bool {
    // Only the flag is needed and no path is built, so pass 0 as the length of the model directory's path.
    is_earlier(data_name) && read_record(ready, data_name, 0).is_ok_and(|record| record.is_unlisted)
}
