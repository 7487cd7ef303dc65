//! The message with which the library's downloader answers its launcher.

use std::io;
use std::os::fd::AsFd;

use serde::{Deserialize, Serialize};

use ossc_sys::unix_socket;

/// Whether the program can start.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Report {
    /// Each file is visible under its name, either complete or as a placeholder (a symbolic link at which the library
    /// waits).
    Ready,
    /// All files are complete, so the program needs no library.
    Complete,
    /// The library cannot serve the program, for this reason.
    Declined(String),
    /// `cancel` or a signal stopped the load before the program could start.
    Interrupted,
    /// The model cannot be loaded. The downloader has logged why, and exits with this status.
    Failed(u8),
}

impl Report {
    /// Sends the report through the standard input, which is the socket of the job. Only the first report arrives.
    pub(crate) fn send(&self) {
        let launcher = io::stdin();
        let text = serde_json::to_vec(self).unwrap_or_default();

        let may_block = true;
        // Both calls fail after an earlier report, or if the launcher was killed.
        unix_socket::send(launcher.as_fd(), &text, &[], may_block).ok();
        unix_socket::shut_down_writing(launcher.as_fd()).ok();
    }
}
