//! Tests of stops, kills and edits while a model is in memory.

use std::fs;
use std::os::unix::fs::{MetadataExt, lchown, symlink};
use std::path::Path;

use anyhow::{Context, ensure};
use e2e::agent::{AgentCommand, TIMEOUT, exit};
use e2e::events::named;
use e2e::eventually::eventually;
use e2e::memory_cgroup::MemoryCgroup;
use e2e::origin::REPOSITORY;
use e2e::process::kill_together;
use e2e::{gpu, python, user};
use nix::sys::signal::{Signal, kill};
use oss_server::{Dialect, Fault, Object, Operation, Rule};

use super::{SMALL_BYTES, Site};
use crate::MIB;
use crate::run::in_memory::IN_MEMORY;
use crate::run::llama;
use crate::run::machine::{Client, Machine, SHARDS, WAY_CHOSEN, wait_for_line};

const MEMORY_AVOIDED: &str = "memory_avoided";
const INTO_MEMORY: &str = "into memory";

impl Site {
    /// A start for which ossc itself chooses memory, because the kernel seems to allow almost no dirty pages.
    fn start_on_slow_disk(&self) -> anyhow::Result<AgentCommand> {
        self.start_on_slow_disk_behind(&user::SETPRIV)
    }

    /// The same as root, behind further wrappers.
    fn start_on_slow_disk_behind(&self, wrappers: &[&str]) -> anyhow::Result<AgentCommand> {
        let limit = self.machine.site.scratch_dir().join("dirty_bytes");
        fs::write(&limit, "8192")?;

        // /proc/vmstat counts the OOM kills of other tests too, and a start after a killed load would blame the model.
        let script = format!(
            r#"mount --bind {} /proc/sys/vm/dirty_bytes && mount --bind /dev/null /proc/vmstat && exec "$0" "$@""#,
            limit.display()
        );
        let wrappers =
            ["unshare", "--mount", "sh", "-c", &script].into_iter().chain(wrappers.iter().copied());
        Ok(self.as_root().wrapped_by(wrappers))
    }

    /// A start in memory of a shell script, which runs in the model directory.
    fn script(&self, script: &str) -> AgentCommand {
        let script = format!(r#"cd "$MODEL_DIR"; {script}"#);
        self.start().arg("--ld-preload=on").command(["sh", "-ec", &script])
    }

    /// Kills all processes of a start while the store withholds the first shard.
    fn kill_during_load(&self, start: AgentCommand) -> anyhow::Result<()> {
        let stall = self.machine.site.origin().server().faults().add(Machine::stall("*1-of*"));
        let mut running = self.begin(start)?;
        let way = running.wait_for(WAY_CHOSEN)?;
        ensure!(way.line().contains(INTO_MEMORY), "{}", way.line());

        self.machine.kill_all(&mut running)?;
        stall.remove();
        Ok(())
    }
}

/// The bytes that the files in this folder occupy.
fn allocated_bytes(folder: &Path) -> anyhow::Result<u64> {
    let files = fs::read_dir(folder)?.flatten().filter_map(|entry| entry.metadata().ok());
    Ok(files.map(|file| file.blocks() * 512).sum())
}

/// Waits until the hidden files of a load into memory hold this many bytes.
fn wait_for_saved_bytes(model_dir: &Path, bytes: u64) -> anyhow::Result<()> {
    eventually(|| {
        let saved = allocated_bytes(&model_dir.join(".ossc/incoming"))?;
        ensure!(saved >= bytes, "only {saved} bytes are on the disk");
        Ok(())
    })
}

/// Waits until the journal of a hidden file records this many blocks, each with an entry of 24 bytes.
fn wait_for_recorded_blocks(model_dir: &Path, blocks: u64) -> anyhow::Result<()> {
    eventually(|| {
        let paths = fs::read_dir(model_dir.join(".ossc/ready"))?.flatten().map(|entry| entry.path());
        let journals = paths.filter(|path| path.extension().is_some_and(|it| it == "journal"));
        let bytes: u64 = journals.flat_map(fs::metadata).map(|journal| journal.len()).sum();
        ensure!(bytes >= blocks * 24, "the journals have only {bytes} bytes");
        Ok(())
    })
}

#[test]
fn each_client_of_a_hub_works_alone_after_a_model_in_memory_was_killed_slow() -> anyhow::Result<()> {
    for client in [Client::Oldest, Client::Newest] {
        let mut site = Site::new(Dialect::HuggingFace, SMALL_BYTES)?;
        site.machine = site.machine.with_client(client);
        site.kill_during_load(site.start())?;

        let blobs = fs::read_dir(site.machine.model().join("blobs"))?.flatten();
        let errors: Vec<_> =
            blobs.filter_map(|blob| blob.path().metadata().err()).map(|it| it.kind()).collect();
        ensure!(errors == [std::io::ErrorKind::NotFound; 2], "{errors:?}");

        let alone = site.machine.alone(&["vllm", "serve", REPOSITORY])?;
        ensure!(alone.status.success(), "{client:?}: {}", String::from_utf8_lossy(&alone.stderr));
        site.expect_stored("v1")?;
        site.expect(&site.run(&site.start())?, "v1", "disk")?;
    }
    Ok(())
}

#[test]
fn the_earlier_commit_serves_in_an_outage_after_an_update_in_memory_was_killed_slow() -> anyhow::Result<()> {
    let machine = Machine::with_weights(&[])?;
    let server = machine.site.origin().server();
    let publish = |version: &str| {
        machine.put_object("tiny.gguf", Object::bytes(format!("{version}\n{}", "w".repeat(2 << 20))));
    };
    // Like llama.cpp, it moves the branch if it reaches the hub, and reads the snapshot that the branch names.
    let engine = r#"#!/bin/sh -e
cd "$FOLDER"
[ -z "$ONLINE" ] || { cat .ossc-commit >refs/main; echo moved; exec sleep 600; }
head -n 1 "snapshots/$(cat refs/main)/tiny.gguf"
"#;
    machine.install("llama-server", engine)?;
    let start = machine.run().env("FOLDER", machine.model()).arg("--in-memory");
    let start = start.command(["llama-server", "-hf", REPOSITORY]);

    publish("v1");
    let download = machine.run().subcommand("download").arg(machine.site.origin().path());
    download.run()?.expect_status(exit::OK)?;

    publish("v2");
    let _stall = server.faults().add(Machine::stall("*.gguf"));
    let mut running = start.clone().env("ONLINE", "1").spawn()?;
    wait_for_line(&running, "moved")?;
    machine.kill_all(&mut running)?;

    server.set_refusing(true)?;
    let ended = start.run()?;
    ensure!(ended.output.trim() == "v1", "{}\n{}", ended.output, ended.log_text());
    Ok(())
}

#[test]
fn the_earlier_commit_returns_after_huggingface_hub_has_moved_the_branch_to_a_killed_update_slow()
-> anyhow::Result<()> {
    for is_downloaded_first in [false, true] {
        let site = Site::new(Dialect::HuggingFace, SMALL_BYTES)?;
        let server = site.machine.site.origin().server();
        let download = site.machine.run().subcommand("download").arg(site.machine.site.origin().path());
        download.run()?.expect_status(exit::OK)?;
        let branch = site.machine.model().join("refs/main");
        let earlier = fs::read_to_string(&branch)?;

        site.publish("v2")?;
        let _stall = server.faults().add(Machine::stall("*1-of*"));
        let mut running = site.begin(site.start())?;
        eventually(|| {
            ensure!(fs::read_to_string(&branch)? != earlier, "the client has not moved the branch");
            Ok(())
        })?;
        site.machine.kill_all(&mut running)?;

        server.set_refusing(true)?;
        if is_downloaded_first {
            // The records describe the new commit, so the download cannot tell that the earlier one is whole.
            download.arg("--cache").run()?.expect_status(exit::NETWORK)?;
            ensure!(fs::read_to_string(&branch)? == earlier, "the branch has not returned");
        }
        site.expect(&site.run(&site.start())?, "v1", "disk")?;
    }
    Ok(())
}

#[test]
fn llama_cpp_works_alone_after_a_model_in_memory_was_killed_slow() -> anyhow::Result<()> {
    llama::install()?;
    let machine = llama::ROWS[0].create()?;
    // Only large files go into memory, and llama.cpp ignores bytes behind the last tensor.
    let mut model = fs::read(machine.site.scratch_dir().join("other.gguf"))?;
    model.resize(model.len() + (2 << 20), 0);
    machine.put_object("tiny-Q8_0.gguf", Object::bytes(model));

    let command = ["llama-cli", "-hf", "org/name:q8_0"];
    let start = machine.run().arg("--in-memory").arg("--disk-copy=off").command(command);
    let served = start.run()?;
    served.expect_event(WAY_CHOSEN, &[INTO_MEMORY])?;
    served.expect_status(exit::OK)?;
    machine.wait_until_idle()?;

    let mut running = start.env("WAIT_FOR", machine.home().join("go")).spawn()?;
    running.wait_for(IN_MEMORY)?;
    machine.kill_all(&mut running)?;

    let alone = machine.alone(&command)?;
    let text = String::from_utf8_lossy(&alone.stdout);
    ensure!(text.trim() == served.output.trim(), "{text}\n{}", String::from_utf8_lossy(&alone.stderr));
    Ok(())
}

#[test]
fn the_looping_links_of_release_0_6_are_repaired() -> anyhow::Result<()> {
    for medium in ["--in-memory", "--on-disk"] {
        let site = Site::new(Dialect::HuggingFace, SMALL_BYTES)?;
        site.kill_during_load(site.start())?;

        // That release began the target of a placeholder with its own name.
        for name in SHARDS {
            let placeholder = site.machine.model().join("ossc").join(name);
            let target = fs::read_link(&placeholder)?;
            fs::remove_file(&placeholder)?;
            symlink(Path::new(name).join(target.strip_prefix("ossc-absent")?), &placeholder)?;
            lchown(&placeholder, Some(user::ID), Some(user::ID))?;
        }

        let start = site.as_root().wrapped_by(user::SETPRIV).arg(medium);
        site.expect(&site.run(&start)?, "v1", "")?;
        site.expect_stored("v1")?;
        site.expect_clean_cache()?;
    }
    Ok(())
}

#[test]
fn a_killed_load_resumes_from_its_blocks_and_announces_only_the_rest() -> anyhow::Result<()> {
    for (dialect, medium) in [
        (Dialect::Oss, "--in-memory"),
        (Dialect::HuggingFace, "--in-memory"),
        (Dialect::HuggingFace, "--on-disk"),
    ] {
        let site = Site::new(dialect, 8 * MIB)?;
        let start = site.as_root().wrapped_by(user::SETPRIV).arg("--block-size=1M");
        let model_dir =
            if site.is_of_hub { site.machine.model().join("ossc") } else { site.machine.site.model_dir() };

        // The first shard arrives, and nothing of the second.
        let faults = site.machine.site.origin().server().faults();
        let stall = faults.add(Machine::stall("*2-of*"));
        let mut running = site.begin(start.clone().arg("--in-memory"))?;
        wait_for_recorded_blocks(&model_dir, 7)?;
        site.machine.kill_all(&mut running)?;
        stall.remove();

        // Only the disk can supply these blocks.
        let _saved_blocks: Vec<_> =
            (0..6).map(|block| faults.add(Machine::stall("*1-of*").at(block * MIB))).collect();
        let ended = site.run(&start.arg(medium))?;
        site.expect(&ended, "v1", "")?;
        site.expect_stored("v1")?;

        let way = named(&ended.log, WAY_CHOSEN).next().context("no first line")?;
        let is_rest =
            ["downloading 9.0 MiB", "downloading 10.0 MiB"].iter().any(|it| way.line().contains(it));
        ensure!(is_rest, "{}", way.line());
    }
    Ok(())
}

#[test]
fn the_start_after_a_stop_requests_less_than_a_block_at_first_slow() -> anyhow::Result<()> {
    for (dialect, medium, is_killed) in [
        (Dialect::Oss, "--in-memory", false),
        (Dialect::Oss, "--on-disk", true),
        (Dialect::HuggingFace, "--in-memory", true),
        (Dialect::HuggingFace, "--on-disk", false),
    ] {
        let site = Site::new(dialect, SMALL_BYTES)?;
        let server = site.machine.site.origin().server();
        let start = site.as_root().wrapped_by(user::SETPRIV).arg(medium);

        // No block arrives, as on a slow link.
        let stall = server.faults().add(Machine::stall("*.safetensors"));
        let mut running = start.spawn()?;
        ensure!(stall.wait(1, TIMEOUT), "the load has not begun");
        if is_killed {
            site.machine.kill_all(&mut running)?;
        } else {
            running.terminate()?;
            site.machine.wait_until_idle()?;
        }
        stall.remove();
        ensure!(server.log().wait_idle(TIMEOUT), "a response has not ended");
        server.log().clear();

        site.expect(&site.run(&start)?, "v1", "")?;
        site.expect_stored("v1")?;
        ensure!(server.log().wait_idle(TIMEOUT), "a response has not ended");
        let slices =
            server.log().select(|entry| entry.operation == Operation::Get && entry.sent == 128 << 10);
        ensure!(!slices.is_empty(), "{dialect:?} {medium}: {:#?}", server.log().entries());
    }
    Ok(())
}

#[test]
fn a_start_without_a_copy_on_the_disk_requests_whole_blocks_after_a_stop() -> anyhow::Result<()> {
    let site = Site::new(Dialect::Oss, SMALL_BYTES)?;
    let server = site.machine.site.origin().server();
    let start = site.start().arg("--disk-copy=off");

    let stall = server.faults().add(Machine::stall("*.safetensors"));
    let running = start.spawn()?;
    ensure!(stall.wait(1, TIMEOUT), "the load has not begun");
    running.terminate()?;
    site.machine.wait_until_idle()?;
    stall.remove();
    ensure!(server.log().wait_idle(TIMEOUT), "a response has not ended");
    server.log().clear();

    site.expect(&site.run(&start)?, "v1", "")?;
    ensure!(server.log().wait_idle(TIMEOUT), "a response has not ended");
    let slices = server.log().select(|entry| entry.operation == Operation::Get && entry.sent == 128 << 10);
    ensure!(slices.is_empty(), "{slices:#?}");
    Ok(())
}

#[test]
fn a_stopped_load_into_memory_leaves_a_partial_file_until_its_blob_is_complete() -> anyhow::Result<()> {
    let site = Site::new(Dialect::HuggingFace, 8 * MIB)?;
    let start = site.start().arg("--block-size=1M");
    let partial_files = || -> anyhow::Result<usize> {
        let blobs = fs::read_dir(site.machine.model().join("blobs"))?.flatten();
        Ok(blobs.filter(|blob| blob.path().extension().is_some()).count())
    };

    let stall = site.machine.site.origin().server().faults().add(Machine::stall("*2-of*"));
    let running = site.begin(start.clone())?;
    wait_for_saved_bytes(&site.machine.model().join("ossc"), 7 * MIB)?;
    running.terminate()?;
    site.machine.wait_until_idle()?;
    ensure!(partial_files()? == 1, "the hub's client cannot resume the first shard");

    stall.remove();
    site.expect(&site.run(&start)?, "v1", "")?;
    ensure!(partial_files()? == 0, "a partial file is left");
    Ok(())
}

#[test]
fn after_two_interrupted_loads_the_model_goes_to_the_disk() -> anyhow::Result<()> {
    for dialect in [Dialect::Oss, Dialect::HuggingFace] {
        let site = Site::new(dialect, SMALL_BYTES)?;
        site.kill_during_load(site.start_on_slow_disk()?)?;
        site.kill_during_load(site.start_on_slow_disk()?)?;

        let ended = site.run(&site.start_on_slow_disk()?)?;
        ended.expect_event(MEMORY_AVOIDED, &["interrupted"])?;
        site.expect(&ended, "v1", "disk")?;

        // A complete load resets the count.
        for shard in site.stored_shards() {
            fs::remove_file(shard.canonicalize()?)?;
        }
        site.run(&site.start_on_slow_disk()?)?.expect_event(WAY_CHOSEN, &[INTO_MEMORY])?;
    }
    Ok(())
}

#[test]
fn interruptions_count_although_root_takes_over_the_cache_of_a_user_at_each_start() -> anyhow::Result<()> {
    let site = Site::new(Dialect::HuggingFace, SMALL_BYTES)?;
    let start = site.start_on_slow_disk_behind(&[])?.env("XDG_CACHE_HOME", site.machine.site.state_dir());
    let start = start.env("HF_HUB_CACHE", site.machine.cache());
    site.kill_during_load(site.start_on_slow_disk()?)?;
    site.kill_during_load(start.clone())?;

    let ended = site.run(&start)?;
    ended.expect_event(MEMORY_AVOIDED, &["interrupted"])?;
    site.expect(&ended, "v1", "disk")
}

#[test]
fn the_start_after_a_kill_for_memory_goes_to_the_disk_and_says_why_slow() -> anyhow::Result<()> {
    // The model is 30 % of the memory, and the engine needs 75 % for a cache.
    const ENGINE: &str = r#"#!/bin/sh -e
        cat "$2"/*.safetensors >/dev/null; sync; echo opened
        until test -e ~/go; do sleep 0.02; done; exec dd if=/dev/zero of=/dev/null bs=300M count=1"#;

    // With `memory.oom.group`, as in Kubernetes, the kernel also kills the process that would record the kill.
    for is_loader_killed in [false, true] {
        let site = Site::new(Dialect::Oss, 60 * MIB)?;
        site.machine.install("vllm", ENGINE)?;
        let cgroup = MemoryCgroup::with_limit(400 * MIB)?;
        let wrappers = cgroup.wrapper().into_iter().chain(gpu::wrapper(gpu::H100));
        let start = site.as_root().wrapped_by(wrappers.chain(user::SETPRIV.map(str::to_owned)));
        let start = start.arg("--disk-copy=off").arg("--no-observe");

        let mut running = site.begin(start.clone())?;
        running.wait_for(IN_MEMORY)?;
        if is_loader_killed {
            // The stopped loader keeps the model in memory until the kernel has killed the engine.
            let loader = site.machine.processes("loader")?;
            loader.iter().try_for_each(|pid| kill(*pid, Signal::SIGSTOP))?;
            fs::write(site.machine.home().join("go"), "")?;
            let has_exited = running.process().wait(TIMEOUT);
            kill_together(&loader).and(has_exited)?;
        }
        let killed = site.finish(running)?;
        ensure!(cgroup.oom_kills()? == 1, "{}", killed.log_text());

        let ended = site.run(&start)?;
        ended.expect_event(MEMORY_AVOIDED, &["lack of memory", "--in-memory"])?;
        ended.expect_status(exit::OK)?;
        site.expect_stored("v1")?;
    }
    Ok(())
}

#[test]
fn without_a_copy_even_a_small_model_goes_into_memory_at_every_start() -> anyhow::Result<()> {
    let site = Site::new(Dialect::Oss, SMALL_BYTES)?;
    let start = site.as_root().wrapped_by(user::SETPRIV).arg("--disk-copy=off");

    for _ in 0..3 {
        site.expect(&site.run(&start)?, "v1", "memory")?;
        let used = allocated_bytes(&site.machine.site.model_dir().join(".ossc/incoming"))?;
        ensure!(used < MIB && site.stored_shards().is_empty(), "the disk has weights");
    }
    Ok(())
}

#[test]
fn a_killed_update_leaves_the_old_version_unless_the_user_asked_for_memory() -> anyhow::Result<()> {
    let site = Site::new(Dialect::Oss, SMALL_BYTES)?;
    site.run(&site.start_on_slow_disk()?)?.expect_event(WAY_CHOSEN, &[INTO_MEMORY])?;

    site.publish("v2")?;
    let stall = site.machine.site.origin().server().faults().add(Machine::stall("*1-of*"));
    let mut running = site.start_on_slow_disk()?.spawn()?;
    ensure!(stall.wait(1, TIMEOUT), "the update has not begun");
    running.wait_for(WAY_CHOSEN)?;
    site.machine.kill_all(&mut running)?;

    site.expect_stored("v1")
}

#[test]
fn an_update_that_a_user_takes_back_warns_of_no_link_below_run() -> anyhow::Result<()> {
    let site = Site::new(Dialect::Oss, SMALL_BYTES)?;
    site.run(&site.start())?.expect_status(exit::OK)?;

    site.publish("v2")?;
    let _stall = site.machine.site.origin().server().faults().add(Machine::stall("*1-of*"));
    // An agent links its model only if /run is a tmpfs.
    let with_tmpfs =
        ["unshare", "--mount", "sh", "-c", r#"mount -t tmpfs -o mode=755 none /run && exec "$0" "$@""#];
    let start = site.script("true").wrapped_by([&with_tmpfs[..], &user::SETPRIV].concat());
    // The loader takes the update back after the program has ended, when it has left the caller's pipe.
    let log = site.machine.home().join("log");
    site.run(&start.option("--log-path", &log))?;

    let log = fs::read_to_string(log)?;
    ensure!(log.contains("earlier_version_restored") && !log.contains("/run/ossc"), "{log}");
    site.expect_stored("v1")
}

#[test]
fn the_old_version_starts_after_a_power_loss_during_an_update_into_memory() -> anyhow::Result<()> {
    let site = Site::new(Dialect::Oss, SMALL_BYTES)?;
    let model_dir = site.machine.site.model_dir();
    site.run(&site.start())?;

    site.publish("v2")?;
    let server = site.machine.site.origin().server();
    let _stall = server.faults().add(Machine::stall("*1-of*"));
    let mut running = site.begin(site.start())?;
    eventually(|| {
        ensure!(fs::read_to_string(model_dir.join("config.json"))?.contains("v2"), "it is the old file");
        Ok(())
    })?;
    site.machine.kill_all(&mut running)?;

    // The journal of the file system has kept the names and sizes, and the bytes that were not synced are lost.
    let ready_files = fs::read_dir(model_dir.join(".ossc/ready"))?.flatten().map(|entry| entry.path());
    let unsynced =
        ready_files.filter(|path| path.extension().is_none()).chain([model_dir.join("config.json")]);
    for path in unsynced {
        fs::write(&path, vec![0; path.metadata()?.len().try_into()?])?;
    }

    server.set_refusing(true)?;
    site.expect(&site.run(&site.start())?, "v1", "disk")?;
    ensure!(fs::read_to_string(model_dir.join("config.json"))?.contains("v1"), "the configuration is lost");
    Ok(())
}

#[test]
fn a_script_edits_a_file_in_memory_as_it_does_on_the_disk() -> anyhow::Result<()> {
    for disk_copy in ["--disk-copy=off", "--disk-copy=on"] {
        let site = Site::new(Dialect::Oss, SMALL_BYTES)?;
        let script = "sed -i s/v1/edited/ *1-of*.safetensors; echo saved; head -qn 1 *.safetensors";
        let start = site.script(script).arg(disk_copy);

        // The edit precedes the copy, which needs the whole model.
        let stall = site.machine.site.origin().server().faults().add(Machine::stall("*2-of*"));
        let running = start.spawn()?;
        wait_for_line(&running, "saved")?;
        stall.remove();
        let first = site.finish(running)?;
        ensure!(named(&first.log, "disk_copy_failed").count() == 0, "{}", first.log_text());

        let second = site.run(&start)?;
        second.expect_event("edited_file_renamed", &[SHARDS[0]])?;
        for ended in [first, second] {
            ensure!(ended.output.trim() == "saved\nedited\nv1", "{}\n{}", ended.output, ended.log_text());
        }
    }
    Ok(())
}

#[test]
fn an_expired_file_that_returns_with_wrong_bytes_fails_its_reader() -> anyhow::Result<()> {
    let site = Site::new(Dialect::Oss, SMALL_BYTES)?;
    let script = "until test -e ~/go; do sleep 0.02; done; cat *1-of* 2>&1 >/dev/null";
    let running = site.script(script).arg("--disk-copy=off").arg("--expire-time=1").spawn()?;
    running.log().wait_for("an eviction", TIMEOUT, |line| {
        line.name() == "file_evicted" && line.str_field("file") == SHARDS[0]
    })?;

    let _damage = site.machine.site.origin().server().faults().add(Rule::new(Fault::Flip { offset: 9 }));
    let ended = site.finish(running)?;
    ensure!(ended.output.contains("Input/output error"), "{}\n{}", ended.output, ended.log_text());
    Ok(())
}

#[test]
fn a_descriptor_in_memory_resolves_to_the_path_of_its_file() -> anyhow::Result<()> {
    // ONNX Runtime checks in this way that external data lies inside the model's folder.
    const PROGRAM: &str = r#"
import ctypes, os, sys
realpath = ctypes.CDLL(None).realpath
realpath.restype = ctypes.c_char_p
fd = os.open(sys.argv[1], os.O_RDONLY | os.O_NOFOLLOW)
link = f"/proc/self/fd/{fd}"
print(os.fstat(fd).st_nlink, os.readlink(link), realpath(link.encode(), None).decode())"#;

    let site = Site::new(Dialect::Oss, SMALL_BYTES)?;
    let shard = site.machine.site.model_dir().canonicalize()?.join(SHARDS[0]).display().to_string();
    let interpreter = python::interpreter()?.to_string_lossy().into_owned();
    let start = site.start().arg("--ld-preload=on").arg("--disk-copy=off");

    let ended = site.run(&start.command([interpreter.as_str(), "-c", PROGRAM, &shard]))?;
    ensure!(ended.output.trim() == format!("0 {shard} {shard}"), "{}\n{}", ended.output, ended.log_text());
    Ok(())
}
