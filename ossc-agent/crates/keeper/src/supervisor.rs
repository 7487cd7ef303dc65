//! Runs as PID 1 of a container, and restarts the ossc agent when it dies.
//!
//! The keeper could not protect readers with the agent as PID 1. When PID 1 exits, the kernel kills every process in
//! the container, including the keeper, and the blocked reads would return zeros. So the supervisor is PID 1 instead:
//!
//! - If the agent is killed, the supervisor restarts it.
//! - If the agent exits while a keeper is still running, the supervisor also restarts it.
//! - If the agent exits and leaves no keeper, the supervisor exits too.
//! - If the container is being stopped, the runtime will soon kill everything in it. There is no next agent to wait
//!   for, so all three processes clean up and exit. They are designed to do so within 2 s.
//!
//! The supervisor does as little I/O as possible, to keep it from failing itself.

use std::ffi::OsString;
use std::io;
use std::os::fd::AsFd;
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::prctl::set_child_subreaper;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::SignalFd;
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
use nix::unistd::Pid;

use super::shutdown::{KEEPER_NAME, OWN_NAME, STOPPING_NAME};
use ossc_sys::command::shell_status;
use ossc_sys::{privileges, procfs, wait};

/// The supervisor's process name, as shown by ps(1). The kernel allows at most 15 bytes.
const NAME: &str = "ossc-supervisor";
/// Delay between the exit of an agent and its restart.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// How often to resend SIGTERM to keepers. A keeper that is just starting may miss the first signal.
const TERMINATE_INTERVAL: Duration = Duration::from_millis(100);

/// Whether this process was started by [`supervise`].
#[must_use]
pub fn is_supervised() -> bool {
    let parent = procfs::parent_pid(std::process::id());
    parent.and_then(procfs::name_of).is_ok_and(|name| name == NAME || name == STOPPING_NAME)
}

/// Starts the agent with these arguments, and restarts it if it was killed or if its keeper is still running.
///
/// SIGTERM and SIGINT stop the supervisor, the agent and the keeper. SIGHUP is forwarded to the agent. Returns the exit
/// status for this process.
///
/// Must be called before any other thread is spawned, because it blocks signals for the calling thread only.
pub fn supervise(arguments: &[OsString]) -> io::Result<u8> {
    let signals = [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGCHLD].into_iter().collect();
    SigSet::thread_block(&signals)?;
    let mut supervisor = Supervisor { signals: SignalFd::new(&signals)?, is_stopping: false };

    // Keep other processes from reading this process's memory, because the environment may contain access keys.
    privileges::set_nondumpable()?;
    // When an agent dies, its keeper becomes an orphan. Make the kernel turn such orphans into children of this
    // process, even if this process is not process 1.
    set_child_subreaper(true)?;

    // Resolve /proc/self/exe. If we executed that link directly, ps(1) would show the agent as `exe`.
    let program = std::env::current_exe()?;

    set_process_name(NAME)?;

    loop {
        let mut command = Command::new(&program);
        command.args(arguments);
        // Give the agent the signal settings and resource limits that this process started with.
        ossc_sys::start_state::restore(&mut command);

        let mut agent = command.spawn()?;
        let status = supervisor.wait_for_agent(&mut agent)?;

        let should_restart = supervisor.wait_for_restart(status)?;
        if !should_restart {
            end_keepers(&supervisor.signals, live_keepers)?;
            return Ok(shell_status(status));
        }
    }
}

/// Renames this process, by writing to /proc/self/comm.
fn set_process_name(name: &str) -> io::Result<()> {
    std::fs::write(OWN_NAME, name)
}

struct Supervisor {
    signals: SignalFd,
    /// Whether a signal has asked this process to exit.
    is_stopping: bool,
}

impl Supervisor {
    /// Waits for the next signal. Returns `None` if none arrives before `until`.
    fn next_signal(&mut self, until: Option<Instant>) -> io::Result<Option<Signal>> {
        let timeout = until.map(|until| until.saturating_duration_since(Instant::now()));
        let [is_signalled] = wait::readable([Some(self.signals.as_fd())], timeout)?;
        if !is_signalled {
            return Ok(None);
        }

        let Some(info) = self.signals.read_signal()? else { return Ok(None) };
        let signal = Signal::try_from(info.ssi_signo.cast_signed())?;
        if matches!(signal, Signal::SIGTERM | Signal::SIGINT) {
            // The agent and the keepers check our process name to learn that the whole container is stopping.
            set_process_name(STOPPING_NAME)?;
            self.is_stopping = true;
        }
        Ok(Some(signal))
    }

    /// Waits until the agent exits, and forwards signals to it.
    fn wait_for_agent(&mut self, agent: &mut Child) -> io::Result<ExitStatus> {
        let pid = Pid::from_raw(agent.id().cast_signed());
        loop {
            match self.next_signal(None)? {
                Some(Signal::SIGCHLD) => {
                    if let Some(status) = agent.try_wait()? {
                        return Ok(status);
                    }
                    // Another child has exited, such as an orphaned keeper. Reap all children except the agent.
                    reap(Some(pid))?;
                }
                Some(Signal::SIGHUP) => send_signal(pid, Signal::SIGHUP),
                Some(_) => send_signal(pid, Signal::SIGTERM),
                None => {}
            }
        }
    }

    /// Waits for `RESTART_DELAY` after the agent exited with `status`, and returns whether to restart the agent.
    ///
    /// A killed agent is always restarted. An agent that exited by itself is restarted only while a keeper is alive. A
    /// stopping supervisor restarts nothing.
    fn wait_for_restart(&mut self, status: ExitStatus) -> io::Result<bool> {
        let restart_at = Instant::now() + RESTART_DELAY;
        let was_killed = status.code().is_none();

        while !self.is_stopping {
            let is_restart_needed = was_killed || !live_keepers()?.is_empty();
            if !is_restart_needed {
                break;
            }

            // If a signal ends the wait early, check both conditions again.
            let is_delay_over = self.next_signal(Some(restart_at))?.is_none();
            if is_delay_over {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Sends SIGTERM to the keepers that `list_keepers` returns, and waits until they have all exited.
///
/// Before a keeper exits, it passes the blocked reads on to another process, or makes them return an error.
pub(super) fn end_keepers(
    signals: &SignalFd,
    mut list_keepers: impl FnMut() -> io::Result<Vec<Pid>>,
) -> io::Result<()> {
    loop {
        let keepers = list_keepers()?;
        if keepers.is_empty() {
            return Ok(());
        }

        for keeper in keepers {
            send_signal(keeper, Signal::SIGTERM);
        }

        let [is_signalled] = wait::readable([Some(signals.as_fd())], Some(TERMINATE_INTERVAL))?;
        if is_signalled {
            // Discard the signal. It only serves to wake this loop when a keeper exits.
            signals.read_signal()?;
        }
    }
}

/// Sends a signal to a child.
fn send_signal(child: Pid, signal: Signal) {
    // This fails if the child has just exited, which the next SIGCHLD reports.
    kill(child, signal).ok();
}

/// Reaps the children that have exited, and returns their ids.
///
/// The child `except` is not reaped, so that the caller can collect its exit status. waitid(2) cannot skip a child, so
/// this function stops when it reaches that one. Any remaining children are left for a later call.
pub(super) fn reap(except: Option<Pid>) -> io::Result<Vec<Pid>> {
    let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG;
    let mut reaped = Vec::new();

    loop {
        // `WNOWAIT` finds the next child without reaping it.
        let exited = match waitid(Id::All, flags | WaitPidFlag::WNOWAIT) {
            Ok(WaitStatus::StillAlive) | Err(Errno::ECHILD) => return Ok(reaped),
            Ok(status) => status.pid(),
            Err(error) => return Err(error.into()),
        };
        // Only `StillAlive` has no pid, and that case was handled above.
        let Some(pid) = exited else { return Ok(reaped) };
        if Some(pid) == except {
            return Ok(reaped);
        }

        let status = waitid(Id::Pid(pid), flags)?;
        if status != WaitStatus::StillAlive {
            reaped.push(pid);
        }
    }
}

/// Lists the running keepers that this process adopted when their agents exited.
fn live_keepers() -> io::Result<Vec<Pid>> {
    // Reap first, because a zombie still has its name, and would count as a live keeper.
    reap(None)?;

    let is_our_keeper = |pid: &u32| {
        procfs::name_of(*pid).is_ok_and(|name| name == KEEPER_NAME)
            && procfs::parent_pid(*pid).is_ok_and(|parent| parent == std::process::id())
    };
    let keepers = procfs::process_ids()?.into_iter().filter(is_our_keeper);
    Ok(keepers.map(|pid| Pid::from_raw(pid.cast_signed())).collect())
}
