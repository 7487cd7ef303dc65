//! Lists the names that libraries give to weights, their copies, and a training's files.

use crate::path::split_folder;
use crate::shard::unsharded_name;

/// The file name of a language model's weights in the preferred format.
pub const MODEL_SAFETENSORS: &str = "model.safetensors";
/// The file names of the weights in the preferred format, for transformers and for diffusers.
pub const SAFETENSORS_NAMES: [&str; 2] = [MODEL_SAFETENSORS, "diffusion_pytorch_model.safetensors"];
/// The file names of the weights in PyTorch's own format, for transformers and for diffusers.
pub const PICKLE_NAMES: [&str; 2] = ["pytorch_model.bin", "diffusion_pytorch_model.bin"];
/// The index of the weights in Mistral's own format.
pub const CONSOLIDATED_INDEX: &str = "consolidated.safetensors.index.json";
/// The file name of a language model's main weights in each format.
const MAIN_WEIGHTS: [&str; 7] = [
    MODEL_SAFETENSORS,
    "consolidated.safetensors",
    "pytorch_model.bin",
    "tf_model.h5",
    "flax_model.msgpack",
    "rust_model.ot",
    "model.onnx",
];
/// Names of the folders that contain copies of the weights for other programs.
const COPY_FOLDERS: [&str; 6] = ["onnx", "openvino", "coreml", "original", "metal", "flax"];
/// Prefixes of the folders in which transformers and DeepSpeed save the checkpoints of a training.
const CHECKPOINT_PREFIXES: [&str; 2] = ["checkpoint-", "global_step"];
/// Prefixes of the files that a training leaves beside a model.
const TRAINING_PREFIXES: [&str; 7] =
    ["trainer_state", "training_args", "optimizer", "scheduler.", "scaler.pt", "rng_state", "all_results"];

/// Whether a file has the extension by which engines look for safetensors files.
#[must_use]
pub fn is_safetensors(name: &str) -> bool {
    name.ends_with(".safetensors")
}

/// Whether a file has the extension by which engines look for weights in PyTorch's own format.
#[must_use]
pub fn is_pickle(name: &str) -> bool {
    name.ends_with(".bin")
}

/// Whether a file name is that of weights in Mistral's own format, `consolidated*.safetensors`.
#[must_use]
pub fn is_consolidated(file_name: &str) -> bool {
    file_name.starts_with("consolidated") && is_safetensors(file_name)
}

/// Whether a file name is that of a language model's main weights in any format, or of their shards or index.
#[must_use]
pub fn is_main_weights(file_name: &str) -> bool {
    let is_consolidated_pickle = file_name.starts_with("consolidated.") && file_name.ends_with(".pth");
    is_consolidated_pickle
        || file_name.ends_with(".gguf")
        || MAIN_WEIGHTS.contains(&&*unsharded_name(file_name))
}

/// Whether a file name is that of a variant of the weights, such as `model.fp16.safetensors`.
#[must_use]
pub fn is_variant(file_name: &str) -> bool {
    let stem = file_name.strip_suffix(".safetensors").or_else(|| file_name.strip_suffix(".bin"));

    stem.is_some_and(|stem| stem.contains('.'))
        && ["model", "pytorch_model", "diffusion_pytorch_model"].iter().any(|start| file_name.starts_with(start))
        // Qwen3.5 names its shards `model.safetensors-00001-of-00002.safetensors`. These are not variants.
        && !file_name.starts_with(MODEL_SAFETENSORS)
}

/// Whether a folder of this name contains a copy of the weights for another program, as `onnx` does.
#[must_use]
pub fn is_copy_folder(folder_name: &str) -> bool {
    COPY_FOLDERS.contains(&folder_name)
}

/// Whether a folder of this name contains a checkpoint of a training.
#[must_use]
pub fn is_checkpoint_folder(folder_name: &str) -> bool {
    CHECKPOINT_PREFIXES.iter().any(|start| folder_name.starts_with(start))
}

/// Whether only a training needs the file with this path, such as the state of its optimizer.
#[must_use]
pub fn is_training_file(name: &str) -> bool {
    let (_, file_name) = split_folder(name);
    TRAINING_PREFIXES.iter().any(|start| file_name.starts_with(start))
}
