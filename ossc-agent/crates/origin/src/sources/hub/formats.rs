//! Skips redundant copies of the weights in a repository on a model hub.
//!
//! Many repositories contain the same weights several times, for example as `model.safetensors`, `pytorch_model.bin`
//! and `tf_model.h5`. vLLM, SGLang and the library transformers read only one format, so ossc downloads only the best
//! available format. Nothing is skipped if the user passes `--include` or `--exclude`.

use std::collections::HashSet;

use crate::list::choose::SkippedObjects;
use crate::list::listed::ListedObject;
use ossc_base::{ByteSize, Object};
use ossc_formats::{Format, split_folder};

/// Splits the listing of a repository in two: the files to download, and the redundant copies of the weights.
pub(super) fn split_off_copies(listed: Vec<ListedObject>) -> (Vec<ListedObject>, Vec<Object>) {
    let folder = |name: &str| split_folder(name).0.to_owned();

    // Note which formats each folder has. `Other` is left out, because the worst format makes no file a copy.
    let mut folder_formats = HashSet::new();
    for entry in &listed {
        let name = entry.object.name.as_str();
        if let Some(format) = Format::of(name)
            && format < Format::Other
        {
            folder_formats.insert((folder(name), format));
        }
    }

    let is_copy = |entry: &ListedObject| {
        let name = entry.object.name.as_str();
        match Format::of(name) {
            None | Some(Format::Safetensors) => false,
            // `Other` is the worst format. This file is a copy if the repository has weights in any better format, in
            // whichever folder.
            Some(Format::Other) => !folder_formats.is_empty(),
            // Only a better format in the same folder makes this file a copy, because another folder may hold a
            // different part of the model.
            Some(own_format) => folder_formats
                .iter()
                .any(|(other_folder, format)| *format < own_format && *other_folder == folder(name)),
        }
    };
    let (copies, chosen): (Vec<_>, Vec<_>) = listed.into_iter().partition(is_copy);

    let mut skipped = SkippedObjects::default();
    for copy in &copies {
        skipped.add(copy);
    }
    if skipped.objects > 0 {
        tracing::info!(
            event = "copies_skipped",
            objects = skipped.objects,
            bytes = %ByteSize(skipped.bytes),
            names = skipped.summary(),
            "skipped copies of the weights in other formats; \
             hint: to load them, name the files with --include"
        );
    }

    (chosen, copies.into_iter().map(|entry| entry.object).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::list::choose::tests::listed;

    #[test]
    fn one_format_of_the_weights_is_loaded() {
        for (chosen, copies) in [
            // openai-community/gpt2
            (
                "config.json merges.txt model.safetensors",
                "64-fp16.tflite flax_model.msgpack onnx/config.json onnx/decoder_model.onnx pytorch_model.bin rust_model.ot \
                 tf_model.h5",
            ),
            // meta-llama/Llama-3.1-8B, mistralai/Mistral-7B-v0.3
            (
                "model-00001-of-00004.safetensors model.safetensors.index.json tokenizer.json",
                "original/consolidated.00.pth original/params.json consolidated.safetensors",
            ),
            // sentence-transformers: one part has other files than the rest.
            (
                "1_Pooling/config.json 2_Dense/pytorch_model.bin model.safetensors training_args.bin",
                "openvino/openvino_model.xml",
            ),
            ("pytorch_model-00001-of-00002.bin pytorch_model.bin.index.json", "tf_model.h5"),
            ("consolidated.safetensors params.json tekken.json", ""),
            ("config.json onnx/model.onnx onnx/model_quantized.onnx", ""),
            ("README.md model-Q4_K_M.gguf model-Q8_0.gguf", ""),
        ] {
            let all = chosen.split(' ').chain(copies.split(' ')).filter(|name| !name.is_empty());
            let (found, left_out) = split_off_copies(all.map(|name| listed(name, 1)).collect());
            let found: Vec<_> = found.iter().map(|one| one.object.name.as_str()).collect();
            assert_eq!(found.join(" "), chosen);
            assert_eq!(left_out.len(), copies.split_whitespace().count());
        }
    }
}
