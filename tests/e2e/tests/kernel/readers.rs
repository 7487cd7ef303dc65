//! Checks readers of every kind during a small load.
//!
//! Some kernels refuse certain kinds of reads even on a plain file. These kinds are found by trial, and left out of the load.

use anyhow::{Context, bail, ensure};
use e2e::agent::{GATE_CHOSEN, PROBES_ATTACHED, READER_HELD, TIMEOUT};
use e2e::content::{Content, Target};
use e2e::events::named;
use e2e::reader::{KINDS, Outcome, PROCESS_KINDS, SAFETENSORS};
use e2e::reader_load::ReaderLoad;
use e2e::scratch::{FileSystem, Scratch};

use super::features::Kernel;
use crate::{READER, reader_command};

/// Size of each of two shards.
const SHARD: u64 = (10 << 20) + 1234;
/// Number of tensors of 1 MiB in the third file.
const TENSORS: usize = 8;
/// Rate limit of the server in bytes per second. Emulated machines need some seconds to start this many readers.
const RATE: u64 = 6_000_000;
/// Number of reads per thread of a fast reader.
const READS: u64 = 12;
/// Size of the plain file with which the kinds are tested.
const PLAIN_FILE_BYTES: u64 = 1 << 20;
/// Event for each eBPF feature that the kernel lacks.
const PROBE_MISSING: &str = "probe_feature_missing";

/// A load in which all readers have seen the right bytes.
pub(super) struct CheckedLoad {
    /// The way of holding readers that the agent has chosen.
    pub(super) gate: String,
    /// Number of kinds of readers.
    pub(super) kinds: usize,
    pub(super) missing_probes: Vec<String>,
}

pub(super) fn check(kernel: &Kernel, file_system: FileSystem) -> anyhow::Result<CheckedLoad> {
    let (mut kinds, refused) = supported_kinds(file_system)?;
    ensure!(refused == kernel.refused_kinds(file_system), "the kernel refuses {refused:?}");
    kinds.push(SAFETENSORS);
    let load = ReaderLoad {
        reader: READER.into(),
        file_system,
        shard_bytes: SHARD,
        tensors: TENSORS,
        rate: RATE,
        kinds: kinds.clone(),
        readers_per_kind: 1,
        reads_per_thread: READS,
        seed: 1,
    };
    let ended = load.run(|start| start)?;
    ensure!(ended.incorrect().is_empty(), "readers got wrong bytes: {:#?}", ended.incorrect());
    ensure!(named(&ended.log, READER_HELD).next().is_some(), "no reader was held");
    let gate = named(&ended.log, GATE_CHOSEN).next().context("no gate was chosen")?.str_field("mode");
    ensure!(gate.starts_with(kernel.gate(file_system)), "the gate is {gate}");
    let attached = named(&ended.log, PROBES_ATTACHED).find_map(|event| event.field("probes")?.as_u64());
    ensure!(attached > Some(0), "no probe was attached");
    let missing_probes =
        named(&ended.log, PROBE_MISSING).map(|event| event.str_field("what").to_owned()).collect();
    Ok(CheckedLoad { gate: gate.to_owned(), kinds: kinds.len(), missing_probes })
}

/// The kinds of reads that this kernel supports for a plain file, and those that it refuses.
fn supported_kinds(file_system: FileSystem) -> anyhow::Result<(Vec<&'static str>, Vec<&'static str>)> {
    let disk = Scratch::mounted(file_system, PLAIN_FILE_BYTES * 64)?;
    let path = disk.path().join("plain");
    let content = Content::Synthetic(1);
    let mut bytes = vec![0; usize::try_from(PLAIN_FILE_BYTES)?];
    content.fill(0, &mut bytes)?;
    std::fs::write(&path, bytes).context("write the plain file")?;
    let target = Target::new(path, content);
    let (mut right, mut refused) = (Vec::new(), Vec::new());
    for kind in KINDS.into_iter().chain(PROCESS_KINDS) {
        let reading = reader_command(kind, disk.path()).range(0, 4096).ops(1);
        match reading.run([&target], TIMEOUT)? {
            Outcome::Correct => right.push(kind),
            Outcome::Errno(report) if report.ends_with("EINVAL") || report.ends_with("EOPNOTSUPP") => {
                refused.push(kind)
            }
            other => bail!("{kind} of a plain file on {}: {other:?}", file_system.name()),
        }
    }
    Ok((right, refused))
}
