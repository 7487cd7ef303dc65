//! Describes the folder of one model in the local cache of a model hub.
//!
//! The hub's client keeps each model in a folder such as `~/.cache/huggingface/hub/models--ORG--NAME`. ossc downloads
//! into that folder, so that the client finds the files there.

use std::path::PathBuf;

use ossc_origin::Hub;

/// The place where a hub's clients keep one model. An inference engine looks there when it is given the model's name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HubCache {
    /// The hub.
    pub hub: Hub,
    /// Folder of the model in the cache.
    pub folder: PathBuf,
    /// Branch, tag or commit.
    pub revision: String,
    /// Whether the folder directly holds the files of one revision, instead of a snapshot for each revision.
    /// ModelScope's client before 1.38 uses this layout, in `models/ORG/NAME`.
    pub is_flat: bool,
    /// Whether this process runs as root, but with the umask of the user who owns the cache, as under `run --sudo`. New
    /// files then get the right permissions without adjustment.
    pub has_user_umask: bool,
    /// Whether the engine has its own client, which ignores the locks of huggingface_hub, as llama.cpp does.
    pub has_own_client: bool,
    /// Whether the client stores the files themselves in its snapshots, instead of symbolic links
    /// (`HF_HUB_DISABLE_SYMLINKS`).
    pub has_no_symlinks: bool,
    /// The user who started this process through sudo.
    pub caller: Option<ossc_modeldir::Owner>,
}

impl HubCache {
    /// The name of ossc's own subfolder in [`Self::folder`], which holds the files during the load. Clients ignore it.
    pub const MODEL_DIR: &'static str = "ossc";

    /// The path of the subfolder [`Self::MODEL_DIR`], which serves as the load's model directory.
    #[must_use]
    pub fn model_dir(&self) -> PathBuf {
        self.folder.join(Self::MODEL_DIR)
    }

    /// Describes the cached model in `folder`. The layout is inferred from the folder's path.
    #[must_use]
    pub fn new(hub: Hub, folder: PathBuf, revision: String) -> Self {
        // ModelScope's layout with snapshots is `models/ORG--NAME`, whereas its flat layout is `models/ORG/NAME`.
        let has_double_dash = folder.file_name().is_some_and(|name| name.to_string_lossy().contains("--"));
        let is_in_models = folder.parent().is_some_and(|parent| parent.ends_with("models"));
        let has_snapshots = has_double_dash && is_in_models;
        let is_flat = hub == Hub::ModelScope && !has_snapshots;

        Self {
            hub,
            folder,
            revision,
            is_flat,
            has_user_umask: false,
            has_own_client: false,
            has_no_symlinks: false,
            caller: None,
        }
    }
}

/// Number of hexadecimal digits in a commit hash.
const COMMIT_LEN: usize = 40;

/// Whether a revision is a commit, which is immutable.
#[must_use]
pub fn is_commit(revision: &str) -> bool {
    revision.len() == COMMIT_LEN && revision.bytes().all(|byte| byte.is_ascii_hexdigit())
}
