//! Redirects a program from a cold file on a slow disk to memory.
//!
//! The file on the disk holds the same bytes, so the program falls back to it whenever the load offers no other.

use crate::connector;
use crate::placeholder::{self, Bytes};
use crate::protocol::{ColdFile, MIN_ANONYMOUS_BYTES};
use crate::sys::{self, AT_FDCWD, CPath};

/// These GNU programs refuse a file whose descriptor refers to another inode than its path (`copy_reg` in copy.c).
const COMPARING_PROGRAMS: [&[u8]; 3] = [b"cp", b"install", b"mv"];

/// Waits until these bytes of an open file are in memory. Returns `None` if no load puts them there.
pub(crate) fn wait(fd: i32, range: [isize; 2]) -> Option<Bytes> {
    let stat = sys::fstat(fd)?;
    if stat.size < MIN_ANONYMOUS_BYTES {
        return None;
    }

    ask(ColdFile { device: stat.device, inode: stat.inode, modified: stat.modified }, range)
}

/// Not inlined, so that its path buffers use no stack for smaller files.
#[inline(never)]
fn ask(file: ColdFile, range: [isize; 2]) -> Option<Bytes> {
    let model_dir = connector::served_model_dir()?;
    if COMPARING_PROGRAMS.contains(&sys::program_name()) {
        return None;
    }

    let name = CPath::format(format_args!("/.ossc/incoming/{file}"))?;
    placeholder::wait(AT_FDCWD, &CPath::join(&[model_dir, name.bytes()])?, range)
}
