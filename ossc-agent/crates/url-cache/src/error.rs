//! Errors of the cache.

use std::io;
use std::path::PathBuf;

/// Why the cache cannot provide a version.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum Error {
    /// The files cannot be listed or stored.
    #[error(transparent)]
    Load(#[from] ossc_load::Error),
    /// The folder of a URL cannot be used.
    #[error("cannot write in {}; hint: set OSSC_CACHE_DIR to another directory", path.display())]
    Folder { path: PathBuf, source: io::Error },
    /// A file of the version that the command names was changed, and the source cannot replace it.
    #[error(
        "cannot use version {id} of {url}: {} was changed; hint: restore that file, or give the program its folder",
        file.display()
    )]
    ChangedVersion { id: String, url: String, file: PathBuf },
    /// Neither the cache nor the source has the version that the command names.
    #[error(
        "cannot use version {id} of {url}: {found}; hint: name one of these, or leave out --model-version"
    )]
    UnknownVersion { id: String, url: String, found: String },
}
