//! Finds the files that an engine needs of a model in a bucket. Pure.
//!
//! No client fetches a file that the copy lacks, and engines read further weights by names that only the model's code
//! knows, such as `sparse_linear.pt` and `2_Dense/model.safetensors`. So only other formats of the same weights and
//! training files are left out.

use super::repository::{Names, is_training_file};
use ossc_base::Object;
use ossc_modeldir::{FileRole, is_weights, unsharded_name};

/// Folders with weights for other programs, and prefixes of the checkpoint folders of transformers and DeepSpeed.
const SIDE_FOLDERS: [&str; 7] =
    ["original/", "onnx/", "openvino/", "coreml/", "metal/", "checkpoint-", "global_step"];
/// The name of the main weights in each format. Each also stands for its shards and its index.
const FORMS: [&str; 7] = [
    "model.safetensors",
    "consolidated.safetensors",
    "pytorch_model.bin",
    "tf_model.h5",
    "flax_model.msgpack",
    "rust_model.ot",
    "model.onnx",
];

/// The files to copy from a bucket. `read` are the files that the engine's loader takes from a folder with all objects.
pub(super) fn files_to_copy(objects: &[Object], mut read: Names) -> Names {
    let all: Names = objects.iter().map(|object| object.name.clone()).collect();
    let safetensors: Names =
        all.iter().filter(|name| name.ends_with(".safetensors") && !name.contains('/')).cloned().collect();

    // The streamer of a URL ignores an index that an earlier upload left, while the loader of a folder fails on it.
    let has_other_weights =
        all.contains(FORMS[0]) || (!safetensors.is_empty() && read.is_disjoint(&safetensors));
    if !read.is_subset(&all) && has_other_weights {
        read.retain(|name| FileRole::of(name) != FileRole::Index);
        read.extend(safetensors);
    }

    let has_known_weights = read.iter().any(|name| is_weights(name, 0));
    let is_spare = |name: &str| {
        if name.contains('/') {
            SIDE_FOLDERS.iter().any(|folder| name.starts_with(folder))
        } else {
            has_known_weights && is_other_form(name)
        }
    };
    all.into_iter().filter(|name| read.contains(name) || !is_spare(name)).collect()
}

fn is_other_form(name: &str) -> bool {
    let is_mistral_checkpoint = name.starts_with("consolidated.") && name.ends_with(".pth");
    is_mistral_checkpoint
        || name.ends_with(".gguf")
        || is_training_file(name)
        || FORMS.contains(&&*unsharded_name(name))
}
