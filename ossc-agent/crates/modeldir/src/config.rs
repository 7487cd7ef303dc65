//! Settings of `ModelFiles`.

use std::path::PathBuf;

use ossc_base::BlockSize;

/// Location and block size of the model files.
#[derive(Debug, Clone)]
pub struct Config {
    /// Directory in which the files become visible.
    pub model_dir: PathBuf,
    /// Overrides `BlockSize::for_model`.
    pub block_size: Option<BlockSize>,
}
