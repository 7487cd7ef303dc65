//! End-to-end tests, one folder per feature.
//!
//! They need root, loop devices, the mkfs programs of the file systems, and a Python with safetensors and numpy.
//! `cargo xtask setup` installs what is missing. A test that lacks something fails, and none is skipped. Start reading
//! with `readers`, which tests the most important promise.

mod cli;
mod contracts;
mod download;
mod helm;
mod hub;
mod kernel;
mod kubelet;
mod matrix;
mod model_dir;
mod monitoring;
mod network;
mod order;
mod parallel;
mod peers;
mod readers;
mod recovery;
mod run;
mod service;
mod store;
mod updates;

use std::path::Path;

use e2e::reader::ReaderCommand;

/// The reader binary.
const READER: &str = env!("CARGO_BIN_EXE_ossc-reader");
/// 1 MiB.
const MIB: u64 = 1 << 20;

/// A reader of this kind, which puts copies into `scratch`.
fn reader_command(kind: &str, scratch: &Path) -> ReaderCommand {
    ReaderCommand::new(Path::new(READER), kind).scratch(scratch)
}
