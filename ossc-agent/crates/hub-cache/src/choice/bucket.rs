//! Finds the files that an engine needs from a model in a bucket.
//!
//! The local copy of a bucket must contain everything that the inference engine reads, because no client library
//! fetches a missing file later. Engines also read weights under names that only the model's code knows, such as
//! `sparse_linear.pt` and `2_Dense/model.safetensors`. So the copy cannot be limited to known files. It leaves out
//! only training files, and the other formats of the same weights. This module does no I/O.

use super::repository::{Names, is_training_file};
use ossc_base::Object;
use ossc_modeldir::{FileRole, is_weights, unsharded_name};

/// Path prefixes of the folders that an engine does not read. These folders hold weights for other programs, or the
/// training checkpoints of transformers and DeepSpeed.
const UNREAD_FOLDERS: [&str; 7] =
    ["original/", "onnx/", "openvino/", "coreml/", "metal/", "checkpoint-", "global_step"];
/// The file name of the main weights in each format. Each name also stands for the shards and the index of these
/// weights.
const MAIN_WEIGHTS: [&str; 7] = [
    "model.safetensors",
    "consolidated.safetensors",
    "pytorch_model.bin",
    "tf_model.h5",
    "flax_model.msgpack",
    "rust_model.ot",
    "model.onnx",
];

/// Returns the names of the files to copy from a bucket.
///
/// `read` names the files that the engine would read if all objects were in a local folder. It may include files that
/// an index lists but the bucket lacks.
pub(super) fn files_to_copy(objects: &[Object], mut read: Names) -> Names {
    let all_names: Names = objects.iter().map(|object| object.name.clone()).collect();
    let root_safetensors: Names = all_names
        .iter()
        .filter(|name| name.ends_with(".safetensors") && !name.contains('/'))
        .cloned()
        .collect();

    // An index is a JSON file that lists the files of the weights. An earlier upload may have left an index that names
    // missing files. An engine that streams the model from the bucket ignores such an index, but an engine that loads a
    // local folder fails on it. So if there are other weights, drop the index and use the safetensors files at the top
    // level instead.
    let has_other_weights = all_names.contains("model.safetensors")
        || (!root_safetensors.is_empty() && read.is_disjoint(&root_safetensors));
    let reads_missing_files = !read.is_subset(&all_names);
    if reads_missing_files && has_other_weights {
        read.retain(|name| FileRole::of(name) != FileRole::Index);
        read.extend(root_safetensors);
    }

    // The size 0 makes `is_weights` judge by the name alone.
    let has_known_weights = read.iter().any(|name| is_weights(name, 0));
    let is_unneeded = |name: &str| {
        if name.contains('/') {
            UNREAD_FOLDERS.iter().any(|folder| name.starts_with(folder))
        } else {
            has_known_weights && is_training_file_or_main_weights(name)
        }
    };
    let (needed, unneeded): (Vec<_>, Vec<_>) =
        objects.iter().partition(|object| read.contains(&object.name) || !is_unneeded(&object.name));

    // If the only weights are in a folder such as `onnx/`, the model is meant for a program that reads that folder.
    let has_weights =
        |objects: &[&Object]| objects.iter().any(|object| is_weights(&object.name, object.size));
    if has_weights(&unneeded) && !has_weights(&needed) {
        return all_names;
    }
    needed.into_iter().map(|object| object.name.clone()).collect()
}

/// Whether a file is a training file, or holds the main weights in one of the known formats.
///
/// Such a file is not needed if the engine reads other weights.
fn is_training_file_or_main_weights(name: &str) -> bool {
    let is_mistral_checkpoint = name.starts_with("consolidated.") && name.ends_with(".pth");
    is_mistral_checkpoint
        || name.ends_with(".gguf")
        || is_training_file(name)
        || MAIN_WEIGHTS.contains(&&*unsharded_name(name))
}
