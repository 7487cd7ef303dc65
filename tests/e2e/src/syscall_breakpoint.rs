//! Stops, delays or fails a system call of a process. The test determines the exact step, however fast the machine is,
//! and the agent needs no test switch for it. Uses strace(1).
//!
//! Tests that kill an agent in the middle of an operation use a [`SyscallBreakpoint`], those of a slow kernel a
//! [`SyscallDelay`] or [`held_reads`], and those of a failed start [`failing_syscall`]. A stopped process stays stopped
//! without strace, which is attached only from [`SyscallBreakpoint::set`] to [`SyscallBreakpoint::wait_hit`].

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use nix::sys::signal::Signal;
use nix::unistd::Pid;

use crate::agent::TIMEOUT;
use crate::events::{Event, EventLog, text};
use crate::process::Process;

/// Printed by strace when it has attached to all threads.
const ATTACHED: &str = " attached";
/// Printed by strace when a process has stopped with all its threads.
const STOPPED: &str = "--- stopped by SIGSTOP ---";
/// Interval at which a wait checks whether the operation has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A system call after which a process will stop.
#[derive(Debug)]
pub struct SyscallBreakpoint {
    process: Pid,
    strace: Process,
    output: EventLog,
}

/// Runs `work`, and counts these system calls of the process. Returns the highest count of a single thread for each
/// call.
pub fn count_syscalls(
    process: Pid,
    calls: &[&str],
    work: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<BTreeMap<String, usize>> {
    let (mut strace, output) = attach(process, &[format!("trace={}", calls.join(","))])?;
    work()?;

    let mut counts: BTreeMap<(String, String), usize> = BTreeMap::new();
    for event in detach(&mut strace, &output)? {
        let (thread, line) = event
            .line()
            .strip_prefix("[pid")
            .and_then(|line| line.split_once("] "))
            .unwrap_or(("", event.line()));
        if let Some(call) =
            calls.iter().find(|call| line.strip_prefix(**call).is_some_and(|rest| rest.starts_with('(')))
        {
            *counts.entry(((*call).to_owned(), thread.to_owned())).or_default() += 1;
        }
    }

    let mut highest = BTreeMap::new();
    for ((call, _), count) in counts {
        let entry: &mut usize = highest.entry(call).or_default();
        *entry = count.max(*entry);
    }
    Ok(highest)
}

/// Attaches strace to a process, its threads, and the processes that it starts.
fn attach(process: Pid, what: &[String]) -> anyhow::Result<(Process, EventLog)> {
    let mut command = Command::new("strace");
    command.arg("-f").args(what.iter().flat_map(|what| ["-e", what]));
    command.args(["-p", &process.to_string()]).stdin(Stdio::null()).stderr(Stdio::piped());
    let mut strace =
        Process::spawn(&mut command).context("cannot start strace: install it with `cargo xtask setup`")?;

    let output = EventLog::read_from(strace.child().stderr.take().context("the output of strace")?);
    output.wait_for(ATTACHED, TIMEOUT, |event| event.line().contains(ATTACHED))?;
    Ok((strace, output))
}

/// Detaches strace, and returns its output. Stopped processes stay stopped. strace is killed, because otherwise it
/// would wait until each of its processes stops, and a process that waits for its child (vfork(2)) never does.
fn detach(strace: &mut Process, output: &EventLog) -> anyhow::Result<Vec<Event>> {
    strace.signal(Signal::SIGKILL)?;
    strace.wait(TIMEOUT)?;
    Ok(output.wait_for_end(TIMEOUT))
}

impl SyscallBreakpoint {
    /// Sets a breakpoint after the `nth` such call from now on of one thread. The thread belongs to the process or to a
    /// process that it starts.
    pub fn set(process: Pid, call: &str, nth: usize) -> anyhow::Result<Self> {
        let what = [format!("trace={call}"), format!("inject={call}:signal=SIGSTOP:when={nth}")];
        let (strace, output) = attach(process, &what)?;
        Ok(Self { process, strace, output })
    }

    /// Waits until a process has stopped there with all its threads, and returns its id. Returns `None` if the
    /// operation `is_over` without this call.
    pub fn wait_hit(mut self, is_over: impl Fn() -> bool) -> anyhow::Result<Option<Pid>> {
        let is_stop = |event: &Event| event.line().contains(STOPPED);
        while !is_over() && self.output.wait_for(STOPPED, POLL_INTERVAL, is_stop).is_err() {
            ensure!(self.strace.is_running()?, "strace has exited:\n{}", text(&self.output.snapshot()));
        }

        let output = detach(&mut self.strace, &self.output)?;
        let Some(stop) = output.iter().find(|event| is_stop(event)) else { return Ok(None) };

        // strace names the thread only if it traces several.
        let Some(rest) = stop.line().strip_prefix("[pid") else { return Ok(Some(self.process)) };
        let thread = rest.split_once(']').and_then(|(number, _)| number.trim().parse().ok());
        let thread = thread.with_context(|| text(&output))?;
        process_of(thread).map(Some)
    }
}

/// Delays a system call until this is dropped. Other threads of the process are not delayed.
#[derive(Debug)]
pub struct SyscallDelay {
    /// Killed on drop, which lets the delayed calls continue.
    _strace: Process,
}

impl SyscallDelay {
    /// Delays this system call in all threads of the process, and of the processes that it starts, from now on.
    pub fn set(process: Pid, call: &str) -> anyhow::Result<Self> {
        // Longer than any test waits.
        let delay = format!("inject={call}:delay_enter={}s", 2 * TIMEOUT.as_secs());
        let (strace, _) = attach(process, &[format!("trace={call}"), delay])?;
        Ok(Self { _strace: strace })
    }
}

/// A command prefix that makes this system call fail with `errno`, from the `nth` call of each thread on.
#[must_use]
pub fn failing_syscall(call: &str, errno: &str, nth: usize) -> [String; 7] {
    let fault = format!("inject={call}:error={errno}:when={nth}+");
    ["strace", "-f", "-qq", "-o", "/dev/null", "-e", &fault].map(str::to_owned)
}

/// A command prefix that makes each pread(2) of `file` wait until its [`tracer`] is killed. A fanotify group
/// cannot do this, because the agent's descriptors of model files cause no events.
pub fn held_reads(file: &Path) -> anyhow::Result<[String; 10]> {
    // Longer than any test waits.
    slow_reads(file, 2 * TIMEOUT)
}

/// A command prefix that makes each pread(2) of `file` take this long.
pub fn slow_reads(file: &Path, time: Duration) -> anyhow::Result<[String; 10]> {
    let file = file.to_str().context("a path in UTF-8")?;
    let delay = format!("inject=pread64:delay_enter={}ms", time.as_millis());
    // With -D, the program itself is the child of the test.
    Ok(["strace", "-D", "-f", "-qq", "-o", "/dev/null", "-P", file, "-e", &delay].map(str::to_owned))
}

/// The strace of a process that [`held_reads`] has started.
pub fn tracer(process: Pid) -> anyhow::Result<Pid> {
    status_field(process, "TracerPid:")
}

/// The process to which a thread belongs.
fn process_of(thread: i32) -> anyhow::Result<Pid> {
    status_field(Pid::from_raw(thread), "Tgid:")
}

/// A process that a field of /proc/PID/status names.
fn status_field(process: Pid, field: &str) -> anyhow::Result<Pid> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status"))?;
    let found = status.lines().find_map(|line| line.strip_prefix(field));
    let found = found.and_then(|number| number.trim().parse().ok());
    Ok(Pid::from_raw(found.with_context(|| format!("no {field} in {status}"))?))
}
