//! Decodes entries of the eBPF ring buffer. Bytes that are not a valid record give `None`.

use ossc_common::{
    KIND_END, KIND_FAULT, KIND_FORK, KIND_HOLES, KIND_MAP, KIND_OPEN, KIND_PAGE_FAULT, KIND_READ, KIND_REMAP,
    KIND_STALL, KIND_UNMAP, Record,
};

use super::{HoleSearch, Stall};
use ossc_base::{Access, AccessKind, ByteRange, FileId};

/// A decoded entry of the ring buffer. Ranges of files are as the reader requested them: they may reach beyond the end
/// of the file, and are empty for an open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DecodedEntry {
    /// A file was accessed.
    Access(Access),
    /// A file was mapped at this address.
    Mapped(Access, u64),
    /// A page fault.
    PageFault(PageFault),
    /// A call had to wait for a fanotify permission.
    Stall(Stall),
    /// A file was searched for holes.
    Holes(HoleSearch),
    /// The memory of a process changed.
    MemoryChange(EventOrigin, MemoryChange),
}

/// Thread and time of an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct EventOrigin {
    pub(super) pid: u32,
    pub(super) tid: u32,
    pub(super) at_ns: u64,
}

/// A page fault near a watched mapping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PageFault {
    pub(super) by: EventOrigin,
    pub(super) address: u64,
    /// Error code of the processor.
    pub(super) error: u64,
}

/// A change of a process's memory, with ranges of addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MemoryChange {
    Unmapped(ByteRange),
    Remapped { from: ByteRange, to: ByteRange },
    Forked { parent: u32 },
    Ended,
}

/// Decodes an entry.
pub(super) fn decode_entry(bytes: &[u8]) -> Option<DecodedEntry> {
    let record = decode_record(bytes)?;
    let by = EventOrigin { pid: record.tgid, tid: record.tid, at_ns: record.at_ns };
    let file = FileId(record.file);
    let access = |kind| Access {
        file,
        range: range(record.offset, record.length),
        kind,
        pid: by.pid,
        tid: by.tid,
        at_ns: by.at_ns,
    };
    let memory = range(record.address, record.length);
    let change = |change| DecodedEntry::MemoryChange(by, change);
    Some(match record.kind {
        KIND_OPEN => DecodedEntry::Access(access(AccessKind::Open)),
        KIND_MAP => DecodedEntry::Mapped(access(AccessKind::Map), record.address),
        KIND_READ => DecodedEntry::Access(access(AccessKind::Read)),
        KIND_FAULT => DecodedEntry::Access(access(AccessKind::Fault)),
        KIND_PAGE_FAULT => {
            DecodedEntry::PageFault(PageFault { by, address: record.address, error: record.length })
        }
        KIND_STALL => DecodedEntry::Stall(Stall {
            file,
            pid: by.pid,
            tid: by.tid,
            at_ns: by.at_ns,
            duration_ns: record.length,
        }),
        KIND_HOLES => DecodedEntry::Holes(HoleSearch { file, pid: by.pid }),
        KIND_UNMAP => change(MemoryChange::Unmapped(memory)),
        KIND_REMAP => {
            change(MemoryChange::Remapped { from: range(record.offset, record.old_length), to: memory })
        }
        KIND_FORK => change(MemoryChange::Forked { parent: u32::try_from(record.offset).ok()? }),
        KIND_END => change(MemoryChange::Ended),
        _ => return None,
    })
}

fn range(start: u64, length: u64) -> ByteRange {
    ByteRange::new(start, start.saturating_add(length))
}

fn decode_record(bytes: &[u8]) -> Option<Record> {
    let mut rest = bytes;
    let record = Record {
        at_ns: u64_from(&mut rest)?,
        offset: u64_from(&mut rest)?,
        length: u64_from(&mut rest)?,
        address: u64_from(&mut rest)?,
        file: u32_from(&mut rest)?,
        kind: u32_from(&mut rest)?,
        tgid: u32_from(&mut rest)?,
        tid: u32_from(&mut rest)?,
        old_length: u64_from(&mut rest)?,
    };
    rest.is_empty().then_some(record)
}

fn u64_from(bytes: &mut &[u8]) -> Option<u64> {
    let (number, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(u64::from_ne_bytes(*number))
}

fn u32_from(bytes: &mut &[u8]) -> Option<u32> {
    let (number, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(u32::from_ne_bytes(*number))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(words: [u64; 4], halves: [u32; 4], old_length: u64) -> Vec<u8> {
        let halves = halves.iter().flat_map(|half| half.to_ne_bytes());
        let words = words.iter().flat_map(|word| word.to_ne_bytes());
        words.chain(halves).chain(old_length.to_ne_bytes()).collect()
    }

    #[test]
    fn a_record_becomes_an_access() {
        let entry = bytes([7, 4096, 100, 0x7f00_0000_0000], [3, KIND_MAP, 41, 42], 0);
        let expected = Access {
            file: FileId(3),
            range: ByteRange::new(4096, 4196),
            kind: AccessKind::Map,
            pid: 41,
            tid: 42,
            at_ns: 7,
        };
        assert_eq!(super::decode_entry(&entry), Some(DecodedEntry::Mapped(expected, 0x7f00_0000_0000)));
    }

    #[test]
    fn changes_of_memory_are_told_apart() {
        let by = EventOrigin { pid: 41, tid: 42, at_ns: 7 };
        let (from, to) = (ByteRange::new(4096, 8192), ByteRange::new(65536, 65636));
        for (kind, expected) in [
            (KIND_UNMAP, MemoryChange::Unmapped(to)),
            (KIND_REMAP, MemoryChange::Remapped { from, to }),
            (KIND_FORK, MemoryChange::Forked { parent: 4096 }),
            (KIND_END, MemoryChange::Ended),
        ] {
            let entry = bytes([7, 4096, 100, 65536], [0, kind, 41, 42], 4096);
            assert_eq!(super::decode_entry(&entry), Some(DecodedEntry::MemoryChange(by, expected)));
        }
    }

    #[test]
    fn other_bytes_give_nothing() {
        let entry = bytes([0; 4], [0, KIND_READ, 0, 0], 0);
        assert_eq!(super::decode_entry(&entry[1..]), None, "too short");
        assert_eq!(super::decode_entry(&[&entry[..], &[0]].concat()), None, "too long");
        assert_eq!(super::decode_entry(&bytes([0; 4], [0, 99, 0, 0], 0)), None, "unknown kind");
        assert_eq!(super::decode_entry(&[]), None);
    }

    #[test]
    fn a_range_beyond_the_largest_offset_ends_there() {
        let entry = bytes([0, u64::MAX - 1, 100, 0], [0, KIND_READ, 0, 0], 0);
        let Some(DecodedEntry::Access(access)) = super::decode_entry(&entry) else { panic!("{entry:?}") };
        assert_eq!(access.range, ByteRange::new(u64::MAX - 1, u64::MAX));
    }
}
