//! Decides whether a call on a model file continues, waits or fails.
//!
//! Before the kernel lets a reader access an incomplete file, it asks ossc for permission with a fanotify event. If
//! ossc allowed the access too early, the reader would get zeros in place of the missing bytes.
//!
//! The functions here do no I/O. The module `event_loop` receives the events, and sends the answers to the kernel.

use nix::errno::Errno;

use super::mode::{Mode, RangeAccuracy};
use ossc_base::{ByteRange, Layout};
use ossc_sys::fanotify::EventRange;

/// Decision about a reader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The call continues, because all bytes that it needs are in the file.
    Allow,
    /// The reader stays blocked until its bytes are loaded.
    Hold,
    /// The call fails with this errno.
    Deny(Errno),
}

/// Returns the bytes that must be loaded before the call continues. `span` is the range in the event, if it has one.
///
/// A read beyond the end of the file needs no bytes. Such a read returns 0, because the file's size never changes.
pub(super) fn required_range(mode: Mode, span: Option<EventRange>, layout: Layout) -> ByteRange {
    let whole = ByteRange::new(0, layout.size());
    let has_exact_ranges = matches!(mode, Mode::PreContent { ranges: RangeAccuracy::Exact });
    if !has_exact_ranges {
        // The kernel reports no range, or a range that may be wrong. Only the whole file is sure to cover the access.
        return whole;
    }
    let Some(span) = span else { return whole };

    let end = match span.count {
        // Calls that clone a file, such as the ioctl `FICLONE`, use the count 0 for "up to the end of the file".
        0 => layout.size(),
        count => span.offset.saturating_add(count),
    };
    ByteRange::new(span.offset, end).clip(layout.size())
}

/// Decides whether a reader of `range` continues, waits or fails.
///
/// `covered` returns whether all bytes of a range are in the file. `stopping` says that the download has stopped.
pub(super) fn decide(range: ByteRange, covered: impl FnOnce(ByteRange) -> bool, stopping: bool) -> Verdict {
    if range.is_empty() || covered(range) {
        Verdict::Allow
    } else if stopping {
        // The missing bytes will never arrive, so waiting is pointless.
        Verdict::Deny(Errno::EIO)
    } else {
        Verdict::Hold
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ossc_base::BlockSize;

    const SIZE: u64 = 10_000_000;
    const EXACT: Mode = Mode::PreContent { ranges: RangeAccuracy::Exact };
    const WHOLE: Mode = Mode::PreContent { ranges: RangeAccuracy::WholeFile };

    #[test]
    fn events_want_the_bytes_of_the_call_or_the_whole_file() {
        let layout = Layout::new(SIZE, BlockSize::MIN_AUTOMATIC).unwrap();
        let span = |offset, count| Some(EventRange { offset, count });
        for (name, mode, span, start, end) in [
            ("a page", EXACT, span(8192, 4096), 8192, 12_288),
            ("unaligned", EXACT, span(1, 1), 1, 2),
            ("count 0 from the start", EXACT, span(0, 0), 0, SIZE),
            ("count 0 from the middle", EXACT, span(4096, 0), 4096, SIZE),
            ("across the end", EXACT, span(SIZE - 1, 4096), SIZE - 1, SIZE),
            ("at the end", EXACT, span(SIZE, 4096), SIZE, SIZE),
            ("behind the end", EXACT, span(SIZE + 4096, 4096), SIZE, SIZE),
            ("count 0 behind the end", EXACT, span(SIZE + 4096, 0), SIZE, SIZE),
            ("largest count", EXACT, span(4096, u64::MAX), 4096, SIZE),
            ("largest offset", EXACT, span(u64::MAX, u64::MAX), SIZE, SIZE),
            ("no range", EXACT, None, 0, SIZE),
            ("untrusted range", WHOLE, span(8192, 4096), 0, SIZE),
            ("untrusted range behind the end", WHOLE, span(SIZE, 4096), 0, SIZE),
            ("open", Mode::Open, None, 0, SIZE),
            ("open never has a range", Mode::Open, span(8192, 4096), 0, SIZE),
        ] {
            assert_eq!(required_range(mode, span, layout), ByteRange::new(start, end), "{name}");
        }
        let empty = Layout::new(0, BlockSize::MIN_AUTOMATIC).unwrap();
        assert!(required_range(Mode::Open, None, empty).is_empty());
    }

    #[test]
    fn reader_is_allowed_only_when_its_range_is_ready() {
        let some = ByteRange::new(0, 1);
        let none = ByteRange::new(5, 5);
        for (range, covered, stopping, verdict) in [
            (some, true, false, Verdict::Allow),
            (some, false, false, Verdict::Hold),
            (some, true, true, Verdict::Allow),
            (some, false, true, Verdict::Deny(Errno::EIO)),
            (none, false, false, Verdict::Allow),
            (none, false, true, Verdict::Allow),
        ] {
            assert_eq!(decide(range, |_| covered, stopping), verdict, "{range} {covered} {stopping}");
        }
    }
}
