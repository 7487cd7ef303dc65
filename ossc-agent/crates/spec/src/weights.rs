//! The rules by which inference engines choose their weight files in a model repository.
//!
//! A repository on a model hub such as Hugging Face often has the same weights in several formats. ossc downloads only
//! the files that the program will read. The crate `hub-cache` applies the program's rule to the repository's files.

use serde::{Deserialize, Serialize};

/// Which weight files a program reads from a repository.
///
/// The `Debug` text of a value is hashed into the names of folders in the cache of URLs, so a variant keeps its name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Weights {
    /// The program is not a known engine.
    #[default]
    Unknown,
    /// Mistral's `consolidated*.safetensors` files if the repository has them, and otherwise the same files as
    /// [`Self::Indexed`].
    Consolidated,
    /// The files that `model.safetensors.index.json` lists. Without that index, all safetensors files, or else all
    /// `.bin` files.
    Indexed,
    /// The files of [`Self::Indexed`], plus all other safetensors files. If the cache already contains the files of
    /// `Indexed`, the other safetensors files are not fetched.
    AllSafetensors,
    /// One GGUF model.
    Gguf {
        /// The model's quantization, or the name of its file. `None` means the default of llama.cpp in a hub's
        /// cache, and elsewhere the only model.
        tag: Option<String>,
        /// Whether the engine loads the repository's `mmproj` file, the projector of a multimodal model.
        has_projector: bool,
    },
    /// Every file of the repository.
    All,
    /// The engine's options choose the weights by a rule that ossc does not know.
    Other,
}
