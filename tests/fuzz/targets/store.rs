//! Fuzz targets for the store's parsers. They take bytes that other programs may have written: ready files with their
//! journals, names of objects, and ModelScope's index. A panic means that an impossible record or name was accepted.

use std::collections::HashSet;
use std::path::{Component, Path};
use std::time::SystemTime;

use crc_fast::{CrcAlgorithm, checksum};

use super::journal::{ENTRY_BYTES, JournalKey};
use super::modelscope_index;
use super::object_path::{self, STATE_DIR};
use super::ready_file::ReadyRecord;
use ossc_base::{BlockIndex, ETag, Object, natural_order};

type Target = fn(&[u8]);

/// The targets of this crate.
pub const TARGETS: &[(&str, Target)] =
    &[("modelscope_index", index), ("names", object_names), ("ready", ready_file)];

/// Bytes of the path of a model directory.
const MODEL_PATH_LEN: usize = 20;

/// Decodes a ready file without its last 8 bytes: the checksum, which is added here, because a fuzzer would hardly ever
/// find the right one. A journal may follow after a line `journal`; its entries have 16 bytes, and get their checksums
/// here, too.
fn ready_file(bytes: &[u8]) {
    assert!(ReadyRecord::decode(bytes, MODEL_PATH_LEN).is_err() || bytes.len() > size_of::<u64>());
    let mark = b"\njournal\n";
    let at = bytes.windows(mark.len()).position(|window| window == mark);
    let (file, journal) = match at {
        Some(at) => (&bytes[..at], &bytes[at + mark.len()..]),
        None => (bytes, &b""[..]),
    };
    let sum = checksum(CrcAlgorithm::Crc64Xz, file);
    let Ok(mut record) = ReadyRecord::decode(&[file, &sum.to_le_bytes()].concat(), MODEL_PATH_LEN) else {
        return;
    };
    let encoded = record.encode().expect("a record that was decoded");
    assert_eq!(ReadyRecord::decode(&encoded, MODEL_PATH_LEN).as_ref(), Ok(&record));
    let key = JournalKey::of(&record);
    let mut entries = journal.to_vec();
    for entry in journal.as_chunks::<{ ENTRY_BYTES - 8 }>().0 {
        let mut numbers = entry.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word));
        let block = numbers.next().and_then(|block| u32::try_from(block).ok());
        if let (Some(block), Some(crc64)) = (block, numbers.next()) {
            entries.extend(key.encode_entry(BlockIndex(block), crc64));
        }
    }
    let before: Vec<_> = record.ready_blocks().map(|(block, _)| block).collect();
    // Once torn at any place, and once complete.
    let start = journal.len() % ENTRY_BYTES;
    record.replay(&entries[start.min(entries.len())..]);
    record.replay(&entries[journal.len()..]);
    let after: HashSet<_> = record.ready_blocks().map(|(block, _)| block).collect();
    assert!(before.iter().all(|block| after.contains(block)), "a journal removed a block");
    assert!(after.iter().all(|block| block.0 < record.layout.block_count()));
    assert!(record.ready_bytes() <= record.object.size);
}

/// A decoded index stays the same when it is encoded and decoded again.
fn index(bytes: &[u8]) {
    if let Some(index) = modelscope_index::decode(bytes) {
        assert_eq!(modelscope_index::decode(&modelscope_index::encode(&index)), Some(index));
    }
}

/// Checks a listing of object names, one on each line.
fn object_names(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let object = |name: &str| Object {
        key: format!("m/{name}"),
        name: name.to_owned(),
        size: u64::from(!name.ends_with('/')),
        etag: ETag::new("x"),
        modified: SystemTime::UNIX_EPOCH,
        digest: None,
        polynomial: ossc_base::Polynomial::Xz,
        source: ossc_base::SourceId::default(),
    };
    let tree = match object_path::check(text.split('\n').map(object).collect(), MODEL_PATH_LEN) {
        Ok(tree) => tree,
        Err(error) => {
            let line = error.to_string();
            assert!(!line.contains(char::is_control), "the message can forge lines of the log: {line:?}");
            return;
        }
    };
    let files: HashSet<&str> = tree.files.iter().map(|(name, _)| name.as_str()).collect();
    assert!(
        tree.files.is_sorted_by(|(a, _), (b, _)| natural_order(a.as_str(), b.as_str()).is_lt()),
        "a name is duplicated or out of order"
    );
    for name in tree.files.iter().map(|(name, _)| name).chain(tree.directories.iter().map(|(_, name)| name)) {
        let path = name.as_path();
        assert!(
            path.components().all(|part| matches!(part, Component::Normal(_))),
            "outside the model: {path:?}"
        );
        assert!(!name.as_str().starts_with(STATE_DIR) && MODEL_PATH_LEN + name.as_str().len() + 2 <= 4096);
        assert!(path.ancestors().skip(1).all(|above| !files.contains(above.to_str().unwrap_or_default())));
        assert!(name.ancestors().map(Path::new).eq(above(path)), "{path:?}");
        assert_eq!(Path::new(name.parent()).join(name.file_name()), path);
    }
}

/// The directories above a relative path, nearest last.
fn above(path: &Path) -> impl Iterator<Item = &Path> {
    let mut above: Vec<&Path> = path.ancestors().skip(1).filter(|path| !path.is_empty()).collect();
    above.reverse();
    above.into_iter()
}

#[cfg(test)]
#[path = "../corpus.rs"]
mod corpus;
