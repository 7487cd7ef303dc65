//! Decides whether any program still needs a running download.
//!
//! The PROGRAM may be a script that starts a server in the background and exits at once. If the load ended with the
//! script, the server would never get its model.
//!
//! So [`Evidence::need`] looks for three kinds of processes. Both the agent and the downloader call it.
//! - The PROGRAM's descendants. The agent adopts them as its children (`PR_SET_CHILD_SUBREAPER`). The downloader gives
//!   them a pipe instead, which stays open until the last descendant exits.
//! - The program of another `ossc-agent run`. That program *joins* the load by inheriting a shared flock(2) on the
//!   model directory. Any user can take this lock.
//! - Processes that read the model. ossc notices a reader when it blocks the reader, or when the reader waits at a lock
//!   file in a model hub's cache. If the PROGRAM started a container, such reads are the only sign of that container,
//!   whose processes do not descend from the PROGRAM.

use std::fs::{File, TryLockError};
use std::path::Path;
use std::time::{Duration, Instant};

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::prctl::set_child_subreaper;
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};

use super::first_line::RUN_TARGET;
use ossc_modeldir::UsageLock;
use ossc_sys::procfs;

/// How long to wait for the first read by a program that another service starts on behalf of the PROGRAM.
///
/// The value is several times as long as a container with an inference engine takes to start reading.
const FIRST_READ_TIMEOUT: Duration = Duration::from_secs(120);
/// How long to wait for an engine's worker processes to exit after the engine itself has exited. If they exit within
/// this time, the model's memory can be freed.
pub(super) const END_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between two scans of /proc.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of programs that a log line names.
const MAX_NAMED: usize = 5;
/// The number of attempts to join a load. An attempt can fail because [`has_joined_program`] holds the lock for a
/// moment.
const JOIN_TRIES: u32 = 100;
/// The pause between two attempts to join a load.
const JOIN_INTERVAL: Duration = Duration::from_millis(10);

/// What is known about the programs of a load.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Evidence {
    /// A hub's client library, such as huggingface_hub, may have given its caller the path of an incomplete file.
    pub(crate) has_returned_paths: bool,
    /// The program of another `run` is alive.
    pub(crate) has_joined_program: bool,
    /// A signal asked the PROGRAM and its processes to exit.
    pub(crate) is_stopped: bool,
    /// The PROGRAM, one of its descendants, or a reader of the model is alive.
    pub(crate) has_programs: bool,
    /// The PROGRAM may have started a program elsewhere, such as in a container, and that program has not read the
    /// model yet.
    pub(crate) expects_reader: bool,
}

/// Why a load is still needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    /// See [`Evidence::has_returned_paths`].
    ReturnedPaths,
    /// See [`Evidence::has_joined_program`].
    OtherRun,
    /// See [`Evidence::has_programs`].
    Programs,
    /// See [`Evidence::expects_reader`].
    FirstReader,
}

impl Evidence {
    /// Returns why the load is still needed, or `None` if it may end.
    ///
    /// After a signal has stopped the PROGRAM, only the program of another `run` keeps the load running.
    pub(crate) fn need(self) -> Option<Need> {
        if self.has_returned_paths && !self.is_stopped {
            Some(Need::ReturnedPaths)
        } else if self.has_joined_program {
            Some(Need::OtherRun)
        } else if self.is_stopped {
            None
        } else if self.has_programs {
            Some(Need::Programs)
        } else if self.expects_reader {
            Some(Need::FirstReader)
        } else {
            None
        }
    }
}

/// Joins the load that another process runs in this directory, if there is such a load.
///
/// The returned descriptor holds a shared lock, which keeps that load running. It stays open across execve(2).
pub(crate) fn join_load(model_dir: &Path) -> Option<File> {
    let directory = File::open(model_dir).ok()?;
    // A running load holds the usage lock. Without that lock, there is no load to join.
    if !UsageLock::is_held(model_dir) {
        return None;
    }

    let is_locked = lock_shared_with_retry(&directory);
    if !is_locked {
        return None;
    }

    // Clear the close-on-exec flag, so that the program inherits the lock.
    fcntl(&directory, FcntlArg::F_SETFD(FdFlag::empty())).ok()?;
    Some(directory)
}

/// Takes a shared flock(2) on the directory. Returns whether that succeeded within [`JOIN_TRIES`] attempts.
fn lock_shared_with_retry(directory: &File) -> bool {
    for _ in 0..JOIN_TRIES {
        match directory.try_lock_shared() {
            Ok(()) => return true,
            Err(TryLockError::WouldBlock) => std::thread::sleep(JOIN_INTERVAL),
            // Any other error uses up an attempt without a pause.
            Err(TryLockError::Error(_)) => {}
        }
    }
    false
}

/// Whether a program that joined the load in this directory is alive.
///
/// Such a program holds a shared lock on the directory, so an attempt to take the exclusive lock fails.
pub(crate) fn has_joined_program(model_dir: &Path) -> bool {
    File::open(model_dir).is_ok_and(|directory| matches!(directory.try_lock(), Err(TryLockError::WouldBlock)))
}

/// The programs that remain after an agent's PROGRAM exited.
#[derive(Debug)]
pub(super) struct RemainingPrograms {
    /// When the PROGRAM exited.
    since: Instant,
    scanned: Option<ProcessScan>,
    /// The reason and the program names that were logged last.
    logged: Option<(Need, String)>,
}

/// The cached result of a scan of /proc.
#[derive(Debug)]
struct ProcessScan {
    at: Instant,
    /// Number of readers that were known at the time.
    reader_count: usize,
    /// The names of the living programs, separated by commas. Empty if there are none.
    programs: String,
}

impl RemainingPrograms {
    pub(super) fn new() -> Self {
        Self { since: Instant::now(), scanned: None, logged: None }
    }

    /// Whether the remaining programs may be about to exit, too.
    pub(super) fn may_be_ending(&self) -> bool {
        self.since.elapsed() < END_TIMEOUT
    }

    /// Returns why the load is still needed, given the `known` evidence and the programs that are alive.
    ///
    /// `readers` are the processes that have read the model. `is_awaited` means that the load could still deliver more
    /// files. In that case, each new reason to continue is logged.
    ///
    /// The scan of /proc is cached, so this function may be called several times a second.
    pub(super) fn need(&mut self, known: Evidence, readers: &[u32], is_awaited: bool) -> Option<Need> {
        let is_stale =
            |scan: &ProcessScan| scan.at.elapsed() >= SCAN_INTERVAL || scan.reader_count != readers.len();
        if self.scanned.as_ref().is_some_and(is_stale) {
            self.scanned = None;
        }
        let scan = self.scanned.get_or_insert_with(|| ProcessScan {
            at: Instant::now(),
            reader_count: readers.len(),
            programs: living_programs(readers),
        });
        let programs = &scan.programs;

        let expects_reader =
            known.expects_reader && readers.is_empty() && self.since.elapsed() < FIRST_READ_TIMEOUT;
        let need = Evidence { has_programs: !programs.is_empty(), expects_reader, ..known }.need()?;

        let named_programs = if need == Need::Programs { programs.clone() } else { String::new() };
        let to_log = Some((need, named_programs));
        if is_awaited && self.logged != to_log {
            log_wait(need, programs);
            self.logged = to_log;
        }
        Some(need)
    }
}

/// Makes this process the parent of the processes that the PROGRAM leaves behind.
pub(super) fn adopt_orphans() {
    if let Err(error) = set_child_subreaper(true) {
        tracing::warn!(
            event = "orphans_not_adopted",
            %error,
            "cannot detect programs that the command leaves in the background; the load will stop when the command \
             exits"
        );
    }
}

/// Reaps the adopted processes that exited.
///
/// The PROGRAM and the keeper are not reaped, because other threads wait for them.
pub(super) fn reap_orphans(command: Option<u32>) {
    let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG;
    while let Ok(WaitStatus::Exited(pid, _) | WaitStatus::Signaled(pid, ..)) =
        waitid(Id::All, flags | WaitPidFlag::WNOWAIT)
    {
        let id = pid.as_raw().unsigned_abs();
        if command == Some(id) || is_keeper(id) {
            // Another thread reaps this process. Until then, `waitid` may keep returning it, so stop here.
            return;
        }

        // The first call only peeked at the process (WNOWAIT). This call reaps it.
        let reaped = waitid(Id::Pid(pid), flags);
        if reaped.is_err() {
            return;
        }
    }
}

fn is_keeper(pid: u32) -> bool {
    procfs::name_of(pid).is_ok_and(|name| name == ossc_keeper::PROCESS_NAME)
}

/// Whether any process that the PROGRAM left behind is alive.
pub(super) fn has_children() -> bool {
    !living_programs(&[]).is_empty()
}

/// Lists the living processes that the PROGRAM left behind or that are among `readers`, as in `vllm (71), python (72)`.
fn living_programs(readers: &[u32]) -> String {
    reap_orphans(None);

    let own_pid = std::process::id();
    let is_remaining = |pid: &u32| {
        let is_child = || procfs::parent_pid(*pid).is_ok_and(|parent| parent == own_pid) && !is_keeper(*pid);
        readers.contains(pid) || is_child()
    };
    let remaining = procfs::process_ids().unwrap_or_default().into_iter().filter(is_remaining);

    // Readers outside of the agent's pid namespace are reported as pid 0, so their exit cannot be detected. Such a
    // reader therefore always counts as alive.
    let outside_reader = if readers.contains(&0) { Some(0) } else { None };
    let name = |pid: u32| match procfs::name_of(pid) {
        Ok(name) => format!("{name} ({pid})"),
        Err(_) => "a program in another PID namespace".to_owned(),
    };

    remaining.chain(outside_reader).map(name).take(MAX_NAMED).collect::<Vec<_>>().join(", ")
}

fn log_wait(need: Need, programs: &str) {
    let continued = |reason| {
        tracing::info!(
            target: RUN_TARGET,
            event = "load_continued",
            "the program has exited; completing the model {reason}; hint: send a signal to stop the load now"
        );
    };

    match need {
        Need::ReturnedPaths => continued("for the programs that found it in the cache"),
        Need::OtherRun => continued("for the program of another `run`"),
        Need::Programs => tracing::info!(
            event = "programs_remain",
            programs,
            "the command has exited, but these programs may still read the model; the agent runs until all files \
             are complete or these programs exit; hint: send a signal to stop it now"
        ),
        Need::FirstReader => tracing::info!(
            event = "first_reader_awaited",
            seconds = FIRST_READ_TIMEOUT.as_secs(),
            "the command has exited, but no program has read the model yet; waiting for one that it may have \
             started elsewhere, such as a container or a service; hint: send a signal to stop the agent now"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_need_follows_from_the_evidence() {
        // Returned paths, another run, stopped, programs, an expected reader.
        for (flags, expected) in [
            ([0, 0, 0, 0, 0], None),
            ([0, 0, 0, 0, 1], Some(Need::FirstReader)),
            ([0, 0, 0, 1, 1], Some(Need::Programs)),
            ([0, 0, 1, 1, 1], None),
            ([0, 1, 1, 0, 0], Some(Need::OtherRun)),
            ([0, 1, 0, 1, 0], Some(Need::OtherRun)),
            ([1, 1, 0, 1, 1], Some(Need::ReturnedPaths)),
            ([1, 0, 1, 0, 0], None),
            ([1, 1, 1, 0, 0], Some(Need::OtherRun)),
        ] {
            let [has_returned_paths, has_joined_program, is_stopped, has_programs, expects_reader] =
                flags.map(|it| it == 1);
            let evidence =
                Evidence { has_returned_paths, has_joined_program, is_stopped, has_programs, expects_reader };
            assert_eq!(evidence.need(), expected, "{evidence:?}");
        }
    }
}
