//! The rules by which engines choose their weights in a repository.

/// The weights that a program reads from the repository of a hub. `hub-cache` finds them in the listing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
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
    /// The files of [`Self::Indexed`], plus all other safetensors files. If the cached snapshot already contains the
    /// indexed files, the other files are not fetched.
    AllSafetensors,
    /// One GGUF model.
    Gguf {
        /// The model's quantization, or the name of its file. `None` means the default of llama.cpp.
        tag: Option<String>,
        /// Whether the engine loads the `mmproj` file of the repository.
        has_projector: bool,
    },
    /// Every file, but only one GGUF model. This is for a script that tries the cache first, and assumes that the cache
    /// contains the whole repository.
    AllFormats,
    /// Every file of the repository.
    All,
    /// The engine's options choose the weights by a rule that ossc does not know.
    Other,
}
