//! What the preloaded library and a download agree on.
//!
//! The name of an incomplete file is a symbolic link to `NAME/HIDDEN` and [`PLACEHOLDER_SUFFIX`], where `HIDDEN` is the relative path
//! of the hidden file. The link leads through itself, so each program gets ELOOP.
//!
//! A connection to [`SOCKET`] has one request: offset and length, as 64-bit numbers of this machine, the name of the hidden file, and
//! [`REQUEST_END`]. The answer is [`READY`] or [`FAILED`]. The connection closes without one when the file has its name, or when the
//! download ends.
//!
//! Each downloader has a shared flock(2) of the folder of the hidden files, also while it waits to take over from another one. The
//! library repeats its request for as long as that lock exists.

/// Last byte of a request. The library of release 0.4 sends none, and gets no answer, because it would take any for [`READY`].
pub const REQUEST_END: u8 = 0;
/// The hidden file has the bytes of the request.
pub const READY: u8 = 1;
/// The download cannot get them.
pub const FAILED: u8 = 0;
/// End of the target of a placeholder.
pub const PLACEHOLDER_SUFFIX: &str = "/ossc-incomplete-file";
/// Name of the socket in the state directory, of the type `SOCK_SEQPACKET`.
pub const SOCKET: &str = "readers";
/// Set for a program that maps or reads its weights by the C library, so that their open(2) need not wait.
pub const LAZY_OPEN_VARIABLE: &str = "OSSC_LAZY_OPEN";
