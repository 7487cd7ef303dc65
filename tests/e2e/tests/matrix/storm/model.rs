//! The files that the engine of a case reads, in both versions.

use std::fs;
use std::process::Command;
use std::sync::LazyLock;

use anyhow::anyhow;
use e2e::events::Event;
use e2e::python;
use e2e::scratch::{Scratch, run};
use oss_server::synthetic;
use serde_json::Value;

use super::case::Entrance;
use crate::matrix::model::{File, SHARD_BYTES, SHARDS, Version};

/// The model of llama-server is one file, as most GGUF models are.
const GGUF: &str = "tiny-Q4_K_M.gguf";
/// Approximate size of each model.
pub(super) const MODEL_BYTES: usize = SHARDS.len() * SHARD_BYTES;

/// The files of version one and version two.
pub(super) struct Model([Vec<&'static File>; 2]);

impl Model {
    pub(super) fn for_entrance(entrance: Entrance) -> anyhow::Result<Self> {
        static GGUF_FILES: LazyLock<anyhow::Result<[File; 2]>> = LazyLock::new(gguf_files);

        if entrance == Entrance::RunLlama {
            let files = GGUF_FILES.as_ref().map_err(|error| anyhow!("{error:#}"))?;
            return Ok(Self(files.each_ref().map(|file| vec![file])));
        }

        let is_read = |file: &&File| file.name == "config.json" || SHARDS.contains(&file.name);
        Ok(Self([Version::One, Version::Two].map(|version| version.files().iter().filter(is_read).collect())))
    }

    pub(super) fn files(&self, version: Version) -> &[&'static File] {
        &self.0[version as usize]
    }

    /// The version whose files the engine reports. `None` for wrong bytes, or for a mix of both versions.
    pub(super) fn version_in(&self, report: &Event) -> Option<Version> {
        let sums = report.field("sums")?;
        let matches = |file: &&File| sums.get(file.name).and_then(Value::as_u64) == Some(file.crc32.into());
        [Version::One, Version::Two].into_iter().find(|version| self.files(*version).iter().all(matches))
    }
}

/// Two models that llama.cpp can run. It ignores the bytes behind their tensors, which bring them to their size.
fn gguf_files() -> anyhow::Result<[File; 2]> {
    let folder = Scratch::directory()?;
    let mut write = Command::new(python::interpreter()?);
    write.args(["-c", include_str!("../../run/tiny_gguf.py"), "1", "2"]);
    run(write.current_dir(folder.path()))?;

    let padded = |version: u64| {
        let mut bytes = fs::read(folder.path().join(version.to_string()))?;
        let end_of_tensors = bytes.len();
        bytes.resize(MODEL_BYTES, 0);
        synthetic::fill(version, 0, &mut bytes[end_of_tensors..]);
        anyhow::Ok(File::new(GGUF, version, bytes))
    };
    Ok([padded(1)?, padded(2)?])
}
