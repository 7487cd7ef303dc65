//! Tests of models that go into memory without privileges, and from there to the disk.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{Agent, AgentCommand, Build, TIMEOUT, exit};
use e2e::eventually::eventually;
use e2e::origin::{PREFIX, shards};
use e2e::process::kill_together;
use e2e::python;
use e2e::reader::{KINDS, PROCESS_KINDS};
use e2e::scratch::{FileSystem, run, unmount};
use e2e::user;
use nix::sys::signal::Signal;
use oss_server::{Config, Object};

use super::machine::{Machine, WAY_CHOSEN, expect_way, wait_for_line};
use super::preload::{wait_for_readers, with_library};
use crate::kernel::features::Kernel;
use crate::{MIB, READER};

/// Has huge pages and a rest.
pub(super) const SHARD_BYTES: u64 = 5 * MIB + 1;
pub(super) const IN_MEMORY: &str = "memory_load_completed";

/// The user may write into the state directory, which is not on the disk of the model.
pub(super) fn machine() -> anyhow::Result<Machine> {
    let machine = Machine::new(Config::default(), shards(2, SHARD_BYTES))?;
    run(Command::new("chmod").arg("a+rwx").arg(machine.site.state_dir()))?;
    Ok(machine)
}

/// Leaves room for the placeholders, but not for a shard.
pub(super) fn fill_disk(machine: &Machine) -> anyhow::Result<()> {
    let disk = machine.site.disk().path();
    let space = nix::sys::statvfs::statvfs(disk)?;
    let bytes = space.blocks_available() * space.fragment_size() - 4 * MIB;
    run(Command::new("fallocate").arg("-l").arg(bytes.to_string()).arg(disk.join("filler")))
}

/// The command that checks bytes of the model.
pub(super) fn reader(machine: &Machine, kind: &str) -> String {
    let targets: Vec<_> = machine.site.targets().iter().map(ToString::to_string).collect();
    format!(
        "{READER} --kind {kind} --ops 20 --scratch {} {} >/dev/null",
        machine.site.state_dir().display(),
        targets.join(" ")
    )
}

/// A program that reads the model when its file `NAME` exists in the home directory, then prints `read`, and ends with `NAME.end`.
fn replica(machine: &Machine, start: AgentCommand, name: &str) -> anyhow::Result<Agent> {
    let wait = |file: &str| format!("until test -e ~/{file}; do sleep 0.02; done");
    let script =
        format!("{}; {}; echo read; {}", wait(name), reader(machine, "read"), wait(&format!("{name}.end")));
    start.command(["sh", "-ec", &script]).spawn()
}

fn touch(machine: &Machine, name: &str) -> anyhow::Result<()> {
    Ok(fs::write(machine.home().join(name), "")?)
}

fn status(machine: &Machine) -> anyhow::Result<String> {
    let mut status = Command::new(Build::UnderTest.binary()?);
    Ok(String::from_utf8(
        status
            .arg("status")
            .arg("--model-dir")
            .arg(machine.site.model_dir())
            .current_dir("/")
            .output()?
            .stdout,
    )?)
}

/// A file system that takes no write.
pub(super) struct Frozen<'a>(&'a Path);

impl<'a> Frozen<'a> {
    pub(super) fn new(disk: &'a Path) -> anyhow::Result<Self> {
        run(Command::new("fsfreeze").arg("--freeze").arg(disk)).map(|()| Self(disk))
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        run(Command::new("fsfreeze").arg("--unfreeze").arg(self.0)).ok();
    }
}

#[test]
fn the_disk_delays_no_program_and_gets_its_copy_afterwards() -> anyhow::Result<()> {
    let machine = machine()?;
    let (server, disk) = (machine.site.origin().server(), machine.site.disk().path());
    let stall = server.faults().add(Machine::stall("*.bin"));
    let start = with_library(&machine).arg("--in-memory");
    let script = reader(&machine, "mmap-shared");
    let mut running = start.clone().command(["sh", "-c", &script]).spawn()?;
    let line = running.wait_for(WAY_CHOSEN)?;
    ensure!(line.line().contains("into memory") && line.line().contains("gets a copy"), "{}", line.line());
    wait_for_readers(&running, 1)?;
    let frozen = Frozen::new(disk)?;
    stall.remove();
    ensure!(running.process().wait(TIMEOUT)?.success(), "the program has failed");
    ensure!(machine.site.targets().iter().all(|target| target.path().is_symlink()), "a file is on the disk");
    drop(frozen);
    machine.wait_until_idle()?;
    machine.site.verify_files()?;
    ensure!(!machine.site.model_dir().join(".ossc/readers").exists(), "the socket is left");
    server.set_refusing(true)?;
    start.arg("--offline").command(["sh", "-c", &script]).run()?.expect_status(exit::OK)
}

#[test]
fn a_file_that_exceeds_the_limit_on_the_address_space_goes_into_memory_slow() -> anyhow::Result<()> {
    let limit = 600 * MIB;
    let machine = Machine::new(Config::default(), shards(1, limit + 1))?;
    let prlimit = ["prlimit", &format!("--as={limit}")];

    let start = with_library(&machine).wrapped_by([&prlimit[..], &user::SETPRIV].concat());
    // Otherwise the address space that glibc reserves would depend on the number of processors.
    let start = start.env("MALLOC_ARENA_MAX", "1").option("--threads", "2");
    let start = start.arg("--in-memory").option("--disk-copy", "off");
    let ended = start.command(["sh", "-c", r#"cat "$MODEL_DIR"/*.bin | wc -c"#]).run()?;

    ended.expect_event(WAY_CHOSEN, &["into memory"])?;
    ensure!(ended.output.trim() == (limit + 1).to_string(), "{}", ended.log_text());
    Ok(())
}

#[test]
fn readers_of_every_kind_and_tools_get_a_model_that_the_disk_has_no_room_for_slow() -> anyhow::Result<()> {
    let machine = machine()?;
    fill_disk(&machine)?;
    let mut refused = Kernel::running()?.refused_kinds(FileSystem::Tmpfs);
    // EXDEV, as between any two file systems.
    refused.push("copy-file-range");
    let kinds = KINDS.iter().chain(&PROCESS_KINDS).filter(|kind| !refused.contains(kind));
    let readers: Vec<_> = kinds.map(|kind| format!("{} || echo {kind}", reader(&machine, kind))).collect();
    let copy = machine.site.state_dir().join("copy");
    let script = format!(
        r#"{}
        cd "$MODEL_DIR"; ls | wc -l; stat -c '%F %s' *1-of*; cp -r . {}; ln *1-of* ~/hard 2>&1 | grep -c cross-device
        ln -s "$PWD"/*1-of* ~/link; env -u LD_PRELOAD cat ~/link 2>/dev/null || echo error
        $PYTHON -c 'import ctypes, os, sys
real = ctypes.CDLL(None).realpath; real.restype = ctypes.c_char_p
print(real(sys.argv[1].encode(), None).decode() == os.readlink(sys.argv[1]))' ~/link"#,
        readers.join("\n"),
        copy.display()
    );
    let start = with_library(&machine)
        .envs([python::VARIABLE, "PYTHON"].map(|name| (name, python::interpreter().unwrap_or_default())));
    let ended = start.command(["sh", "-ec", &script]).run()?;
    ended.expect_event(WAY_CHOSEN, &["into memory", "no room for a copy"])?;
    let expected = format!("2\nregular file {SHARD_BYTES}\n1\nerror\nTrue");
    ensure!(ended.output.trim() == expected, "{}\n{}", ended.output, ended.log_text());
    machine.site.origin().targets(&copy).iter().try_for_each(|target| target.verify_file(SHARD_BYTES))?;
    machine.wait_until_idle()
}

#[test]
fn a_model_that_has_run_from_memory_gives_way_to_any_other() -> anyhow::Result<()> {
    for is_root in [false, true] {
        let machine = machine()?;
        fill_disk(&machine)?;
        let start =
            if is_root { machine.run_as_root().arg("--ld-preload=on") } else { with_library(&machine) };
        let server = machine.site.origin().server();
        // The second version has an edited file before it, and the third one is another model.
        for (folder, version, small, edit) in [
            ("a", "v1", "old.txt", "chmod u+w config.json; echo edited >>config.json"),
            ("a", "v2", "old.txt", ""),
            ("b", "v3", "new.txt", ""),
        ] {
            let weights = format!("{version}\n{}", "w".repeat(SHARD_BYTES.try_into()?));
            server.put(&format!("{folder}/{folder}.bin"), Object::bytes(weights));
            for name in ["config.json", small] {
                server.put(&format!("{folder}/{name}"), Object::bytes(format!("{version}\n")));
            }
            let script =
                format!(r#"cd "$MODEL_DIR"; echo *.bin *.txt; head -qn 1 *.bin *.json *.txt; {edit}"#);
            let url = machine.site.origin().path().replace(PREFIX, &format!("{folder}/"));
            let ended = start.clone().option("--from", url).command(["sh", "-ec", &script]).run()?;
            ended.expect_event(WAY_CHOSEN, &["into memory"])?;
            let expected = format!("{folder}.bin {small}\n{version}\n{version}\n{version}");
            ensure!(ended.output.trim() == expected, "{}\n{}", ended.output, ended.log_text());
            machine.wait_until_idle()?;
        }
        let names = fs::read_dir(machine.site.model_dir())?.flatten().map(|entry| entry.file_name());
        let edited = names.filter(|name| name.to_string_lossy().starts_with("config.json.edited-"));
        ensure!(edited.count() == 1, "the edit is lost");
    }
    Ok(())
}

#[test]
fn replicas_share_the_memory_until_the_last_one_has_ended() -> anyhow::Result<()> {
    let machine = machine()?;
    fill_disk(&machine)?;
    let mut first = replica(&machine, with_library(&machine), "first")?;
    first.wait_for(IN_MEMORY)?;
    let downloader = machine.processes("loader")?;
    let second = replica(&machine, with_library(&machine), "second")?;
    expect_way(&second, "present")?;
    first.process().signal(Signal::SIGKILL)?;
    first.process().wait(TIMEOUT)?;
    let third = replica(&machine, with_library(&machine), "third")?;
    touch(&machine, "second")?;
    wait_for_line(&second, "read")?;
    let origin = machine.site.origin();
    ensure!(origin.bytes_sent() == origin.size(), "{} bytes were sent", origin.bytes_sent());
    let status = status(&machine)?;
    ensure!(status.contains("2 only in memory"), "{status}");
    // The end of the first container takes the memory along, so a standby fetches it again.
    expect_way(&third, "present")?;
    kill_together(&downloader)?;
    ["third", "second.end", "third.end"].iter().try_for_each(|name| touch(&machine, name))?;
    [second, third].into_iter().try_for_each(|running| running.wait()?.expect_status(exit::OK))?;
    machine.wait_until_idle()
}

#[test]
fn an_unused_file_expires_and_is_fetched_again() -> anyhow::Result<()> {
    let machine = machine()?;
    fill_disk(&machine)?;
    let script = format!(
        r#"exec 3<"$(echo "$MODEL_DIR"/*1-of*)"; until test -e ~/go; do sleep 0.02; done; {}"#,
        reader(&machine, "read")
    );
    let running = with_library(&machine).arg("--expire-time=1").command(["sh", "-ec", &script]).spawn()?;
    running.log().wait_for("an eviction", TIMEOUT, |line| {
        line.name() == "file_evicted" && line.str_field("file").contains("2-of")
    })?;
    let before = machine.site.origin().bytes_sent();
    touch(&machine, "go")?;
    running.wait()?.expect_status(exit::OK)?;
    let again = machine.site.origin().bytes_sent() - before;
    ensure!(again == SHARD_BYTES, "{again} bytes were fetched again");
    machine.wait_until_idle()
}

#[test]
fn a_disk_that_fills_up_leaves_the_model_in_memory_and_a_later_start_takes_its_blocks() -> anyhow::Result<()>
{
    let machine = machine()?;
    let faults = machine.site.origin().server().faults();
    let stall = faults.add(Machine::stall("*.bin"));
    let start = with_library(&machine).arg("--block-size=1M");
    let running = replica(&machine, start.clone().arg("--in-memory"), "go")?;
    expect_way(&running, "preload")?;
    fill_disk(&machine)?;
    stall.remove();
    running.wait_for("disk_copy_failed")?;
    ["go", "go.end"].iter().try_for_each(|name| touch(&machine, name))?;
    running.wait()?.expect_status(exit::OK)?;
    machine.wait_until_idle()?;
    fs::remove_file(machine.site.disk().path().join("filler"))?;
    // A load to the disk gets all blocks but the last ones, which are the only ones that the store sends afterwards.
    let stall = faults.add(Machine::stall("*.bin").at(5 * MIB));
    let running = start.clone().command(["sleep", "600"]).spawn()?;
    eventually(|| {
        let status = status(&machine)?;
        status.contains("loading: 10").then_some(()).context(status)
    })?;
    running.terminate()?;
    machine.wait_until_idle()?;
    stall.remove();
    (0..5).for_each(|block| _ = faults.add(Machine::stall("*.bin").at(block * MIB)));
    start
        .arg("--in-memory")
        .command(["sh", "-c", &reader(&machine, "read")])
        .run()?
        .expect_status(exit::OK)?;
    machine.wait_until_idle()?;
    machine.site.verify_files()
}

#[test]
fn a_directory_with_just_enough_room_gets_the_model() -> anyhow::Result<()> {
    let machine = machine()?;
    let folder = machine.site.model_dir();
    run(Command::new("mount")
        .args(["-t", "tmpfs", "-o", "size=12m,uid=65534,mode=755", "tmpfs"])
        .arg(&folder))?;
    let ended = with_library(&machine).command(["sh", "-c", &reader(&machine, "read")]).run()?;
    machine.wait_until_idle()?;
    ended.expect_event(WAY_CHOSEN, &[&format!("into {}", folder.display())])?;
    machine.site.verify_files()?;
    unmount(&folder)
}
