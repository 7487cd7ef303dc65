//! Parses the records that a read from a fanotify group returns (include/uapi/linux/fanotify.h).
//!
//! When a reader accesses a guarded file, the kernel blocks the reader and queues an event. One read from the group
//! returns a *batch* of such events, with one record for each. For any input, the parser yields a finite list of
//! records and errors, and does not panic.
//!
//! A record has a fixed part, and an optional part with the byte range. A record with a malformed optional part is
//! still yielded, because its reader stays blocked until the event is answered. The record then has no range, and
//! callers assume that the reader needs the whole file.
//!
//! The list ends after a record with an impossible length. The bytes after that record cannot be interpreted, and
//! guessing is dangerous: each record contains a descriptor number, which the caller later closes.

use std::os::fd::RawFd;

/// Length of `struct fanotify_event_metadata`.
pub(super) const METADATA_LEN: usize = 24;
/// Length of `struct fanotify_event_info_range`: header, pad, offset, count.
const RANGE_INFO_LEN: usize = 24;
/// Length of a permission event with its range.
pub(super) const RANGE_RECORD_LEN: usize = METADATA_LEN + RANGE_INFO_LEN;
/// The version of the record format (`FANOTIFY_METADATA_VERSION`), which is unchanged since Linux 2.6.37.
const VERSION: u8 = 3;
/// `FAN_EVENT_INFO_TYPE_RANGE`; not in libc yet.
const INFO_RANGE: u8 = 6;
/// Length of `struct fanotify_event_info_header`: type, pad, length.
const INFO_HEADER_LEN: usize = 4;

/// A byte range as the kernel reported it, not yet clipped to the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EventRange {
    /// First byte.
    pub offset: u64,
    /// Number of bytes; 0 means up to the end of the file.
    pub count: u64,
}

/// Why a record cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MalformedRecord {
    /// The kernel uses another version of the interface, so the rest of the batch cannot be parsed.
    #[error(
        "the kernel sends fanotify events in format version {0}, but this program supports only version {VERSION}"
    )]
    Version(u8),
    /// A record has an impossible length; the rest of the batch is lost.
    #[error("fanotify record of {length} bytes with {left} bytes left in the batch")]
    Length {
        /// Length that the record states.
        length: usize,
        /// Bytes left in the batch.
        left: usize,
    },
    /// A record that names no file, such as the report of an overflowed queue (mask 0x4000).
    #[error("fanotify event {mask:#x} without a descriptor")]
    NoDescriptor {
        /// Event mask of the record.
        mask: u64,
    },
}

/// One permission event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EventRecord {
    /// The number of the event's descriptor in the process that read the event.
    pub fd: RawFd,
    /// The process or thread that waits.
    pub pid: u32,
    /// The bytes that the waiting process accesses, if the kernel reports them.
    pub range: Option<EventRange>,
    /// The kind of access, as a set of `FAN_` bits.
    pub(super) mask: u64,
}

/// Iterator over the records of one read.
#[derive(Debug)]
pub(super) struct EventRecords<'b> {
    rest: &'b [u8],
    /// The error that the next call of `next` returns. For a record with an impossible length, the iterator first
    /// yields the record, so that its reader can be answered, and then this error.
    pending: Option<MalformedRecord>,
}

impl<'b> EventRecords<'b> {
    pub(super) fn new(bytes: &'b [u8]) -> Self {
        Self { rest: bytes, pending: None }
    }
}

impl Iterator for EventRecords<'_> {
    type Item = Result<EventRecord, MalformedRecord>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(malformed) = self.pending.take() {
            return Some(Err(malformed));
        }
        if self.rest.is_empty() {
            return None;
        }

        let left = self.rest.len();
        let Some(metadata) = Metadata::parse(self.rest) else {
            // The batch ends within the fixed part of a record. Report the remaining bytes as that record's length.
            self.rest = &[];
            return Some(Err(MalformedRecord::Length { length: left, left }));
        };
        if metadata.version != VERSION {
            self.rest = &[];
            return Some(Err(MalformedRecord::Version(metadata.version)));
        }

        let is_valid_length = (METADATA_LEN..=left).contains(&metadata.length);
        let range = if is_valid_length {
            let (record, rest) = self.rest.split_at(metadata.length);
            self.rest = rest;
            record.get(metadata.info_offset..).and_then(find_range)
        } else {
            self.rest = &[];
            self.pending = Some(MalformedRecord::Length { length: metadata.length, left });
            None
        };

        if metadata.fd < 0 {
            return Some(Err(MalformedRecord::NoDescriptor { mask: metadata.mask }));
        }
        Some(Ok(EventRecord { fd: metadata.fd, pid: metadata.pid, range, mask: metadata.mask }))
    }
}

/// `struct fanotify_event_metadata`.
struct Metadata {
    length: usize,
    version: u8,
    /// Where the optional info records begin, counted from the start of the record.
    info_offset: usize,
    mask: u64,
    fd: RawFd,
    pid: u32,
}

impl Metadata {
    fn parse(bytes: &[u8]) -> Option<Self> {
        // The numbers are the byte offsets of the fields in the kernel's struct.
        Some(Self {
            length: u32::from_ne_bytes(field(bytes, 0)?) as usize,
            version: u8::from_ne_bytes(field(bytes, 4)?),
            // Even if the stated offset is too small, never take bytes of the fixed part for an info record.
            info_offset: usize::from(u16::from_ne_bytes(field(bytes, 6)?)).max(METADATA_LEN),
            mask: u64::from_ne_bytes(field(bytes, 8)?),
            fd: i32::from_ne_bytes(field(bytes, 16)?),
            pid: u32::from_ne_bytes(field(bytes, 20)?),
        })
    }
}

/// Finds the byte range in the optional part of an event.
///
/// That part is a sequence of *info records*. Each begins with a header that holds its type and its length.
fn find_range(mut infos: &[u8]) -> Option<EventRange> {
    loop {
        let kind = u8::from_ne_bytes(field(infos, 0)?);
        let length = usize::from(u16::from_ne_bytes(field(infos, 2)?));
        if length < INFO_HEADER_LEN {
            return None;
        }

        let info = infos.get(..length)?;
        if kind == INFO_RANGE {
            let offset = u64::from_ne_bytes(field(info, 8)?);
            let count = u64::from_ne_bytes(field(info, 16)?);
            return Some(EventRange { offset, count });
        }
        infos = infos.get(length..)?;
    }
}

/// The `N` bytes at offset `at`, or `None` if `bytes` is too short.
fn field<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn metadata(length: u32, version: u8, fd: i32) -> Vec<u8> {
        let mut bytes = length.to_ne_bytes().to_vec();
        bytes.extend([version, 0]);
        bytes.extend(24u16.to_ne_bytes());
        bytes.extend(0x0010_0000u64.to_ne_bytes());
        bytes.extend(fd.to_ne_bytes());
        bytes.extend(77u32.to_ne_bytes());
        bytes
    }

    fn info(kind: u8, length: u16, payload: &[u8]) -> Vec<u8> {
        let mut bytes = vec![kind, 0];
        bytes.extend(length.to_ne_bytes());
        bytes.extend(payload);
        bytes
    }

    fn range(offset: u64, count: u64) -> Vec<u8> {
        let mut payload = vec![0; 4];
        payload.extend(offset.to_ne_bytes());
        payload.extend(count.to_ne_bytes());
        info(INFO_RANGE, 24, &payload)
    }

    fn seen(parts: &[Vec<u8>]) -> Vec<Result<(RawFd, Option<EventRange>), MalformedRecord>> {
        EventRecords::new(&parts.concat()).map(|item| item.map(|record| (record.fd, record.range))).collect()
    }

    #[test]
    fn malformed_records_do_not_hide_valid_ones() {
        let span = Some(EventRange { offset: 8192, count: 4096 });
        let exact = [metadata(48, 3, 5), range(8192, 4096)];
        let check = |name: &str,
                     parts: &[Vec<u8>],
                     expected: &[Result<(RawFd, Option<EventRange>), MalformedRecord>]| {
            assert_eq!(seen(parts), expected, "{name}");
            // A valid record in front must not change how the others are parsed.
            let behind_good = [&exact[..], parts].concat();
            assert_eq!(seen(&behind_good)[0], Ok((5, span)), "{name}");
            assert_eq!(&seen(&behind_good)[1..], expected, "{name}");
        };
        let good = Ok((5, span));
        check("nothing", &[], &[]);
        check("a range", &exact, &[good]);
        check("no range", &[metadata(24, 3, 6)], &[Ok((6, None))]);
        check(
            "an unknown info record before the range",
            &[metadata(60, 3, 6), info(99, 12, &[1; 8]), range(8192, 4096)],
            &[Ok((6, span))],
        );
        for (name, damaged) in [
            ("info shorter than its header", info(6, 3, &[0; 20])),
            ("info longer than the event", info(6, 25, &[0; 20])),
            ("range info without its count", info(6, 16, &[0; 20])),
            ("zero info", vec![0; 24]),
        ] {
            let parts = [&[metadata(48, 3, 6), damaged][..], &exact[..]].concat();
            check(name, &parts, &[Ok((6, None)), good]);
        }
        for length in [0, 23, 49, u32::MAX] {
            let parts = [metadata(length, 3, 6), range(8192, 4096)];
            let left = 48;
            let error = MalformedRecord::Length { length: length as usize, left };
            check("impossible length", &parts, &[Ok((6, None)), Err(error)]);
        }
        check("cut short", &[vec![1; 23]], &[Err(MalformedRecord::Length { length: 23, left: 23 })]);
        check(
            "wrong version",
            &[metadata(24, 4, 6), metadata(24, 3, 7)],
            &[Err(MalformedRecord::Version(4))],
        );
        check(
            "no descriptor",
            &[metadata(24, 3, -1), exact.concat()],
            &[Err(MalformedRecord::NoDescriptor { mask: 0x0010_0000 }), good],
        );
    }

    proptest! {
        #[test]
        fn any_bytes_give_a_finite_list(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let count = EventRecords::new(&bytes).count();
            prop_assert!(count <= bytes.len() / METADATA_LEN + 2);
        }
    }
}
