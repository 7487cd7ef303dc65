//! Tests that inference engines get the bytes first that they can use first. Each test runs a small program that opens, maps
//! and reads the files of a model in the same order, and by as many threads, as the engine does.
//!
//! The link is slow, and the tests compare shares of the model: how much the server had sent when the engine could use a
//! file. They do not measure time.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;

use anyhow::{Context, bail, ensure};
use e2e::agent::{Agent, FILE_COMPLETE, READER_HELD, TIMEOUT, exit};
use e2e::events::{Event, named};
use e2e::origin::{ModelFile, shards};
use e2e::scratch::{FileSystem, Scratch, unshare_mount_namespace};
use e2e::status_client;
use e2e::test_node::TestNode;
use nix::sys::signal::Signal;
use oss_server::{Config, Entry, Fault, Operation, Rule};
use serde_json::json;

use crate::MIB;

/// Rate limit of the server in bytes per second: so low that little is sent while a busy machine starts the engine.
const RATE: u64 = 30_000_000;
const SHARDS: usize = 8;
const SHARD: u64 = 64 * MIB;
/// On a busy machine the agent takes so many connections that several files are in flight, in any order.
const FOUR_CONNECTIONS: [&str; 2] = ["--threads=2", "--connections=2"];

/// Functions of all engines. `map_file` calls mmap(2) of the C library, so that the other threads of Python go on, which
/// safetensors does not allow.
const COMMON: &str = r#"
import concurrent.futures, ctypes, glob, os, sys, threading
c = ctypes.CDLL(None)
c.mmap.restype = ctypes.c_void_p
c.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t] + 3 * [ctypes.c_int] + [ctypes.c_long]
PROT_READ, MAP_PRIVATE = 1, 2
files = sorted(glob.glob(sys.argv[1] + "/model-*"))

def map_file(path):
    file = os.open(path, os.O_RDONLY)
    c.mmap(None, os.fstat(file).st_size, PROT_READ, MAP_PRIVATE, file, 0)

def use(path):
    print("used", files.index(path) + 1, flush=True)

def load_in_parallel(load):
    with concurrent.futures.ThreadPoolExecutor(len(files)) as threads:
        loaded = {path: threads.submit(load, path) for path in reversed(files)}
        for path in files:
            loaded[path].result()
            use(path)
"#;

/// Eight threads map a file each, and the main thread uses the files in their order, as SGLang does. The thread of the
/// first file is the last one to start.
const PARALLEL_MAPPINGS: &str = "load_in_parallel(map_file)";

/// The same with read(2), as SGLang does with `--weight-loader-disable-mmap`.
const PARALLEL_READS: &str = "load_in_parallel(lambda path: open(path, 'rb').read())";

/// Eight threads read the files ahead, one each, while the main thread maps one after the other, as vLLM does with
/// `--safetensors-load-strategy=prefetch`.
const READ_AHEAD: &str = r#"
def read_ahead(path):
    with open(path, "rb", buffering=0) as file:
        while file.read(16 << 20):
            pass

for path in files:
    threading.Thread(target=read_ahead, args=[path], daemon=True).start()
for path in files:
    map_file(path)
    use(path)
"#;

/// A server that uses one shard after the other, and answers health checks in another thread. It uses a shard, for
/// example copies it to a GPU, until somebody requests `/next`. `load` is a function of the test.
const SERVER: &str = r#"
import http.server, safetensors, safetensors.numpy
used = threading.Semaphore(0)

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/next":
            used.release()
        self.send_response(200)
        self.end_headers()

server = http.server.HTTPServer(("127.0.0.1", 0), Handler)
threading.Thread(target=server.serve_forever, daemon=True).start()
print("port", server.server_port, flush=True)
for path in files:
    load(path)
    use(path)
    used.acquire()
"#;

/// Maps a shard, as most engines do. Python's global lock is held while mmap(2) waits.
const MAP_SHARD: &str = r#"
def load(path):
    with safetensors.safe_open(path, framework="np") as file:
        return {name: file.get_tensor(name) for name in file.keys()}
"#;

/// Reads a shard, as transformers does with `disable_mmap=True`, and SGLang with `--weight-loader-disable-mmap`.
const READ_SHARD: &str = r#"
def load(path):
    with open(path, "rb") as file:
        return safetensors.numpy.load(file.read())
"#;

/// Reads the headers of all files, and then maps the first one, as vLLM does.
const HEADERS_FIRST: &str = r#"
for path in files:
    with open(path, "rb") as file:
        file.read(8)
print("headers", flush=True)
map_file(files[0])
use(files[0])
threading.Event().wait()
"#;

/// Reads a byte from the middle of the last file, if that needs no wait.
const NO_WAIT: &str = r#"
file = os.open(files[-1], os.O_RDONLY)
try:
    os.preadv(file, [bytearray(1)], os.fstat(file).st_size // 2, os.RWF_NOWAIT)
except BlockingIOError:
    print("missing", flush=True)
threading.Event().wait()
"#;

/// Opens all files, the last one first, and then reads them in their order.
const OPENED_BACKWARDS: &str = r#"
for file in reversed([open(path, "rb", buffering=0) for path in reversed(files)]):
    while file.read(16 << 20):
        pass
"#;

/// Starts the agent with this engine as its command.
fn start(site: &TestNode, engine: &str, flags: &[&str]) -> anyhow::Result<Agent> {
    let agent = flags.iter().fold(site.agent(), |agent, flag| agent.arg(flag));
    let script = format!("{COMMON}{engine}");
    agent.engine(["-c".into(), script.into(), site.model_dir().into_os_string()])?.spawn()
}

/// The share of the model in percent that the server had sent when the engine printed this line.
fn sent_percent_at(site: &TestNode, agent: &Agent, line: &str) -> anyhow::Result<u64> {
    agent.output().wait_for(line, TIMEOUT, |event| event.line() == line)?;
    let percent = site.origin().bytes_sent() * 100 / site.origin().size();
    println!("{line}: {percent} % of the model were sent");
    Ok(percent)
}

fn site() -> anyhow::Result<TestNode> {
    unshare_mount_namespace()?;
    TestNode::new(FileSystem::Ext4, Config { rate: RATE, ..Config::default() }, shards(SHARDS, SHARD))
}

/// Checks that the engine can use its first files when little more than these files was sent.
fn check_order(engine: &str, flags: &[&str]) -> anyhow::Result<()> {
    check_sent(engine, flags, &[("used 1", 45), ("used 3", 70)])
}

/// Checks that the engine prints each of these lines when at most this share of the model was sent, in percent.
fn check_sent(engine: &str, flags: &[&str], lines: &[(&str, u64)]) -> anyhow::Result<()> {
    let site = site()?;
    let agent = start(&site, engine, flags)?;
    for (line, most) in lines {
        let percent = sent_percent_at(&site, &agent, line)?;
        ensure!(percent <= *most, "{percent} % of the model were sent before the engine printed {line:?}");
    }
    end(agent)
}

/// Ends an agent and its engine, which waits for bytes or for ever.
fn end(mut agent: Agent) -> anyhow::Result<()> {
    agent.process().signal(Signal::SIGTERM)?;
    agent.wait()?.expect_status(128 + Signal::SIGTERM as i32)
}

#[test]
fn files_that_are_mapped_at_once_become_usable_one_after_the_other_slow() -> anyhow::Result<()> {
    check_order(PARALLEL_MAPPINGS, &[])
}

#[test]
fn files_that_are_opened_at_once_become_usable_one_after_the_other_slow() -> anyhow::Result<()> {
    check_order(PARALLEL_MAPPINGS, &["--in-memory"])
}

#[test]
fn files_that_are_read_at_once_become_usable_one_after_the_other_slow() -> anyhow::Result<()> {
    check_order(PARALLEL_READS, &[])
}

#[test]
fn headers_of_all_files_are_there_before_any_file_slow() -> anyhow::Result<()> {
    check_sent(HEADERS_FIRST, &[], &[("headers", 35), ("used 1", 45)])
}

#[test]
fn a_read_that_must_not_wait_fails_while_its_bytes_are_missing() -> anyhow::Result<()> {
    check_sent(NO_WAIT, &[], &[("missing", 60)])
}

#[test]
fn threads_that_read_ahead_do_not_delay_the_file_in_use_slow() -> anyhow::Result<()> {
    check_order(READ_AHEAD, &[])
}

/// Part of a shard that is not fetched at the start of the load, as header and end of each file are.
const MIDDLE: Range<u64> = 8 * MIB..SHARD - 8 * MIB;

/// Bytes that were requested from the middle of a file.
fn requested(entries: &[Entry], file: &ModelFile) -> u64 {
    let key = file.key();
    let ranges = entries.iter().filter(|entry| entry.key == key).filter_map(|entry| entry.range.clone());
    ranges.map(|range| range.end.min(MIDDLE.end).saturating_sub(range.start.max(MIDDLE.start))).sum()
}

/// Waits until all of a file was requested, and returns the requests up to that moment, which may be long ago.
fn wait_requested(site: &TestNode, file: &ModelFile) -> anyhow::Result<Vec<Entry>> {
    let log = site.origin().server().log();
    let all = |entries: &[Entry]| requested(entries, file) >= MIDDLE.end - MIDDLE.start;
    ensure!(log.wait(TIMEOUT, all), "{} was not requested", file.name);
    let mut entries = log.entries();
    while entries.split_last().is_some_and(|(_, before)| all(before)) {
        entries.pop();
    }
    Ok(entries)
}

/// Writes shards of this format to a folder. Their headers have 6 MiB, and their weights are zeros.
fn weights(folder: &Scratch, shards: usize, format: &str) -> anyhow::Result<Vec<ModelFile>> {
    const HEADER: u64 = 6 * MIB;
    let beginning = if format == "safetensors" {
        let tensor = json!({ "dtype": "U8", "shape": [SHARD - HEADER], "data_offsets": [0, SHARD - HEADER] });
        let header = json!({ "weight": tensor }).to_string();
        // The length counts from behind itself.
        let length = HEADER - 8;
        [&length.to_le_bytes()[..], header.as_bytes(), &vec![b' '; usize::try_from(length)? - header.len()]]
            .concat()
    } else {
        // Version 3, no tensor, and one pair of an empty key and a string.
        let [version, string] = [3u32, 8].map(u32::to_le_bytes);
        let [tensors, pairs, key, length] = [0u64, 1, 0, HEADER].map(u64::to_le_bytes);
        [b"GGUF", &version[..], &tensors, &pairs, &key, &string, &length].concat()
    };
    let write = |shard: usize| {
        let name = format!("model-{shard:05}-of-{shards:05}.{format}");
        let path = folder.path().join(&name);
        std::fs::write(&path, &beginning)?;
        File::options().write(true).open(&path)?.set_len(SHARD)?;
        ModelFile::from_file(&name, path)
    };
    (1..=shards).map(write).collect()
}

/// Waits until a [`SERVER`] answers, and returns its address.
fn server_address(agent: &Agent) -> anyhow::Result<SocketAddr> {
    let line = agent.output().wait_for("port", TIMEOUT, |event| event.line().starts_with("port "))?;
    let port = line.line().trim_start_matches("port ").parse().with_context(|| line.line().to_owned())?;
    Ok((Ipv4Addr::LOCALHOST, port).into())
}

/// The server is silent while mmap(2) waits, so it should wait once.
#[test]
fn a_server_that_maps_its_shards_waits_for_the_first_one_only_slow() -> anyhow::Result<()> {
    let folder = Scratch::directory()?;
    // Little is sent until Python has loaded its libraries.
    let config = Config { rate: RATE / 6, ..Config::default() };
    let site = TestNode::new(FileSystem::Ext4, config, weights(&folder, SHARDS, "safetensors")?)?;
    let agent = start(&site, &format!("{MAP_SHARD}{SERVER}"), &FOUR_CONNECTIONS)?;
    let server = server_address(&agent)?;
    agent.wait_for(READER_HELD)?;
    site.origin().server().set_rate(RATE);
    sent_percent_at(&site, &agent, "used 1")?;
    status_client::get(server, "/health")?;
    let [second, third] = [1, 2].map(|file: usize| &site.origin().files()[file]);
    let early = requested(&wait_requested(&site, second)?, third) / MIB;
    println!("{early} MiB of the third file were requested before the second one was");
    ensure!(early <= 16, "{early} MiB of the third file were requested before the second one was");
    let is_second = |event: &Event| event.name() == FILE_COMPLETE && event.str_field("file") == second.name;
    agent.log().wait_for("the second file", TIMEOUT, is_second)?;
    status_client::get(server, "/next")?;
    agent.output().wait_for("used 2", TIMEOUT, |event| event.line() == "used 2")?;
    let log = agent.log().snapshot();
    let held: Vec<_> = named(&log, READER_HELD).map(|event| event.str_field("path")).collect();
    ensure!(!held.iter().any(|path| path.ends_with(&second.name)), "held: {held:?}");
    end(agent)
}

#[test]
fn a_server_that_reads_its_shards_answers_while_it_waits() -> anyhow::Result<()> {
    let folder = Scratch::directory()?;
    let site = TestNode::new(FileSystem::Ext4, Config::default(), weights(&folder, 1, "safetensors")?)?;
    let stall = Rule::new(Fault::Stall { after: Some(SHARD / 2), time: None });
    let stall = site.origin().server().faults().add(stall.operation(Operation::Get).at(SHARD / 2));
    let agent = start(&site, &format!("{READ_SHARD}{SERVER}"), &[])?;
    let server = server_address(&agent)?;
    agent.wait_for(READER_HELD)?;
    status_client::get(server, "/health")?;
    stall.remove();
    agent.output().wait_for("used 1", TIMEOUT, |event| event.line() == "used 1")?;
    end(agent)
}

/// Many buckets have a repository of a hub as it is, with copies of the weights for other programs. Nobody has read this
/// model before, and engines take half a minute until they read it.
#[test]
fn headers_and_weights_are_the_first_in_a_model_that_nobody_has_read_slow() -> anyhow::Result<()> {
    for (copy, format) in [("metal/model.bin", "safetensors"), ("flax_model.msgpack", "gguf")] {
        let folder = Scratch::directory()?;
        let mut files = vec![ModelFile::synthetic(copy, SHARD)];
        files.extend(weights(&folder, 4, format)?);
        let config = Config { rate: RATE, ..Config::default() };
        let site = TestNode::new(FileSystem::Ext4, config, files)?;
        let agent = site.agent().spawn()?;
        let [copy, _, _, third, last] = site.origin().files() else { bail!("five files") };
        let entries = wait_requested(&site, third)?;
        let is_header = |entry: &Entry| {
            entry.key == last.key() && entry.range.as_ref().is_some_and(|range| range.contains(&(5 * MIB)))
        };
        ensure!(entries.iter().any(is_header), "the header of {} was not requested early", last.name);
        let early = requested(&entries, copy) / MIB;
        ensure!(early == 0, "{early} MiB of {} were requested before the weights", copy.name);
        agent.interrupt()?.expect_status(exit::OK)?;
    }
    Ok(())
}

#[test]
fn order_learned_in_memory_does_not_delay_a_load_on_a_disk_slow() -> anyhow::Result<()> {
    let site = site()?;
    let ended = start(&site, OPENED_BACKWARDS, &["--in-memory"])?.wait()?;
    ended.expect_status(exit::OK)?;
    ended.expect_event("order_learned", &[])?;
    site.origin().server().log().clear();
    let agent = start(&site, HEADERS_FIRST, &FOUR_CONNECTIONS)?;
    let percent = sent_percent_at(&site, &agent, "used 1")?;
    ensure!(percent <= 35, "{percent} % of the model were sent before the engine could use the first file");
    end(agent)
}
