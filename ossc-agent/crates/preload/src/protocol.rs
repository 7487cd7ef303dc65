//! What the preloaded library and a download agree on.
//!
//! The name of an incomplete file is a symbolic link to `NAME/HIDDEN` and [`PLACEHOLDER_SUFFIX`], where `HIDDEN` is the relative path
//! of the hidden file. The link leads through itself, so each program gets ELOOP.
//!
//! A connection to [`SOCKET`] has one request: offset and length, as 64-bit numbers of this machine, and the name of the hidden
//! file. An answer of one byte says that the hidden file has these bytes. The connection closes without one when the file has its
//! name, or cannot get it.

/// End of the target of a placeholder.
pub const PLACEHOLDER_SUFFIX: &str = "/ossc-incomplete-file";
/// Name of the socket in the state directory, of the type `SOCK_SEQPACKET`.
pub const SOCKET: &str = "readers";
/// Set for a program that maps or reads its weights by the C library, so that their open(2) need not wait.
pub const LAZY_OPEN_VARIABLE: &str = "OSSC_LAZY_OPEN";
