//! Append-only journal of the downloaded blocks of one file.
//!
//! Blocks that arrive after a file's [ready file](crate::ready_file) was written are appended to a journal. So a
//! download that is killed loses only the blocks that were still arriving. The journal is
//! `MODEL_DIR/.ossc/ready/<hash of the name>.journal`. Each entry has this format:
//!
//! ```text
//! u64 LE   index of the block
//! u64 LE   its CRC-64
//! u64 LE   CRC-64/XZ of the journal key and the 16 bytes before
//! ```
//!
//! The key ([`JournalKey`]) is a hash of the object, its version, the inode, the block size and the cache epoch. A
//! *cache epoch* lasts until the next reboot or the next mount of the disk, when unsynced bytes may be lost.
//!
//! The key is not stored, but it is part of each entry's checksum. So an entry that was written with another key fails
//! its checksum, just as a damaged entry does, and is ignored. The journal of another file or version therefore does no
//! harm, and parsing cannot fail. For the same reason, the journal is never synced: after a reboot, the key differs,
//! and all old entries are ignored.
//!
//! This module does no I/O. The module `state_dir` reads and writes the file.

use crc_fast::{CrcAlgorithm, checksum};

use super::ready_file::ReadyRecord;
use ossc_base::BlockIndex;

/// The size in bytes of each of the three numbers in an entry.
const WORD_BYTES: usize = size_of::<u64>();
pub(super) const ENTRY_BYTES: usize = 3 * WORD_BYTES;

/// A hash that ties journal entries to one file, one version of its object, and one cache epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct JournalKey(u64);

impl JournalKey {
    /// The key for the file that `record` describes.
    pub(super) fn of(record: &ReadyRecord) -> Self {
        let object = &record.object;
        let block_size = record.layout.block_size().bytes();
        // The text is unambiguous, because the parts are separated by NUL bytes, which no part contains.
        let text = format!(
            "{}\0{}\0{}\0{}\0{block_size}\0{}",
            object.key,
            object.etag.as_str(),
            object.size,
            record.cache_epoch,
            record.identity.to_text()
        );
        Self(checksum(CrcAlgorithm::Crc64Xz, text.as_bytes()))
    }

    pub(super) fn encode_entry(self, block: BlockIndex, crc64: u64) -> [u8; ENTRY_BYTES] {
        let mut bytes = [0; ENTRY_BYTES];
        let numbers = [u64::from(block.0), crc64, self.entry_checksum(block, crc64)];
        for (word, number) in bytes.as_chunks_mut().0.iter_mut().zip(numbers) {
            *word = u64::to_le_bytes(number);
        }
        bytes
    }

    /// Returns the block and its CRC-64 for each valid entry.
    pub(super) fn decode_entries(self, journal: &[u8]) -> impl Iterator<Item = (BlockIndex, u64)> + '_ {
        let (entries, _incomplete_entry) = journal.as_chunks::<ENTRY_BYTES>();
        entries.iter().filter_map(move |entry| {
            let (words, _) = entry.as_chunks::<WORD_BYTES>();
            let mut numbers = words.iter().map(|word| u64::from_le_bytes(*word));
            let block = BlockIndex(u32::try_from(numbers.next()?).ok()?);
            let crc64 = numbers.next()?;
            let stored_checksum = numbers.next()?;
            if stored_checksum == self.entry_checksum(block, crc64) { Some((block, crc64)) } else { None }
        })
    }

    fn entry_checksum(self, block: BlockIndex, crc64: u64) -> u64 {
        let words = [self.0, u64::from(block.0), crc64].map(u64::to_le_bytes);
        checksum(CrcAlgorithm::Crc64Xz, words.as_flattened())
    }
}

impl ReadyRecord {
    /// Marks the blocks that a journal lists as ready. Only incomplete files have a journal.
    pub(super) fn replay(&mut self, journal: &[u8]) {
        let blocks = self.layout.block_count();
        let entries = JournalKey::of(self).decode_entries(journal);
        for (block, crc64) in entries.filter(|(block, _)| block.0 < blocks) {
            // `bits` has one bit for each block, 64 blocks to a word.
            let word = self.bits.get_mut((block.0 / u64::BITS) as usize);
            if let (Some(word), Some(crc)) = (word, self.crcs.get_mut(block.0 as usize)) {
                *word |= 1 << (block.0 % u64::BITS);
                *crc = crc64;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn blocks(key: JournalKey, journal: &[u8]) -> Vec<(u32, u64)> {
        key.decode_entries(journal).map(|(block, crc)| (block.0, crc)).collect()
    }

    #[test]
    fn entries_of_the_same_file_and_nothing_else_count() {
        let (ours, other) = (JournalKey(1), JournalKey(2));
        let mut journal = Vec::new();
        for (key, block, crc) in [(ours, 3, 33), (other, 4, 44), (ours, 5, 55), (ours, 3, 34)] {
            journal.extend(key.encode_entry(BlockIndex(block), crc));
        }
        assert_eq!(blocks(ours, &journal), [(3, 33), (5, 55), (3, 34)]);
        assert_eq!(blocks(other, &journal), [(4, 44)]);
        assert_eq!(blocks(ours, &journal[..journal.len() - 1]), [(3, 33), (5, 55)], "torn at the end");
        for at in 0..ENTRY_BYTES {
            let mut damaged = journal.clone();
            damaged[at] ^= 1;
            assert_eq!(blocks(ours, &damaged), [(5, 55), (3, 34)], "{at}");
        }
    }

    proptest! {
        #[test]
        fn no_bytes_are_taken_for_an_entry(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            prop_assert_eq!(blocks(JournalKey(7), &bytes), []);
        }
    }
}
