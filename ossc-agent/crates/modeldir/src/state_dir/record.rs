//! Reads the record of one file from the folder `ready/`.
//!
//! A ready file is the per-file record of which blocks are downloaded.

use std::fs::File;
use std::io;

use super::layout::{JOURNAL_SUFFIX, is_earlier, read_whole};
use crate::ready_file::ReadyRecord;

/// Reads one ready file, or returns why it cannot be used.
///
/// If the data file is incomplete, the record also includes the blocks from its journal, which lists the blocks that
/// were downloaded since the ready file was written.
pub(super) fn read_record(ready: &File, hash: &str, model_path_len: usize) -> Result<ReadyRecord, String> {
    let bytes = read_whole(ready, hash).map_err(|error| error.to_string())?;
    let mut record = ReadyRecord::decode(&bytes, model_path_len).map_err(|error| error.to_string())?;
    // The ready file must be named after the hash of the name that it records, apart from a suffix such as `.old`.
    if Some(&*record.name.hash()) != hash.split('.').next() {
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

/// Whether a hidden data file is an earlier version that was kept aside, which means that it stays although its
/// update has finished. The flag `is_unlisted` in its ready file marks such a version.
pub(super) fn is_aside(ready: &File, data_name: &str) -> bool {
    is_earlier(data_name) && read_record(ready, data_name, 0).is_ok_and(|record| record.is_unlisted)
}
