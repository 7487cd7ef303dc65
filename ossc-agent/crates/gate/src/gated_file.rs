//! Describes a model file to the gate.
//!
//! The gate puts a fanotify mark on each incomplete file, and then receives an event for each access. The trait in
//! this file tells the gate which bytes are there. Tests have their own implementation.

use std::os::fd::BorrowedFd;
use std::path::Path;

use ossc_base::{BlockIndex, ByteRange, FileId, Layout};
use ossc_modeldir::Inode;

/// A file whose readers the gate blocks until their bytes have arrived.
pub trait GatedFile: Send + Sync {
    /// Index of the file in the model. The gate uses it to request bytes, and to report accesses.
    fn id(&self) -> FileId;
    /// A descriptor that was opened before the file was marked with fanotify, so its accesses send no events.
    fn fd(&self) -> BorrowedFd<'_>;
    /// The inode, by which the gate recognises the file in events.
    fn inode(&self) -> Inode;
    /// The file's size and its division into blocks.
    fn layout(&self) -> Layout;
    /// The file's path, for log lines and errors.
    fn path(&self) -> &Path;
    /// Whether every byte of the range is written to the file and visible to any reader.
    fn covers(&self, range: ByteRange) -> bool;
    /// The CRC-64 of the bytes that a block has now, or `None` if the block is missing.
    fn block_crc64(&self, block: BlockIndex) -> Option<u64>;
    /// Whether the file is verified. Such a file is gated before its eviction.
    fn is_complete(&self) -> bool;

    /// Whether the gate blocks individual reads of this file, even in `Mode::Open`.
    ///
    /// In that mode, the gate normally blocks open(2) until the whole file is complete. If reads are blocked instead,
    /// an open(2) need not wait. Mappings of such a file must fail, because the gate cannot block them in that mode.
    fn holds_reads(&self) -> bool {
        false
    }

    /// Whether an open(2) by the given process may continue although the file is incomplete.
    fn lets_open(&self, _pid: u32) -> bool {
        false
    }
}

// Calls such as `self.id()` are not recursive: Rust prefers the type's own method of the same name.
impl GatedFile for ossc_modeldir::File {
    fn id(&self) -> FileId {
        self.id()
    }

    fn fd(&self) -> BorrowedFd<'_> {
        self.fd()
    }

    fn inode(&self) -> Inode {
        self.inode()
    }

    fn layout(&self) -> Layout {
        self.layout()
    }

    fn path(&self) -> &Path {
        self.path()
    }

    fn covers(&self, range: ByteRange) -> bool {
        self.ready().covers(range)
    }

    fn block_crc64(&self, block: BlockIndex) -> Option<u64> {
        self.block_crc64(block)
    }

    fn is_complete(&self) -> bool {
        self.is_complete()
    }
}
