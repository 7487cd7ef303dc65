//! The message that tells `ossc-agent run` whether it can start the user's program.
//!
//! The loader sends it when it has laid out the files for the preloaded library, or has found that it cannot.

use std::ffi::OsString;

use serde::{Deserialize, Serialize};

use crate::run::program::Lifeline;
use ossc_sys::unix_socket::{self, WhenFull};

/// Whether the program can start.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Report {
    /// Each file is visible under its name, either complete or as a placeholder (a symbolic link at which the library
    /// waits).
    Ready,
    /// This folder shows a library of models, with a placeholder for each file.
    View(OsString),
    /// All files are complete, so the program needs no library.
    Complete,
    /// The library cannot serve the program, for this reason.
    Declined(String),
    /// `ossc-agent cancel` or a signal stopped the load before the program could start.
    Interrupted,
    /// The model cannot be loaded. The loader has logged why, and this is the exit status for that error.
    Failed(u8),
}

impl Report {
    /// Sends the report to the launcher. Only the first report arrives.
    pub(in crate::run) fn send(&self, lifeline: &Lifeline) {
        let launcher = lifeline.socket();
        let text = serde_json::to_vec(self).unwrap_or_default();

        // Both calls fail after an earlier report, or if the launcher was killed.
        unix_socket::send(launcher, &text, &[], WhenFull::Wait).ok();
        unix_socket::shut_down_writing(launcher).ok();
    }
}
