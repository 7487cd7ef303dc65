//! The gate's view of a file. `ossc_modeldir::File` implements this trait, and tests have their own implementation.

use std::os::fd::BorrowedFd;
use std::path::Path;

use ossc_base::{ByteRange, FileId, Layout};
use ossc_modeldir::Inode;

/// A file whose readers are held.
pub trait GatedFile: Send + Sync {
    /// Index of the file, for fetch requests and the observer.
    fn id(&self) -> FileId;
    /// A descriptor that was opened before the file was marked.
    fn fd(&self) -> BorrowedFd<'_>;
    /// Identifies the file in events.
    fn inode(&self) -> Inode;
    /// Size and blocks.
    fn layout(&self) -> Layout;
    /// For log lines and errors.
    fn path(&self) -> &Path;
    /// Whether every byte of the range is in the file, visible to any reader.
    fn covers(&self, range: ByteRange) -> bool;

    /// Whether each read of the file is held in `Mode::Open` too, so that an open(2) may pass. Mappings must then fail,
    /// because the gate cannot hold them.
    fn holds_reads(&self) -> bool {
        false
    }

    /// Whether an open(2) by the given process passes although the file is incomplete.
    fn lets_open(&self, _pid: u32) -> bool {
        false
    }
}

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
}
