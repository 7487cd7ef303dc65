//! Finds out whether ossc can see which system call a blocked reader is making.
//!
//! A read(2) needs to wait only for its own bytes. But mmap(2) must wait for the whole file, because a mapping can
//! grow later without an event, and would then show zeros.
//!
//! A fanotify event does not say which of the two calls the reader made. So the module `caller` looks up the call in
//! /proc. If the kernel refuses that, the reader is *hidden*. The open(2) of a hidden reader must wait for the whole
//! file.
//!
//! The module `mode` checks whether this process has the privileges to see readers at all, and `opener` checks each
//! program.

use std::fmt;

use ossc_sys::privileges::{self, Capability};
use ossc_sys::procfs;

/// The reason why the agent cannot see the system calls of readers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HiddenReaders {
    /// The agent lacks `CAP_SYS_PTRACE`: all readers are hidden.
    NoCapability,
    /// The Yama security module forbids all inspection (`kernel.yama.ptrace_scope` is 3): all readers are hidden.
    Yama,
    /// The agent runs in its own pid namespace: readers outside of that namespace are hidden.
    PidNamespace,
}

impl HiddenReaders {
    /// Detects what hides readers. Returns `None` if this process can see the system calls of all readers.
    #[must_use]
    pub fn find() -> Option<Self> {
        if !privileges::has(Capability::CAP_SYS_PTRACE) {
            Some(Self::NoCapability)
        } else if procfs::ptrace_scope() == Some(procfs::NO_PTRACE) {
            Some(Self::Yama)
        } else if !procfs::is_initial_pid_namespace() {
            Some(Self::PidNamespace)
        } else {
            None
        }
    }

    /// Returns advice for a "permission denied" error while inspecting a process.
    ///
    /// Use this if [`Self::find`] has found no reason for the error.
    #[must_use]
    pub fn advice_when_denied() -> &'static str {
        // If the agent has all capabilities that an inspection needs, a security module must have denied it.
        if privileges::caller_inspection().iter().copied().all(privileges::has) {
            "a security module (AppArmor, SELinux) must allow the agent to inspect this program"
        } else {
            "grant CAP_DAC_READ_SEARCH, so that single reads of other users wait instead"
        }
    }

    /// What the user can do to make readers visible.
    #[must_use]
    pub fn advice(self) -> &'static str {
        match self {
            Self::NoCapability => "grant CAP_SYS_PTRACE, so that single reads wait instead",
            Self::Yama => "set kernel.yama.ptrace_scope to 2 or less, so that single reads wait instead",
            Self::PidNamespace => {
                "run the agent in the pid namespace of the host (hostPID: true, --pid=host), so that single reads wait \
                 instead"
            }
        }
    }
}

impl fmt::Display for HiddenReaders {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoCapability => "the agent lacks CAP_SYS_PTRACE",
            Self::Yama => "kernel.yama.ptrace_scope is 3",
            Self::PidNamespace => "the agent has a pid namespace of its own",
        })
    }
}
