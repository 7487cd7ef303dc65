//! Serves the view of a library of models, whose files are loaded when opened.
//!
//! A view is a folder of placeholders, so most calls on it need nothing from this module. `protocol::view` says how it
//! differs from a model directory.

use core::sync::atomic::{AtomicBool, Ordering::Relaxed};

use crate::connector::{absolute, path_below};
use crate::placeholder::{self, Bytes, WHOLE, hidden_file, is_stand_in};
use crate::protocol::{NO_BYTES, view};
use crate::sys::{self, AT_FDCWD, CPath, ENOENT, errno, variable};
use crate::{cold_file, lazy_file};

/// Whether the program was started with a view.
static HAS_VIEW: AtomicBool = AtomicBool::new(false);
/// Whether this process has opened a file of a view. Its version of a model may then be older than the view's.
static HAS_OPENED: AtomicBool = AtomicBool::new(false);

#[used]
#[unsafe(link_section = ".init_array")]
static CONSTRUCTOR: extern "C" fn() = on_library_load;

extern "C" fn on_library_load() {
    HAS_VIEW.store(variable(view::VARIABLE).is_some(), Relaxed);
}

/// The stand-in behind `path`, if that is a placeholder of a view or leads to one through at most `links` links.
pub(crate) fn stand_in(at: i32, path: &[u8], links: u32) -> Option<CPath> {
    hidden_file(at, path, links).filter(|hidden| is_stand_in(hidden.bytes()))
}

/// Opens the file of a stand-in. The result is the whole file, or a lazy descriptor if `may_be_lazy` allows that.
pub(crate) fn open(at: i32, stand_in: &CPath, may_be_lazy: bool) -> Option<Bytes> {
    HAS_OPENED.store(true, Relaxed);

    let range = if may_be_lazy && lazy_file::are_calls_hooked() { view::LAZY_OPEN } else { WHOLE };
    placeholder::wait(at, stand_in, range)
}

/// The file that stat(2) must describe in place of a stand-in, or `None` if the stand-in will do.
pub(crate) fn described_file(at: i32, stand_in: &CPath) -> Option<Bytes> {
    if cold_file::compares_inodes() {
        open(at, stand_in, false)
    } else if HAS_OPENED.load(Relaxed) {
        placeholder::wait(at, stand_in, NO_BYTES)
    } else {
        None
    }
}

/// Lets the view be updated before a call that lists one of its folders, or that would not find its `path` there.
/// Preserves errno.
pub(crate) fn refresh(at: i32, path: &[u8], is_listing: bool) {
    if HAS_VIEW.load(Relaxed) {
        let saved_errno = errno().get();
        ask_for_listing(at, path, is_listing);
        errno().set(saved_errno);
    }
}

/// The function is not inlined, so that only a program with a view needs stack space for its path buffers.
#[inline(never)]
fn ask_for_listing(at: i32, path: &[u8], is_listing: bool) -> Option<Bytes> {
    let path = absolute(at, path)?;
    let mut spellings = variable(view::VARIABLE)?.split(|byte| *byte == b'\n');
    let (folder, name) = spellings.find_map(|folder| Some((folder, path_below(path.bytes(), folder)?)))?;

    let is_missing = || path.read_link(AT_FDCWD).is_none() && errno().get() == ENOENT;
    if !is_listing && !is_missing() {
        return None;
    }

    let stand_ins = sys::Fd::open(AT_FDCWD, &CPath::join(&[folder, b"/.ossc/incoming"])?, sys::O_RDONLY)?;
    placeholder::request(&stand_ins, name, view::LISTING, || false)
}
