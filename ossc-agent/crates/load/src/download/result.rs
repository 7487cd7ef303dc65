//! The result of a download.

use std::path::PathBuf;

use ossc_fetch::LoadProgress;

/// A download that did not fail.
#[derive(Debug, Default)]
pub struct Download {
    /// False if the download was cancelled, or ended by its observer.
    pub is_complete: bool,
    /// The directory in which programs find the files.
    pub model_dir: PathBuf,
    /// The bytes that are present, and the bytes that this download fetched.
    pub progress: LoadProgress,
    /// Number of complete files that were not verified against a checksum from their source.
    pub unverified: usize,
}
