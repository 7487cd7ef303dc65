//! Tests of models loaded into memory. The agent mounts a tmpfs over the model directory, and unmounts it when it is no
//! longer needed.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use e2e::agent::{ALL_COMPLETE, TIMEOUT, exit};
use e2e::events::named;
use e2e::eventually::eventually;
use e2e::origin::{PREFIX, shards};
use e2e::process::Process;
use e2e::scratch::{FileSystem, run, unmount, unshare_mount_namespace};
use e2e::syscall_breakpoint::SyscallDelay;
use e2e::test_node::TestNode;
use nix::sys::signal::Signal;
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use oss_server::{Config, Fault, Object, Operation, Rule};

use crate::recovery::keeper::wait_keeper_exit;
use crate::{MIB, READER};

/// A node whose model directory is on a disk. Mounts of the agent disappear with the mount namespace of the test.
fn site() -> anyhow::Result<TestNode> {
    unshare_mount_namespace()?;
    TestNode::new(FileSystem::Ext4, Config::default(), shards(3, 5 * MIB + 77))
}

fn is_in_memory(site: &TestNode) -> anyhow::Result<bool> {
    Ok(site.model_dir().exists() && statfs(&site.model_dir())?.filesystem_type() == TMPFS_MAGIC)
}

#[test]
fn model_in_memory_is_freed_when_the_command_ends() -> anyhow::Result<()> {
    let site = site()?;
    let mut command = vec![READER.to_owned(), "--kind=mmap-private".to_owned(), "--ops=9".to_owned()];
    command.extend(site.targets().iter().map(ToString::to_string));
    let script = format!(
        "{} {} && stat -f -c %T {}",
        e2e::user::SETPRIV.join(" "),
        command.join(" "),
        site.model_dir().display()
    );
    let ended = site.agent().env("OSSC_IN_MEMORY", "true").command(["sh", "-c", &script]).run()?;
    ended.expect_status(exit::OK)?;
    ensure!(ended.output.contains("tmpfs"), "{}", ended.output);
    ensure!(!is_in_memory(&site)?, "the model is still in memory: {}", ended.log_text());
    Ok(())
}

#[test]
fn model_in_memory_is_kept_for_the_next_agent_and_for_open_files() -> anyhow::Result<()> {
    let site = site()?;
    let start = || site.agent().arg("--in-memory");
    start().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    ensure!(is_in_memory(&site)?);
    site.verify_files()?;
    let sent = site.origin().bytes_sent();
    let agent = start().spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    // SIGTERM, as from a service manager that restarts the agent.
    agent.terminate()?.expect_status(exit::OK)?;
    ensure!(site.origin().bytes_sent() == sent, "the model was read from OSS again");
    let ended = site.agent().arg("--exit-when-complete").run()?;
    ended.expect_status(exit::OK)?;
    ended.expect_event("tmpfs_found", &[])?;

    let agent = start().spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    let open = File::open(site.targets()[0].path())?;
    let ended = agent.interrupt()?;
    ended.expect_status(exit::OK)?;
    ended.expect_event("tmpfs_unmount_failed", &[])?;
    site.verify_files()?;
    drop(open);
    let agent = start().spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    let ended = agent.interrupt()?;
    ended.expect_status(exit::OK)?;
    ensure!(!is_in_memory(&site)?, "the model is still in memory: {}", ended.log_text());
    Ok(())
}

#[test]
fn model_in_memory_is_freed_while_the_kernel_attaches_probes() -> anyhow::Result<()> {
    let site = site()?;
    // The load does wait for the lock, which calls bpf(2), too.
    e2e::scratch::hide_bpf_file_system()?;
    // The agent attaches the probes after the listing.
    let stall = Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::List);
    let listing = site.origin().server().faults().add(stall);
    let mut agent = site.agent().arg("--in-memory").spawn()?;
    ensure!(listing.wait_held(1, TIMEOUT), "the agent has not sent a list request");
    let delay = SyscallDelay::set(agent.process().pid()?, "bpf")?;
    listing.remove();
    agent.wait_for(ALL_COMPLETE)?;
    agent.process().signal(Signal::SIGINT)?;
    agent.wait_for("tmpfs_unmounted")?;
    ensure!(!is_in_memory(&site)?);
    // The process cannot end while strace delays one of its threads.
    drop(delay);
    agent.wait()?.expect_status(exit::OK)
}

#[test]
fn impossible_in_memory_load_is_refused_and_changes_nothing() -> anyhow::Result<()> {
    let site = site()?;
    let start = || site.agent().arg("--in-memory").arg("--exit-when-complete");
    site.origin().server().put(&format!("{PREFIX}huge.bin"), Object::tiled(1, 40 << 40));
    let ended = start().run()?;
    ended.expect_status(exit::LOCAL)?;
    ensure!(ended.log_text().contains("not enough memory for the model"), "{}", ended.log_text());
    ensure!(!is_in_memory(&site)?);

    fs::create_dir_all(site.model_dir())?;
    let notes = site.model_dir().join("notes");
    fs::write(&notes, "mine")?;
    let ended = start().run()?;
    ended.expect_status(exit::LOCAL)?;
    ensure!(ended.log_text().contains("would hide the files"), "{}", ended.log_text());
    ensure!(fs::read(&notes)? == b"mine" && !is_in_memory(&site)?);
    Ok(())
}

/// The kernel writes received bytes into the files, so the agent writes few itself.
#[test]
fn received_bytes_are_not_copied() -> anyhow::Result<()> {
    unshare_mount_namespace()?;
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(2, 32 * MIB))?;
    let mut agent = site.agent().arg("--in-memory").spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    let io = fs::read_to_string(format!("/proc/{}/io", agent.process().pid()?))?;
    let written: u64 = io.lines().find_map(|line| line.strip_prefix("wchar: ")).context("wchar")?.parse()?;
    ensure!(written < 16 * MIB, "the agent has written {written} of {} bytes", site.origin().size());
    agent.interrupt()?.expect_status(exit::OK)?;
    Ok(())
}

/// The agent uses a tmpfs that the administrator has mounted, and does not unmount it.
#[test]
fn existing_tmpfs_is_used_and_kept() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Tmpfs, Config::default(), shards(1, 5 * MIB))?;
    let agent = site.agent().arg("--in-memory").spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    agent.interrupt()?.expect_status(exit::OK)?;
    site.verify_files()
}

#[test]
fn a_pod_sees_a_model_that_is_mounted_after_its_start() -> anyhow::Result<()> {
    let site = site()?;
    run(Command::new("mount").arg("--make-shared").arg(site.disk().path()))?;
    // The pod has the propagation `HostToContainer`. It waits for the file, and would find it on the disk as well.
    let target = site.targets().swap_remove(0);
    let wait =
        format!("echo started; until [ -e {0} ]; do sleep 0.1; done; cmp {0} -", target.path().display());
    let mut pod = Command::new("unshare");
    pod.args(["--mount", "--propagation", "slave", "sh", "-c", &wait]);
    let mut pod = Process::spawn(pod.stdin(Stdio::piped()).stdout(Stdio::piped()))?;
    let mut started = [0; 8];
    pod.child().stdout.take().context("the pod's output")?.read_exact(&mut started)?;

    let agent = site.agent().arg("--in-memory").spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    let bytes = fs::read(target.path())?;
    pod.child().stdin.take().context("the pod's input")?.write_all(&bytes)?;
    let status = pod.wait(TIMEOUT)?;
    ensure!(status.success(), "{status}");
    agent.interrupt()?.expect_status(exit::OK)
}

/// After a reboot, the memory is empty, but the copy on the disk still exists.
#[test]
pub(crate) fn disk_copy_refills_memory_after_a_reboot() -> anyhow::Result<()> {
    let site = site()?;
    let copy = site.scratch_dir().join("copy");
    let start = || site.agent().arg("--in-memory").option("--copy-dir", &copy);
    let complete = || start().arg("--exit-when-complete").run();
    complete()?.expect_status(exit::OK)?;
    for (file, target) in site.origin().files().iter().zip(site.origin().targets(&copy)) {
        target.verify_file(file.size)?;
    }
    let reboot = || {
        wait_keeper_exit(&site)?;
        unmount(&site.model_dir())
    };
    reboot()?;

    // The server answers only the listing.
    let stall = Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get);
    let held = site.origin().server().faults().add(stall.clone());
    let ended = complete()?;
    // The stalled requests do not delay the end.
    ensure!(named(&ended.log, "requests_aborted").next().is_none(), "{}", ended.log_text());
    ended.expect_status(exit::OK)?;
    site.verify_files()?;
    held.remove();
    reboot()?;

    // If the disk has silently changed a byte, the file comes from OSS.
    let target = site.origin().targets(&copy).swap_remove(1);
    let damaged = File::options().write(true).open(target.path())?;
    let modified = damaged.metadata()?.modified()?;
    damaged.write_all_at(b"x", 3 * MIB)?;
    damaged.set_modified(modified)?;
    damaged.sync_all()?;
    // The server holds its responses until the agent has detected the damage.
    let held = site.origin().server().faults().add(stall);
    let agent = start().arg("--exit-when-complete").spawn()?;
    agent.wait_for("disk_copy_damaged")?;
    eventually(|| {
        ensure!(!target.path().exists(), "the damaged copy is still visible");
        Ok(())
    })?;
    held.remove();
    agent.wait()?.expect_status(exit::OK)?;
    site.verify_files()?;
    target.verify_file(site.origin().files()[1].size)
}

#[test]
fn disk_copy_is_enough_to_start_from() -> anyhow::Result<()> {
    let site = site()?;
    let copy = site.scratch_dir().join("copy");
    let start = || site.agent().arg("--in-memory").option("--copy-dir", &copy).arg("--exit-when-complete");
    start().run()?.expect_status(exit::OK)?;
    let reboot = || {
        wait_keeper_exit(&site)?;
        unmount(&site.model_dir())
    };
    site.origin().server().log().clear();
    reboot()?;
    start().arg("--offline").run()?.expect_status(exit::OK)?;
    site.verify_files()?;
    let requests = site.origin().server().log().count(|_| true);
    ensure!(requests == 0, "{requests} requests to OSS");

    reboot()?;
    site.origin().server().set_refusing(true)?;
    let serving = site.agent().arg("--in-memory").option("--copy-dir", &copy).spawn()?;
    serving.wait_for(ALL_COMPLETE)?;
    site.verify_files()?;
    serving.terminate()?.expect_status(exit::OK)?;
    site.origin().server().set_refusing(false)?;

    // A damaged copy does not leave readers without an answer.
    reboot()?;
    let target = site.origin().targets(&copy).swap_remove(1);
    let damaged = File::options().write(true).open(target.path())?;
    let modified = damaged.metadata()?.modified()?;
    damaged.write_all_at(b"x", 3 * MIB)?;
    damaged.set_modified(modified)?;
    damaged.sync_all()?;
    let ended = start().arg("--offline").run()?;
    ended.expect_status(exit::OK)?;
    ended.expect_event("disk_copy_damaged", &[])?;
    site.verify_files()
}
