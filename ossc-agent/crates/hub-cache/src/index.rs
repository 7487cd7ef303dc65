//! The index in which ModelScope's client before 1.38 lists the files that it has.
//!
//! That client fetches every file that is not in the index with the commit that changed it last.

use std::io;

use super::folder::Folder;
pub(crate) use ossc_modeldir::modelscope_index::Index;
use ossc_modeldir::modelscope_index::{MAX_BYTES, decode, encode};

/// Its name in the folder of the model.
pub(super) const INDEX: &str = ".msc";

/// The index of a model; empty if it has none, or a damaged one.
pub(super) fn read(folder: &Folder) -> Index {
    folder.read_bytes(INDEX.as_ref(), MAX_BYTES).and_then(|bytes| decode(&bytes)).unwrap_or_default()
}

/// Adds entries to the index of a model. Writes nothing if it has them.
pub(super) fn add(folder: &Folder, entries: impl Iterator<Item = (String, String)>) -> io::Result<()> {
    let index = read(folder).into_iter().chain(entries).collect();
    if read(folder) == index { Ok(()) } else { folder.write(INDEX.as_ref(), &encode(&index)) }
}
