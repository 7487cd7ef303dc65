//! The versions of the model that the sessions load.
//!
//! The images of `updates::releases` have these files, so no byte of them may change. They compress to almost nothing.

use anyhow::bail;
use serde_json::json;

const SHARDS: [&str; 3] = [
    "model-00001-of-00003.safetensors",
    "model-00002-of-00003.safetensors",
    "model-00003-of-00003.safetensors",
];
pub(super) const LAST_SHARD: &str = SHARDS[2];
/// Each piece of a tensor begins with its own label. That is less than the smallest block, so no two blocks are equal.
const PIECE_BYTES: usize = 64 << 10;

/// The names and bytes of the files of a version. Only the first and the last shard and `config.json` differ between
/// `v1` and `v2`, so that a program can get a mix, and an update has something to keep.
pub(super) fn files(version: &str) -> anyhow::Result<Vec<(&'static str, Vec<u8>)>> {
    // ossc keeps files below 1 MiB on the disk.
    let (shard_bytes, middle_version) = match version {
        "v1" | "v2" => (2 << 20, "v1"),
        "large" => (20 << 20, "large"),
        _ => bail!("the model has no version `{version}`"),
    };

    let text = |value: serde_json::Value| value.to_string().into_bytes();
    let weight_map = json!({"layers.0": SHARDS[0], "layers.1": SHARDS[1], "layers.2": SHARDS[2]});
    Ok(vec![
        ("config.json", text(json!({"model_type": "llama", "version": version}))),
        ("model.safetensors.index.json", text(json!({"weight_map": weight_map}))),
        ("tokenizer.json", text(json!({"model": {"type": "BPE"}}))),
        (SHARDS[0], shard(0, version, shard_bytes)),
        (SHARDS[1], shard(1, middle_version, shard_bytes)),
        (SHARDS[2], shard(2, version, shard_bytes)),
    ])
}

/// A shard with one tensor: the length of the header, the header, and the bytes (README of huggingface/safetensors).
fn shard(layer: usize, version: &str, bytes: usize) -> Vec<u8> {
    let mut tensor = vec![b'.'; bytes];
    for (number, piece) in tensor.chunks_mut(PIECE_BYTES).enumerate() {
        let label = format!("{version}/{layer}/{number}");
        piece[..label.len()].copy_from_slice(label.as_bytes());
    }

    let entry = json!({"dtype": "U8", "shape": [bytes], "data_offsets": [0, bytes]});
    let header = json!({format!("layers.{layer}"): entry}).to_string();
    [&(header.len() as u64).to_le_bytes(), header.as_bytes(), &tensor].concat()
}
