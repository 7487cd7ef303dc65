//! fanotify groups: marks on inodes, permission events, and responses to them (fanotify(7)).
//!
//! The gate uses fanotify to hold readers until their bytes have arrived. Several threads can use one `Group`, because
//! the kernel serialises marks, reads and responses. Reading events never blocks.
//!
//! Each `PermissionEvent` stands for a reader, which waits in the kernel until `allow` or `deny` is called with that
//! event. If an event is dropped without a response, its reader keeps waiting, which is the safe outcome.
//!
//! When the last descriptor of a group is closed, the kernel lets all waiting and future readers continue
//! (`fanotify_release`, fs/notify/fanotify/fanotify_user.c). These readers see zeros if the file is incomplete, so the
//! owner of a `Group` must decide when closing it is safe.
//!
//! The submodule `record` parses the bytes that a read from a group returns.

#[cfg(any(test, fuzzing))]
#[path = "../../../../tests/fuzz/targets/fanotify.rs"]
pub mod fuzzing;
mod record;

use std::ffi::CString;
use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::{io, ptr};

use nix::errno::Errno;
use nix::sys::mman::ProtFlags;

use super::mapping::Mapping;
use super::memfd::{SharedMemory, WORD_BYTES};
use super::procfs::{FanotifyGroup, fd_info, fd_path};
use ossc_base::ByteRange;
pub use record::{EventRange, EventRecord, MalformedRecord};
use record::{EventRecords, RANGE_RECORD_LEN};

/// `FAN_PRE_ACCESS` of include/uapi/linux/fanotify.h (Linux 6.14); not in libc yet.
const FAN_PRE_ACCESS: u64 = 0x0010_0000;
/// Where `FAN_DENY_ERRNO` puts the errno in a response (include/uapi/linux/fanotify.h, `FAN_ERRNO_SHIFT`).
const FAN_ERRNO_SHIFT: u32 = 24;
/// The bits that an errno may use in a response (`FAN_ERRNO_MASK`).
const FAN_ERRNO_MASK: u32 = 0xff;
/// Maximum number of events per read(2). A batch of this size amortizes the cost of the call, and needs a buffer of 3
/// KiB.
pub const MAX_BATCH_EVENTS: usize = 64;
/// Bytes of a buffer for [`MAX_BATCH_EVENTS`] events.
pub const MAX_BATCH_BYTES: usize = MAX_BATCH_EVENTS * RANGE_RECORD_LEN;

/// Events for which a mark requests permission.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mark {
    /// Each access to the contents, before it happens, with its range (`FAN_PRE_ACCESS`).
    PreAccess,
    /// Each open(2) (`FAN_OPEN_PERM`).
    Open,
    /// Each open(2), and each access to the contents.
    OpenAndPreAccess,
    /// Each read, before it happens, without its range (`FAN_ACCESS_PERM`). Mappings send no events.
    Access,
    /// Each open(2) and each read.
    OpenAndAccess,
}

impl Mark {
    fn mask(self) -> u64 {
        match self {
            Self::PreAccess => FAN_PRE_ACCESS,
            Self::Open => libc::FAN_OPEN_PERM,
            Self::OpenAndPreAccess => libc::FAN_OPEN_PERM | FAN_PRE_ACCESS,
            Self::Access => libc::FAN_ACCESS_PERM,
            Self::OpenAndAccess => libc::FAN_OPEN_PERM | libc::FAN_ACCESS_PERM,
        }
    }
}

/// A permission event, whose reader waits for the response.
#[derive(Debug)]
pub struct PermissionEvent {
    /// A descriptor of the accessed file. Accesses through this descriptor raise no events. Dropping the event closes
    /// the descriptor.
    pub fd: OwnedFd,
    /// The thread id of the reader. It is 0 if the reader is outside the agent's pid namespace.
    pub pid: u32,
    /// The requested bytes; `None` if the kernel did not report them.
    pub range: Option<EventRange>,
    /// Whether the reader is in open(2).
    pub is_open: bool,
}

/// A fanotify group: a queue of events, and the marks that say which files raise them.
///
/// Groups for permission events use the class `FAN_CLASS_PRE_CONTENT`, because only this class supports
/// `FAN_PRE_ACCESS`. That event needs Linux 6.14, but the class itself works on older kernels too. With this class, a
/// denied open(2) can also fail with a chosen errno (seen on Linux 6.18).
#[derive(Debug)]
pub struct Group {
    fd: OwnedFd,
}

impl Group {
    /// Creates a group, whose events report thread ids (Linux 4.20). Fails without `CAP_SYS_ADMIN` (EPERM), and on
    /// kernels built without `CONFIG_FANOTIFY_ACCESS_PERMISSIONS` (EINVAL) or without fanotify (ENOSYS).
    pub fn new() -> io::Result<Self> {
        // Ask for an unlimited queue. If a queue is full, the kernel drops the event and lets its reader continue
        // without permission.
        let flags = libc::FAN_CLASS_PRE_CONTENT
            | libc::FAN_UNLIMITED_QUEUE
            | libc::FAN_UNLIMITED_MARKS
            | libc::FAN_REPORT_TID;
        Self::with_flags(flags, libc::O_RDONLY)
    }

    /// Creates a group that is notified of accesses, but cannot block them.
    ///
    /// The kernel notifies this group only after it has consulted the groups with permission events.
    pub fn for_notifications() -> io::Result<Self> {
        Self::with_flags(libc::FAN_CLASS_NOTIF, libc::O_RDONLY)
    }

    /// Creates a group with these `flags`. The kernel opens the descriptor of each event with `event_flags`.
    fn with_flags(flags: libc::c_uint, event_flags: libc::c_int) -> io::Result<Self> {
        let flags = flags | libc::FAN_CLOEXEC | libc::FAN_NONBLOCK;
        let event_flags = (event_flags | libc::O_LARGEFILE | libc::O_CLOEXEC).cast_unsigned();

        // SAFETY: takes two integers, touches no memory of ours.
        let fd = unsafe { libc::fanotify_init(flags, event_flags) };
        let fd = Errno::result(fd)?;
        // SAFETY: the call succeeded, so `fd` is a new descriptor that nothing else owns.
        let fd = unsafe { OwnedFd::from_raw_fd(fd) };
        Ok(Self { fd })
    }

    /// Wraps a duplicate of the descriptor of a group that another process created.
    #[must_use]
    pub fn from_fd(fd: OwnedFd) -> Self {
        Self { fd }
    }

    /// Whether the group holds any mark.
    ///
    /// The kernel removes the mark of a deleted file when the last reference to the file is gone. A descriptor counts
    /// as a reference, even with `O_PATH`, and so does a mount in any namespace (`dentry_unlink_inode`, fs/dcache.c).
    pub fn has_marks(&self) -> io::Result<bool> {
        let group = FanotifyGroup::parse(&fd_info(self)?);
        Ok(group.is_some_and(|group| !group.marks.is_empty()))
    }

    /// Requests permission events for accesses to the inode behind `file`. Descriptors that are already open raise no
    /// `PreAccess` events, because open(2) decides whether a file is watched (`file_set_fsnotify_mode`).
    pub fn mark(&self, mark: Mark, file: BorrowedFd<'_>) -> io::Result<()> {
        self.change_mark(libc::FAN_MARK_ADD, mark.mask(), file)
    }

    /// Removes the mark from the inode behind `file`. Events that are already queued still need a response.
    pub fn unmark(&self, mark: Mark, file: BorrowedFd<'_>) -> io::Result<()> {
        self.change_mark(libc::FAN_MARK_REMOVE, mark.mask(), file)
    }

    /// Removes all marks from the inode at this path. Does not open the file, because open(2) could block on a
    /// permission event.
    pub fn unmark_path(&self, path: &Path) {
        let Ok(path) = CString::new(path.as_os_str().as_bytes()) else { return };

        let change = libc::FAN_MARK_REMOVE | libc::FAN_MARK_DONT_FOLLOW;
        for mark in [Mark::OpenAndAccess, Mark::PreAccess] {
            // The result is ignored: the call fails if there is no such mark, or if the kernel does not support it.
            // SAFETY: the group is open and the path ends with a NUL for the length of the call.
            unsafe {
                libc::fanotify_mark(self.fd.as_raw_fd(), change, mark.mask(), libc::AT_FDCWD, path.as_ptr())
            };
        }
    }

    /// Requests a notification for each open(2) in the mount of `file`.
    pub fn watch_mount(&self, file: BorrowedFd<'_>) -> io::Result<()> {
        self.change_mark(libc::FAN_MARK_ADD | libc::FAN_MARK_MOUNT, libc::FAN_OPEN, file)
    }

    /// Ends [`Self::watch_mount`].
    pub fn unwatch_mount(&self, file: BorrowedFd<'_>) -> io::Result<()> {
        self.change_mark(libc::FAN_MARK_REMOVE | libc::FAN_MARK_MOUNT, libc::FAN_OPEN, file)
    }

    fn change_mark(&self, change: libc::c_uint, mask: u64, file: BorrowedFd<'_>) -> io::Result<()> {
        // SAFETY: both descriptors are open for the length of the call; a null path means the inode behind
        // the directory descriptor itself (fanotify_mark(2)).
        let status =
            unsafe { libc::fanotify_mark(self.fd.as_raw_fd(), change, mask, file.as_raw_fd(), ptr::null()) };
        Errno::result(status)?;
        Ok(())
    }

    /// Reads up to `max_events` waiting events, and never more than `MAX_BATCH_EVENTS`. Returns `WouldBlock` if no
    /// event waits.
    ///
    /// The kernel opens a descriptor in this process for each event. If that fails (`EMFILE`), the kernel denies the
    /// event by itself, so `max_events` must not exceed the number of free descriptors.
    ///
    /// read(2) takes a number of bytes, not a number of events. So this function needs the length of a record, which it
    /// derives from `mark`, the kind of mark that the group uses. With `FAN_PRE_ACCESS`, it assumes records with a byte
    /// range. Records without a range are only half as long, so the call may then return up to twice `max_events`
    /// events.
    ///
    /// The caller must consume all events. Otherwise the descriptors of the remaining events leak.
    pub fn read<'b>(
        &self,
        mark: Mark,
        max_events: usize,
        buffer: &'b mut EventBuffer,
    ) -> io::Result<impl Iterator<Item = Result<PermissionEvent, MalformedRecord>> + use<'b>> {
        let record_len = match mark {
            Mark::PreAccess | Mark::OpenAndPreAccess => RANGE_RECORD_LEN,
            Mark::Open | Mark::Access | Mark::OpenAndAccess => record::METADATA_LEN,
        };
        // Always leave room for one record with a range. An earlier agent may have left marks whose events have ranges,
        // and the kernel does not return an event that does not fit into the buffer.
        let len = (max_events.min(MAX_BATCH_EVENTS) * record_len).clamp(RANGE_RECORD_LEN, MAX_BATCH_BYTES);
        let filled = buffer.fill(&self.fd, len)?.min(len);

        Ok(EventRecords::new(&buffer.bytes[..filled]).map(|record| {
            let EventRecord { fd, pid, range, mask } = record?;
            // SAFETY: the kernel opened this descriptor for the read above, the parser checked that it is not negative,
            // and each record is consumed once.
            let fd = unsafe { OwnedFd::from_raw_fd(fd) };
            Ok(PermissionEvent { fd, pid, range, is_open: mask & libc::FAN_OPEN_PERM != 0 })
        }))
    }

    /// Lets the reader continue. Fails with `NotFound` if no reader waits for this response.
    pub fn allow(&self, event: &PermissionEvent) -> io::Result<()> {
        self.respond(event.fd.as_raw_fd(), libc::FAN_ALLOW)
    }

    /// Makes the reader's system call fail, with `errno` if the kernel supports it.
    ///
    /// Linux 6.14 and later accept EPERM, EIO, EBUSY, ETXTBSY, EAGAIN, ENOSPC and EDQUOT (`process_access_response`).
    /// This function replaces any other errno with EIO. On older kernels, the reader always receives EPERM.
    pub fn deny(&self, event: &PermissionEvent, errno: Errno) -> io::Result<()> {
        self.deny_fd(event.fd.as_raw_fd(), errno)
    }

    /// Like [`Self::deny`], for an event that is known only by its descriptor number in the process that read it.
    ///
    /// The kernel identifies the event by this number alone (`process_access_response`), so the number must not have
    /// been reused for a newer event. Returns `NotFound` if no reader waits for this number.
    pub fn deny_fd(&self, number: RawFd, errno: Errno) -> io::Result<()> {
        let deny_with = |errno: Errno| {
            let code = (errno as i32).cast_unsigned() & FAN_ERRNO_MASK;
            self.respond(number, libc::FAN_DENY | (code << FAN_ERRNO_SHIFT))
        };
        let is_rejected = |error: &io::Error| error.kind() == io::ErrorKind::InvalidInput;

        // If the kernel rejects the errno, fall back to EIO, and then to a plain denial.
        match deny_with(errno) {
            Err(error) if is_rejected(&error) => match deny_with(Errno::EIO) {
                Err(error) if is_rejected(&error) => self.respond(number, libc::FAN_DENY),
                answered => answered,
            },
            answered => answered,
        }
    }

    fn respond(&self, number: RawFd, response: u32) -> io::Result<()> {
        // `struct fanotify_response`: s32 fd, u32 response. The kernel accepts one per write.
        nix::unistd::write(&self.fd, [number.to_ne_bytes(), response.to_ne_bytes()].as_flattened())?;
        Ok(())
    }
}

impl AsFd for Group {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// Maps a page-aligned range of `file` read-only, and unmaps it without touching it. The gate's self-test uses this to
/// see how the kernel reports a mapping.
pub fn map_and_unmap(file: BorrowedFd<'_>, range: ByteRange) -> io::Result<()> {
    Mapping::new(file, range, ProtFlags::PROT_READ).map(drop)
}

/// Buffer for one batch of event records.
///
/// The records can also be kept in shared memory, so that another process can respond to the events if this process is
/// killed.
///
/// The kernel writes a record into the buffer before it counts the event as read (`fanotify_read`). So every event that
/// has been read has its record in shared memory, no matter when this process is killed. The records stay there until
/// `clear` is called.
#[derive(Debug)]
pub struct EventBuffer {
    bytes: Box<[u8]>,
    batch_area: Option<SharedBatchArea>,
}

/// The part of a shared memory into which the kernel writes records.
#[derive(Debug)]
struct SharedBatchArea {
    memory: Arc<SharedMemory>,
    /// The index of the word in `memory` at which the area begins.
    first_word: usize,
    /// Number of words that currently hold records.
    used_words: usize,
}

impl EventBuffer {
    /// An empty buffer.
    #[must_use]
    pub fn new() -> Self {
        Self { bytes: vec![0; MAX_BATCH_BYTES].into_boxed_slice(), batch_area: None }
    }

    /// An empty buffer whose records the kernel first writes into `memory`. The records take up to [`MAX_BATCH_BYTES`]
    /// there, starting at the word with index `first_word`.
    #[must_use]
    pub fn shared(memory: Arc<SharedMemory>, first_word: usize) -> Self {
        Self { batch_area: Some(SharedBatchArea { memory, first_word, used_words: 0 }), ..Self::new() }
    }

    /// Clears the records in shared memory. Call it before the next read, once every event of the batch is answered or
    /// recorded elsewhere.
    pub fn clear(&mut self) {
        if let Some(area) = &mut self.batch_area {
            for word in 0..std::mem::take(&mut area.used_words) {
                area.memory.store(area.first_word + word, 0);
            }
        }
    }

    /// Reads up to `len` bytes of records from a group into `self.bytes`, and returns their length. If there is a
    /// shared area, the kernel writes the records there, and they are then copied.
    fn fill(&mut self, from: &OwnedFd, len: usize) -> io::Result<usize> {
        let Some(area) = &mut self.batch_area else {
            return Ok(nix::unistd::read(from, &mut self.bytes[..len])?);
        };

        let filled = area.memory.read_into(from.as_fd(), area.first_word, len)?.min(len);
        area.used_words = filled.div_ceil(WORD_BYTES);

        let (words, _) = self.bytes.as_chunks_mut::<WORD_BYTES>();
        for (word, bytes) in words.iter_mut().take(area.used_words).enumerate() {
            *bytes = area.memory.load(area.first_word + word).to_ne_bytes();
        }
        Ok(filled)
    }
}

impl Default for EventBuffer {
    fn default() -> Self {
        Self::new()
    }
}

/// The events that a process read into `memory` at index `first_word`, and did not clear before it exited.
#[must_use]
pub fn unanswered_events(memory: &SharedMemory, first_word: usize) -> Vec<EventRecord> {
    let bytes: Vec<u8> = (0..MAX_BATCH_BYTES / WORD_BYTES)
        .flat_map(|word| memory.load(first_word + word).to_ne_bytes())
        .collect();
    EventRecords::new(&bytes).map_while(Result::ok).collect()
}

/// Creates descriptors that send no fanotify events.
///
/// Before Linux 6.14, `FAN_ACCESS_PERM` also reports reads through descriptors that were opened before the mark. When
/// an agent reads its own files, it would therefore have to wait for a response from its own gate. Once the gate has
/// stopped, the agent would hang forever.
///
/// The only descriptors that send no events are those that the kernel creates for fanotify events. So `silence` opens
/// the file to cause an event, and takes the descriptor of that event.
#[derive(Debug)]
pub struct Silencer {
    group: Group,
    buffer: EventBuffer,
}

impl Silencer {
    /// Creates a silencer with a fanotify group of its own.
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            group: Group::with_flags(libc::FAN_CLASS_NOTIF, libc::O_RDWR)?,
            buffer: EventBuffer::new(),
        })
    }

    /// Replaces `file` with a descriptor of the same file that sends no events. The new descriptor has the same number,
    /// and is open for reading and writing.
    ///
    /// This function opens the file. So call it before the file is marked for permission events, or the open would
    /// block.
    pub fn silence(&mut self, file: BorrowedFd<'_>) -> io::Result<()> {
        // Errors of the open and the read are checked only after the mark is removed again.
        self.group.change_mark(libc::FAN_MARK_ADD, libc::FAN_OPEN, file)?;
        let opened = File::open(fd_path(file));
        let max_events = 1;
        let first_event =
            self.group.read(Mark::Open, max_events, &mut self.buffer).map(|mut batch| batch.next());
        self.group.change_mark(libc::FAN_MARK_REMOVE, libc::FAN_OPEN, file)?;

        opened?;
        let Some(parsed) = first_event? else { return Err(io::Error::other("no event")) };
        let event = parsed.map_err(io::Error::other)?;

        // SAFETY: replaces an open descriptor by another of the same file, in one step, so that its owner still has
        // one.
        let replaced = unsafe { libc::dup3(event.fd.as_fd().as_raw_fd(), file.as_raw_fd(), libc::O_CLOEXEC) };
        Errno::result(replaced)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    #[test]
    fn a_silent_descriptor_sends_no_events_and_stays_usable() {
        for root in ["/var/tmp", "/dev/shm"] {
            let file = tempfile::tempfile_in(root).unwrap();
            Silencer::new().unwrap().silence(file.as_fd()).unwrap();
            let group = Group::new().unwrap();
            group.mark(Mark::OpenAndAccess, file.as_fd()).unwrap();
            // These would wait for an answer.
            file.write_all_at(b"abc", 0).unwrap();
            let mut found = [0; 3];
            file.read_exact_at(&mut found, 0).unwrap();
            assert_eq!(&found, b"abc");
            let error = group.read(Mark::Open, 1, &mut EventBuffer::new()).map(drop).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
        }
    }
}
