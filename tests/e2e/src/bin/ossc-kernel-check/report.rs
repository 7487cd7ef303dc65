//! Report format of `ossc-kernel-check`: one JSON object per line. It describes the machine on which the check ran.
//!
//! `ossc-kernel-check` writes the report. `cargo xtask vm` includes this file, reads the report, and knows the expected
//! results of each kernel. The report contains only facts: the program that observes them does not decide whether they
//! are as expected.

use serde::{Deserialize, Serialize};

/// Names of the checks that do not run on each file system.
pub(crate) const WARM: &str = "read-ahead of a complete file";
pub(crate) const DOCTOR: &str = "doctor";
pub(crate) const LOCKED_DOWN: &str = "doctor and load under lockdown";
/// Names of the checks of the locks of a whole node.
pub(crate) const NODE_CHECKS: [&str; 5] = [
    "lock leaves other subvolumes alone",
    "locks of removed directories",
    "locks of many models",
    "lock among busy programs",
    "lock without securityfs",
];

/// One line of the report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "check", rename_all = "kebab-case")]
pub(crate) enum Line {
    /// The kernel. This is the first line.
    Kernel {
        /// The upstream version, not that of the distribution, such as `6.1.192`.
        version: String,
        /// Whether the last check locks the kernel down.
        locks_down: bool,
    },
    /// The missing eBPF probes, from the agent's log and the summary of the trace.
    Probes(Probes),
    /// A reader with a known access pattern under `ossc-agent trace`.
    Trace(Trace),
    /// A load with readers of all kinds.
    Readers(Readers),
    /// A reader of an object that OSS refuses, and a reader of another one.
    Denied(Denied),
    /// The agent was killed while a reader waited, and the reader got its bytes from the next agent.
    TakenOver(TakenOver),
    /// Programs that read headers before the files were complete.
    SingleReads(SingleReads),
    /// Agent and keeper were killed together, several times.
    Lock(Lock),
    /// A check of the locks of a whole node found nothing wrong.
    Node(Node),
    /// `ossc-agent doctor` with the model on ext4.
    Doctor(Doctor),
    /// A file on ext4 that the agent has read into the page cache.
    Warm(Warm),
    /// A check that could not be carried out.
    Broken {
        /// Name of the check, with the file system.
        name: String,
        /// The error, with all its causes.
        error: String,
    },
    /// All checks have run. This is the last line.
    End {
        /// Milliseconds since the first line.
        ms: u64,
    },
}

/// The eBPF probes of the agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Probes {
    /// File system of the model directory.
    pub(crate) file_system: String,
    /// Number of probes that the agent attached at its start.
    pub(crate) attached: u64,
    /// Names of the missing probes, sorted.
    pub(crate) missing: Vec<String>,
}

/// Result of the trace of a reader with a known access pattern.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Trace {
    /// File system of the file.
    pub(crate) file_system: String,
    /// Name of the pattern.
    pub(crate) pattern: String,
    /// How exactly the trace shows the accesses.
    pub(crate) seen: Seen,
    /// What is wrong with the trace; empty if nothing is.
    pub(crate) detail: String,
}

/// How exactly the trace shows the accesses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Seen {
    /// The exact ranges.
    Exact,
    /// The ranges, rounded to pages.
    Pages,
    /// The pages that the kernel maps around a fault.
    Windows,
    /// No access at all.
    Nothing,
    /// Other ranges than the accessed ones.
    Wrong,
}

/// Results of the readers of a load.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Readers {
    /// File system of the model directory.
    pub(crate) file_system: String,
    /// The way of holding readers that the agent chose.
    pub(crate) gate: String,
    /// Kinds of readers in the load.
    pub(crate) kinds: Vec<String>,
    /// Kinds that were left out, because this kernel refuses them for a plain file of this file system.
    pub(crate) refused: Vec<String>,
    /// Number of readers.
    pub(crate) readers: usize,
    /// How often the agent held a reader.
    pub(crate) held: usize,
    /// Outcomes of the readers that did not see only correct bytes.
    pub(crate) not_right: Vec<String>,
    /// Duration of the load in milliseconds.
    pub(crate) ms: u64,
}

/// Result of a reader whose bytes OSS permanently refuses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Denied {
    /// File system of the file.
    pub(crate) file_system: String,
    /// Name of the errno.
    pub(crate) errno: String,
}

/// An agent was killed, and another one continued its load.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TakenOver {
    /// File system of the file.
    pub(crate) file_system: String,
}

/// Results of programs whose open(2) need not wait.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SingleReads {
    /// File system of the files.
    pub(crate) file_system: String,
    /// Why each open(2) waits, if it does.
    pub(crate) missing: String,
    /// Readers that got neither the right bytes nor the expected error.
    pub(crate) wrong: Vec<String>,
}

/// Results of the readers of incomplete files whose agent and keeper were killed together.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lock {
    /// File system of the files.
    pub(crate) file_system: String,
    /// Why the agent has no lock; empty if it has one.
    pub(crate) missing: String,
    /// Milliseconds that the agent needed to attach it.
    pub(crate) attach_ms: u64,
    /// Nanoseconds of a read of another file: without the lock, with it, and after the kill. An emulated processor that
    /// counts instructions executes one in a nanosecond.
    pub(crate) read_ns: [u64; 3],
    /// Number of readers that got an error.
    pub(crate) errors: u64,
    /// The others.
    pub(crate) wrong: Vec<String>,
}

/// A check of the locks of a whole node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Node {
    pub(crate) name: String,
    /// Why the agent has no lock, so that nothing was checked; empty if it has one.
    pub(crate) missing: String,
}

/// Bytes of a file in the page cache.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Warm {
    /// Size of the file.
    pub(crate) size: u64,
    /// Cached bytes before the agent read the file.
    pub(crate) before: u64,
    /// Cached bytes after that.
    pub(crate) after: u64,
}

/// Report of the doctor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Doctor {
    /// Whether the kernel was locked down.
    pub(crate) locked_down: bool,
    /// The text `seen` of the check of the gate.
    pub(crate) gate: String,
    /// The verdict on lockdown.
    pub(crate) lockdown: String,
    /// The verdict on eBPF.
    pub(crate) ebpf: String,
    /// The failed checks.
    pub(crate) failed: Vec<String>,
    /// The checks with a warning.
    pub(crate) warned: Vec<String>,
}
