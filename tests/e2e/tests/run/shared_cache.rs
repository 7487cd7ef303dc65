//! Tests of a directory that several nodes fill, whose locks hold only within a node.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::ensure;
use e2e::agent::{Agent, AgentCommand, AgentOutput, TIMEOUT, exit};
use e2e::scratch::{run, unmount};
use e2e::user;
use nix::sys::signal::{Signal, kill};
use oss_server::{Fault, Operation, Rule};

use super::machine::{Machine, SHARDS, WEIGHT_BYTES, expect_way};
use super::{VLLM, expect_model};

/// Mounts a file system whose type, like that of a share, the agent does not know to be local.
fn mount_share(path: &Path) -> anyhow::Result<()> {
    run(Command::new("mount").args(["-t", "ramfs", "-o", "mode=777", "ramfs"]).arg(path))
}

/// Starts a command of the user as on another node: with another boot id, and with lock files of its own.
fn on_other_node(machine: &Machine, start: AgentCommand, locks: &[&Path]) -> anyhow::Result<Agent> {
    run(Command::new("rm").arg("-r").args(locks))?;
    let boot_id = machine.site.scratch_dir().join("boot_id");
    fs::write(&boot_id, "00000000-0000-4000-8000-000000000002\n")?;
    let script = format!("mount --bind {} /proc/sys/kernel/random/boot_id && exec \"$@\"", boot_id.display());
    start
        .wrapped_by([&["unshare", "--mount", "sh", "-c", &script, "sh"][..], &user::SETPRIV].concat())
        .spawn()
}

#[test]
fn engines_read_right_bytes_while_another_node_loads_the_same_blobs_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    mount_share(&machine.home())?;
    let (first_go, second_go) = ["go1", "go2"].map(|name| machine.site.scratch_dir().join(name)).into();
    let start =
        |go: &Path| machine.run().option("--reader-timeout", "3600").env("WAIT_FOR", go).command(VLLM);
    let faults = machine.site.origin().server().faults();
    let second_stall = faults.add(Machine::stall(SHARDS[1]));
    let first = start(&first_go).spawn()?;
    expect_way(&first, "locks")?;
    ensure!(second_stall.wait_held(1, TIMEOUT), "no request");
    let folder = machine.cache().join("models--org--name");
    machine.wait_for_blobs(3)?;
    // The second node lays out the same shard, and receives nothing of it before the first one is done.
    let locks = [folder.join("ossc/.ossc/lock"), machine.cache().join(".locks")];
    let mut second = on_other_node(&machine, start(&second_go), &[&locks[0], &locks[1]])?;
    second.wait_for("files_laid_out")?;
    let launcher = second.process().pid()?;
    let downloader = machine.processes(&format!("loader:{launcher}\0"))?;
    ensure!(downloader.len() == 1, "{downloader:?}");
    kill(downloader[0], Signal::SIGSTOP)?;
    second_stall.remove();
    let is_end =
        |line: &e2e::events::Event| line.name() == "download_completed" || line.str_field("way") == "alone";
    let ended = first.log().wait_for("the end of the download", TIMEOUT, is_end);
    kill(downloader[0], Signal::SIGCONT)?;
    ensure!(ended?.name() == "download_completed", "the first node has lost its download");
    [first_go, second_go].iter().try_for_each(|go| fs::write(go, ""))?;
    let (first, second) = (first.wait()?, second.wait()?);
    ensure!(first.output == second.output, "{}\nis not\n{}", first.output, second.output);
    expect_model(&machine, &first)?;
    unmount(&machine.home())
}

#[test]
fn three_nodes_fill_one_cache_through_mounts_whose_locks_are_local_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let stall = machine.site.origin().server().faults().add(Machine::stall("*.safetensors"));
    // Each FUSE mount of the home directory has its own locks and its own cached names, as an NFS client with `nolock` has.
    let start = |node: usize| {
        let (point, boot_id) =
            ["mount", "boot_id"].map(|name| machine.site.scratch_dir().join(format!("{name}{node}"))).into();
        fs::create_dir(&point)?;
        fs::write(&boot_id, format!("00000000-0000-4000-8000-00000000000{node}\n"))?;
        run(Command::new("bindfs").arg(machine.home()).arg(&point))?;
        let (mount, boot_id) = (Mount(point.clone()), boot_id.display());
        let script = format!(
            "mount --bind {} ~ && mount --bind {boot_id} /proc/sys/kernel/random/boot_id && exec \"$@\"",
            point.display()
        );
        let wrapper = [&["unshare", "--mount", "sh", "-c", &script, "sh"][..], &user::SETPRIV].concat();
        anyhow::Ok((
            machine
                .run()
                .arg("--no-warm")
                .arg("--reader-timeout=3600")
                .wrapped_by(wrapper)
                .command(VLLM)
                .spawn()?,
            mount,
        ))
    };
    let (nodes, _mounts): (Vec<_>, Vec<_>) =
        (1..=3).map(start).collect::<anyhow::Result<Vec<_>>>()?.into_iter().unzip();
    // Each node begins a load of its own, because it sees no lock of the others. If another node replaces a file
    // during the layout, the node leaves the download to its program.
    let has_begun =
        |line: &e2e::events::Event| line.name() == "files_laid_out" || line.str_field("way") == "alone";
    for node in &nodes {
        node.log().wait_for("the start of a download", TIMEOUT, has_begun)?;
    }
    stall.remove();
    let ended: Vec<_> = nodes.into_iter().map(Agent::wait).collect::<anyhow::Result<_>>()?;
    for node in &ended {
        node.expect_status(exit::OK)?;
        ensure!(node.output == ended[0].output, "{}\nis not\n{}", node.output, ended[0].output);
    }
    ensure!(ended.iter().any(|node| node.log_text().contains("files_laid_out")), "no node has loaded");
    expect_model(&machine, &ended[0])
}

#[test]
fn an_outdated_ready_file_of_another_node_costs_no_engine_its_blob_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    mount_share(&machine.home())?;
    let faults = machine.site.origin().server().faults();
    let ready = machine.model().join("ossc/.ossc/ready");
    let found_by_second = machine.site.scratch_dir().join("ready");
    let copy = |from: &Path, to: &Path| run(Command::new("cp").arg("-aT").arg(from).arg(to));

    // The start of a second node reads the ready files while the first node still lacks a shard.
    let stall = faults.add(Machine::stall(SHARDS[1]));
    let go = machine.site.scratch_dir().join("go");
    let first = machine.run().arg("--reader-timeout=3600").env("WAIT_FOR", &go).command(VLLM).spawn()?;
    ensure!(stall.wait_held(1, TIMEOUT), "no request");
    machine.wait_for_blobs(3)?;
    copy(&ready, &found_by_second)?;
    stall.remove();
    fs::write(go, "")?;
    let first = first.wait()?;
    machine.wait_until_idle()?;
    // That start fails, and undoes its changes by writing back what it has read.
    copy(&found_by_second, &ready)?;

    // A blob that the third node removes cannot come back.
    let refusal = Fault::Error { status: 403, code: "AccessDenied".to_owned() };
    let refusal = faults.add(Rule::new(refusal).operation(Operation::Get).key(SHARDS[1]));
    let locks = [machine.model().join("ossc/.ossc/lock"), machine.cache().join(".locks")];
    let third = on_other_node(&machine, machine.run().command(VLLM), &[&locks[0], &locks[1]])?.wait()?;
    machine.wait_until_idle()?;
    let later = String::from_utf8(machine.alone(&VLLM)?.stdout)?;
    ensure!(later.trim() == first.output.trim(), "{later}\nis not\n{}", first.output);

    refusal.remove();
    expect_model(&machine, &third)?;
    unmount(&machine.home())
}

/// A FUSE mount, whose server ends only when it is unmounted.
struct Mount(PathBuf);

impl Drop for Mount {
    fn drop(&mut self) {
        unmount(&self.0).ok();
    }
}

/// Starts a download on two nodes. The first one runs to its end while the second one, which has laid out the same files, is stopped.
fn overtake_download(machine: &Machine) -> anyhow::Result<(AgentOutput, Agent)> {
    let (site, dir) = (&machine.site, machine.site.model_dir());
    let download = machine.run().subcommand("download").arg(site.origin().path()).arg(&dir);
    let stall = site.origin().server().faults().add(Machine::stall("*.bin"));
    let first = download.spawn()?;
    ensure!(stall.wait_held(1, TIMEOUT), "no request");
    let mut second = on_other_node(machine, download, &[&dir.join(".ossc/lock")])?;
    second.wait_for("files_laid_out")?;
    second.process().signal(Signal::SIGSTOP)?;
    stall.remove();
    Ok((first.wait()?, second))
}

/// Lets the stopped download complete the model.
fn expect_completion(machine: &Machine, mut stopped: Agent) -> anyhow::Result<()> {
    stopped.process().signal(Signal::SIGCONT)?;
    stopped.wait()?.expect_status(exit::OK)?;
    machine.site.verify_files()
}

#[test]
fn both_downloads_succeed_if_locks_hold_only_within_a_node() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    let dir = machine.site.model_dir();
    mount_share(&dir)?;
    let (first, second) = overtake_download(&machine)?;
    first.expect_status(exit::OK)?;
    expect_completion(&machine, second)?;
    unmount(&dir)
}

#[test]
fn a_download_whose_file_another_one_has_replaced_publishes_no_holes() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    let (first, second) = overtake_download(&machine)?;
    for target in machine.site.targets().iter().filter(|target| target.path().exists()) {
        target.verify_file(WEIGHT_BYTES)?;
    }
    first.expect_status(exit::LOCAL)?;
    ensure!(first.log_text().contains("another process replaced"), "{}", first.log_text());
    expect_completion(&machine, second)
}
