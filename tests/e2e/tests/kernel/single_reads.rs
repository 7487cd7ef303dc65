//! Tests whether vLLM's engine starts beside the load. Its server process reads the headers of all files first, and the
//! processes that it starts then map the weights.
//!
//! Where the gate holds opens, those of the server pass if the kernel has the lock. Then single reads are held, and mappings
//! fail. Readers of all kinds take this way here, while the bytes are missing and the agent is killed. A server that maps a
//! file after all gets an error, and the next one waits in open(2).

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, bail, ensure};
use e2e::agent::{ALL_COMPLETE, Agent, FILES_VISIBLE, GATE_CHOSEN, READER_HELD, TIMEOUT, exit};
use e2e::events::{Event, EventLog, named, text};
use e2e::origin::ModelFile;
use e2e::process::Process;
use e2e::python;
use e2e::reader::{KINDS, Outcome, SLOW_KINDS};
use e2e::safetensors::write_safetensors;
use e2e::scratch::{FileSystem, Scratch};
use e2e::test_node::TestNode;
use nix::sys::signal::Signal;
use oss_server::{Config, Fault, Operation, Rule};

use super::lock::expect_lock;
use crate::reader_command;

/// Tensors of each of the two files, 1 MiB each.
const TENSORS: usize = 12;
/// Bytes that arrive last.
const MISSING: std::ops::Range<u64> = 6 << 20..7 << 20;
/// Event of a server that has mapped a file.
const MAPPING_REFUSED: &str = "mapping_refused";

/// Reads as vLLM does: `vllm serve MODEL REFERENCE`. As `vllm map ...` it is the engine. With a fifth word it is a
/// server that maps the files itself, or attaches one to a loop device.
const VLLM: &str = r#"
import fcntl, json, mmap, os, struct, subprocess, sys
program, command, model, reference, *wrong = sys.argv
shards = sorted(os.path.join(model, name) for name in os.listdir(model) if name.endswith(".safetensors"))

def map_weights():
    for shard in shards:
        with open(shard, "rb") as file, open(os.path.join(reference, os.path.basename(shard)), "rb") as right:
            weights = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
            if weights[:] != right.read(): sys.exit("wrong bytes in " + shard)

if wrong == ["loop"]:
    free = fcntl.ioctl(os.open("/dev/loop-control", os.O_RDWR), 0x4c82)  # LOOP_CTL_GET_FREE
    device = os.open(f"/dev/loop{free}", os.O_RDONLY)
    fcntl.ioctl(device, 0x4c00, os.open(shards[0], os.O_RDONLY))  # LOOP_SET_FD
    fcntl.ioctl(device, 0x4c01)  # LOOP_CLR_FD
elif command == "serve" and not wrong:
    for shard in shards:
        with open(shard, "rb") as file:
            length, = struct.unpack("<Q", file.read(8))
            json.loads(file.read(length))
    print("headers", flush=True)
    subprocess.run([sys.executable, program, "map", model, reference], check=True)
else:
    map_weights()
print("weights", flush=True)
"#;

/// A running `vllm`.
struct Vllm {
    process: Process,
    output: EventLog,
    errors: EventLog,
}

impl Vllm {
    fn start(program: &Path, words: &[&Path]) -> anyhow::Result<Self> {
        let mut command = Command::new(python::interpreter()?);
        command.arg(program).arg("serve").args(words);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut process = Process::spawn(&mut command)?;
        let output = EventLog::read_from(process.child().stdout.take().context("standard output")?);
        let errors = EventLog::read_from(process.child().stderr.take().context("standard error")?);
        Ok(Self { process, output, errors })
    }

    fn wait_for(&self, line: &str) -> anyhow::Result<()> {
        self.output.wait_for(line, TIMEOUT, |event| event.line() == line).map(drop)
    }

    /// Waits until it ends. Returns its last error message, if it has failed.
    fn wait(mut self) -> anyhow::Result<Option<String>> {
        let status = self.process.wait(TIMEOUT)?;
        let errors = self.errors.wait_for_end(TIMEOUT);
        let last = errors.last().map(|event| event.line().to_owned()).unwrap_or_default();
        Ok((!status.success()).then_some(last))
    }
}

#[test]
fn vllm_reads_headers_while_bytes_are_missing_on_ext4_slow() -> anyhow::Result<()> {
    read_as_vllm(FileSystem::Ext4)
}

#[test]
#[ignore = "needs a kernel that accepts the lock"]
fn vllm_reads_headers_while_bytes_are_missing_on_tmpfs() -> anyhow::Result<()> {
    read_as_vllm(FileSystem::Tmpfs)
}

fn read_as_vllm(file_system: FileSystem) -> anyhow::Result<()> {
    let folder = Scratch::directory()?;
    let site = TestNode::new(file_system, Config::default(), write_files(folder.path())?)?;
    let stall = Fault::Stall { after: Some(MISSING.start), time: None };
    let stall = Rule::new(stall).operation(Operation::Get).at(MISSING.start);
    let stall = site.origin().server().faults().add(stall);
    let mut agent = start_agent(&site)?;
    let log = agent.log().snapshot();
    let holds_opens = named(&log, GATE_CHOSEN).any(|event| event.str_field("mode") == "open");
    if holds_opens {
        expect_lock(&agent)?;
    }
    let read = read_while_missing(&site, folder.path(), &mut agent, holds_opens, || stall.remove());
    let wrong = read.with_context(|| format!("the agent's log:\n{}", text(&agent.log().snapshot())))?;
    ensure!(wrong.is_empty(), "{wrong:#?}");
    site.verify_files()?;
    agent.terminate()?.expect_status(exit::OK)
}

/// Starts readers of all kinds, lets the missing bytes arrive with `complete`, and returns what was wrong.
fn read_while_missing(
    site: &TestNode,
    folder: &Path,
    agent: &mut Agent,
    holds_opens: bool,
    complete: impl FnOnce(),
) -> anyhow::Result<Vec<String>> {
    let (program, model) = (folder.join("vllm"), site.model_dir());
    let vllm = Vllm::start(&program, &[&model, folder])?;
    vllm.wait_for("headers")?;
    if holds_opens {
        // Other servers that map the files would count as this one.
        for (use_, errno) in [("loop", "Input/output error"), ("map", "temporarily unavailable")] {
            let wrong = Vllm::start(&program, &[&model, folder, Path::new(use_)])?;
            let error = wrong.wait()?.with_context(|| format!("{use_} of missing bytes succeeded"))?;
            ensure!(error.contains(errno), "{use_}: {error}");
        }
    }
    let mut readers = Vec::new();
    for kind in KINDS.into_iter().filter(|kind| !SLOW_KINDS.contains(kind)) {
        let reading = reader_command(kind, &site.scratch_dir()).title(&format!("VLLM::APIServer_{kind}"));
        let reading = reading.ops(1).range(MISSING.start + 100, 5000);
        readers.push((kind, reading.spawn(&site.targets()[..1])?));
    }
    let mut mapping = None;
    if holds_opens {
        agent.wait_for(MAPPING_REFUSED)?;
        for (kind, reader) in &mut readers {
            if !kind.contains("map") && !kind.contains("madv") {
                wait_until_held(agent, reader.process())?;
            }
        }
        // The next agent takes over the readers, and knows of the wrong guess.
        agent.process().signal(Signal::SIGKILL)?;
        agent.process().wait(TIMEOUT)?;
        *agent = start_agent(site)?;
        let mut next = Vllm::start(&program, &[&model, folder, Path::new("map")])?;
        wait_until_held(agent, &mut next.process)?;
        mapping = Some(next);
    }
    complete();
    agent.wait_for(ALL_COMPLETE)?;
    let mut wrong = Vec::new();
    for (name, vllm) in [("vllm", Some(vllm)), ("a server that maps", mapping)] {
        if let Some(error) = vllm.map(Vllm::wait).transpose()?.flatten() {
            wrong.push(format!("{name}: {error}"));
        }
    }
    for (kind, reader) in readers {
        match reader.wait(TIMEOUT)? {
            Outcome::Correct => {}
            Outcome::Errno(report) if holds_opens && report.ends_with("EAGAIN") => {}
            // Some kernels refuse some kinds of reads of any file.
            Outcome::Errno(report) if report.ends_with("EINVAL") || report.ends_with("EOPNOTSUPP") => {}
            other => wrong.push(format!("{kind}: {other:?}")),
        }
    }
    Ok(wrong)
}

/// Writes the model and the program into this folder.
fn write_files(folder: &Path) -> anyhow::Result<Vec<ModelFile>> {
    fs::write(folder.join("vllm"), VLLM).context("write a program")?;
    let write = |shard: usize| {
        let name = format!("model-{shard:05}-of-00002.safetensors");
        let path: PathBuf = folder.join(&name);
        write_safetensors(&path, shard as u64, TENSORS, 1 << 20)?;
        ModelFile::from_file(&name, path)
    };
    (1..=2).map(write).collect()
}

fn start_agent(site: &TestNode) -> anyhow::Result<Agent> {
    let agent = site.agent().option("--log-level", "debug").spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    Ok(agent)
}

/// Waits until the agent holds a process.
fn wait_until_held(agent: &Agent, process: &mut Process) -> anyhow::Result<()> {
    let pid = u64::try_from(process.pid()?.as_raw())?;
    let is_held = |event: &Event| {
        event.name() == READER_HELD && event.field("pid").and_then(serde_json::Value::as_u64) == Some(pid)
    };
    if let Err(error) = agent.log().wait_for("a held reader", TIMEOUT, is_held) {
        bail!("process {pid} was not held: {error:#}");
    }
    Ok(())
}
