//! Redirects a program from a file on a slow disk to a copy in memory.
//!
//! This code runs inside the program, in ossc's `LD_PRELOAD` library. The downloader may load a copy of a cold file
//! into memory. Both have the same bytes, so the program simply reads the disk if the downloader offers no copy.

use crate::connector;
use crate::placeholder::{self, Bytes};
use crate::protocol::{ColdFile, MIN_ANONYMOUS_BYTES};
use crate::sys::{self, AT_FDCWD, CPath};

/// GNU programs that are never redirected.
///
/// They refuse a file if its descriptor and its path refer to different inodes (`copy_reg` in copy.c). A descriptor of
/// the copy in memory would fail that check.
const COMPARING_PROGRAMS: [&[u8]; 3] = [b"cp", b"install", b"mv"];

/// Whether this program is one of the [`COMPARING_PROGRAMS`].
pub(crate) fn compares_inodes() -> bool {
    COMPARING_PROGRAMS.contains(&sys::program_name())
}

/// Waits until a range (offset and length) of an open file is in memory. Returns `None` if the file has no copy there.
pub(crate) fn wait(fd: i32, range: [isize; 2]) -> Option<Bytes> {
    let stat = sys::fstat(fd)?;
    // The downloader never keeps a smaller file in memory.
    if stat.size < MIN_ANONYMOUS_BYTES {
        return None;
    }

    ask(ColdFile { device: stat.device, inode: stat.inode, modified: stat.modified }, range)
}

/// Asks the downloader for the copy in memory.
///
/// This function has large path buffers on its stack. It is not inlined, so that calls for smaller files do not pay for
/// them.
#[inline(never)]
fn ask(file: ColdFile, range: [isize; 2]) -> Option<Bytes> {
    let model_dir = connector::served_model_dir()?;
    if compares_inodes() {
        return None;
    }

    // Reuse the request for an incomplete file, with a made-up path. `placeholder::wait` uses the path's folder to find
    // the downloader's socket, and sends the last component as the name of the file.
    let name = CPath::format(format_args!("/.ossc/incoming/{file}"))?;
    placeholder::wait(AT_FDCWD, &CPath::join(&[model_dir, name.bytes()])?, range)
}
