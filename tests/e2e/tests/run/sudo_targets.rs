//! Tests of `ossc-agent --pid` as an ordinary user types it, with the real sudo.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{AgentCommand, FILES_VISIBLE, exit};
use e2e::eventually::eventually;
use e2e::process::Process;
use e2e::scratch::{run, unshare_mount_namespace};
use e2e::user;
use nix::sys::signal::Signal;
use oss_server::{ACCESS_KEY_ID, ACCESS_KEY_SECRET};

use super::machine::Machine;
use super::sudo::{MAY_USE_SUDO, set_rule};

/// The agent's command as the user types it, with the settings in variables.
fn typed_by_user(machine: &Machine, rule: &str) -> anyhow::Result<AgentCommand> {
    set_rule(machine, rule)?;
    let start = machine.site.agent().with_python().env("HOME", machine.home()).wrapped_by(user::SETPRIV);
    Ok(start.option("--pid", std::process::id().to_string()))
}

/// Gives this test an /etc of its own, in which the service has these files.
fn set_service_files(machine: &Machine, files: &[(&str, &str)]) -> anyhow::Result<()> {
    let mount = "mkdir etc work; mount -t overlay -o lowerdir=/etc,upperdir=etc,workdir=work overlay /etc
        rm -rf /etc/ossc /etc/credstore /etc/oss-connector";
    unshare_mount_namespace()?;
    run(Command::new("sh").args(["-ec", mount]).current_dir(machine.site.disk().path()))?;

    for (path, text) in files {
        fs::create_dir_all(Path::new(path).parent().context("no folder")?)?;
        fs::write(path, text)?;
        fs::set_permissions(path, Permissions::from_mode(0o600))?;
    }
    Ok(())
}

/// The variables of the machine's model whose names match, as the lines of a file.
fn lines_of_variables(machine: &Machine, is_wanted: fn(&str) -> bool) -> String {
    let folder = ("MODEL_DIR", machine.site.model_dir().display().to_string());
    let variables = machine.site.origin().environment().into_iter().chain([folder]);
    variables.filter(|(name, _)| is_wanted(name)).map(|(name, value)| format!("{name}={value}\n")).collect()
}

/// The user's `sudo ossc-agent --pid PID --exit-when-complete`. sudo removes all variables.
fn typed_behind_sudo(machine: &Machine, pid: impl ToString) -> anyhow::Result<AgentCommand> {
    set_rule(machine, MAY_USE_SUDO)?;
    let start = machine.site.agent().with_python().wrapped_by([&user::SETPRIV[..], &["sudo"]].concat());
    let start = start.option("--state-dir", machine.site.state_dir());
    Ok(start.option("--pid", pid.to_string()).arg("--exit-when-complete"))
}

fn has_visible_file(machine: &Machine) -> bool {
    machine.site.targets().iter().any(|target| target.path().exists())
}

#[test]
fn the_command_asks_sudo_and_no_log_has_a_key() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    let logs = machine.site.state_dir().join("sudo");
    fs::create_dir(&logs)?;
    let rule = format!(
        "Defaults env_keep+=\"OSS_*\", log_format=json, logfile={0}/log\n\
         Defaults log_input, log_output, !compress_io, iolog_dir={0}/io\n{MAY_USE_SUDO}",
        logs.display()
    );
    let model_dir = machine.home().join("model");
    let start = typed_by_user(&machine, &rule)?.env("MODEL_DIR", &model_dir).option("--audit-path", "-");
    let start = start.env("OSS_MIRROR", format!("https://user:{ACCESS_KEY_SECRET}@mirror.example"));

    let ended = start.arg("--exit-when-complete").run()?;
    ended.expect_status(exit::OK)?;
    let origin = machine.site.origin();
    for (file, target) in origin.files().iter().zip(origin.targets(&model_dir)) {
        target.verify_file(file.size)?;
        ensure!(ended.output.contains(&file.key()), "the audit log is lost: {}", ended.output);
    }
    ensure!(fs::metadata(&model_dir)?.uid() == user::ID, "the folder is not the user's");

    ensure!(fs::read_to_string(logs.join("log"))?.contains("OSS_PATH="), "sudo logs no variable");
    let search = Command::new("grep").args(["-rF", ACCESS_KEY_SECRET]).arg(&logs).output()?;
    ensure!(search.status.code() == Some(1), "{search:?}");
    Ok(())
}

#[test]
fn the_command_has_the_signals_and_the_status_of_its_agent() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    let _stall = machine.site.origin().server().faults().add(Machine::stall("*.bin"));
    let start = typed_by_user(&machine, MAY_USE_SUDO)?.option("--restart-deadline", "0");

    for (signal, status) in [(Signal::SIGINT, 130), (Signal::SIGTERM, 143)] {
        let mut running = start.clone().arg("--exit-when-complete").spawn()?;
        running.wait_for(FILES_VISIBLE)?;
        ensure!(has_visible_file(&machine), "the files are not visible");

        running.process().signal(signal)?;
        running.wait()?.expect_status(status)?;
        ensure!(!has_visible_file(&machine), "incomplete files are visible after {signal}");
    }

    start.env("OSS_ACCESS_KEY_SECRET", "wrong").run()?.expect_status(exit::REFUSED)?;
    machine.wait_until_idle()
}

#[test]
fn the_agent_ends_if_the_command_is_killed() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    let _stall = machine.site.origin().server().faults().add(Machine::stall("*.bin"));
    let mut running = typed_by_user(&machine, MAY_USE_SUDO)?.option("--restart-deadline", "0").spawn()?;
    running.wait_for(FILES_VISIBLE)?;
    ensure!(!machine.processes("elevated")?.is_empty(), "no agent runs");

    running.process().signal(Signal::SIGKILL)?;
    machine.wait_until_idle()?;
    eventually(|| (!has_visible_file(&machine)).then_some(()).context("incomplete files are visible"))
}

#[test]
fn a_user_whom_sudo_refuses_is_sent_to_run() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    let rule = "nobody ALL=(root) NOPASSWD: /usr/bin/true\nDefaults !authenticate";

    let ended = typed_by_user(&machine, rule)?.run()?;
    ended.expect_status(exit::KERNEL)?;
    let log = ended.log_text();
    ensure!(log.contains("needs no privileges: ossc-agent run ") && !log.contains("asks sudo"), "{log}");
    Ok(())
}

#[test]
fn behind_sudo_the_command_takes_the_services_variables_and_keys() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    let variables = lines_of_variables(&machine, |name| !name.contains("KEY"));
    let keys = format!(r#"{{"AccessKeyId": "{ACCESS_KEY_ID}", "AccessKeySecret": "{ACCESS_KEY_SECRET}"}}"#);
    set_service_files(&machine, &[("/etc/ossc/environment", &variables), ("/etc/credstore/ossc", &keys)])?;

    typed_behind_sudo(&machine, std::process::id())?.run()?.expect_status(exit::OK)?;
    machine.site.verify_files()
}

#[test]
fn the_services_model_goes_into_no_other_folder_and_needs_a_trusted_file() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    set_service_files(&machine, &[("/etc/ossc/environment", &lines_of_variables(&machine, |_| true))])?;
    let start = typed_behind_sudo(&machine, std::process::id())?;

    start.clone().option("--model-dir", machine.home()).run()?.expect_status(exit::USAGE)?;

    fs::set_permissions("/etc/ossc/environment", Permissions::from_mode(0o666))?;
    let ended = start.run()?;
    ended.expect_status(exit::USAGE)?;
    ensure!(ended.log_text().contains("/etc/ossc/environment cannot be trusted"), "{}", ended.log_text());
    Ok(())
}

#[test]
fn behind_sudo_the_hint_works_and_the_observed_process_gives_no_settings() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    set_service_files(&machine, &[])?;
    let mut engine = user::command("sleep");
    engine.arg("1000").envs(machine.site.origin().environment()).env("MODEL_DIR", machine.site.model_dir());
    let engine = Process::spawn(&mut engine)?;

    let start = typed_behind_sudo(&machine, engine.pid()?)?;
    let ended = start.run()?;
    ended.expect_status(exit::USAGE)?;
    ensure!(!has_visible_file(&machine), "the model was loaded");

    // The shell runs the hint, with the path of the program in `$0`.
    let log = ended.log_text();
    let hint = log.lines().find_map(|line| line.split_once("your variables: ossc-agent "));
    let line = format!("exec \"$0\" {}", hint.context(log.clone())?.1);
    let hinted = start.wrapped_by([&user::SETPRIV[..], &["sh", "-c", &line]].concat());
    hinted.run()?.expect_status(exit::OK)?;
    machine.site.verify_files()
}

#[test]
fn a_program_is_never_started_through_sudo() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;

    let ended = typed_by_user(&machine, MAY_USE_SUDO)?.command(["id", "-u"]).run()?;
    ended.expect_status(exit::KERNEL)?;
    ensure!(ended.output.is_empty(), "the program ran as user {}", ended.output);
    Ok(())
}
