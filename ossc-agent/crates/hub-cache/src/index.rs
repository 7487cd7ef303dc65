//! Reads and extends the list of cached files that ModelScope's client library keeps.
//!
//! Before version 1.38, ModelScope's client records each downloaded file of a model in an *index*, the file `.msc` in
//! the model's folder. ossc downloads into the same folder, and adds its own files to the index.

use std::io;

use super::folder::Folder;
pub(crate) use ossc_modeldir::modelscope_index::Index;
use ossc_modeldir::modelscope_index::{MAX_BYTES, decode, encode};

/// Name of the index in the folder of the model.
pub(super) const INDEX: &str = ".msc";

/// Reads the index of a model. Empty if the index is missing or damaged.
pub(super) fn read(folder: &Folder) -> Index {
    folder.read_bytes(INDEX.as_ref(), MAX_BYTES).and_then(|bytes| decode(&bytes)).unwrap_or_default()
}

/// Adds entries to the index of a model. An entry is the path of a file and the commit of that file.
///
/// Writes nothing if the index already contains the entries.
pub(super) fn add(folder: &Folder, entries: impl Iterator<Item = (String, String)>) -> io::Result<()> {
    let index: Index = read(folder).into_iter().chain(entries).collect();
    let is_unchanged = read(folder) == index;
    if is_unchanged {
        return Ok(());
    }
    folder.write(INDEX.as_ref(), &encode(&index))
}
