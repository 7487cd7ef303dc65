//! Small text files in the state directory, which tell a later start about an earlier one.
//!
//! A marker needs no lock, and is replaced in one step. It may be lost in a power failure, or when another user takes
//! over the directory, so nothing but a choice between two correct ways may depend on it.

use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, renameat};
use nix::sys::stat::Mode;

use super::dir::{create_in, open_for_reading, remove_if_exists, state_dir};
use super::object_path::STATE_DIR;

/// No marker is longer.
const MAX_BYTES: u64 = 256;

/// A marker, identified by its file name.
#[derive(Debug, Clone, Copy)]
pub struct Marker(pub &'static str);

impl Marker {
    /// The path of the marker, for messages.
    #[must_use]
    pub fn path(self, model_dir: &Path) -> PathBuf {
        model_dir.join(STATE_DIR).join(self.0)
    }

    /// The text of the marker. `None` if it is absent or unreadable.
    #[must_use]
    pub fn read(self, model_dir: &Path) -> Option<String> {
        let file = open_for_reading(&state_dir(model_dir).ok()?, self.0).ok()?;
        let mut text = String::new();
        file.take(MAX_BYTES).read_to_string(&mut text).ok()?;
        Some(text)
    }

    /// Creates or replaces the marker.
    pub fn write(self, model_dir: &Path, text: &str) -> io::Result<()> {
        let state = state_dir(model_dir)?;
        let temporary = format!("{}.tmp", self.0);
        remove_if_exists(&state, &temporary)?;

        // Never open an existing entry, which may be a link to another file.
        let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL;
        create_in(&state, &temporary, flags, Mode::from_bits_truncate(0o644))?.write_all(text.as_bytes())?;
        Ok(renameat(&state, temporary.as_str(), &state, self.0)?)
    }

    /// Removes the marker, if it exists.
    pub fn remove(self, model_dir: &Path) -> io::Result<()> {
        remove_if_exists(state_dir(model_dir)?, self.0)
    }
}
