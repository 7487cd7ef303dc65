//! Gives a program memory in place of a cold file on a slow disk.
//!
//! The file on the disk has the same bytes, so the program keeps it whenever the load gives no other.

use crate::connector;
use crate::placeholder::{self, Bytes};
use crate::protocol::{ColdFile, MIN_ANONYMOUS_BYTES, MODEL_DIR_VARIABLE};
use crate::sys::{self, AT_FDCWD, CPath, variable};

/// These programs of GNU refuse a file whose descriptor has another inode than its path (`copy_reg` in copy.c).
const COMPARING_PROGRAMS: [&[u8]; 3] = [b"cp", b"install", b"mv"];

/// Waits until the memory has these bytes of an open file. `None` if it does not get them.
pub(crate) fn wait(fd: i32, range: [isize; 2]) -> Option<Bytes> {
    let about = sys::fstat(fd).filter(|about| about.size >= MIN_ANONYMOUS_BYTES)?;
    ask(ColdFile { device: about.device, inode: about.inode, modified: about.modified }, range)
}

/// A function of its own, so that the paths take no stack for other files.
#[inline(never)]
fn ask(file: ColdFile, range: [isize; 2]) -> Option<Bytes> {
    let model_dir = variable(MODEL_DIR_VARIABLE).or_else(connector::joined_model_dir)?;
    if COMPARING_PROGRAMS.contains(&sys::program_name()) {
        return None;
    }
    let name = CPath::format(format_args!("/.ossc/incoming/{file}"))?;
    placeholder::wait(AT_FDCWD, &CPath::join(&[model_dir, name.bytes()])?, range)
}
