//! Lists the blocked readers in shared memory, so that the list survives a crash.
//!
//! For each reader that the kernel holds, it sends a fanotify event to the gate. Each event comes with a new file
//! descriptor. The gate releases the reader by sending the kernel an answer with that descriptor's number.
//!
//! If the agent dies, the next agent must know these numbers, or the readers would stay blocked. So the keeper keeps
//! this list open in between.
//!
//! Only the gate writes the list. The list has two parts:
//! - The *batch area* is the buffer into which the gate reads events from the kernel. An event is therefore listed as
//!   soon as it is read, even if the agent is killed at that moment.
//! - A *slot* stores the event of one held reader, with the file and the range that the reader needs. Slots are indexed
//!   by the event's descriptor number.
//!
//! If an event is only in the batch area, its file is unknown, because the event's descriptor was closed when the agent
//! died. The next agent then holds the reader until the range is loaded in every file.
//!
//! The memory is an array of 64-bit words, with this layout:
//!
//! ```text
//! word 0            `MAGIC`
//! word 1            the highest descriptor number that was ever listed, plus 1
//! words 512..896    the batch area, with events as the kernel writes them
//! word 1024 + 8n    the slot of descriptor n: state and pid, device, inode, start and end of the range
//! ```

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::Arc;

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};

use ossc_base::ByteRange;
use ossc_modeldir::Inode;
use ossc_sys::fanotify::{self, EventBuffer, MAX_BATCH_BYTES};
use ossc_sys::memfd::{SharedMemory, WORD_BYTES};
use ossc_sys::process::MAX_OPEN_FILES;

/// The value that identifies this list. It is `ossc-rec` in ASCII, plus the version of the layout, which is 1.
const MAGIC: u64 = 0x6f73_7363_2d72_6563 + 1;
/// Index of the word that contains [`MAGIC`].
const MAGIC_AT: usize = 0;
/// Index of the word that contains the highest descriptor number ever listed, plus 1. All slots from that number on are
/// free.
pub(super) const HIGHEST_AT: usize = 1;
/// Index of the first word of the batch area, which has its own page.
pub(super) const BATCH_AT: usize = 512;
/// Index of the first word of the first slot.
pub(super) const SLOTS_AT: usize = 1024;
/// Number of words in a slot. Only the first five are used.
pub(super) const SLOT_WORDS: usize = 8;
/// Size of the list in words. There is a slot for each descriptor number that a process can have.
const WORDS: usize = SLOTS_AT + SLOT_WORDS * MAX_OPEN_FILES;
// The batch area must end before the first slot.
const _: () = assert!(BATCH_AT + MAX_BATCH_BYTES / WORD_BYTES <= SLOTS_AT);

/// States of a slot. The state is in the low half of the slot's first word, and the pid is in the high half.
const FREE: u64 = 0;
const KNOWN_FILE: u64 = 1;
const ANY_FILE: u64 = 2;

/// An entry of the list: the event's descriptor number, the reader's process id, and what the reader waits for.
type ListedEvent = (RawFd, u32, PendingRead);

/// What a reader waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PendingRead {
    /// The reader waits for this range of this file.
    File(Inode, ByteRange),
    /// The reader waits for this range of a file that is not known.
    AnyFile(ByteRange),
}

/// An event that a dead agent left without an answer.
#[derive(Debug)]
pub struct InheritedEvent {
    /// The descriptor number by which the event is answered.
    pub number: RawFd,
    /// Process id of the reader.
    pub pid: u32,
    /// What the reader waits for.
    pub wanted: PendingRead,
    /// A dummy descriptor that occupies `number` in this process. It is `None` if the number was already in use.
    ///
    /// Without the dummy, the kernel could give the same number to a new event, and an answer would be ambiguous.
    pub reserved_fd: Option<OwnedFd>,
}

/// The list of the readers that one gate holds.
#[derive(Debug, Clone)]
pub struct PendingEvents {
    memory: Arc<SharedMemory>,
}

impl PendingEvents {
    /// Creates an empty list. It takes two pages of memory, and more as readers are held.
    pub fn create() -> io::Result<Self> {
        let memory = SharedMemory::create(c"ossc-record", WORDS)?;
        memory.store(MAGIC_AT, MAGIC);

        // Write to the batch area once, so that its page is already allocated when the kernel first copies events
        // into it.
        for word in BATCH_AT..SLOTS_AT {
            memory.store(word, 0);
        }

        Ok(Self { memory: Arc::new(memory) })
    }

    /// Opens the list of an earlier agent.
    pub(super) fn open(fd: OwnedFd) -> io::Result<Self> {
        let memory = SharedMemory::map(fd)?;
        if memory.words() != WORDS || memory.load(MAGIC_AT) != MAGIC {
            return Err(Errno::EINVAL.into());
        }
        Ok(Self { memory: Arc::new(memory) })
    }

    /// Returns the batch area, as the buffer into which the gate reads events.
    ///
    /// An event stays listed there until the gate calls `EventBuffer::clear`.
    #[must_use]
    pub fn buffer(&self) -> EventBuffer {
        EventBuffer::shared(Arc::clone(&self.memory), BATCH_AT)
    }

    /// Adds a held reader.
    pub fn insert(&self, number: RawFd, pid: u32, wanted: PendingRead) {
        let Some((slot, number)) = slot_of(number) else { return };
        let (state, inode, range) = match wanted {
            PendingRead::File(inode, range) => (KNOWN_FILE, inode, range),
            // The inode of an `ANY_FILE` slot is never used.
            PendingRead::AnyFile(range) => (ANY_FILE, Inode { dev: 0, ino: 0 }, range),
        };

        if self.memory.load(HIGHEST_AT) <= number {
            self.memory.store(HIGHEST_AT, number + 1);
        }

        // The state is written last, so that a slot in use has all its fields, even if the agent is killed here.
        self.memory.store(slot + 1, inode.dev);
        self.memory.store(slot + 2, inode.ino);
        self.memory.store(slot + 3, range.start());
        self.memory.store(slot + 4, range.end());
        self.memory.store(slot, state | (u64::from(pid) << 32));
    }

    /// Removes a reader that was answered. Call it before the event's descriptor is closed, because the next event may
    /// get the same number.
    pub fn remove(&self, number: RawFd) {
        if let Some((slot, _)) = slot_of(number) {
            self.memory.store(slot, FREE);
        }
    }

    /// Returns all events that an earlier agent left without an answer. Moves the events that are only in the batch
    /// area to slots.
    pub(super) fn take_over(&self) -> Vec<ListedEvent> {
        let held = self.held();
        for event in fanotify::unanswered_events(&self.memory, BATCH_AT) {
            let has_slot = held.iter().any(|(number, ..)| *number == event.fd);
            if has_slot {
                continue;
            }

            let range = match event.range {
                // An event without a range needs the whole file, whose size is unknown here.
                None => ByteRange::new(0, u64::MAX),
                // A count of 0 means everything from the offset to the end of the file.
                Some(span) if span.count == 0 => ByteRange::new(span.offset, u64::MAX),
                Some(span) => ByteRange::at(span.offset, span.count),
            };
            self.insert(event.fd, event.pid, PendingRead::AnyFile(range));
        }

        // Every event has a slot now, so empty the batch area.
        for word in BATCH_AT..SLOTS_AT {
            self.memory.store(word, 0);
        }

        self.held()
    }

    /// Returns the events in the slots and in the batch area, without changing the list. An event that is in both is
    /// returned twice.
    pub(super) fn peek(&self) -> Vec<ListedEvent> {
        // This function does not work out what the readers in the batch area wait for.
        let unknown_read = PendingRead::AnyFile(ByteRange::new(0, u64::MAX));
        let batch = fanotify::unanswered_events(&self.memory, BATCH_AT);
        let in_batch = batch.iter().map(|event| (event.fd, event.pid, unknown_read));
        self.held().into_iter().chain(in_batch).collect()
    }

    /// The events that are stored in slots.
    fn held(&self) -> Vec<ListedEvent> {
        let slot_count = usize::try_from(self.memory.load(HIGHEST_AT)).unwrap_or(0).min(MAX_OPEN_FILES);
        (0..slot_count).filter_map(|number| self.read_slot(number)).collect()
    }

    /// Reads the slot of a descriptor number. Returns `None` if it is not in use.
    fn read_slot(&self, number: usize) -> Option<ListedEvent> {
        let slot = SLOTS_AT + number * SLOT_WORDS;
        let [state_and_pid, dev, ino, start, end] = [0, 1, 2, 3, 4].map(|word| self.memory.load(slot + word));

        let range = ByteRange::new(start, end);
        let wanted = match state_and_pid & u64::from(u32::MAX) {
            KNOWN_FILE => PendingRead::File(Inode { dev, ino }, range),
            ANY_FILE => PendingRead::AnyFile(range),
            _ => return None,
        };

        let number = RawFd::try_from(number).ok()?;
        let pid = u32::try_from(state_and_pid >> 32).ok()?;
        Some((number, pid, wanted))
    }
}

impl AsFd for PendingEvents {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.memory.as_fd()
    }
}

/// Erases all events from the list in the file `fd`, and keeps its header. This function punches a hole in the file,
/// so the caller need not map it.
pub(super) fn clear(fd: BorrowedFd<'_>) -> io::Result<()> {
    let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    let bytes = |words: usize| i64::try_from(words * WORD_BYTES).map_err(|_| Errno::EFBIG);
    let offset = bytes(BATCH_AT)?;
    let length = bytes(WORDS - BATCH_AT)?;
    Ok(fallocate(fd, flags, offset, length)?)
}

/// Returns the index at which the slot for the descriptor `number` begins, together with `number` converted to `u64`.
/// Returns `None` if the number is out of range.
fn slot_of(number: RawFd) -> Option<(usize, u64)> {
    let index = usize::try_from(number).ok().filter(|index| *index < MAX_OPEN_FILES)?;
    Some((SLOTS_AT + index * SLOT_WORDS, u64::try_from(number).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    const INODE: Inode = Inode { dev: 8, ino: 99 };

    fn range(start: u64, end: u64) -> ByteRange {
        ByteRange::new(start, end)
    }

    fn reopened(record: &PendingEvents) -> PendingEvents {
        PendingEvents::open(record.as_fd().try_clone_to_owned().unwrap()).unwrap()
    }

    #[test]
    fn the_next_agent_finds_what_has_no_answer() {
        let record = PendingEvents::create().unwrap();
        record.insert(7, 11, PendingRead::File(INODE, range(4096, 8192)));
        record.insert(900, 12, PendingRead::AnyFile(range(0, u64::MAX)));
        record.insert(8, 13, PendingRead::File(INODE, range(0, 1)));
        record.remove(8);
        let expected = vec![
            (7, 11, PendingRead::File(INODE, range(4096, 8192))),
            (900, 12, PendingRead::AnyFile(range(0, u64::MAX))),
        ];
        assert_eq!(reopened(&record).take_over(), expected);
        assert_eq!(reopened(&record).take_over(), expected, "also the agent after the next");
        clear(record.as_fd()).unwrap();
        assert_eq!(reopened(&record).take_over(), []);
    }

    #[test]
    fn an_event_taken_and_not_judged_waits_for_any_file() {
        let record = PendingEvents::create().unwrap();
        let event = |number: i32, span: Option<(u64, u64)>| {
            // struct fanotify_event_metadata, and struct fanotify_event_info_range where there is a span.
            let mut bytes = if span.is_some() { 48u32 } else { 24 }.to_ne_bytes().to_vec();
            bytes.extend([3, 0, 24, 0]);
            bytes.extend(0x0010_0000u64.to_ne_bytes());
            bytes.extend(number.to_ne_bytes());
            bytes.extend(5u32.to_ne_bytes());
            if let Some((offset, count)) = span {
                bytes.extend([6, 0, 24, 0, 0, 0, 0, 0]);
                bytes.extend(offset.to_ne_bytes());
                bytes.extend(count.to_ne_bytes());
            }
            bytes
        };
        let batch = [
            event(4, Some((4096, 100))),
            event(5, Some((77, 0))),
            event(6, None),
            event(7, Some((0, u64::MAX))),
        ];
        for (at, word) in batch.concat().as_chunks::<WORD_BYTES>().0.iter().enumerate() {
            record.memory.store(BATCH_AT + at, u64::from_ne_bytes(*word));
        }
        record.insert(7, 5, PendingRead::File(INODE, range(1, 2)));
        let expected = vec![
            (4, 5, PendingRead::AnyFile(range(4096, 4196))),
            (5, 5, PendingRead::AnyFile(range(77, u64::MAX))),
            (6, 5, PendingRead::AnyFile(range(0, u64::MAX))),
            (7, 5, PendingRead::File(INODE, range(1, 2))),
        ];
        assert_eq!(reopened(&record).take_over(), expected);
        assert_eq!(fanotify::unanswered_events(&record.memory, BATCH_AT), []);
    }

    #[test]
    fn other_memory_is_no_record() {
        assert!(
            PendingEvents::open(
                SharedMemory::create(c"x", 16).unwrap().as_fd().try_clone_to_owned().unwrap()
            )
            .is_err()
        );
        let blank = SharedMemory::create(c"x", WORDS).unwrap();
        assert!(PendingEvents::open(blank.as_fd().try_clone_to_owned().unwrap()).is_err());
        let record = PendingEvents::create().unwrap();
        record.insert(-1, 1, PendingRead::AnyFile(range(0, 1)));
        record.insert(i32::MAX, 1, PendingRead::AnyFile(range(0, 1)));
        assert_eq!(record.take_over(), [], "numbers that no descriptor has");
    }
}
