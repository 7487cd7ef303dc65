//! Tests of `ossc-agent download`. It needs no privileges, shows only complete files, and loses nothing when it is killed.
//! An agent goes on with its files, and a Python wheel installs the program.

mod endings;
mod python;
pub(crate) mod small;
mod without_reader;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, Build, TIMEOUT, exit};
use e2e::cluster::Cluster;
use e2e::eventually::eventually;
use e2e::origin::{ModelFile, Origin, shards};
use e2e::process::Process;
use e2e::scratch::{FileSystem, Scratch, run, unshare_mount_namespace};
use e2e::test_node::TestNode;
use nix::sys::signal::Signal;
use oss_server::{Config, Fault, Operation, Rule};

use crate::MIB;

/// A user without any privilege.
const NOBODY: u32 = 65534;
const AS_NOBODY: [&str; 4] = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"];
/// Exit status if some files cannot be downloaded.
pub(crate) const MISSING: i32 = 10;
/// How often a download is killed.
const KILLS: u64 = 10;

/// A model with weights, small files and a folder.
fn model() -> Vec<ModelFile> {
    let mut files = shards(2, 20 * MIB + 3);
    files.push(ModelFile::synthetic("config.json", 700));
    files.push(ModelFile::synthetic("empty", 0));
    files.push(ModelFile::synthetic("tokenizer/merges.txt", 3 * MIB));
    files
}

/// `ossc-agent download` of this model into a directory, started by `wrapper`.
pub(crate) fn command(origin: &Origin, wrapper: &[&str], dir: &Path) -> anyhow::Result<Command> {
    let binary = Build::UnderTest.binary()?;
    let mut command = match wrapper.split_first() {
        Some((program, words)) => {
            let mut command = Command::new(program);
            command.args(words).arg(binary);
            command
        }
        None => Command::new(binary),
    };
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path))).envs(origin.environment());
    command.args(["download", &origin.path()]).arg(dir).stdin(Stdio::null());
    Ok(command)
}

pub(crate) fn expect(output: &Output, status: i32) -> anyhow::Result<()> {
    let (out, log) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    ensure!(output.status.code() == Some(status), "{}, not {status}:\n{out}{log}", output.status);
    Ok(())
}

fn verify(origin: &Origin, dir: &Path) -> anyhow::Result<()> {
    for (file, target) in origin.files().iter().zip(origin.targets(dir)) {
        target.verify_file(file.size)?;
    }
    Ok(())
}

/// A directory of its own user on the file system of a node.
fn directory_of(site: &TestNode, uid: u32) -> anyhow::Result<PathBuf> {
    let dir = site.model_dir();
    chown(&dir, Some(uid), Some(uid))?;
    Ok(dir)
}

#[test]
pub(crate) fn in_a_container_without_privileges_only_the_directory_changes() -> anyhow::Result<()> {
    unshare_mount_namespace()?;
    let site = TestNode::new(FileSystem::Ext4, Config::default(), model())?;
    let container = Container::new(site.origin())?;
    let dir = directory_of(&site, NOBODY)?;
    expect(&container.download(&dir, &site.origin().path())?, exit::OK)?;
    verify(site.origin(), &dir)?;
    let owners: Vec<u32> = fs::read_dir(&dir)?
        .map(|entry| Ok(entry?.metadata()?.uid()))
        .collect::<Result<_, std::io::Error>>()?;
    ensure!(owners.iter().all(|uid| *uid == NOBODY), "{owners:?}");
    // Files that are there are not fetched again.
    ensure!(site.origin().server().log().wait_idle(TIMEOUT));
    let sent = site.origin().bytes_sent();
    expect(&container.download(&dir, &site.origin().path())?, exit::OK)?;
    ensure!(site.origin().bytes_sent() == sent, "complete files were fetched again");

    expect(&container.download(&dir, &site.origin().path().replace("test/", "none/"))?, exit::REFUSED)?;
    expect(&container.download(&dir, "nonsense")?, exit::USAGE)?;
    // The root of the container is read-only.
    expect(&container.download(Path::new("/other"), &site.origin().path())?, exit::LOCAL)
}

#[test]
fn a_quiet_download_prints_only_its_directory_or_its_error() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(2, MIB))?;
    let dir = site.model_dir();

    let output = command(site.origin(), &[], &dir)?.arg("-q").output()?;
    expect(&output, exit::OK)?;
    ensure!(
        output.stdout == format!("{}\n", dir.display()).as_bytes() && output.stderr.is_empty(),
        "{output:?}"
    );
    verify(site.origin(), &dir)?;

    let refusal = Fault::Error { status: 403, code: "AccessDenied".to_owned() };
    let _refusal = site.origin().server().faults().add(Rule::new(refusal));
    let output = command(site.origin(), &[], &dir)?.arg("--quiet").output()?;
    expect(&output, exit::REFUSED)?;
    ensure!(
        output.stdout.is_empty() && String::from_utf8_lossy(&output.stderr).contains("403"),
        "{output:?}"
    );
    Ok(())
}

/// Starts containers with podman: no capabilities, a read-only root, the default seccomp profile, and no image.
struct Container {
    storage: Scratch,
    environment: Vec<String>,
}

impl Container {
    fn new(origin: &Origin) -> anyhow::Result<Self> {
        let storage = Scratch::directory()?;
        // Podman supports no mixture of both cgroup versions.
        run(Command::new("umount").args(["--recursive", "/sys/fs/cgroup"]))?;
        run(Command::new("mount").args(["-t", "cgroup2", "cgroup2", "/sys/fs/cgroup"]))?;
        let environment = origin.environment().map(|(name, value)| format!("--env={name}={value}")).into();
        Ok(Self { storage, environment })
    }

    /// Downloads into `dir`, which is a volume if it exists.
    fn download(&self, dir: &Path, source: &str) -> anyhow::Result<Output> {
        let mut command = Command::new("podman");
        for (option, folder) in [("--root", "root"), ("--runroot", "run")] {
            command.arg(option).arg(self.storage.path().join(folder));
        }
        command.args(["--storage-driver=vfs", "--cgroup-manager=cgroupfs", "--events-backend=none"]);
        command.args([
            "run",
            "--rm",
            "--network=host",
            "--cgroups=disabled",
            "--read-only",
            "--read-only-tmpfs=false",
        ]);
        command.args(["--cap-drop=all", "--security-opt=no-new-privileges", "--user=65534:65534"]);
        command.args(["--ulimit=nofile=4096:4096", "--ulimit=nproc=4096:4096"]).args(&self.environment);
        if dir.exists() {
            command.arg(format!("--volume={0}:{0}", dir.display()));
        }
        // The program may need the libraries of this machine. On 64-bit Arm, Debian has no /lib64.
        for folder in ["/usr", "/lib", "/lib64"].into_iter().filter(|folder| Path::new(folder).exists()) {
            command.arg(format!("--volume={folder}:{folder}:ro"));
        }
        let binary = Build::UnderTest.binary()?;
        command.arg(format!("--volume={}:/ossc-agent:ro", binary.display()));
        let root = self.storage.path().join("container");
        fs::create_dir_all(&root)?;
        command.arg("--rootfs").arg(root).args(["/ossc-agent", "download", source]).arg(dir);
        command.stdin(Stdio::null()).output().context("start podman")
    }
}

/// Moves this thread into a network namespace whose sockets buffer 256 KiB. Otherwise the server sends megabytes that a download
/// on a busy processor has not read when it is killed.
fn limit_socket_buffers() -> anyhow::Result<()> {
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET)?;
    for buffer in ["tcp_rmem", "tcp_wmem"] {
        fs::write(format!("/proc/sys/net/ipv4/{buffer}"), "4096 131072 262144")?;
    }
    e2e::scratch::run(Command::new("ip").args(["link", "set", "lo", "up"]))
}

#[test]
fn a_killed_download_fetches_only_blocks_in_flight_again_slow() -> anyhow::Result<()> {
    const CONNECTIONS: u64 = 2;
    /// Larger than a block of this model, and what the server may have sent into the socket of a killed download.
    const IN_FLIGHT: u64 = 2 * MIB;
    limit_socket_buffers()?;
    let config = Config { rate: 60_000_000, ..Config::default() };
    let site = TestNode::new(FileSystem::Ext4, config, shards(4, 48 * MIB + 5))?;
    let (origin, dir) = (site.origin(), directory_of(&site, NOBODY)?);
    let options = ["--threads=1", "--connections=2"];
    // Any sequence will do; a failure repeats with the same one.
    let mut random = 0x9e37_79b9_7f4a_7c15_u64;
    let check_visible = || -> anyhow::Result<()> {
        for (file, target) in origin.files().iter().zip(origin.targets(&dir)) {
            if target.path().exists() {
                target.verify_file(file.size)?;
            }
        }
        Ok(())
    };
    for _ in 0..KILLS {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let more = (random >> 33) % (origin.size() / (KILLS + 2));
        let sent = origin.bytes_sent();
        let mut download = command(origin, &AS_NOBODY, &dir)?;
        let mut download =
            Process::spawn(download.args(options).stdout(Stdio::null()).stderr(Stdio::null()))?;
        // After late kills, less than that may be left.
        origin.wait_sent((sent + more).min(origin.size()), TIMEOUT)?;
        download.signal(Signal::SIGKILL)?;
        download.wait(TIMEOUT)?;
        check_visible()?;
    }
    expect(&command(origin, &AS_NOBODY, &dir)?.args(options).output()?, exit::OK)?;
    verify(origin, &dir)?;
    let twice = origin.bytes_sent() - origin.size();
    ensure!(twice <= KILLS * CONNECTIONS * IN_FLIGHT, "{twice} bytes were sent twice");
    Ok(())
}

#[test]
fn signals_and_refused_files_have_their_status() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), model())?;
    let (origin, dir) = (site.origin(), directory_of(&site, NOBODY)?);
    for (signal, status) in [(Signal::SIGTERM, 143), (Signal::SIGINT, 130)] {
        let stall = Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get);
        let held = origin.server().faults().add(stall);
        let listings = origin.request_count(Operation::List);
        let mut download = command(origin, &[], &dir)?;
        let mut download = Process::spawn(download.stdout(Stdio::null()).stderr(Stdio::null()))?;
        // It handles signals before it lists. The held reply may be one for the last download.
        eventually(|| {
            ensure!(origin.request_count(Operation::List) > listings, "no listing");
            Ok(())
        })?;
        ensure!(held.wait_held(1, TIMEOUT), "no reply was held");
        download.signal(signal)?;
        ensure!(download.wait(TIMEOUT)?.code() == Some(status));
        held.remove();
    }
    let refused = &origin.files()[0];
    let fault = Fault::Error { status: 403, code: "AccessDenied".to_owned() };
    let rule = origin.server().faults().add(Rule::new(fault).key(&refused.key()).method("GET"));
    let output = command(origin, &[], &dir)?.output()?;
    expect(&output, MISSING)?;
    ensure!(String::from_utf8_lossy(&output.stderr).contains(&refused.name));
    rule.remove();
    expect(&command(origin, &[], &dir)?.output()?, exit::OK)?;
    verify(origin, &dir)
}

#[test]
fn too_little_space_is_an_error_before_the_first_byte() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Tmpfs, Config::default(), shards(2, 900 * MIB))?;
    let output = command(site.origin(), &AS_NOBODY, &directory_of(&site, NOBODY)?)?.output()?;
    expect(&output, exit::LOCAL)?;
    ensure!(site.origin().bytes_sent() == 0 && fs::read_dir(site.model_dir())?.count() == 0);
    Ok(())
}

#[test]
fn peers_send_what_they_have() -> anyhow::Result<()> {
    let cluster = Cluster::new(2, Config::default(), shards(2, 32 * MIB + 5))?;
    let key = cluster.model_dir(0).with_file_name("key");
    fs::write(&key, "a key that both nodes have\n")?;
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600))?;
    let agent = cluster.agent_with_peers(0).env("OSSC_PEERS_PSK_FILE", &key).spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    let (origin, dir) = (cluster.origin(), cluster.model_dir(1));
    let mut download = command(origin, &[], &dir)?;
    download.env("OSSC_PEERS_LISTEN", cluster.address(1).to_string()).env("OSSC_PEERS_PSK_FILE", &key);
    expect(&download.env("OSSC_PEERS", cluster.address(0).to_string()).output()?, exit::OK)?;
    agent.terminate()?.expect_status(exit::OK)?;
    cluster.verify_files(1)?;
    let sent = origin.bytes_sent();
    ensure!(sent < origin.size() * 3 / 2, "{sent} bytes were sent to two nodes");
    Ok(())
}

/// Names and inodes of the files, which stay the same if nothing copies or replaces them.
fn inodes(origin: &Origin, dir: &Path) -> anyhow::Result<BTreeMap<String, u64>> {
    let files = origin.files().iter();
    files.map(|file| Ok((file.name.clone(), fs::metadata(dir.join(&file.name))?.ino()))).collect()
}

#[test]
fn an_agent_goes_on_with_a_download_and_a_download_with_a_load() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), model())?;
    let (origin, dir) = (site.origin(), directory_of(&site, NOBODY)?);
    expect(&command(origin, &AS_NOBODY, &dir)?.output()?, exit::OK)?;
    let before = inodes(origin, &dir)?;
    ensure!(origin.server().log().wait_idle(TIMEOUT));
    origin.server().log().clear();
    let agent = site.agent().spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    site.verify_files()?;
    let ended = agent.terminate()?;
    ended.expect_status(exit::OK)?;
    ensure!(!ended.log_text().contains("file_comparison_started"), "the files were read again");
    ensure!(inodes(origin, &dir)? == before);
    ensure!(origin.server().log().entries().len() == 1, "more than a listing was needed");

    // The state directory belongs to root by now, and the files are complete.
    expect(&command(origin, &AS_NOBODY, &dir)?.output()?, exit::OK)?;
    ensure!(inodes(origin, &dir)? == before && origin.request_count(Operation::Get) == 0);
    Ok(())
}

#[test]
fn an_agent_resumes_the_download_of_another_user() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config { rate: 40_000_000, ..Config::default() }, model())?;
    let (origin, dir) = (site.origin(), directory_of(&site, NOBODY)?);
    // The download cannot end before the signal.
    let last_byte = 20 * MIB + 2;
    let stall = Rule::new(Fault::Stall { after: Some(last_byte), time: None });
    let held = origin.server().faults().add(stall.operation(Operation::Get).at(last_byte));
    let mut download = command(origin, &AS_NOBODY, &dir)?;
    let mut download = Process::spawn(download.stdout(Stdio::null()).stderr(Stdio::null()))?;
    site.wait_sent_percent(60, TIMEOUT)?;
    // Two programs cannot fill the same directory.
    site.agent().run()?.expect_status(exit::LOCAL)?;
    download.signal(Signal::SIGINT)?;
    download.wait(Duration::from_secs(30))?;
    held.remove();
    let sent = origin.bytes_sent();
    let agent = site.agent().spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    agent.terminate()?.expect_status(exit::OK)?;
    site.verify_files()?;
    let more = origin.bytes_sent() - sent;
    ensure!(more < origin.size() * 2 / 3, "{more} bytes were sent after a download of more than half");
    Ok(())
}

#[test]
fn a_download_ends_when_no_byte_arrives() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Tmpfs, Config::default(), shards(1, MIB))?;
    let error = Fault::Error { status: 500, code: "InternalError".to_owned() };
    site.origin().server().faults().add(Rule::new(error).operation(Operation::Get));
    let mut download = command(site.origin(), &["timeout", "30"], &site.model_dir())?;
    let output = download.args(["--reader-timeout", "2"]).output()?;
    expect(&output, MISSING)?;
    let log = String::from_utf8_lossy(&output.stderr);
    let error = log.lines().rfind(|line| line.starts_with("ossc-agent: ")).unwrap_or_default();
    ensure!(error.contains("no data received for 2 s") && error.contains("InternalError"), "{log}");
    Ok(())
}
