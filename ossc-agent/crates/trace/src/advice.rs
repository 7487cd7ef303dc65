//! Derives advice for a faster startup from the results of a trace.
//!
//! `ossc-agent trace` measures where the time of a program's [start](crate::start) went. This module turns the longest
//! waits into hints, such as "raise the program's CPU limit".
//!
//! A wait gets a hint only if a known remedy applies. Some waits never get one, because the trace cannot tell why the
//! program waited: sleeps, devices, child processes and reads with `O_DIRECT`.

use std::cmp::Reverse;

use serde::Serialize;

use super::causes::{Cause, Kind};
use super::rows::Row;
use super::start::Start;

/// The shortest wait for which advice is given. The wait must also take at least a twentieth of the startup time.
const SAVING_MIN_NS: u64 = 100_000_000;
/// How long a single wait must last to count as stuck, on an unreachable host or on a stale lock file.
///
/// TCP retransmits the first packet of a connection after 1 s, so such a wait suggests that a packet was lost.
const STUCK_NS: u64 = 1_000_000_000;
/// Maximum number of pieces of advice.
const LISTED_MAX: usize = 2;

/// What would shorten a start.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Advice {
    /// The key under which docs/reference/trace.md lists this advice.
    pub(super) cause: &'static str,
    /// The most time that the user can save by following the advice.
    pub(super) concerns_ns: u64,
    pub(super) text: String,
}

/// Returns the advice for a program's startup, with the largest possible saving first.
pub(super) fn advice(start: &Start) -> Vec<Advice> {
    let mut advice = from_rows(start);
    advice.extend(start.causes.iter().filter_map(from_cause));

    advice.retain(|advice| advice.concerns_ns >= SAVING_MIN_NS.max(start.duration_ns / 20));
    advice.sort_by_key(|advice| Reverse(advice.concerns_ns));
    advice.truncate(LISTED_MAX);
    advice
}

/// Returns the advice for the broad categories of time, such as all waits for the model together.
fn from_rows(start: &Start) -> Vec<Advice> {
    let piece = |cause, concerns_ns, text: &str| Advice { cause, concerns_ns, text: text.to_owned() };
    let compiling_ns = start.python.iter().map(|python| python.compiling_ns).sum();

    let mut advice = vec![
        piece(
            "model",
            start.times[Row::Model],
            "Load the model before the start (`ossc-agent download`), or faster (`ossc-agent doctor`).",
        ),
        piece(
            "processor",
            start.times[Row::Processor],
            "Raise the program's CPU limit, or stop other work on its CPUs.",
        ),
        piece(
            "bytecode",
            compiling_ns,
            "Python lacks bytecode: run `python -m compileall` on its packages, as in the image's build.",
        ),
    ];

    // Reading the files in advance helps only if the page cache can keep them.
    if start.has_room_for_cache {
        let reads = start.causes.iter().filter(|cause| cause.kind == Kind::Read);
        let reading_ns = reads.map(|cause| cause.waited_ns).sum();
        let text = "The files were not in the page cache: read them in before the start (`ossc-agent warm`).";
        advice.push(piece("disk", reading_ns, text));
    }
    advice
}

/// Returns the advice for the waits on one particular mount, cgroup, host or lock.
fn from_cause(cause: &Cause) -> Option<Advice> {
    let name = &cause.name;
    let is_stuck = cause.longest_ns >= STUCK_NS;

    let (key, text) = match cause.kind {
        Kind::Mount => {
            ("mount", format!("Keep a copy of the files from {name} on a local disk, and start from that."))
        }
        Kind::Write => {
            ("writes", format!("Write the files on {name} before the start, or to a faster file system."))
        }
        Kind::Memory => ("memory", format!("Raise {name}: the program's files do not fit into it.")),
        Kind::Connect | Kind::Resolve if is_stuck => ("network", unreachable_host(cause)),
        Kind::StaleLock if is_stuck => (
            "lock",
            format!(
                "Find out which process created {name}, and remove the file only if that process has exited."
            ),
        ),
        // The wait is indirect if the traced program itself holds the lock. The user cannot release such a lock.
        Kind::Lock if !cause.is_indirect => {
            let holder = cause.detail.as_ref()?;
            ("lock", format!("Let {holder} release {name} before the start."))
        }
        _ => return None,
    };
    Some(Advice { cause: key, concerns_ns: cause.waited_ns, text })
}

fn unreachable_host(cause: &Cause) -> String {
    let name = &cause.name;
    let remedy = if cause.kind == Kind::Resolve {
        format!("The name server was slow to resolve {name}: check /etc/resolv.conf.")
    } else {
        format!("{name} did not accept the connection in time: check the firewall and the proxy settings.")
    };

    if name.starts_with("huggingface.co") {
        format!("{remedy} If the model is cached, set HF_HUB_OFFLINE=1.")
    } else {
        remedy
    }
}
