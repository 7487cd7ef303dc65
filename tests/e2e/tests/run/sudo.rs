//! Tests of `ossc-agent run --sudo`, with the real sudo and its usual settings.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::ExitStatusExt;
use std::process::Command;

use anyhow::ensure;
use e2e::agent::{AgentCommand, exit};
use e2e::eventually::eventually;
use e2e::scratch::{run, unshare_mount_namespace};
use e2e::user;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::{Signal, kill};
use oss_server::ACCESS_KEY_SECRET;

use super::machine::{Machine, WAY_CHOSEN, expect_way, wait_for_line};
use super::{READ_BUCKET, VLLM, expect_bucket, expect_same_state};

pub(super) const MAY_USE_SUDO: &str = "nobody ALL=(root) NOPASSWD: ALL";

/// Gives sudo this rule. Only the processes of this test see it.
pub(super) fn set_rule(machine: &Machine, rule: &str) -> anyhow::Result<()> {
    let rules = machine.site.state_dir().join("sudoers");
    fs::write(
        &rules,
        format!("Defaults env_reset, use_pty, !fqdn, !syslog, secure_path=/usr/bin\n{rule}\n"),
    )?;
    fs::set_permissions(&rules, Permissions::from_mode(0o440))?;
    unshare_mount_namespace()?;
    // The rule of an earlier case, if there was one.
    umount2("/etc/sudoers", MntFlags::MNT_DETACH).ok();
    run(Command::new("mount").arg("--bind").arg(&rules).arg("/etc/sudoers"))?;
    Ok(())
}

/// `run --sudo` of a user with this rule.
fn run_with_rule(machine: &Machine, rule: &str) -> anyhow::Result<AgentCommand> {
    set_rule(machine, rule)?;
    Ok(machine.run().arg("--sudo"))
}

pub(super) fn run_as_sudoer(machine: &Machine) -> anyhow::Result<AgentCommand> {
    run_with_rule(machine, MAY_USE_SUDO)
}

#[test]
fn only_the_agent_is_elevated() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    let start = run_as_sudoer(&machine)?;
    let stall = machine.site.origin().server().faults().add(Machine::stall("*.bin"));
    let running = start.clone().command(READ_BUCKET).spawn()?;
    expect_way(&running, "gate")?;
    wait_for_line(&running, "started")?;
    for agent in machine.processes("elevated")? {
        let arguments = fs::read_to_string(format!("/proc/{agent}/cmdline"))?;
        let environment = fs::read_to_string(format!("/proc/{agent}/environ"))?;
        ensure!(!arguments.contains(ACCESS_KEY_SECRET), "{arguments}");
        ensure!(!environment.contains(ACCESS_KEY_SECRET), "{environment}");
    }
    stall.remove();
    expect_bucket(&machine, &running.wait()?)?;
    machine.wait_until_idle()?;
    expect_same_state(&start, &user::SETPRIV)
}

#[test]
fn the_downloader_shows_no_token() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let _stall = machine.site.origin().server().faults().add(Machine::stall("*.safetensors"));
    let start = machine.run().env("MODELSCOPE_API_TOKEN", "private").option("--reader-timeout", "3600");
    let running = start.env("WAIT_FOR", "never").command(VLLM).spawn()?;
    expect_way(&running, "locks")?;
    let wiped = eventually(|| {
        let processes = machine.processes("")?;
        ensure!(!processes.is_empty(), "no download runs");
        processes.iter().try_for_each(|pid| {
            let environment = fs::read_to_string(format!("/proc/{pid}/environ"))?;
            let has_token = |entry: &str| entry.split_once("_TOKEN=").is_some_and(|it| !it.1.is_empty());
            ensure!(!environment.split('\0').any(has_token), "process {pid} shows a token");
            Ok(())
        })
    });
    running.terminate()?;
    wiped.and(machine.wait_until_idle())
}

#[test]
fn the_agent_hides_its_files_and_ends_if_the_launcher_is_killed() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    let _stall = machine.site.origin().server().faults().add(Machine::stall("*.bin"));
    let mut running =
        run_as_sudoer(&machine)?.command(["sh", "-c", "echo started; exec sleep 1000"]).spawn()?;
    wait_for_line(&running, "started")?;
    let targets = machine.site.targets();
    ensure!(targets.iter().all(|target| target.path().exists()), "the files are not visible");
    ensure!(!machine.processes("elevated")?.is_empty(), "no agent runs");
    running.process().signal(Signal::SIGKILL)?;
    machine.wait_until_idle()?;
    ensure!(!targets.iter().any(|target| target.path().exists()), "incomplete files are visible");
    Ok(())
}

#[test]
fn a_signal_ends_an_agent_that_waits_for_a_reader_elsewhere() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    let _stall = machine.site.origin().server().faults().add(Machine::stall("*.bin"));
    let running = run_as_sudoer(&machine)?.command(["true"]).spawn()?;
    running.wait_for("first_reader_awaited")?;
    let agent = machine.elevated_agent()?;
    running.interrupt()?.expect_status(exit::OK)?;
    ensure!(kill(agent, None).is_err(), "the launcher has ended before the agent");
    ensure!(
        !machine.site.targets().iter().any(|target| target.path().exists()),
        "incomplete files are visible"
    );
    Ok(())
}

#[test]
fn a_user_whom_sudo_refuses_gets_the_download() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    let ended = run_with_rule(&machine, "nobody ALL=(root) NOPASSWD: /usr/bin/true\nDefaults !authenticate")?
        .command(READ_BUCKET)
        .run()?;
    ended.expect_status(exit::OK)?;
    ended.expect_event(WAY_CHOSEN, &["download_first", "sudo"])?;
    expect_bucket(&machine, &ended)
}

#[test]
fn an_interrupt_at_the_prompt_ends_run_after_sudo() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    // An orphan has another parent.
    let sudo =
        r#"kill -INT $PPID; sleep 0.3; grep -q "^PPid:.$PPID$" /proc/$$/status && touch ~/restored; exit 1"#;
    machine.install("sudo", &format!("#!/bin/sh\n{sudo}\n"))?;
    let start =
        machine.run_as_root().wrapped_by([&["env", "--default-signal=INT"], &user::SETPRIV[..]].concat());
    let ended = start.arg("--sudo").command(READ_BUCKET).run()?;
    ensure!(ended.status.signal() == Some(Signal::SIGINT as i32), "{}\n{}", ended.status, ended.log_text());
    ensure!(machine.home().join("restored").exists(), "run has ended before sudo");
    Ok(())
}

#[test]
fn sudo_logs_no_key_and_forgets_the_password() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    let state = machine.site.state_dir();
    let rule = format!(
        "Defaults log_input, !compress_io, iolog_dir={}/io, timestamp_type=global\nnobody ALL=(root) ALL",
        state.display()
    );
    let start = run_with_rule(&machine, &rule)?;
    // Only the processes of this test see these. PAM takes the place of a user who types the password.
    for folder in ["/etc/pam.d", "/run"] {
        mount(Some("tmpfs"), folder, Some("tmpfs"), MsFlags::empty(), Some("mode=755"))?;
    }
    let permit = ["auth", "account", "session"].map(|step| format!("{step} required pam_permit.so\n"));
    fs::write("/etc/pam.d/sudo", permit.concat())?;
    let script = r#"cat "$MODEL_DIR"/*.bin > /dev/null; sudo -n id -u; true"#;
    let ended = start.command(["sh", "-c", script]).run()?;
    ended.expect_event(WAY_CHOSEN, &["gate"])?;
    ensure!(ended.output.is_empty(), "the program runs commands as user {}", ended.output);
    let logged = Command::new("sh").args(["-c", "cat io/*/*/*/stdin"]).current_dir(state).output()?.stdout;
    let logged = String::from_utf8_lossy(&logged);
    // JSON has the bytes of a variable as numbers.
    let numbers = ACCESS_KEY_SECRET.bytes().map(|byte| byte.to_string()).collect::<Vec<_>>().join(",");
    ensure!(
        !logged.is_empty() && !logged.contains(ACCESS_KEY_SECRET) && !logged.contains(&numbers),
        "{logged}"
    );
    Ok(())
}
