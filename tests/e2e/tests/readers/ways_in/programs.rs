//! Tests of readers under other programs, of many readers, and of virus scanners.

use std::path::Path;
use std::process::Command;

use anyhow::ensure;
use e2e::agent::{ALL_COMPLETE, READER_HELD, TIMEOUT};
use e2e::doctor::{self, DoctorReport};
use e2e::origin::shards;
use e2e::process::Process;
use e2e::python;
use e2e::reader::KINDS;
use e2e::reader_load::ReaderLoad;
use e2e::scratch::FileSystem;
use e2e::test_node::TestNode;
use e2e::user;
use nix::sys::signal::Signal;
use oss_server::Config;

use super::{FILE, STALLED_RATE, StalledLoad};
use crate::{MIB, READER};

const FILE_SYSTEMS: [FileSystem; 2] = [FileSystem::Ext4, FileSystem::Tmpfs];

/// Python program that maps the last page of a file and lets its heap grow, for which glibc uses mremap(2).
const MAP_AND_GROW: &str = "
import mmap, os, sys
file = os.open(sys.argv[1], os.O_RDONLY)
size = os.fstat(file).st_size
page = mmap.mmap(file, size % 4096, mmap.MAP_PRIVATE, mmap.PROT_READ, offset=size // 4096 * 4096)
heap = bytearray()
for _ in range(64):
    heap.extend(bytes(1 << 20))
print(sum(page[:]))
";

/// Python program that reads a file, and exits in its own handler for SIGTERM.
const ENDS_BY_A_HANDLER: &str = "
import os, signal, sys
signal.signal(signal.SIGTERM, lambda *_: os._exit(7))
while True:
    try:
        open(sys.argv[1], 'rb').read()
    except OSError:
        pass
";

/// Runs a reader under a program like su(1), which suspends itself if its child is stopped.
fn check_wrapped_program(words: &[&str]) -> anyhow::Result<()> {
    for file_system in FILE_SYSTEMS {
        let scene = StalledLoad::on(file_system)?;
        let script = scene.site.scratch_dir().join("map_and_grow.py");
        std::fs::write(&script, MAP_AND_GROW)?;
        let line = format!("exec python3 {} {}", script.display(), scene.file()?.path().display());
        let (program, words) = (words[0], &words[1..]);
        let sum: u64 = scene.run(Command::new(program).args(words).arg(line))?.trim().parse()?;
        let mut page = vec![0; usize::try_from(FILE % 4096)?];
        scene.content()?.fill(FILE / 4096 * 4096, &mut page)?;
        ensure!(sum == page.iter().map(|byte| u64::from(*byte)).sum::<u64>(), "the program read wrong bytes");
        scene.complete()?;
    }
    Ok(())
}

#[test]
fn program_under_runuser_reads_correct_bytes() -> anyhow::Result<()> {
    check_wrapped_program(&["runuser", "-u", "nobody", "--", "sh", "-c"])
}

#[test]
fn program_under_su_reads_correct_bytes() -> anyhow::Result<()> {
    check_wrapped_program(&["su", "-s", "/bin/sh", "nobody", "-c"])
}

/// The signal arrives before the bytes that the program waits for.
#[test]
fn a_signal_reaches_a_python_program_that_waits() -> anyhow::Result<()> {
    for file_system in FILE_SYSTEMS {
        let scene = StalledLoad::on(file_system)?;
        let mut reader = python::reader()?;
        let mut reader = Process::spawn(reader.args(["-c", ENDS_BY_A_HANDLER]).arg(scene.file()?.path()))?;
        scene.agent.wait_for(READER_HELD)?;
        reader.signal(Signal::SIGTERM)?;
        let status = reader.wait(TIMEOUT)?;
        ensure!(status.code() == Some(7), "on {}: {status}", file_system.name());
        scene.complete()?;
    }
    Ok(())
}

#[test]
fn sixty_concurrent_readers_see_correct_bytes_slow() -> anyhow::Result<()> {
    for file_system in FILE_SYSTEMS {
        let load = ReaderLoad {
            reader: READER.into(),
            file_system,
            shard_bytes: 8 * MIB + 1234,
            tensors: 4,
            rate: 10_000_000,
            kinds: KINDS.to_vec(),
            readers_per_kind: 60u64.div_ceil(KINDS.len() as u64),
            reads_per_thread: 10,
            seed: 60,
        };
        let ended = load.run(|start| start)?;
        ensure!(ended.outcomes.len() >= 60, "{}", ended.outcomes.len());
        ensure!(ended.incorrect().is_empty(), "on {}: {:#?}", file_system.name(), ended.incorrect());
    }
    Ok(())
}

/// Another program has each open(2) on the disk wait for its answer, the agent's too, one after the other, and reads
/// the model before it answers.
fn check_load_under_scanner(how: &str) -> anyhow::Result<()> {
    for file_system in FILE_SYSTEMS {
        let scene = load_on_own_disk(file_system)?;
        let target = scene.file()?.to_string();
        let mut reader = Command::new(user::SETPRIV[0]);
        reader.args(&user::SETPRIV[1..]).arg(READER);
        reader.args(["--kind=read", "--ops=1", &format!("--range=0+{FILE}"), &target]);
        scene.run(&mut run_under_scanner(&scene, how, &reader)?)?;
        scene.complete()?;
    }
    Ok(())
}

#[test]
fn scanners_do_not_stop_a_load() -> anyhow::Result<()> {
    check_load_under_scanner("by-descriptor")
}

#[test]
fn scanners_that_open_the_model_themselves_do_not_stop_a_load() -> anyhow::Result<()> {
    check_load_under_scanner("by-path")
}

#[test]
fn scanners_that_read_the_whole_model_first_do_not_stop_a_load() -> anyhow::Result<()> {
    check_load_under_scanner("directory")
}

#[test]
fn scanners_are_named_by_the_doctor() -> anyhow::Result<()> {
    let scene = load_on_own_disk(FileSystem::Ext4)?;
    scene.site.origin().server().set_rate(0);
    scene.agent.wait_for(ALL_COMPLETE)?;
    let doctor = doctor::command(&scene.site, &["--json", "--measure=0"])?;
    let report = DoctorReport::from_command(&mut run_under_scanner(&scene, "by-descriptor", &doctor)?)?;
    report.expect_finding(("scanners", "warn", "python"))?;
    scene.complete()
}

/// A stalled load on its own file system, because the scanner delays every open(2) on it.
fn load_on_own_disk(file_system: FileSystem) -> anyhow::Result<StalledLoad> {
    let config = Config { rate: STALLED_RATE, ..Config::default() };
    StalledLoad::at(TestNode::new(file_system, config, shards(3, FILE))?)
}

/// Runs a program while a scanner checks each open(2) on the file system of the model directory.
fn run_under_scanner(scene: &StalledLoad, how: &str, program: &Command) -> anyhow::Result<Command> {
    let mut command = Command::new(python::interpreter()?);
    command.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/readers/ways_in/scanner.py"));
    command.arg(how).arg(scene.file()?.path()).arg(program.get_program()).args(program.get_args());
    command.envs(program.get_envs().filter_map(|(name, value)| Some((name, value?))));
    Ok(command)
}
