//! Tests of signals and death where `run` is the parent of its program.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::process::ExitStatusExt;

use anyhow::{Context, ensure};
use e2e::agent::{Agent, AgentCommand, TIMEOUT};
use e2e::eventually::eventually;
use e2e::{python, user};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::machine::{Machine, wait_for_line};
use super::sudo::run_as_sudoer;

/// Runs its arguments in a new terminal, and types Ctrl-C when the program asks for it.
const TERMINAL: &str = "
import os, pty, sys
def read(terminal):
    text = os.read(terminal, 4096)
    if b'press' in text: os.write(terminal, b'\\x03')
    return text
sys.exit(os.waitstatus_to_exitcode(pty.spawn(sys.argv[1:], read)))
";
/// The beginning of the program below. Any thread of `run` may handle a signal. When each has slept since, `run` forwards the
/// next signal after it.
const WAIT_FOR_HANDLERS: &str = "
import contextlib, glob, time
def wait_for(text, path):
    with contextlib.suppress(OSError):
        while text not in open(path).read(): time.sleep(0.001)
def wait_for_handlers(run):
    wait_for('ShdPnd:\\t' + '0' * 16, f'/proc/{run}/status')
    for thread in glob.glob(f'/proc/{run}/task/*/status'): wait_for('State:\\tS', thread)
";
/// Gets SIGINT from the terminal, and then through its parent. Exits with 7 if each has arrived once.
const INTERRUPTED: &str = "
import os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT, signal.SIGUSR1])
print('press', flush=True)
first = signal.sigwaitinfo([signal.SIGINT])
wait_for_handlers(os.getppid())
os.kill(os.getppid(), signal.SIGUSR1)
signal.sigwaitinfo([signal.SIGUSR1])
assert first.si_pid == 0 and signal.SIGINT not in signal.sigpending()
os.kill(os.getppid(), signal.SIGINT)
assert signal.sigtimedwait([signal.SIGINT], 60).si_pid == os.getppid()
sys.exit(7)
";

/// Starts a program that prints its process id.
fn start_program(start: AgentCommand) -> anyhow::Result<(Agent, Pid)> {
    let script = "echo pid $$; exec sleep 1000";
    let running = start.command(["sh", "-c", script]).spawn()?;
    let line =
        running.output().wait_for("the process id", TIMEOUT, |line| line.line().starts_with("pid "))?;
    let pid = line.line().trim_start_matches("pid ").trim().parse()?;
    Ok((running, Pid::from_raw(pid)))
}

#[test]
fn the_program_dies_with_the_process_that_was_started() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    for start in [run_as_sudoer(&machine)?, machine.run_with_agent().option("--takeover-deadline", "1")] {
        let (mut running, program) = start_program(start)?;
        running.wait_for(e2e::agent::ALL_COMPLETE)?;
        running.process().signal(Signal::SIGKILL)?;
        let ended = eventually(|| {
            let status = fs::read_to_string(format!("/proc/{program}/status")).unwrap_or_default();
            ensure!(status.is_empty() || status.contains("(zombie)"), "the program runs on");
            Ok(())
        });
        if ended.is_err() {
            kill(program, Signal::SIGKILL)?;
        }
        ended?;
        machine.wait_until_idle()?;
    }
    Ok(())
}

#[test]
fn a_program_handles_the_signals_that_run_gets() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    for start in [run_as_sudoer(&machine)?, machine.run_with_agent()] {
        use Signal::{SIGABRT, SIGALRM, SIGIO, SIGPIPE, SIGXCPU, SIGXFSZ};
        // 40 is a real-time signal.
        for signal in
            [SIGALRM, SIGABRT, SIGXCPU, SIGPIPE, SIGIO, SIGXFSZ].map(|it| it as i32).into_iter().chain([40])
        {
            let script = format!("trap 'exit 7' {signal}; echo started; while :; do sleep 0.05; done");
            let mut running = start.clone().command(["sh", "-c", &script]).spawn()?;
            wait_for_line(&running, "started")?;
            let pid = running.process().pid()?;
            e2e::scratch::run(
                std::process::Command::new("bash").args(["-c", &format!("kill -{signal} {pid}")]),
            )?;
            running.wait()?.expect_status(7)?;
            machine.wait_until_idle()?;
        }
    }
    Ok(())
}

#[test]
fn a_signal_during_the_last_step_of_a_download_keeps_the_program_from_starting() -> anyhow::Result<()> {
    for signal in [Signal::SIGINT, Signal::SIGTERM] {
        let machine = Machine::with_weights(&["m-Q8_0.gguf"])?;
        machine.install("llama-server", "#!/bin/sh\necho started\n")?;
        // The complete file becomes a blob by this call.
        let inject = format!("inject=linkat:signal={signal}");
        let start = machine.run_with_agent();
        let strace = ["strace", "-qq", "-o", "/dev/null", "-e", &inject];
        let start = start.wrapped_by([&user::SETPRIV[..], &strace].concat());
        let ended = start.command(["llama-server", "-hf", "org/name"]).run()?;
        ensure!(
            ended.output.is_empty() && ended.status.signal() == Some(signal as i32),
            "{}: {}\n{}",
            ended.status,
            ended.output,
            ended.log_text()
        );
    }
    Ok(())
}

#[test]
fn the_status_of_the_program_survives_an_ignored_sigchld() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    let start = machine.run_with_agent().wrapped_by(["env", "--ignore-signal=CHLD"]);
    start.command(["sh", "-c", "exit 7"]).run()?.expect_status(7)
}

#[test]
fn an_interrupt_reaches_the_program_once_from_the_terminal_and_from_a_process() -> anyhow::Result<()> {
    let (machine, python) = (Machine::with_bucket()?, python::interpreter()?);
    let start = machine.run_with_agent().wrapped_by([python.as_os_str(), "-c".as_ref(), TERMINAL.as_ref()]);
    let program = [WAIT_FOR_HANDLERS, INTERRUPTED].concat();
    let running = start.command([python.as_os_str(), "-c".as_ref(), OsStr::new(&program)]).spawn()?;
    wait_for_line(&running, "press")?;
    let ended = running.wait()?;
    ended.expect_status(7).context(ended.output.clone())
}

#[test]
fn only_the_program_has_its_command_line() -> anyhow::Result<()> {
    let (hub, bucket) = (Machine::with_hub(&[])?, Machine::with_bucket()?);
    let words = ["a b", "", "100%41", "two\nlines", "PROGRAM"];
    for (machine, start) in [
        (&hub, hub.run().option("--from", "hf://org/name")),
        (&bucket, bucket.run_with_agent()),
        (&bucket, run_as_sudoer(&bucket)?),
    ] {
        let stall = machine.site.origin().server().faults().add(Machine::stall("*"));
        machine.install(
            "job",
            "#!/bin/sh\nprintf '<%s>' \"$@\"; echo; echo started; while :; do sleep 0.05; done\n",
        )?;
        let job = machine.site.scratch_dir().join("job").display().to_string();
        let running = start.command([&[&*job], &words[..]].concat()).spawn()?;
        wait_for_line(&running, "started")?;
        // The shell's own child has that line until it executes sleep(1).
        let found = eventually(|| {
            let lines =
                fs::read_dir("/proc")?.flatten().filter_map(|it| fs::read(it.path().join("cmdline")).ok());
            let lines: Vec<_> = lines
                .map(|it| String::from_utf8_lossy(&it).into_owned())
                .filter(|it| it.contains(&job))
                .collect();
            ensure!(lines.len() == 1, "{lines:?}");
            Ok(())
        });
        let ended = running.terminate()?;
        stall.remove();
        found.and(machine.wait_until_idle())?;
        ensure!(
            ended.output.starts_with(&words.map(|word| format!("<{word}>")).concat()),
            "{}",
            ended.output
        );
    }
    Ok(())
}
