//! Encodes and decodes the list of cached files that older ModelScope clients keep.
//!
//! Before version 1.38, ModelScope's client finds its cached files through this list, the *index*. ossc fills the
//! client's cache, so the crate `hub-cache` must read and write the index too.
//!
//! The index is a Python pickle of `[{"Path": ..., "Revision": ...}]` (`modelscope/hub/utils/caching.py`). A pickle is
//! a program for a stack machine. The comments below name its opcodes as Python's `pickletools.py` does.

use std::collections::BTreeMap;

/// Maximum size of an index in bytes. ModelScope lists at most 3,000 files.
pub const MAX_BYTES: u64 = 16 << 20;
const PATH: &str = "Path";
const REVISION: &str = "Revision";

/// Maps the path of each file to its commit.
pub type Index = BTreeMap<String, String>;

/// Encodes an index as a pickle.
#[must_use]
pub fn encode(index: &Index) -> Vec<u8> {
    // PROTO 2, EMPTY_LIST.
    let mut bytes = b"\x80\x02]".to_vec();
    for (path, commit) in index {
        // EMPTY_DICT, MARK.
        bytes.extend(b"}(");
        for text in [PATH, path, REVISION, commit] {
            // BINUNICODE, with the length and the text. No path or commit is long enough to overflow the length.
            bytes.push(b'X');
            bytes.extend(u32::try_from(text.len()).unwrap_or_default().to_le_bytes());
            bytes.extend(text.as_bytes());
        }
        // SETITEMS, APPEND.
        bytes.extend(b"ua");
    }
    // STOP.
    bytes.push(b'.');
    bytes
}

/// Decodes an index from a pickle, without executing any code that the pickle names.
///
/// This only collects the pickle's strings in their order. Returns `None` if the pickle contains values other than
/// lists, dictionaries and strings.
#[must_use]
pub fn decode(mut bytes: &[u8]) -> Option<Index> {
    // Consumes a little-endian number of `size` bytes.
    let take_number = |bytes: &mut &[u8], size: usize| {
        Some(bytes.split_off(..size)?.iter().rev().fold(0, |value, byte| value << 8 | usize::from(*byte)))
    };
    let mut strings = Vec::new();
    // A pickle can store the top of its stack in a table, the memo, and refer to that value later. So track the memo
    // and the top of the stack. Each value is a string, or `None` for a list or dictionary.
    let mut memo = BTreeMap::new();
    let mut top = None;
    loop {
        let opcode = *bytes.split_off_first()?;
        // The size in bytes of the opcode's argument, for the opcodes that exist in a short and a long form. The
        // short forms are SHORT_BINUNICODE, BINPUT and BINGET.
        let argument_size = if matches!(opcode, 0x8c | b'q' | b'h') { 1 } else { 4 };
        match opcode {
            // SHORT_BINUNICODE, BINUNICODE.
            0x8c | b'X' => {
                let length = take_number(&mut bytes, argument_size)?;
                let text = str::from_utf8(bytes.split_off(..length)?).ok()?;
                top = Some(text);
                strings.push(text);
            }
            // BINGET, LONG_BINGET: repeat a string from the memo.
            b'h' | b'j' => {
                let key = take_number(&mut bytes, argument_size)?;
                let value: Option<&str> = *memo.get(&key)?;
                strings.push(value?);
            }
            // BINPUT, LONG_BINPUT: store the top of the stack in the memo, under the given key.
            b'q' | b'r' => _ = memo.insert(take_number(&mut bytes, argument_size)?, top),
            // MEMOIZE: store the top of the stack under the next free key.
            0x94 => _ = memo.insert(memo.len(), top),
            // PROTO, FRAME. Their arguments are not needed, and are skipped.
            0x80 => _ = bytes.split_off(..1)?,
            0x95 => _ = bytes.split_off(..8)?,
            // EMPTY_LIST, EMPTY_DICT, MARK, SETITEMS, APPEND, APPENDS.
            b']' | b'}' | b'(' | b'u' | b'a' | b'e' => top = None,
            // STOP.
            b'.' => break,
            _ => return None,
        }
    }

    // Limit the total size, because a pickle can use its memo to repeat a long string any number of times.
    let total_bytes: u64 = strings.iter().map(|text| text.len() as u64).sum();
    if total_bytes > MAX_BYTES {
        return None;
    }

    // Each file gives four strings: the key `Path`, its path, the key `Revision`, and its commit.
    let entry = |entry: &[&str]| match *entry {
        [PATH, path, REVISION, commit] => Some((path.to_owned(), commit.to_owned())),
        _ => None,
    };
    strings.chunks(4).map(entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_index_of_the_client_is_read_and_a_damaged_one_is_not() {
        // From Python 3.11.
        let pickle = b"\x80\x04\x955\x00\x00\x00\x00\x00\x00\x00]\x94(}\x94(\x8c\x04Path\x94\x8c\x01a\x94\x8c\x08Revision\x94\x8c\x02c1\x94u}\x94(h\x02\x8c\x04b/\xc3\xa9\x94h\x04h\x05ue.";
        let index = Index::from([("a".to_owned(), "c1".to_owned()), ("b/é".to_owned(), "c1".to_owned())]);
        assert_eq!(decode(pickle), Some(index.clone()));
        assert_eq!(decode(&encode(&index)), Some(index));
        assert!((0..pickle.len()).all(|at| decode(&pickle[..at]).is_none()));
    }
}
