//! Finds the files that an engine needs from a model in a bucket.
//!
//! The local copy of a bucket must contain everything that the inference engine reads, because no client library
//! fetches a missing file later. Engines also read weights under names that only the model's code knows, such as
//! `sparse_linear.pt` and `2_Dense/model.safetensors`. So the copy cannot be limited to known files. It leaves out
//! only training files, and the other formats of the same weights. This module does no I/O.

use super::repository::Names;
use ossc_base::Object;
use ossc_formats::{
    FileRole, MODEL_SAFETENSORS, is_checkpoint_folder, is_copy_folder, is_main_weights,
    is_named_like_weights, is_safetensors, is_training_file, is_weights,
};

/// Returns the names of the files to copy from a bucket.
///
/// `read` names the files that the engine would read if all objects were in a local folder. It may include files that
/// an index lists but the bucket lacks.
pub(super) fn files_to_copy(objects: &[Object], mut read: Names) -> Names {
    let all_names: Names = objects.iter().map(|object| object.name.clone()).collect();
    let root_safetensors: Names =
        all_names.iter().filter(|name| is_safetensors(name) && !name.contains('/')).cloned().collect();

    // An earlier upload may have left an index that names missing files. An engine that streams the model from the
    // bucket ignores such an index, but an engine that loads a local folder fails on it. So if there are other weights,
    // drop the index and use the safetensors files at the top level instead.
    let has_other_weights = all_names.contains(MODEL_SAFETENSORS)
        || (!root_safetensors.is_empty() && read.is_disjoint(&root_safetensors));
    let reads_missing_files = !read.is_subset(&all_names);
    if reads_missing_files && has_other_weights {
        read.retain(|name| FileRole::of(name) != FileRole::Index);
        read.extend(root_safetensors);
    }

    let has_known_weights = read.iter().any(|name| is_named_like_weights(name));
    let is_unneeded = |name: &str| match name.split_once('/') {
        Some((top_folder, _)) => is_copy_folder(top_folder) || is_checkpoint_folder(top_folder),
        None => has_known_weights && (is_training_file(name) || is_main_weights(name)),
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
