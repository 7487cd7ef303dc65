//! Tests that `ossc-agent trace` measures the caller's own start, with the real sudo.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use e2e::agent::{Build, TIMEOUT, exit};
use e2e::events::EventLog;
use e2e::eventually::eventually;
use e2e::process::Process;
use e2e::scratch::{Scratch, run, unshare_mount_namespace};
use e2e::user;
use nix::sys::signal::Signal;

pub(super) const MAY_USE_SUDO: &str = "nobody ALL=(root) NOPASSWD: ALL";
/// Prints what a program inherits from its caller.
const SHOW_IDENTITY: &str = "id; pwd; umask; env | sort";

/// The home of a user, with a copy of the program that this user can execute.
pub(super) struct Home(Scratch);

impl Home {
    /// Only the processes of this test see the `rule` for sudo.
    pub(super) fn with_rule(rule: &str) -> anyhow::Result<Self> {
        let home = Self(Scratch::directory()?);
        user::allow_writes(home.0.path())?;
        fs::copy(Build::UnderTest.binary()?, home.path("ossc-agent"))?;

        let rules = home.path("sudoers");
        fs::write(
            &rules,
            format!("Defaults env_reset, use_pty, !fqdn, !syslog, secure_path=/usr/bin\n{rule}\n"),
        )?;
        fs::set_permissions(&rules, Permissions::from_mode(0o440))?;
        unshare_mount_namespace()?;
        run(Command::new("mount").arg("--bind").arg(&rules).arg("/etc/sudoers"))?;
        Ok(home)
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// A command of the user, who has a further group and variables that sudo would remove.
    fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new("setpriv");
        command.args(["--reuid=65534", "--regid=65534", "--groups=44"]).args(words);
        command.env_clear().env("HOME", self.0.path()).env("CUDA_VISIBLE_DEVICES", "3");
        command.env("PATH", format!("{}:/usr/bin:/bin", self.0.path().display()));
        command.current_dir(self.0.path()).stdin(Stdio::null());
        command
    }

    /// Waits until no process executes this copy of the program.
    fn wait_until_idle(&self) -> anyhow::Result<()> {
        eventually(|| {
            for process in fs::read_dir("/proc")? {
                let program = fs::read_link(process?.path().join("exe")).unwrap_or_default();
                ensure!(program != self.path("ossc-agent"), "the tracer still runs");
            }
            Ok(())
        })
    }
}

#[test]
fn only_the_probes_run_as_root() -> anyhow::Result<()> {
    let home = Home::with_rule(MAY_USE_SUDO)?;
    let alone = home.command(&["sh", "-c", SHOW_IDENTITY]).output()?;

    let script = format!("({SHOW_IDENTITY}) > identity; until test -e asked; do sleep 0.05; done; exit 7");
    let mut trace = home.command(&["ossc-agent", "trace", "--format", "json", "--output", "trace.json"]);
    let traced = trace.args(["--ready", "touch asked; false", "--", "sh", "-c", &script]).output()?;
    ensure!(traced.status.code() == Some(7) && traced.stdout.starts_with(b"\nEnded after "), "{traced:?}");
    ensure!(!String::from_utf8_lossy(&traced.stderr).contains("root"), "{traced:?}");

    let identity = fs::read_to_string(home.path("identity"))?;
    ensure!(identity.as_bytes() == alone.stdout, "{identity}\n{alone:?}");
    ensure!(fs::read_to_string(home.path("trace.json"))?.contains(r#""name":"sort""#), "no child is traced");
    for name in ["trace.json", "asked"] {
        ensure!(home.path(name).metadata()?.uid() == user::ID, "{name} is not the caller's");
    }
    home.wait_until_idle()
}

#[test]
fn failures_behind_sudo_keep_their_statuses() -> anyhow::Result<()> {
    let home = Home::with_rule(MAY_USE_SUDO)?;
    fs::write(home.path("of-root"), "unchanged")?;

    for (words, status, message) in [
        (&["--path", "missing"][..], exit::USAGE, "cannot trace missing"),
        (&["--", "missing"], 127, "cannot start missing"),
        (&["--output", "of-root", "true"], 1, "cannot write the trace to of-root"),
    ] {
        let ended = home.command(&["ossc-agent", "trace"]).args(words).output()?;
        let errors = String::from_utf8_lossy(&ended.stderr);
        ensure!(ended.status.code() == Some(status) && errors.contains(message), "{ended:?}");
    }
    ensure!(fs::read_to_string(home.path("of-root"))? == "unchanged");
    home.wait_until_idle()
}

#[test]
fn the_tracer_ends_with_its_caller() -> anyhow::Result<()> {
    let home = Home::with_rule(MAY_USE_SUDO)?;

    for (signal, has_summary) in [(Signal::SIGTERM, true), (Signal::SIGKILL, false)] {
        let mut command = home.command(&["ossc-agent", "trace", "--format", "json", "--path", "sudoers"]);
        let mut trace = Process::spawn(command.stdout(Stdio::piped()))?;
        let output = EventLog::read_from(trace.child().stdout.take().context("no output")?);
        output.wait_for("the header", TIMEOUT, |line| line.str_field("type") == "trace")?;

        trace.signal(signal)?;
        ensure!(trace.wait(TIMEOUT)?.success() == has_summary);
        home.wait_until_idle()?;
        ensure!(
            output.wait_for_end(TIMEOUT).iter().any(|line| line.str_field("type") == "summary")
                == has_summary
        );
    }
    Ok(())
}

#[test]
fn a_user_whom_sudo_refuses_learns_what_the_probes_need() -> anyhow::Result<()> {
    let home = Home::with_rule("nobody ALL=(root) NOPASSWD: /usr/bin/true\nDefaults !authenticate")?;

    let ended = home.command(&["ossc-agent", "trace", "--", "touch", "started"]).output()?;
    let errors = String::from_utf8_lossy(&ended.stderr);
    ensure!(ended.status.code() == Some(5) && errors.contains("CAP_BPF"), "{ended:?}");
    ensure!(!home.path("started").exists());
    Ok(())
}

#[test]
fn under_sudo_the_program_runs_as_root_and_trace_says_so() -> anyhow::Result<()> {
    let home = Home::with_rule(MAY_USE_SUDO)?;

    let ended = home.command(&["sudo", "./ossc-agent", "trace", "--", "id", "-u"]).output()?;
    let errors = String::from_utf8_lossy(&ended.stderr);
    ensure!(ended.status.success() && ended.stdout.starts_with(b"0\n"), "{ended:?}");
    ensure!(errors.contains("starts as root") && errors.contains(" ossc-agent trace -- id -u"), "{errors}");
    Ok(())
}
