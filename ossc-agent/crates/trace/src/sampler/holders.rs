//! Finds the process behind a wait, such as a child or a lock's holder.
//!
//! The holder of a lock or of a pipe's other end is found among the open descriptors of all processes. /proc/locks
//! would not do: it omits lock files whose mere existence is the lock, and it names the process that originally took a
//! lock, which may have exited.

use std::fs;
use std::path::Path;

use super::files;
use crate::evidence::Evidence;
use crate::live_threads::{Attempt, LiveThread, Snapshot};
use crate::rows::Row;
use crate::timeline::OSSC_PREFIX;
use ossc_sys::procfs::{self, OpenFile, Stat};

/// The field of proc_pid_stat(5) that has the CPU on which a thread ran last.
const PROCESSOR_FIELD: usize = 39;

/// The main threads of the traced processes, with the newest first.
fn processes(snapshot: &Snapshot) -> impl Iterator<Item = &LiveThread> {
    snapshot.threads.iter().rev().filter(|thread| thread.tid == thread.pid)
}

/// Returns the processes that have a matching descriptor, with those of the program first. The search is lazy, because
/// it may read the descriptors of all processes of the machine.
pub(super) fn find(snapshot: &Snapshot, matches: impl Fn(&OpenFile) -> bool) -> impl Iterator<Item = u32> {
    let program = processes(snapshot).filter(|process| !process.is_ossc).map(|process| process.pid);
    // The newest first, because a child that has inherited a descriptor is more likely to use it than its parent.
    let all = std::iter::once_with(|| procfs::process_ids().unwrap_or_default().into_iter().rev()).flatten();
    program.chain(all).filter(move |pid| procfs::open_files(*pid).iter().any(&matches))
}

/// Returns a test for whether a descriptor refers to the file with this path, which we reach through `link`.
fn is_same_file(path: &Path, link: &Path) -> Option<impl Fn(&OpenFile) -> bool> {
    let identity = files::identify(link)?;
    // Compare the names first, so that no other file is touched. A container may have the file in another folder.
    Some(move |file: &OpenFile| {
        file.target.file_name() == path.file_name() && files::identify(&file.link) == Some(identity)
    })
}

/// Adds the process at the other end of an object to its evidence. If that process belongs to the program, the wait is
/// an internal one.
pub(super) fn with_peer(
    evidence: Evidence,
    relation: &str,
    peer: Option<u32>,
    snapshot: &Snapshot,
) -> Evidence {
    let Some(pid) = peer else { return evidence };
    let evidence = Evidence { detail: name_of(pid).map(|name| format!("{relation} {name}")), ..evidence };

    match processes(snapshot).find(|process| process.pid == pid) {
        Some(process) => match program_in(process, snapshot) {
            Some(program) => Evidence { ended_by: Some(program), is_external: false, ..evidence },
            None => Evidence { row: Row::Model, is_external: true, ..evidence },
        },
        None => evidence,
    }
}

/// Returns the process itself if it belongs to the program. For a process of ossc, returns the program that it has
/// started, or `None` while it is still loading the model.
fn program_in(process: &LiveThread, snapshot: &Snapshot) -> Option<u32> {
    if !process.is_ossc {
        return Some(process.pid);
    }
    children_of(process.pid, snapshot).find_map(|child| program_in(child, snapshot))
}

fn children_of(parent: u32, snapshot: &Snapshot) -> impl Iterator<Item = &LiveThread> {
    processes(snapshot).filter(move |child| procfs::parent_pid(child.pid).is_ok_and(|pid| pid == parent))
}

/// Describes the wait of `parent` for the child `wanted`, or else for its newest child, as a shell waits.
pub(super) fn child(parent: u32, wanted: u32, snapshot: &Snapshot) -> Option<Evidence> {
    let child = children_of(parent, snapshot).min_by_key(|child| child.pid != wanted)?;
    let evidence = Evidence::internal(Row::Child, procfs::name_of(child.pid).ok()?);
    Some(Evidence { detail: None, ..with_peer(evidence, "", Some(child.pid), snapshot) })
}

/// Describes the lock on `path`, which we reach through `link`. `attempt` says how the thread failed to take it.
pub(super) fn lock(path: &Path, link: &Path, attempt: Attempt, snapshot: &Snapshot) -> Option<Evidence> {
    let is_the_lock = is_same_file(path, link)?;
    // If the file's existence is the lock, any process that has the file open counts as its holder.
    let holds = |file: &OpenFile| is_the_lock(file) && (attempt == Attempt::Exists || has_lock(file));

    let detail = Some("which no process on this machine holds".into());
    let evidence = Evidence { detail, ..Evidence::external(Row::Lock, path.to_string_lossy()) };
    Some(with_peer(evidence, HELD_BY, find(snapshot, holds).next(), snapshot))
}

const HELD_BY: &str = "held by";

/// Whether the detail of a lock names a holder that is not ossc.
pub(super) fn is_foreign(detail: &str) -> bool {
    detail.strip_prefix(HELD_BY).is_some_and(|holder| !holder.trim_start().starts_with(OSSC_PREFIX))
}

/// Whether a descriptor holds a lock. Its fdinfo then has a `lock:` line (proc_pid_fdinfo(5)).
fn has_lock(file: &OpenFile) -> bool {
    let info = fs::read_to_string(file.link.to_string_lossy().replace("/fd/", "/fdinfo/"));
    info.is_ok_and(|info| procfs::field(&info, "lock:").is_some())
}

/// Describes the wait of the process `waiter` for a pipe or a FIFO. `link` is its descriptor in /proc.
pub(super) fn pipe(waiter: u32, path: &Path, link: &Path, snapshot: &Snapshot) -> Option<Evidence> {
    let is_the_pipe = is_same_file(path, link)?;
    let is_reader = !procfs::is_open_for_writing(link);
    let peer =
        find(snapshot, |file| is_the_pipe(file) && procfs::is_open_for_writing(&file.link) == is_reader)
            .next();

    // An event loop wakes itself through a pipe.
    if peer == Some(waiter) && is_reader {
        return Some(Evidence::internal(Row::Idle, "a pipe of its own"));
    }
    let relation = if is_reader { "to be written by" } else { "full, to be read by" };
    // A pipe without a path is better known by its peer than by its number.
    let name = if path.is_absolute() { path.to_string_lossy() } else { "a pipe".into() };
    Some(with_peer(Evidence::external(Row::Pipe, name), relation, peer, snapshot))
}

/// Describes who answers the calls that wait for fanotify, unless that may be ossc.
pub(super) fn foreign_gate(snapshot: &Snapshot) -> Option<Evidence> {
    let listeners = find(snapshot, |file| file.target == Path::new("anon_inode:[fanotify]"));
    let names: Vec<_> = listeners.filter_map(name_of).collect();

    let first = names.first().filter(|_| !names.iter().any(|name| name.starts_with(OSSC_PREFIX)))?;
    Some(Evidence::external(Row::Kernel, format!("the permission of {first}")))
}

/// Names another process that wants the CPU for which a thread of the process `waiter` is queued.
pub(super) fn rival(waiter: u32, thread: &Stat) -> Option<String> {
    let is_rival = |stat: Stat| {
        stat.field(3) == Some("R") && stat.field(PROCESSOR_FIELD) == thread.field(PROCESSOR_FIELD)
    };

    let mut others =
        procfs::process_ids().ok()?.into_iter().filter(|pid| ![waiter, std::process::id()].contains(pid));
    name_of(others.find(|pid| Stat::of(pid).is_ok_and(is_rival))?)
}

/// The name and the id of a process.
fn name_of(pid: u32) -> Option<String> {
    Some(format!("{} {pid}", procfs::name_of(pid).ok()?))
}
