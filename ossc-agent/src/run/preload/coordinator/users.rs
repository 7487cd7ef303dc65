//! Tracks how a program's processes use a model, to decide when an update is safe.
//!
//! When a process begins to use the model, ossc normally compares the model directory with its source, and updates the
//! directory if the source has changed. But a running server must not get a mix of two versions. So a process that has
//! opened weights *keeps the version*: no comparison is made while that process lives.
//!
//! A server reads the model's configuration before its workers open the weights, and both must be of one version. So a
//! process that has opened another file keeps the version too, but only until some process opens weights. Without that
//! limit, a supervisor that once read the configuration would prevent updates even after its workers had exited.

use std::collections::HashMap;

use ossc_sys::procfs;

/// What a process has done with the model. A later variant implies the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Usage {
    /// It has listed a folder.
    Listed,
    /// It was started with a path in the model directory among its arguments. The comparison for this process also
    /// covers its children.
    Started,
    /// It has opened a file other than weights.
    OpenedFile,
    OpenedWeights,
}

struct User {
    /// When the process started, which distinguishes it from a later process with the same id.
    start_time: u64,
    /// A random number that changes when the process executes another program.
    program_id: u64,
    usage: Usage,
    /// Whether this process is still starting up. The flag is cleared as soon as any process opens weights.
    awaits_weights: bool,
}

/// The processes that have one of the kinds of `Usage`, by their ids.
#[derive(Default)]
pub(super) struct Users(HashMap<u32, User>);

impl Users {
    /// Records what a process does.
    pub(super) fn add(&mut self, pid: u32, program_id: u64, usage: Usage) {
        if usage == Usage::OpenedWeights {
            for user in self.0.values_mut() {
                user.awaits_weights = false;
            }
        }

        // While the version is kept, no comparison is made for a process that only starts or lists a folder. Its flag
        // must then be false, because `has_compared` takes a true flag as proof of a comparison.
        let awaits_weights = usage >= Usage::OpenedFile || !self.keeps_version();

        // The process may have exited, or be outside of this pid namespace.
        let Ok(start_time) = procfs::start_time(pid) else { return };
        // Replace the record if the process has advanced to a later usage. A repeated listing replaces it too, which
        // renews `awaits_weights`.
        let is_new_usage =
            self.0.get(&pid).is_none_or(|user| usage > user.usage || user.usage == Usage::Listed);
        if is_new_usage {
            self.0.insert(pid, User { start_time, program_id, usage, awaits_weights });
        }
    }

    /// Forgets what a process did before it executed another program.
    ///
    /// [`Usage::Started`] is kept, because a wrapper such as `env` executes the program that it was started for.
    pub(super) fn notice_exec(&mut self, pid: u32, program_id: u64) {
        let has_executed = |user: &User| user.program_id != program_id && user.usage != Usage::Started;
        if self.0.get(&pid).is_some_and(has_executed) {
            self.0.remove(&pid);
        }
    }

    /// Forgets the processes that have exited.
    pub(super) fn remove_ended(&mut self) {
        self.0.retain(|pid, user| {
            procfs::is_alive(*pid) && procfs::start_time(*pid).is_ok_and(|time| time == user.start_time)
        });
    }

    /// Whether this process has opened a file of the model before.
    pub(super) fn has_opened(&self, pid: u32) -> bool {
        self.0.get(&pid).is_some_and(|user| user.usage >= Usage::OpenedFile)
    }

    /// Whether a process has opened a file such as the configuration, and no weights were opened since.
    pub(super) fn is_starting(&self) -> bool {
        self.0.values().any(|user| user.usage == Usage::OpenedFile && user.awaits_weights)
    }

    /// Whether any process depends on the current version, so that the directory must not be updated.
    pub(super) fn keeps_version(&self) -> bool {
        self.is_starting() || self.0.values().any(|user| user.usage == Usage::OpenedWeights)
    }

    /// Whether the directory was already compared with the source for the start of this process.
    ///
    /// The comparison may have been made for the process itself, or for a wrapper that started it, such as `timeout`.
    pub(super) fn has_compared(&self, pid: u32) -> bool {
        if self.has_opened(pid) || self.0.get(&pid).is_some_and(|user| user.awaits_weights) {
            return true;
        }

        // The chain of ancestors ends at 0, the parent of process 1, because /proc has no entry for 0.
        let ancestors = std::iter::successors(Some(pid), |child| procfs::parent_pid(*child).ok());
        let mut users = ancestors.filter_map(|ancestor| self.0.get(&ancestor));
        users.any(|user| user.usage == Usage::Started && user.awaits_weights)
    }

    /// Whether no living process has listed the model or used it.
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
