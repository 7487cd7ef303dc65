//! Finds programs that may read the model after the PROGRAM has ended. Examples are a server that a script left in the
//! background, and a container that it started. Used by `command`.
//!
//! The agent adopts what the PROGRAM leaves behind (PR_SET_CHILD_SUBREAPER), so these processes are its children. What
//! another service has started on behalf of the PROGRAM is known only by its reads.

use std::time::{Duration, Instant};

use nix::sys::prctl::set_child_subreaper;
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};

use ossc_sys::procfs;

/// How long a program that another service starts for the PROGRAM has until its first read: several times as long as a
/// container with an inference engine takes.
const FIRST_READ_TIMEOUT: Duration = Duration::from_secs(120);
/// How long the worker processes of an engine may need to end after it, before the memory of the model can be freed.
pub(super) const END_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between two looks at /proc.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Most programs in a log line.
const MAX_NAMED: usize = 5;

/// What remains after the end of the PROGRAM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Remaining {
    /// No program that may read the model.
    Nothing,
    /// Programs that may read it.
    Programs,
    /// Perhaps a program that another service starts, and that has not read yet.
    Unknown,
}

/// The programs that remain after the end of the PROGRAM.
#[derive(Debug)]
pub(super) struct RemainingPrograms {
    /// When the PROGRAM ended.
    since: Instant,
    /// Whether the PROGRAM may have started a program that has not read yet.
    may_have_started_others: bool,
    last_check: Option<(Instant, Remaining)>,
    /// What the last log line named.
    logged: Option<String>,
}

/// Makes this process the parent of the processes that the PROGRAM leaves behind.
pub(super) fn adopt_orphans() {
    if let Err(error) = set_child_subreaper(true) {
        tracing::warn!(
            event = "orphans_not_adopted",
            %error,
            "cannot recognize programs that the command leaves in the background; the load ends with the command"
        );
    }
}

/// Reaps adopted processes that have ended. The PROGRAM and the keeper are left to the threads that wait for them.
pub(super) fn reap_orphans(command: Option<u32>) {
    let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG;
    while let Ok(WaitStatus::Exited(pid, _) | WaitStatus::Signaled(pid, ..)) =
        waitid(Id::All, flags | WaitPidFlag::WNOWAIT)
    {
        let id = pid.as_raw().unsigned_abs();
        if command == Some(id) || is_keeper(id) || waitid(Id::Pid(pid), flags).is_err() {
            return;
        }
    }
}

fn is_keeper(pid: u32) -> bool {
    procfs::name_of(pid).is_ok_and(|name| name == ossc_keeper::PROCESS_NAME)
}

impl RemainingPrograms {
    /// The PROGRAM has ended.
    pub(super) fn after_command(may_have_started_others: bool) -> Self {
        Self { since: Instant::now(), may_have_started_others, last_check: None, logged: None }
    }

    /// Whether the programs that remain may be about to end, too.
    pub(super) fn may_be_ending(&self) -> bool {
        self.since.elapsed() < END_TIMEOUT
    }

    /// Looks for programs that may still read the model. `readers` are the processes that have read it. If the load
    /// waits for them (`is_awaited`), the log says so. Cheap enough for several calls a second.
    pub(super) fn find(&mut self, readers: &[u32], is_awaited: bool) -> Remaining {
        if let Some((at, remaining)) = self.last_check
            && at.elapsed() < CHECK_INTERVAL
        {
            return remaining;
        }
        reap_orphans(None);
        let programs = living_programs(readers);
        let remaining = if !programs.is_empty() {
            Remaining::Programs
        } else if self.may_have_started_others
            && readers.is_empty()
            && self.since.elapsed() < FIRST_READ_TIMEOUT
        {
            Remaining::Unknown
        } else {
            Remaining::Nothing
        };
        self.last_check = Some((Instant::now(), remaining));
        if is_awaited && self.logged.as_ref() != Some(&programs) {
            log_wait(remaining, &programs);
            self.logged = Some(programs);
        }
        remaining
    }
}

/// Whether processes that the PROGRAM has left behind are alive.
pub(super) fn has_children() -> bool {
    reap_orphans(None);
    !living_programs(&[]).is_empty()
}

/// Names the processes that the PROGRAM has left behind, and those of `readers` that are alive.
fn living_programs(readers: &[u32]) -> String {
    let own = std::process::id();
    let is_left = |pid: &u32| {
        let is_child = || procfs::parent_pid(*pid).is_ok_and(|parent| parent == own) && !is_keeper(*pid);
        readers.contains(pid) || is_child()
    };
    let left = procfs::process_ids().unwrap_or_default().into_iter().filter(is_left);
    // Readers outside of the agent's pid namespace have no number, so their end cannot be detected.
    let outside = readers.iter().find(|pid| **pid == 0);
    let name = |pid: u32| match procfs::name_of(pid) {
        Ok(name) => format!("{name} ({pid})"),
        Err(_) => "a program of another pid namespace".to_owned(),
    };
    left.chain(outside.copied()).map(name).take(MAX_NAMED).collect::<Vec<_>>().join(", ")
}

fn log_wait(remaining: Remaining, programs: &str) {
    match remaining {
        Remaining::Nothing => {}
        Remaining::Programs => tracing::info!(
            event = "programs_remain",
            programs,
            "the command has ended, but these programs may still read the model; the agent ends when all files are \
             complete, or when these programs have ended; a signal ends it now"
        ),
        Remaining::Unknown => tracing::info!(
            event = "first_reader_awaited",
            seconds = FIRST_READ_TIMEOUT.as_secs(),
            "the command has ended, but no program has read the model yet; waiting for one that it may have started \
             elsewhere, such as a container or a service; a signal ends the agent now"
        ),
    }
}
