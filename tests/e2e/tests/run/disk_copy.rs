//! Tests of the disk's copy of a model in memory, and of later starts.

mod stops;

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use e2e::agent::{Agent, AgentCommand, AgentOutput, Build, TIMEOUT, exit};
use e2e::io_cgroup::IoCgroup;
use e2e::origin::{PREFIX, REPOSITORY, from_store};
use e2e::page_cache::drop_cache;
use e2e::scratch::{run, unmount};
use e2e::{python, user};
use nix::sys::signal::{Signal, kill};
use oss_server::{Dialect, Fault, Object, Operation, Rule};

use super::in_memory::{Frozen, IN_MEMORY};
use super::machine::{Client, Machine, SHARDS, WAY_CHOSEN, on_own_address, wait_for_line};
use crate::MIB;

/// Two such shards are enough for a measurement of the disk.
const MEASURED_BYTES: u64 = 17 * MIB;
const SMALL_BYTES: u64 = 3 * MIB;

/// A machine whose engine is `shards.py`, and the model of its source.
struct Site {
    machine: Machine,
    is_of_hub: bool,
    shard_bytes: u64,
}

impl Site {
    fn new(dialect: Dialect, shard_bytes: u64) -> anyhow::Result<Self> {
        let machine = from_store(dialect, || Machine::new(on_own_address(), Vec::new()))?;
        machine.install(
            "vllm",
            &format!("#!{}\n{}", python::interpreter()?.display(), include_str!("shards.py")),
        )?;
        let site = Self { machine, is_of_hub: dialect == Dialect::HuggingFace, shard_bytes };
        site.publish("v1").map(|()| site)
    }

    fn shard(&self, version: &str, name: &str) -> anyhow::Result<String> {
        Ok(format!("{version}\n{name}{}", "w".repeat(self.shard_bytes.try_into()?)))
    }

    fn publish(&self, version: &str) -> anyhow::Result<()> {
        let prefix = if self.is_of_hub { "" } else { PREFIX };
        for name in SHARDS {
            self.machine.put_object(&format!("{prefix}{name}"), Object::bytes(self.shard(version, name)?));
        }
        self.machine.put(&format!("{prefix}config.json"), &format!(r#"{{"version": "{version}"}}"#));
        Ok(())
    }

    /// `run` as root. With `in_memory`, only an ordinary user gets anonymous files.
    fn as_root(&self) -> AgentCommand {
        let model_dir = self.machine.site.model_dir().display().to_string();
        let start =
            self.machine.run_as_root().arg("--no-warm").env("OSSC_STATE_DIR", "").env_remove("OSSC_INCLUDE");
        start.command(["vllm", "serve", if self.is_of_hub { REPOSITORY } else { &model_dir }])
    }

    fn start(&self) -> AgentCommand {
        self.as_root().wrapped_by(user::SETPRIV).env("OSSC_IN_MEMORY", "true")
    }

    /// A start whose engine has opened its shards, and maps them after [`Self::finish`].
    fn begin(&self, start: AgentCommand) -> anyhow::Result<Agent> {
        fs::remove_file(self.machine.home().join("go")).ok();
        let running = start.env("WAIT_FOR", self.machine.home().join("go")).spawn()?;
        wait_for_line(&running, "opened").map(|()| running)
    }

    fn finish(&self, running: Agent) -> anyhow::Result<AgentOutput> {
        fs::write(self.machine.home().join("go"), "")?;
        let ended = running.wait()?;
        self.machine.wait_until_idle().map(|()| ended)
    }

    fn run(&self, start: &AgentCommand) -> anyhow::Result<AgentOutput> {
        let ended = start.run()?;
        self.machine.wait_until_idle().map(|()| ended)
    }

    /// Checks that the engine has read this version, from a place that begins with `place`.
    fn expect(&self, ended: &AgentOutput, version: &str, place: &str) -> anyhow::Result<()> {
        ended.expect_status(exit::OK)?;
        let lines = Vec::from_iter(ended.output.lines());
        ensure!(lines.len() == 3 && lines[0] == "opened 2", "{}", ended.output);
        for (line, name) in lines[1..].iter().zip(SHARDS) {
            let mut crc = flate2::Crc::new();
            crc.update(self.shard(version, name)?.as_bytes());
            ensure!(
                line.starts_with(&format!("{version} {} {place}", crc.sum())),
                "{line}\n{}",
                ended.log_text()
            );
        }
        Ok(())
    }

    /// The shards that a program without ossc finds.
    fn stored_shards(&self) -> Vec<PathBuf> {
        let model = self.machine.model();
        let commit = fs::read_to_string(model.join("refs/main")).unwrap_or_default();
        let folder =
            if self.is_of_hub { model.join("snapshots").join(commit) } else { self.machine.site.model_dir() };
        SHARDS.iter().map(|name| folder.join(name)).filter(|path| path.exists()).collect()
    }

    fn expect_stored(&self, version: &str) -> anyhow::Result<()> {
        let stored = self.stored_shards();
        ensure!(stored.len() == 2, "the disk has {stored:?}");
        for (path, name) in stored.iter().zip(SHARDS) {
            ensure!(fs::read(path)? == self.shard(version, name)?.as_bytes(), "{name} is not {version}");
        }
        Ok(())
    }

    /// Fails if `hf cache ls` would warn of the model.
    fn expect_clean_cache(&self) -> anyhow::Result<()> {
        let scan =
            "import huggingface_hub as hub; assert not (warnings := hub.scan_cache_dir().warnings), warnings";
        let scanned = self.machine.alone(&[&python::interpreter()?.to_string_lossy(), "-c", scan])?;
        ensure!(scanned.status.success(), "{}", String::from_utf8_lossy(&scanned.stderr));
        Ok(())
    }

    /// Leaves so many bytes of the disk free.
    fn fill_disk(&self, free: u64) -> anyhow::Result<()> {
        let (disk, filler) =
            (self.machine.site.disk().path(), self.machine.site.disk().path().join("filler"));
        fs::remove_file(&filler).ok();
        let space = nix::sys::statvfs::statvfs(disk)?;
        let bytes = space.blocks_available() * space.fragment_size() - free;
        run(Command::new("fallocate").arg("-l").arg(bytes.to_string()).arg(filler))
    }

    /// A first load whose copy takes far longer than its download.
    fn load_onto_slow_disk(&self) -> anyhow::Result<()> {
        let stall = self.machine.site.origin().server().faults().add(Machine::stall("*2-of*"));
        let (began, running) = (Instant::now(), self.begin(self.start())?);
        // The small files need the disk before the load is complete.
        e2e::eventually::eventually(|| {
            let folder = if self.is_of_hub { self.machine.model() } else { self.machine.site.model_dir() };
            let found =
                Command::new("find").arg(folder).args(["-name", "config.json", "-xtype", "f"]).output()?;
            (!found.stdout.is_empty()).then_some(()).context("no configuration")
        })?;
        let frozen = Frozen::new(self.machine.site.disk().path())?;
        stall.remove();
        running.wait_for(IN_MEMORY)?;
        std::thread::sleep(began.elapsed() * 11 / 10 + Duration::from_millis(1100));
        drop(frozen);
        self.expect(&self.finish(running)?, "v1", "")
    }

    fn drop_caches(&self) -> anyhow::Result<()> {
        self.stored_shards().iter().try_for_each(|path| drop_cache(path))
    }

    fn sent(&self) -> u64 {
        self.machine.site.origin().bytes_sent()
    }
}

#[test]
fn the_copy_in_a_pod_leaves_a_reserve_and_can_be_declined() -> anyhow::Result<()> {
    let site = Site::new(Dialect::Oss, SMALL_BYTES)?;
    // The disk has 224 MiB, so its reserve is 36 MiB.
    for (free, setting, words) in [
        (40, "auto", "has no room for a copy that leaves 16 % of the disk free"),
        (100, "off", "gets no copy"),
        (40, "on", "gets a copy"),
        (50, "auto", "gets a copy"),
    ] {
        site.fill_disk(free * MIB)?;
        let in_pod = site.start().env("KUBERNETES_SERVICE_HOST", "127.0.0.1");
        let ended = site.run(&in_pod.env("OSSC_DISK_COPY", setting))?;
        ended.expect_event(WAY_CHOSEN, &[words])?;
        site.expect(&ended, "v1", "")?;
        let stored = site.stored_shards();
        ensure!(stored.len() == if words == "gets a copy" { 2 } else { 0 }, "{setting}: {stored:?}");
        stored.iter().try_for_each(fs::remove_file)?;
    }
    Ok(())
}

#[test]
fn a_nearly_full_disk_outside_of_a_pod_gets_a_copy_for_an_offline_start() -> anyhow::Result<()> {
    for dialect in [Dialect::Oss, Dialect::HuggingFace] {
        let site = Site::new(dialect, SMALL_BYTES)?;
        // That is less than a pod's reserve, and enough for five copies.
        site.fill_disk(32 * MIB)?;

        let ended = site.run(&site.start())?;
        ended.expect_event(WAY_CHOSEN, &["into memory", "gets a copy"])?;
        site.expect_stored("v1")?;

        site.machine.site.origin().server().set_refusing(true)?;
        site.expect(&site.run(&site.start().arg("--offline"))?, "v1", "disk")?;
    }
    Ok(())
}

#[test]
fn the_writable_layer_of_a_pod_gets_no_copy() -> anyhow::Result<()> {
    let site = Site::new(Dialect::Oss, SMALL_BYTES)?;
    let (in_pod, model_dir) =
        (site.start().env("KUBERNETES_SERVICE_HOST", "10.0.0.1"), site.machine.site.model_dir());
    let mount = format!(
        "mkdir lower upper work; chown {} upper; mount -t overlay -o lowerdir=lower,upperdir=upper,workdir=work root $0",
        user::ID
    );
    run(Command::new("sh")
        .args(["-ec", &mount])
        .arg(&model_dir)
        .current_dir(site.machine.site.disk().path()))?;
    let ended = site.run(&in_pod)?;
    ended.expect_event(WAY_CHOSEN, &["writable layer"])?;
    site.expect(&ended, "v1", "memory")?;
    ensure!(site.stored_shards().is_empty(), "the layer has a copy");
    // A container outside of Kubernetes, and the volume of a pod.
    site.run(&site.start())?;
    site.expect_stored("v1")?;
    unmount(&model_dir)?;
    site.run(&in_pod)?;
    site.expect_stored("v1")
}

fn later_starts(dialect: Dialect) -> anyhow::Result<()> {
    let site = Site::new(dialect, MEASURED_BYTES)?;
    site.load_onto_slow_disk()?;
    let (server, loaded) = (site.machine.site.origin().server(), site.sent());
    // A warm copy.
    site.expect_stored("v1")?;
    site.expect(&site.run(&site.start())?, "v1", "disk")?;
    site.drop_caches()?;
    let offline = site.start().arg("--offline");
    site.expect(&site.run(&offline)?, "v1", "disk")?;
    ensure!(site.sent() < loaded + MIB, "a warm or offline start has fetched weights");

    site.drop_caches()?;
    // Once the copy is in the page cache, a program gets that. At this rate, the engine opens its shards long before.
    let slow = IoCgroup::with_read_limit(site.machine.site.disk().path(), MIB / 4)?;
    let wrappers = slow.wrapper().into_iter().chain(user::SETPRIV.map(str::to_owned));
    let running = site.begin(site.as_root().wrapped_by(wrappers).env("OSSC_IN_MEMORY", "true"));
    slow.set_read_limit(4 * MIB)?;
    let ended = site.finish(running?)?;
    ended.expect_event(WAY_CHOSEN, &["into memory", "downloaded again", "--on-disk"])?;
    site.expect(&ended, "v1", "memory")?;
    ensure!(site.sent() > loaded + MIB, "the store has not helped");

    // The store also takes over the blocks that the disk is reading, so memory is whole before any of them arrives.
    site.drop_caches()?;
    let stall = server.faults().add(Machine::stall("*.safetensors"));
    let wrappers = slow.wrapper().into_iter().chain(user::SETPRIV.map(str::to_owned));
    let running = site.begin(site.as_root().wrapped_by(wrappers).env("OSSC_IN_MEMORY", "true"))?;
    slow.set_read_limit(4 << 10)?;
    stall.remove();
    let is_filled = running.wait_for(IN_MEMORY);
    slow.set_read_limit(1 << 30)?;
    is_filled?;
    site.expect(&site.finish(running)?, "v1", "")?;

    // The store lists the model, and then sends nothing or refuses.
    let refusal = Fault::Error { status: 403, code: "AccessDenied".to_owned() };
    for rule in
        [Machine::stall("*.safetensors"), Rule::new(refusal).operation(Operation::Get).key("*.safetensors")]
    {
        site.drop_caches()?;
        let fault = server.faults().add(rule);
        site.expect(&site.run(&site.start())?, "v1", "")?;
        fault.remove();
    }
    site.expect_stored("v1")
}

#[test]
fn a_cold_copy_on_a_slow_disk_is_no_reason_to_wait_slow() -> anyhow::Result<()> {
    later_starts(Dialect::Oss)
}

#[test]
fn a_cold_cache_of_a_hub_on_a_slow_disk_is_no_reason_to_wait_slow() -> anyhow::Result<()> {
    later_starts(Dialect::HuggingFace)
}

#[test]
fn a_start_that_downloads_a_cold_copy_again_names_the_ways_to_prevent_that_slow() -> anyhow::Result<()> {
    let site = Site::new(Dialect::Oss, MEASURED_BYTES)?;
    site.load_onto_slow_disk()?;
    let record = site.machine.site.model_dir().join(".ossc/slow-disk");
    let expect_no_download = |start: AgentCommand| {
        site.drop_caches()?;
        let before = site.sent();
        site.expect(&site.run(&start)?, "v1", "disk")?;
        ensure!(site.sent() < before + MIB, "weights were fetched again");
        Ok(())
    };

    // The first start has a whole copy, and the second one a part.
    for lacks_shard in [false, true] {
        site.drop_caches()?;
        if lacks_shard {
            fs::remove_file(&site.stored_shards()[0])?;
        }

        let ended = site.run(&site.start())?;
        site.expect(&ended, "v1", "")?;
        ended.expect_event(WAY_CHOSEN, &["downloaded again", "--on-disk", &record.to_string_lossy()])?;
    }

    expect_no_download(site.start().arg("--on-disk"))?;
    fs::remove_file(&record)?;
    expect_no_download(site.start())
}

#[test]
fn a_cold_copy_stays_a_plain_directory_and_is_repaired_slow() -> anyhow::Result<()> {
    let site = Site::new(Dialect::Oss, MEASURED_BYTES)?;
    site.load_onto_slow_disk()?;
    site.drop_caches()?;
    let slow = IoCgroup::with_read_limit(site.machine.site.disk().path(), 4 * MIB)?;
    let wrappers = slow.wrapper().into_iter().chain(user::SETPRIV.map(str::to_owned));
    let script = r#"cp "$MODEL_DIR"/*1-of* ~/copy; echo copied; exec sleep 600"#;
    let start = site.as_root().wrapped_by(wrappers).env("OSSC_IN_MEMORY", "true").arg("--ld-preload=on");
    let mut running = start.command(["sh", "-ec", script]).spawn()?;
    running.wait_for(IN_MEMORY)?;
    site.expect_stored("v1")?;
    wait_for_line(&running, "copied")?;
    site.machine.kill_all(&mut running)?;
    site.expect_stored("v1")?;
    ensure!(
        fs::read(site.machine.home().join("copy"))? == fs::read(&site.stored_shards()[0])?,
        "cp has failed"
    );

    // Each block of a shard rots on the disk.
    let shard = fs::File::options().write(true).open(&site.stored_shards()[0])?;
    let modified = shard.metadata()?.modified()?;
    (0..MEASURED_BYTES).step_by(128 << 10).try_for_each(|at| shard.write_all_at(b"?", at))?;
    shard.set_modified(modified)?;
    site.drop_caches()?;
    let stall = site.machine.site.origin().server().faults().add(Machine::stall("*1-of*"));
    let running = site.begin(site.start())?;
    running.wait_for("disk_copy_damaged")?;
    stall.remove();
    site.expect(&site.finish(running)?, "v1", "")?;
    site.expect_stored("v1")
}

#[test]
fn a_cold_copy_on_a_disk_that_was_not_slow_causes_no_download() -> anyhow::Result<()> {
    let site = Site::new(Dialect::Oss, SMALL_BYTES)?;
    site.run(&site.start())?;
    site.drop_caches()?;
    let before = site.sent();
    site.expect(&site.run(&site.start())?, "v1", "disk")?;
    ensure!(site.sent() < before + MIB, "weights were fetched again");
    Ok(())
}

#[test]
fn an_update_starts_at_once_and_the_old_version_returns_if_it_stops() -> anyhow::Result<()> {
    let site = Site::new(Dialect::Oss, SMALL_BYTES)?;
    site.run(&site.start())?;
    site.publish("v2")?;
    let server = site.machine.site.origin().server();
    let stall = server.faults().add(Machine::stall("*1-of*"));
    site.begin(site.start())?.terminate()?;
    site.machine.wait_until_idle()?;
    site.expect_stored("v1")?;
    // After a kill, the next start shows the old version, which is all that an outage leaves.
    site.machine.kill_all(&mut site.begin(site.start())?)?;
    ensure!(site.stored_shards().is_empty(), "a shard of the old version is among the new files");
    server.set_refusing(true)?;
    site.expect(&site.run(&site.start())?, "v1", "disk")?;
    server.set_refusing(false)?;
    // The new version has room only in the place of the old one.
    site.fill_disk(4 * MIB)?;
    let running = site.begin(site.start().arg("--disk-copy=on"))?;
    stall.remove();
    site.expect(&site.finish(running)?, "v2", "")?;
    site.expect_stored("v2")
}

#[test]
fn an_update_in_memory_is_refused_while_a_program_runs_on_the_old_files() -> anyhow::Result<()> {
    for has_ossc in [true, false] {
        let site = Site::new(Dialect::Oss, SMALL_BYTES)?;
        site.run(&site.start())?;

        // The server of `run` has no file open yet, and the other one has no `run`.
        let mut server = None;
        let mut open_shard = None;
        if has_ossc {
            let idle = site.machine.run().arg("--no-warm").command(["sh", "-c", "echo idle; exec sleep 600"]);
            wait_for_line(server.insert(idle.env_remove("OSSC_INCLUDE").spawn()?), "idle")?;
        } else {
            open_shard = Some(fs::File::open(site.machine.site.model_dir().join(SHARDS[0]))?);
        }

        site.publish("v2")?;
        site.start().run()?.expect_status(exit::LOCAL)?;
        site.expect_stored("v1")?;
        drop((server, open_shard));
    }
    Ok(())
}

#[test]
fn an_update_that_fits_in_place_of_the_old_version_takes_no_memory() -> anyhow::Result<()> {
    let site = Site::new(Dialect::Oss, SMALL_BYTES)?;
    let start = site.as_root().wrapped_by(user::SETPRIV);
    site.run(&start)?;
    site.publish("v2")?;
    site.fill_disk(4 * MIB)?;
    site.expect(&site.run(&start)?, "v2", "disk")
}

#[test]
fn a_program_gets_no_old_shard_after_its_update_has_failed() -> anyhow::Result<()> {
    let site = Site::new(Dialect::Oss, SMALL_BYTES)?;
    site.run(&site.start())?;
    site.publish("v2")?;
    let _stall = site.machine.site.origin().server().faults().add(Machine::stall("*2-of*"));
    let running = site.begin(site.start())?;
    site.machine.processes("loader")?.into_iter().try_for_each(|pid| kill(pid, Signal::SIGTERM))?;
    running.wait_for("earlier_version_hidden")?;
    ensure!(site.stored_shards().is_empty(), "the old version is back under a running program");
    ensure!(site.finish(running)?.expect_status(exit::OK).is_err(), "the program has a model");
    site.expect(&site.run(&site.start().arg("--offline"))?, "v1", "disk")
}

#[test]
fn the_old_version_returns_when_the_program_of_a_failed_update_has_ended_slow() -> anyhow::Result<()> {
    for dialect in [Dialect::Oss, Dialect::HuggingFace] {
        let site = Site::new(dialect, SMALL_BYTES)?;
        site.run(&site.start())?;
        site.publish("v2")?;
        let faults = site.machine.site.origin().server().faults();
        let stall = faults.add(Machine::stall("*1-of*"));
        // The load must outlast the start of the program, also on a busy machine.
        let running = site.begin(site.start().arg("--reader-timeout=10"))?;
        running.log().wait_for("the error", TIMEOUT, |line| line.str_field("level") == "ERROR")?;
        ensure!(site.finish(running)?.expect_status(exit::OK).is_err(), "the program has a model");
        site.expect_stored("v1")?;
        stall.remove();
        // An update without a copy leaves the old version, too.
        site.expect(&site.run(&site.start().arg("--disk-copy=off"))?, "v2", "memory")?;
        site.expect_stored("v1")?;
        if site.is_of_hub {
            site.expect_clean_cache()?;
        }
    }
    Ok(())
}

#[test]
fn a_refusal_after_an_outage_ends_an_update_without_a_waiting_reader() -> anyhow::Result<()> {
    // For a hub, a refusal by its storage is an outage, too, and only the reader timeout ends the load.
    let site = Site::new(Dialect::Oss, SMALL_BYTES)?;
    site.run(&site.start())?;
    site.publish("v2")?;
    let fail = |status, code: &str| {
        let rule = Rule::new(Fault::Error { status, code: code.to_owned() });
        site.machine.site.origin().server().faults().add(rule.operation(Operation::Get).key("*1-of*"))
    };
    let outage = fail(503, "ServiceUnavailable");
    let running = site.begin(site.start())?;
    ensure!(outage.wait(1, TIMEOUT), "no request has failed");
    let _refusal = fail(403, "AccessDenied");
    outage.remove();
    running.wait_for("agent_failed")?;
    ensure!(site.finish(running)?.expect_status(exit::OK).is_err(), "the program has a model");
    site.expect_stored("v1")
}

#[test]
fn an_update_of_a_hub_model_goes_into_memory_if_the_cache_is_full() -> anyhow::Result<()> {
    let site = Site::new(Dialect::HuggingFace, SMALL_BYTES)?;
    let start = site.as_root().wrapped_by(user::SETPRIV);
    site.run(&start)?;
    site.publish("v2")?;
    site.fill_disk(4 * MIB)?;
    site.expect(&site.run(&start)?, "v2", "memory")
}

#[test]
fn each_client_of_a_hub_reads_from_memory_and_finds_the_copy_afterwards_slow() -> anyhow::Result<()> {
    for client in [Client::Oldest, Client::OldWithXet, Client::NewestWithXet] {
        let mut site = Site::new(Dialect::HuggingFace, SMALL_BYTES)?;
        site.machine = site.machine.with_client(client);
        site.expect(&site.run(&site.start().arg("--disk-copy=off"))?, "v1", "memory")?;
        site.expect_clean_cache()?;
        site.expect(&site.run(&site.start())?, "v1", "")?;
        ensure!(site.machine.sent_weights(&[false]).is_empty(), "{client:?} has fetched weights itself");
        site.expect_stored("v1")?;
        let alone = site.machine.alone(&["HF_HUB_OFFLINE=1", "vllm", "serve", REPOSITORY])?;
        ensure!(alone.status.success(), "{client:?}: {}", String::from_utf8_lossy(&alone.stderr));
    }
    Ok(())
}

#[test]
fn replicas_share_the_memory_of_a_hub_model() -> anyhow::Result<()> {
    let site = Site::new(Dialect::HuggingFace, SMALL_BYTES)?;
    site.fill_disk(4 * MIB)?;
    let first = site.begin(site.start())?;
    first.wait_for(IN_MEMORY)?;
    let loaded = site.sent();
    site.expect(&site.start().run()?, "v1", "memory")?;
    ensure!(site.sent() < loaded + MIB, "the second replica has fetched weights");
    site.expect(&site.finish(first)?, "v1", "memory")
}

#[test]
fn an_open_shard_of_a_hub_gives_an_error_and_no_zeros_after_its_load_has_ended() -> anyhow::Result<()> {
    let site = Site::new(Dialect::HuggingFace, SMALL_BYTES)?;
    let _stall = site.machine.site.origin().server().faults().add(Machine::stall("*.safetensors"));
    let running = site.begin(site.start().arg("--log-level=info"))?;
    let mut cancel = Command::new(Build::UnderTest.binary()?);
    run(cancel.arg("cancel").arg("--model-dir").arg(site.machine.model().join("ossc")))?;
    running.wait_for("download_interrupted")?;
    let ended = site.finish(running)?;
    ensure!(
        ended.output.trim() == "opened 2" && ended.log_text().contains("Errno 5"),
        "{}",
        ended.log_text()
    );
    Ok(())
}

#[test]
fn a_hub_model_on_the_disk_gets_no_library() -> anyhow::Result<()> {
    let site = Site::new(Dialect::HuggingFace, SMALL_BYTES)?;
    site.machine.install("vllm", "#!/bin/sh\necho \"library: $LD_PRELOAD\"")?;
    let ended = site.run(&site.as_root().wrapped_by(user::SETPRIV))?;
    ensure!(ended.output.trim() == "library:", "{}", ended.output);
    Ok(())
}
