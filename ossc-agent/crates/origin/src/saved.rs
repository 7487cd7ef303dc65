//! Saves what a client has learned while listing a source, for another client.
//!
//! One process often lists the model's files, and another process downloads them. Besides the names, a listing finds
//! the bucket's region, and resolves a branch or a tag to one fixed version. With this saved state, the second client
//! fetches the same version without listing again. The state contains no credentials.
//!
//! A second client in the same process also takes over the idle connections of the first.

use std::collections::{BTreeMap, HashSet};
use std::ffi::OsString;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use ossc_http::dial::IdleConnections;

/// The state of all sources of a client, by `SourceId`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SavedClient(pub(crate) Vec<SavedSource>);

impl SavedClient {
    /// Whether a client that restores this state must still list its sources.
    ///
    /// This is the case for a container registry, whose saved state contains only the image manifests. A listing must
    /// still derive the files from those manifests and from the layers that were already unpacked.
    #[must_use]
    pub fn needs_listing(&self) -> bool {
        self.0.iter().any(|source| matches!(source.version, SavedVersion::Manifests(_)))
    }
}

/// The state of one source.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct SavedSource {
    /// Whether `region` and `uses_path_style` are known, so that no request has to discover them.
    pub(crate) is_located: bool,
    pub(crate) region: Option<String>,
    /// Whether requests name the bucket in the path instead of in the host name.
    pub(crate) uses_path_style: bool,
    /// Whether requests are anonymous, because a model hub rejected the stored token but accepted a request without it.
    pub(crate) is_anonymous: bool,
    pub(crate) version: SavedVersion,
    /// Another process gets no connections, because it cannot continue their TLS sessions.
    #[serde(skip)]
    pub(crate) connections: IdleConnections,
}

/// The information that a client needs in order to request the same version that was listed.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) enum SavedVersion {
    /// The `ETag` of each object identifies its version, as in a bucket. Nothing else needs to be saved.
    #[default]
    ETags,
    /// The commit of a repository on Hugging Face.
    Commit(Commit),
    /// The commit that last changed each file on ModelScope, by the file's path.
    LastCommits(BTreeMap<String, String>),
    /// The manifests of a registry, by their tags or digests.
    Manifests(BTreeMap<String, Vec<u8>>),
    /// For a directory: the folder to which the source's path was resolved, and the keys of its executable files.
    Directory { root: Option<OsString>, executables: HashSet<String> },
}

/// The commit of a repository on Hugging Face that a download uses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Commit {
    /// `ORG/NAME`, as the hub writes it.
    pub(crate) repository: String,
    pub(crate) id: String,
    pub(crate) time: SystemTime,
}
