//! The format of the file that says what a version's directory is for.
//!
//! Releases before 0.8.0 wrote no label, and every field is optional.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use serde::{Deserialize, Serialize};

/// The contents of `NAME_1.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Label {
    /// The hash of all that the source listed, also of the files that were not chosen. Its beginning is the version's
    /// id, which is therefore the same for all programs.
    pub(crate) listing: Option<String>,
    /// The hash of the files that the directory's load fetches.
    pub(crate) load: Option<String>,
    /// The [choices of files](ossc_config::UrlCache::choice) that the directory has all files for, once it is complete.
    pub(crate) choices: BTreeSet<String>,
    /// Whether `download --cache` has provided this directory for a named version.
    pub(crate) is_pinned: bool,
    /// The space that the directory will take when its load has ended. Other loads do not count it as free.
    pub(crate) promised_bytes: u64,
}

impl Label {
    /// Reads a label. One that is missing or damaged says nothing.
    pub(crate) fn read(path: &Path) -> Self {
        let bytes = fs::read(path).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    /// Replaces a label.
    pub(crate) fn write(&self, path: &Path) -> io::Result<()> {
        let bytes = serde_json::to_vec(self)?;
        ossc_sys::file::replace(path, |temporary| File::create(temporary)?.write_all(&bytes))
    }
}
