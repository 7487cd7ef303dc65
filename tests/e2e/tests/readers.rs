//! Tests that readers never see a hole. Every kind of read, started at random moments of a load, returns the object's
//! bytes on every file system.
//!
//! The same run with the gate switched off, which is possible only in builds with debug assertions, must report wrong
//! bytes. Otherwise these tests would prove nothing.

pub(crate) mod engine;
mod gate;
mod kernel_lock;
mod once;
mod pod;
mod reader_itself;
mod timeout;
mod ways_in;
mod wrong_bytes;

use std::path::Path;

use anyhow::ensure;
use e2e::agent::Build;
use e2e::reader::{KINDS, Outcome, PROCESS_KINDS, SAFETENSORS};
use e2e::reader_load::{ReaderLoad, ReaderLoadResult};
use e2e::scratch::FileSystem;

use crate::{MIB, READER};

/// Rate limit of the server in bytes per second. The load takes about two seconds, in which all readers start.
const RATE: u64 = 70_000_000;
/// Number of readers of each kind.
const READERS_OF_A_KIND: u64 = 2;
/// Environment variable with the seed for start times, files and offsets, to repeat or find a failure.
const SEED_VARIABLE: &str = "OSSC_TEST_SEED";
/// Switches the gate off in builds with debug assertions.
const GATE_SWITCH: &str = "OSSC_TEST_GATE";

#[test]
pub(crate) fn readers_of_every_kind_see_correct_bytes_on_ext4() -> anyhow::Result<()> {
    check_all_correct(FileSystem::Ext4)
}

#[test]
fn readers_of_every_kind_see_correct_bytes_on_xfs_slow() -> anyhow::Result<()> {
    check_all_correct(FileSystem::Xfs)
}

#[test]
fn readers_of_every_kind_see_correct_bytes_on_btrfs_slow() -> anyhow::Result<()> {
    check_all_correct(FileSystem::Btrfs)
}

#[test]
fn readers_of_every_kind_see_correct_bytes_on_tmpfs_slow() -> anyhow::Result<()> {
    check_all_correct(FileSystem::Tmpfs)
}

#[test]
fn readers_without_the_gate_see_wrong_bytes_slow() -> anyhow::Result<()> {
    let ReaderLoadResult { outcomes, .. } = load_under_readers(FileSystem::Ext4, Gate::Off)?;
    let wrong = outcomes.iter().filter(|(_, outcome)| matches!(outcome, Outcome::WrongByte(_))).count();
    ensure!(wrong > 0, "no reader saw a wrong byte, so these tests cannot fail: {outcomes:#?}");
    Ok(())
}

#[test]
fn release_build_has_no_switch_to_disable_the_gate_slow() -> anyhow::Result<()> {
    let has_switch = |binary: &Path| -> anyhow::Result<bool> {
        let bytes = std::fs::read(binary)?;
        Ok(bytes.windows(GATE_SWITCH.len()).any(|window| window == GATE_SWITCH.as_bytes()))
    };
    let (debug, under_test) = (Build::Debug.binary()?, Build::UnderTest.binary()?);
    ensure!(has_switch(&debug)?, "{} does not have {GATE_SWITCH}", debug.display());
    // Without a release build, the debug build is under test.
    ensure!(debug == under_test || !has_switch(&under_test)?, "{} has {GATE_SWITCH}", under_test.display());
    Ok(())
}

fn check_all_correct(file_system: FileSystem) -> anyhow::Result<()> {
    let ended = load_under_readers(file_system, Gate::On)?;
    let wrong = ended.incorrect();
    ensure!(wrong.is_empty(), "on {}: {wrong:#?}", file_system.name());
    Ok(())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Gate {
    On,
    Off,
}

/// Loads a model under readers of all kinds, and returns their outcomes.
fn load_under_readers(file_system: FileSystem, gate: Gate) -> anyhow::Result<ReaderLoadResult> {
    let seed = match std::env::var(SEED_VARIABLE) {
        Ok(text) => text.parse()?,
        Err(_) => 1,
    };
    let load = ReaderLoad {
        reader: READER.into(),
        file_system,
        shard_bytes: 56 * MIB + 1234,
        tensors: 32,
        rate: RATE,
        kinds: KINDS.into_iter().chain(PROCESS_KINDS).chain([SAFETENSORS]).collect(),
        readers_per_kind: READERS_OF_A_KIND,
        reads_per_thread: 60,
        seed,
    };
    load.run(|start| match gate {
        Gate::On => start,
        Gate::Off => start.build(Build::Debug).env(GATE_SWITCH, "off"),
    })
}
