//! The result of a download.

use std::path::PathBuf;

use ossc_fetch::LoadProgress;

/// A download that did not fail.
#[derive(Debug, Default)]
pub struct Download {
    /// False if it was cancelled, or its observer has ended it.
    pub is_complete: bool,
    /// The directory in which programs find the files.
    pub model_dir: PathBuf,
    /// What is there, and what this run fetched.
    pub progress: LoadProgress,
    /// Number of complete files that were compared with no checksum of their source.
    pub unverified: usize,
}
