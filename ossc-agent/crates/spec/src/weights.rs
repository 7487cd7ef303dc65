//! The rules by which engines choose their weights in a repository.

/// The weights that a PROGRAM reads from the repository of a hub. `hub-cache` finds them in the listing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Weights {
    /// The program is not a known engine.
    #[default]
    Unknown,
    /// Mistral's `consolidated*.safetensors` if the repository has them, else as [`Self::Indexed`].
    Consolidated,
    /// Those in `model.safetensors.index.json`, else all safetensors files, else all `.bin` files.
    Indexed,
    /// As [`Self::Indexed`], and all other safetensors files, unless the snapshot has the indexed ones already.
    AllSafetensors,
    /// One GGUF model.
    Gguf {
        /// Its quantization, or the name of its file; None = the default of llama.cpp.
        tag: Option<String>,
        /// Whether the engine loads the `mmproj` file of the repository.
        has_projector: bool,
    },
    /// Every file, but only one GGUF model: a script that tries the cache assumes that it contains the whole
    /// repository.
    AllFormats,
    /// Every file of the repository.
    All,
    /// Options of the engine choose them by a rule that is not known here.
    Other,
}
