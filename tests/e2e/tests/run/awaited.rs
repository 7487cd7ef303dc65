//! Tests that an awaited shard gets a full link, in each way of waiting.
//!
//! They compare the bytes that the store sends for that shard and for the others, and measure no time.

use std::fs;
use std::time::Duration;

use anyhow::ensure;
use e2e::agent::{AgentCommand, TIMEOUT};
use e2e::origin::{ModelFile, from_store, shards};
use e2e::python;
use oss_server::{Config, Dialect, Distance, Entry, Operation, synthetic};
use sha2::{Digest as _, Sha256};

use super::VLLM;
use super::machine::{Machine, expect_way, wait_for_line};
use super::preload::with_library;
use crate::MIB;

const SHARD: u64 = 48 * MIB;
/// The store has sent this much when the program begins to wait. All connections have begun other shards by then.
const SENT_BEFORE: u64 = 6 * MIB;
/// What the other shards may get meanwhile. Requests that merely run to their ends take more than a whole shard.
const MAX_OF_OTHERS: u64 = SHARD * 2 / 3;

/// Says that it is ready, waits for the file `begin`, and then runs the rest of the program.
const PROLOGUE: &str = "
import glob, mmap, os, time
print('ready', flush=True)
while not os.path.exists(os.path.expanduser('~/begin')):
    time.sleep(0.01)
";
const MAP: &str = "
path = sorted(glob.glob(os.environ['MODEL_DIR'] + '/*.bin'))[-1]
mmap.mmap(os.open(path, os.O_RDONLY), 0, prot=mmap.PROT_READ)
time.sleep(600)
";
/// Polls the lock of the blob `ID`, as huggingface_hub does.
const POLL_LOCK: &str = "
while True:
    open(os.path.expanduser('~/.cache/huggingface/hub/.locks/models--org--name/ID.lock')).close()
    time.sleep(0.05)
";

/// A distant store, whose link needs seconds for a block of each connection.
fn distant() -> Config {
    Config { rate: 10_000_000, distance: Distance::of(Duration::from_millis(100)), ..Config::default() }
}

/// Lets the program wait for the last shard, and checks what the store sends until it has sent that shard.
fn check_share(machine: &Machine, start: AgentCommand, way: &str, program: &str) -> anyhow::Result<()> {
    machine.install("vllm", &format!("#!{}{PROLOGUE}{program}", python::interpreter()?.display()))?;
    let origin = machine.site.origin();
    let sent = |entries: &[Entry], is_awaited: bool| -> u64 {
        let gets = entries.iter().filter(|entry| entry.operation == Operation::Get);
        gets.filter(|entry| entry.key.contains("00004-of") == is_awaited).map(|entry| entry.sent).sum()
    };
    let sent_of_others = || sent(&origin.server().log().select(|_| true), false);

    let running = start.arg("--on-disk").command(VLLM).spawn()?;
    expect_way(&running, way)?;
    wait_for_line(&running, "ready")?;
    let has_begun = origin.server().log().wait(TIMEOUT, |entries| sent(entries, false) >= SENT_BEFORE);
    ensure!(has_begun, "the load has not begun:\n{}", e2e::events::text(&running.log().snapshot()));

    let before = sent_of_others();
    fs::write(machine.home().join("begin"), "")?;
    ensure!(
        origin.server().log().wait(TIMEOUT, |entries| sent(entries, true) >= SHARD),
        "the shard is not sent"
    );
    let of_others = sent_of_others() - before;

    println!("the other shards got {} MiB", of_others / MIB);
    ensure!(of_others <= MAX_OF_OTHERS, "the other shards got {} MiB meanwhile", of_others / MIB);
    running.terminate()?;
    machine.wait_until_idle()
}

#[test]
fn a_shard_gets_the_link_while_its_reader_waits_in_the_kernel_slow() -> anyhow::Result<()> {
    let machine = Machine::new(distant(), shards(4, SHARD))?;
    check_share(&machine, machine.run_with_agent(), "gate", MAP)
}

#[test]
fn a_shard_gets_the_link_while_its_reader_waits_in_the_library_slow() -> anyhow::Result<()> {
    let machine = Machine::new(distant(), shards(4, SHARD))?;
    check_share(&machine, with_library(&machine), "preload", MAP)
}

#[test]
fn a_shard_gets_the_link_while_a_client_waits_at_its_lock_slow() -> anyhow::Result<()> {
    let shard = |number| ModelFile::synthetic(&format!("model-0000{number}-of-00004.safetensors"), SHARD);
    let machine = from_store(Dialect::HuggingFace, || Machine::new(distant(), (1..=4).map(shard).collect()))?;
    let weight_map = (1..=4).map(|number| format!(r#""{number}": "{}""#, shard(number).name));
    let index = format!(r#"{{"weight_map": {{{}}}}}"#, weight_map.collect::<Vec<_>>().join(", "));
    machine.put("model.safetensors.index.json", &index);
    machine.put("config.json", r#"{"model_type": "llama"}"#);
    machine.site.origin().server().compute_file_ids();

    let mut content = vec![0; SHARD.try_into()?];
    synthetic::fill(synthetic::seed_of(&shard(4).name), 0, &mut content);
    let blob = Sha256::digest(content).iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat();
    check_share(&machine, machine.run(), "locks", &POLL_LOCK.replace("ID", &blob))
}
