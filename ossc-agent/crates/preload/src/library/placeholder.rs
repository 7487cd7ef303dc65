//! Finds the hidden file behind a placeholder, and waits for it.

use crate::protocol::{PLACEHOLDER_SUFFIX, SOCKET};
use crate::sys::{self, CPath, Fd};

/// Offset and length of any file.
pub(crate) const WHOLE: [isize; 2] = [0, isize::MAX];
/// All signals but those with which a user ends or stops a program: SIGHUP, SIGINT, SIGQUIT, SIGTERM and SIGTSTP.
const DEFERRED_SIGNALS: u64 = !0x8_4007;

/// The hidden file of the placeholder at `path`. Up to `links` further symbolic links may lead to that placeholder.
pub(crate) fn hidden_file(at: i32, path: &[u8], links: u32) -> Option<CPath> {
    let mut path = CPath::join(&[path])?;
    for _ in 0..=links {
        let (link, (folder, name)) = (path.read_link(at)?, path.split());
        let target = link.bytes();
        if let Some(hidden) = target.strip_suffix(PLACEHOLDER_SUFFIX.as_bytes()) {
            return CPath::join(&[folder, b".", hidden.strip_prefix(name)?]);
        }
        path = CPath::join(&[if target.starts_with(b"/") { b"" } else { folder }, target])?;
    }
    None
}

/// Whether this folder is a model directory that may have placeholders.
pub(crate) fn is_loading(folder: i32) -> bool {
    const O_PATH: i32 = 0o10_000_000;
    CPath::join(&[b".ossc/", SOCKET.as_bytes()])
        .is_some_and(|socket| Fd::open(folder, &socket, O_PATH).is_some())
}

/// Waits until the hidden file has these bytes. `None`: it has got its name meanwhile, the load has failed, or a signal has arrived.
pub(crate) fn wait(at: i32, hidden: &CPath, [offset, length]: [isize; 2]) -> Option<()> {
    const AF_UNIX: u16 = 1;
    const SOCK_SEQPACKET: i32 = 5;
    const MSG_NOSIGNAL: i32 = 0x4000;
    let (folder, name) = hidden.split();
    // By a descriptor, because an address has only 108 bytes (unix(7)).
    let folder = Fd::open(at, &CPath::join(&[folder])?, 0)?;
    let address =
        CPath::join(&[&AF_UNIX.to_ne_bytes(), CPath::of_fd(folder.0)?.bytes(), b"/../", SOCKET.as_bytes()])?;
    let request = CPath::join(&[&offset.to_ne_bytes(), &length.to_ne_bytes(), name])?;
    let (socket, mut signals) =
        (Fd(sys::socket(AF_UNIX.into(), SOCK_SEQPACKET | sys::O_CLOEXEC, 0)), [0; 16]);
    // SIG_BLOCK: programs do not expect that a timer or the end of a child interrupts the read of a file.
    sys::sigprocmask(0, &[DEFERRED_SIGNALS; 16], Some(&mut signals));
    // SAFETY: the length is that of the address.
    let is_ready = unsafe { sys::connect(socket.0, &address, address.bytes().len()) } == 0
        // SAFETY: the length is that of the request.
        && unsafe { sys::send(socket.0, &request, request.bytes().len(), MSG_NOSIGNAL) } > 0
        // SAFETY: this is one `struct pollfd`, with POLLIN. Unlike a read, the call is not restarted after a signal.
        && unsafe { sys::poll(&mut [socket.0, 1], 1, -1) } > 0
        // SAFETY: the buffer has one byte.
        && unsafe { sys::recv(socket.0, &mut 0, 1, 0) } > 0;
    // SIG_SETMASK.
    sys::sigprocmask(2, &signals, None);
    is_ready.then_some(())
}
