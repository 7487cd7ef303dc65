//! Tests of the agent's privileges. The agent needs few of them, names a missing one, drops those that it no longer
//! needs, and grants none to readers.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, bail, ensure};
use e2e::agent::{ALL_COMPLETE, Build, FILES_VISIBLE, READER_HELD, TIMEOUT, exit};
use e2e::eventually::eventually;
use e2e::origin::shards;
use e2e::scratch::FileSystem;
use e2e::test_node::TestNode;
use nix::unistd::Pid;
use oss_server::{Config, Fault, Operation, Rule};

use crate::recovery::keeper::{keepers, site, wait_keeper_exit};
use crate::{MIB, reader_command, service::container};

/// Bits of capabilities(7), from include/uapi/linux/capability.h.
const CHOWN: u64 = 1 << 0;
const DAC_OVERRIDE: u64 = 1 << 1;
const DAC_READ_SEARCH: u64 = 1 << 2;
const FOWNER: u64 = 1 << 3;
const KILL: u64 = 1 << 5;
const SYS_PTRACE: u64 = 1 << 19;
const LEASE: u64 = 1 << 28;
const SYS_ADMIN: u64 = 1 << 21;
const SYS_RESOURCE: u64 = 1 << 24;
const BPF: u64 = 1 << 39;
/// The capabilities that docs/reference/privileges.md lists.
const AGENT_CAPABILITIES: u64 = SYS_ADMIN
    | CHOWN
    | DAC_OVERRIDE
    | DAC_READ_SEARCH
    | FOWNER
    | LEASE
    | KILL
    | BPF
    | SYS_PTRACE
    | SYS_RESOURCE;
const KEEPER_CAPABILITIES: u64 = SYS_ADMIN | DAC_OVERRIDE | FOWNER | CHOWN | LEASE;

/// The value of a line in a status file of /proc.
fn field(status: &str, name: &str) -> anyhow::Result<String> {
    let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    Ok(line.with_context(|| format!("no {name} in {status}"))?.trim().to_owned())
}

/// Name and permitted capabilities of each thread. Also checks that no thread can gain more.
fn threads(pid: Pid) -> anyhow::Result<Vec<(String, u64)>> {
    let mut found = Vec::new();
    for task in fs::read_dir(format!("/proc/{pid}/task"))? {
        // A thread may have ended since the listing.
        let Ok(status) = fs::read_to_string(task?.path().join("status")) else { continue };
        let set = |name| Ok::<_, anyhow::Error>(u64::from_str_radix(&field(&status, name)?, 16)?);
        ensure!(set("CapEff")? == set("CapPrm")? && set("CapInh")? == 0 && set("CapAmb")? == 0, "{status}");
        ensure!(field(&status, "NoNewPrivs")? == "1", "{status}");
        found.push((field(&status, "Name")?, set("CapPrm")?));
    }
    Ok(found)
}

/// Checks the capabilities of the agent's threads against docs/reference/privileges.md.
fn check_thread_capabilities(pid: Pid) -> anyhow::Result<()> {
    for (name, permitted) in threads(pid)? {
        let most = match name.as_str() {
            name if name.starts_with("ossc-fetch") => DAC_READ_SEARCH,
            "ossc-gate" => SYS_PTRACE | DAC_READ_SEARCH,
            "ossc-keeper" | "ossc-status" => 0,
            "ossc-bpf" => BPF,
            _ => AGENT_CAPABILITIES,
        };
        ensure!(permitted & !most == 0, "{name} has {permitted:x}, but needs only {most:x}");
    }
    Ok(())
}

#[test]
fn unneeded_capabilities_are_dropped() -> anyhow::Result<()> {
    let site = site()?;
    let mut agent = site.agent().option("--log-level", "debug").spawn()?;
    agent.wait_for("capabilities_dropped")?;
    let pid = agent.process().pid()?;
    // A thread drops its capabilities when it first runs.
    eventually(|| check_thread_capabilities(pid))?;
    let [keeper] = keepers(&site.model_dir())?[..] else { bail!("not one keeper") };
    for (name, permitted) in threads(keeper)? {
        ensure!(permitted & !KEEPER_CAPABILITIES == 0, "{name} has {permitted:x}");
    }
    // With the remaining capabilities, the agent completes the load and exits normally.
    agent.wait_for(ALL_COMPLETE)?;
    agent.terminate()?.expect_status(exit::OK)?;
    site.verify_files()?;
    wait_keeper_exit(&site)
}

#[test]
fn missing_capabilities_are_reported() -> anyhow::Result<()> {
    let site = site()?;
    for without in [
        &["setpriv", "--bounding-set=-sys_admin", "--inh-caps=-sys_admin"][..],
        &["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"],
    ] {
        let ended = site.agent().wrapped_by(without).run()?;
        ended.expect_status(exit::KERNEL)?;
        ensure!(ended.log_text().contains("CAP_SYS_ADMIN"), "{}", ended.log_text());
    }
    Ok(())
}

/// A load whose only file lacks its first bytes as long as the stall lasts.
fn stalled_site() -> anyhow::Result<(TestNode, Rule)> {
    let stall = Rule::new(Fault::Stall { after: Some(0), time: None }).operation(Operation::Get).at(0);
    Ok((TestNode::new(FileSystem::Ext4, Config::default(), shards(1, 32 * MIB))?, stall))
}

/// The capabilities of the packaged unit, as an argument of `setpriv --bounding-set`.
fn capabilities_of_the_unit() -> anyhow::Result<String> {
    let unit = include_str!("../../../../packaging/ossc-agent.service");
    let names = unit.lines().find_map(|line| line.strip_prefix("CapabilityBoundingSet="));
    let names = names.context("the unit has no CapabilityBoundingSet")?;
    Ok(format!("-all,{}", names.replace("CAP_", "+").replace(' ', ",").to_lowercase()))
}

/// A container of Docker has `CAP_DAC_OVERRIDE`, but not `CAP_DAC_READ_SEARCH`.
#[test]
fn reads_of_any_user_wait_for_their_own_bytes_slow() -> anyhow::Result<()> {
    for capabilities in ["-mknod", "-dac_read_search", "-dac_override", &capabilities_of_the_unit()?] {
        let (site, stall) = stalled_site()?;
        let _stall = site.origin().server().faults().add(stall);
        let agent = site.agent().wrapped_by(["setpriv", "--bounding-set", capabilities]).spawn()?;
        agent.wait_for(FILES_VISIBLE)?;
        let reading = reader_command("pread", &site.scratch_dir()).tail(4096).ops(1);
        for reading in [reading.clone().root(), reading] {
            reading.spawn(&site.targets())?.expect_correct(TIMEOUT).context(capabilities.to_owned())?;
        }
        agent.interrupt()?.expect_status(exit::OK)?;
        wait_keeper_exit(&site)?;
    }
    Ok(())
}

#[test]
fn log_names_the_capability_that_hides_other_users() -> anyhow::Result<()> {
    let (site, stall) = stalled_site()?;
    let stall = site.origin().server().faults().add(stall);
    let without = ["setpriv", "--bounding-set=-dac_read_search,-dac_override"];
    let agent = site.agent().wrapped_by(without).spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let reader = reader_command("pread", &site.scratch_dir()).tail(4096).ops(1).spawn(&site.targets())?;
    agent.wait_for(READER_HELD)?;
    let warning = agent.wait_for("reader_hidden")?;
    ensure!(warning.line().contains("CAP_DAC_READ_SEARCH"), "{}", warning.line());
    drop((reader, stall));
    agent.interrupt()?.expect_status(exit::OK)?;
    wait_keeper_exit(&site)
}

/// Calls `check` for everything below a directory.
fn walk(
    directory: &Path,
    check: &mut impl FnMut(&Path, &fs::Metadata) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        // A ready file may have been replaced since the listing.
        let Ok(about) = fs::symlink_metadata(&path) else { continue };
        check(&path, &about)?;
        if about.is_dir() {
            walk(&path, check)?;
        }
    }
    Ok(())
}

#[test]
fn state_files_are_not_accessible_to_other_users() -> anyhow::Result<()> {
    let site = site()?;
    let agent = site.agent().spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let state = site.model_dir().join(".ossc");
    let mode = |about: &fs::Metadata| about.permissions().mode() & 0o777;
    ensure!(mode(&fs::metadata(&state)?) == 0o700);
    walk(&state, &mut |path, about| {
        // Visible data files are readable for all users.
        let most = if about.is_dir() {
            0o700
        } else if path.starts_with(state.join("incoming")) {
            0o444
        } else {
            0o600
        };
        let is_socket = about.mode() & libc::S_IFMT == libc::S_IFSOCK;
        ensure!(is_socket || mode(about) & !most == 0, "{} has mode {:o}", path.display(), mode(about));
        Ok(())
    })?;
    // Reads the files, so that the agent learns an order and saves it.
    site.verify_files()?;
    agent.wait_for(ALL_COMPLETE)?;
    agent.terminate()?.expect_status(exit::OK)?;
    walk(&site.state_dir().join("orders"), &mut |path, about| {
        let most = if about.is_dir() { 0o700 } else { 0o600 };
        ensure!(mode(about) & !most == 0, "{} has mode {:o}", path.display(), mode(about));
        Ok(())
    })?;
    wait_keeper_exit(&site)
}

/// Shell commands of an unprivileged user, in a container and outside of one. Each must fail.
const TAMPER_ATTEMPTS: [&str; 14] = [
    "echo x >> \"$FILE\"",
    "truncate -s 0 \"$FILE\"",
    "chmod u+w \"$FILE\"",
    "mv \"$FILE\" \"$FILE.other\"",
    "rm -f \"$FILE\"",
    "ls \"$DIR/.ossc\"",
    "perl -MSocket -e 'socket(S, AF_UNIX, SOCK_SEQPACKET, 0) && \
     connect(S, sockaddr_un(qq($ENV{DIR}/.ossc/keeper))) || exit 1'",
    "ls /proc/$AGENT/fd",
    "ls /proc/$KEEPER/fd",
    "head -c 1 /proc/$AGENT/mem",
    "kill -9 $AGENT",
    "kill -9 $KEEPER",
    // Succeeds only if perl is missing, because then the attempt above proves nothing.
    "! perl -MSocket -e 1",
    "cat /proc/$AGENT/environ",
];

/// Starts a program in new user, mount and pid namespaces, where it is root.
const CONTAINER: [&str; 6] = ["unshare", "--user", "--map-root-user", "--mount", "--pid", "--fork"];

#[test]
fn reader_in_a_container_cannot_tamper() -> anyhow::Result<()> {
    check_tampering_fails(&CONTAINER)
}

#[test]
fn reader_of_another_user_cannot_tamper() -> anyhow::Result<()> {
    check_tampering_fails(&[])
}

/// Runs every attempt as user 65534, through the program `wrapper` if there is one. Afterwards the user reads a file.
fn check_tampering_fails(wrapper: &[&str]) -> anyhow::Result<()> {
    let site = site()?;
    let mut agent = site.agent().spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let [keeper] = keepers(&site.model_dir())?[..] else { bail!("not one keeper") };
    let target = &site.targets()[0];
    let script = TAMPER_ATTEMPTS.map(|attempt| {
        format!("if {attempt} 2>/dev/null >&2; then echo 'allowed: {}'; fi", attempt.replace('\'', ""))
    });
    // The user can only read: the last bytes of the file, which the reader has to wait for.
    let script = format!("{}\ntail -c 64 \"$FILE\" | od -An -v -tx1 | tr -d ' \\n'", script.join("\n"));
    let output = Command::new("setpriv")
        .args(["--reuid=65534", "--regid=65534", "--clear-groups"])
        .args(wrapper)
        .args(["sh", "-c", &script])
        .env("FILE", target.path())
        .env("DIR", site.model_dir())
        .env("AGENT", agent.process().pid()?.to_string())
        .env("KEEPER", keeper.to_string())
        .output()
        .context("setpriv and unshare of util-linux")?;
    let (text, errors) = (String::from_utf8(output.stdout)?, String::from_utf8_lossy_owned(output.stderr));
    ensure!(!text.contains("allowed"), "{text}");
    let mut expected = [0; 64];
    target.fill(crate::recovery::keeper::FILE - 64, &mut expected)?;
    let expected: String = expected.iter().map(|byte| format!("{byte:02x}")).collect();
    ensure!(text == expected, "read {text:?}, not {expected:?}; {errors}");
    agent.wait_for(ALL_COMPLETE)?;
    agent.terminate()?.expect_status(exit::OK)?;
    site.verify_files()?;
    wait_keeper_exit(&site)
}

/// Sends a request to the status socket without the checks of the agent's own client, and prints the answer.
const RAW_REQUEST: &str = r#"perl -MSocket -e 'socket(S, AF_UNIX, SOCK_STREAM, 0);
    connect(S, sockaddr_un("$ENV{MODEL_DIR}/.ossc/status")) || die;
    syswrite(S, "POST /evict HTTP/1.1\r\nContent-Length: 0\r\n\r\n"); print <S>'"#;

/// Runs a shell command as root in a container that has the model directory read-only, and returns what it prints. `$0` is the
/// agent's program.
fn run_in_container(site: &TestNode, namespaces: &[&str], line: &str) -> anyhow::Result<String> {
    let script = r#"mount --bind -o ro "$MODEL_DIR" "$MODEL_DIR"; exec setpriv --bounding-set=-sys_admin sh -c "$1" "$0""#;
    let mut command = Command::new("unshare");
    command.args(namespaces).args(["sh", "-ec", script]).arg(Build::UnderTest.binary()?).arg(line);
    let output = command.env("MODEL_DIR", site.model_dir()).output()?;
    Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
}

#[test]
fn root_in_a_container_with_a_read_only_directory_cannot_control_the_agent() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(2, MIB))?;
    let agent = site.agent().spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    for namespaces in [&["--mount"][..], &["--mount", "--pid", "--fork", "--mount-proc"]] {
        for (line, expected) in [
            (r#""$0" status --ready complete --wait; echo "status $?""#, "status 0"),
            (r#""$0" evict "$MODEL_DIR""#, "is read-only here"),
            (r#""$0" prefetch "$MODEL_DIR""#, "is read-only here"),
            (r#""$0" cancel; echo "status $?""#, "status 9"),
            (RAW_REQUEST, "403 Forbidden"),
        ] {
            let text = run_in_container(&site, namespaces, line)?;
            ensure!(text.contains(expected), "{line} with {namespaces:?}: {text}");
        }
    }
    ensure!(agent.log().snapshot().iter().all(|event| event.name() != "eviction_requested"));
    // The clients of earlier versions send just that.
    let on_node = Command::new("sh").args(["-c", RAW_REQUEST]).env("MODEL_DIR", site.model_dir()).output()?;
    ensure!(String::from_utf8_lossy(&on_node.stdout).contains(r#""files":2"#), "{on_node:?}");
    agent.interrupt()?.expect_status(exit::OK)?;
    wait_keeper_exit(&site)
}

#[test]
fn administrator_controls_an_agent_in_another_pid_namespace() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(2, MIB))?;
    let agent = container::agent_in_container(&site).spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    for words in [&["status"][..], &["evict", &site.origin().files()[0].name], &["cancel"]] {
        let output = e2e::status_client::run_subcommand(&site.model_dir(), words)?;
        ensure!(output.status.success(), "{words:?}: {output:?}");
    }
    agent.wait()?.expect_event("file_evicted", &[])?;
    wait_keeper_exit(&site)
}
