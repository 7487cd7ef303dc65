//! The versions of the model that the contracts load.
//!
//! The contracts name its files and count its bytes, so they must not change.

use anyhow::bail;
use oss_server::synthetic;
use serde_json::json;

const SHARDS: [&str; 3] = [
    "model-00001-of-00003.safetensors",
    "model-00002-of-00003.safetensors",
    "model-00003-of-00003.safetensors",
];
pub(super) const LAST_SHARD: &str = SHARDS[2];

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
    let mut tensor = vec![0; bytes];
    synthetic::fill(synthetic::seed_of(&format!("{version}/{layer}")), 0, &mut tensor);

    let entry = json!({"dtype": "U8", "shape": [bytes], "data_offsets": [0, bytes]});
    let header = json!({format!("layers.{layer}"): entry}).to_string();
    [&(header.len() as u64).to_le_bytes(), header.as_bytes(), &tensor].concat()
}
