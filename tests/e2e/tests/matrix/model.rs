//! Two versions of a small model that has the shape of a real one.

use std::sync::LazyLock;

use oss_server::synthetic;
use serde_json::json;

/// Version two changes the first and the last shard, so that a program could read a mix. The middle one is unchanged.
pub(super) const SHARDS: [&str; 3] = [
    "model-00001-of-00003.safetensors",
    "model-00002-of-00003.safetensors",
    "model-00003-of-00003.safetensors",
];
/// The first shard of a split GGUF model.
pub(super) const FIRST_GGUF_SHARD: &str = "model-00001-of-00003.gguf";
/// The shard that a source holds back or damages.
pub(super) const LAST_SHARD: &str = SHARDS[2];
/// A file that no engine reads. An entrance that chooses the files for an engine leaves it out.
pub(super) const TRAINER_FILE: &str = "checkpoint-500/optimizer.pt";
/// A file that version two replaces. The program does not read it, so the user can edit it at any time.
pub(super) const EDITED_FILE: &str = "generation_config.json";
/// Minimum size of a shard. ossc keeps files below 1 MiB on the disk, and a full disk has room for less than two
/// shards.
pub(super) const SHARD_BYTES: usize = 2 << 20;

/// A version of the model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Version {
    One,
    Two,
}

/// A file of one version.
pub(super) struct File {
    pub(super) name: &'static str,
    pub(super) bytes: Vec<u8>,
    /// The checksum that the program computes from the bytes.
    pub(super) crc32: u32,
    /// Modification time in seconds since 1970.
    pub(super) modified: u64,
}

impl Version {
    /// The files, in the order in which the program reads them.
    pub(super) fn files(self) -> &'static [File] {
        static FILES: LazyLock<[Vec<File>; 2]> = LazyLock::new(|| [files(1), files(2)]);
        &FILES[self as usize]
    }
}

impl File {
    /// A file that was last changed in the version with this number.
    pub(super) fn new(name: &'static str, version: u64, bytes: Vec<u8>) -> Self {
        let mut crc = flate2::Crc::new();
        crc.update(&bytes);
        Self { name, bytes, crc32: crc.sum(), modified: 1_600_000_000 + version }
    }
}

fn files(version: u64) -> Vec<File> {
    let text =
        |name, version, value: serde_json::Value| File::new(name, version, value.to_string().into_bytes());
    let shard = |at: usize, version| File::new(SHARDS[at], version, safetensors(at, version));
    let tensors = json!({"layers.0": SHARDS[0], "layers.1": SHARDS[1], "layers.2": SHARDS[2]});

    vec![
        text("config.json", version, json!({"model_type": "llama", "version": version})),
        shard(0, version),
        text("model.safetensors.index.json", 1, json!({"weight_map": tensors})),
        text("tokenizer.json", 1, json!({"model": {"type": "BPE"}})),
        text("1_Pooling/config.json", 1, json!({"pooling_mode_mean_tokens": true})),
        shard(1, 1),
        shard(2, version),
        text(EDITED_FILE, version, json!({"top_k": version})),
        text(TRAINER_FILE, 1, json!("the state of an optimizer")),
    ]
}

/// A shard with one tensor: the length of the header, the header, and the bytes (README of huggingface/safetensors).
fn safetensors(at: usize, version: u64) -> Vec<u8> {
    let mut tensor = vec![0; SHARD_BYTES + at];
    synthetic::fill(synthetic::seed_of(SHARDS[at]) ^ version, 0, &mut tensor);

    let entry = json!({"dtype": "U8", "shape": [tensor.len()], "data_offsets": [0, tensor.len()]});
    let header = json!({format!("layers.{at}"): entry}).to_string();
    [&(header.len() as u64).to_le_bytes(), header.as_bytes(), &tensor].concat()
}
