//! Errors of placing a model in a hub's local cache, such as `~/.cache/huggingface/hub`.

use std::io;
use std::path::PathBuf;

/// The result of an operation of this crate.
pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a model cannot be made available in the cache.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum Error {
    /// A folder of the cache cannot be changed. An inference engine that is given the model's name would not find the
    /// model.
    #[error(
        "cannot place the model in {}, the cache in which engines look for it; \
         hint: make the folder writable, choose another with HF_HOME, or pass --model-dir and start the \
         engine with that path", path.display()
    )]
    Folder { path: PathBuf, source: io::Error },
    /// An engine needs one GGUF model, and was given the URL of a folder that has none or several.
    #[error("{url} {choices}")]
    NoGgufModel { url: String, choices: ossc_formats::gguf::Choices },
    /// The store refused a request or cannot be reached.
    #[error(transparent)]
    Origin(#[from] ossc_origin::Error),
    /// The folder that holds the files during their download cannot be used.
    #[error(transparent)]
    ModelDir(#[from] ossc_modeldir::Error),
    /// The operating system refused something that should always work.
    #[error(transparent)]
    System(#[from] ossc_sys::Error),
}
