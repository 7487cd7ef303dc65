//! End-to-end tests, one module per promise.
//!
//! They need root, loop devices, the mkfs programs of the file systems, and a Python with safetensors and numpy.
//! `cargo xtask setup` installs what is missing. A test that lacks something fails, and none is skipped. Start reading
//! with `readers`, which tests the most important promise.

mod audit;
mod boot;
mod checksums;
mod command;
mod comparison;
mod congestion;
mod connections;
mod container;
mod crash_storm;
mod demand_first;
mod distant;
mod doctor;
mod download;
mod downloads;
mod durability;
mod engines;
mod errors;
mod evict;
mod failure;
mod faults;
mod gate;
mod helm;
mod hostile;
mod hub;
mod hub_cache;
mod hub_choice;
mod hub_protocol;
mod in_memory;
mod keeper;
mod keeper_service;
mod kernel_lock;
mod learned_order;
mod left_behind;
mod limits;
mod listing;
mod manifest;
mod manual;
mod memory;
mod model_dir;
mod modelscope_cache;
mod nics;
mod node_week;
mod on_change;
mod once;
mod origin_rate;
mod packaged;
mod peer_names;
mod peers;
mod peers_distant;
mod peers_in_memory;
mod pod;
mod privileges;
mod proxy;
mod ranges;
mod reader_itself;
mod reader_timeout;
mod readers;
mod real_tcp;
mod restart;
mod resume;
mod run;
mod s3;
mod secrets;
mod service_manager;
mod serving;
mod settings;
mod shutdown;
mod signatures;
mod slow_tail;
mod small_download;
mod soak;
mod status;
mod terminal;
mod tls;
mod traces;
mod updates;
mod verify;
mod warm;
mod ways_in;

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
