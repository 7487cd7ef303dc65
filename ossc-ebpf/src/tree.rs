//! Extends the tracing of a process to all its descendants.
//!
//! The user names the processes whose file accesses are traced, the *targets*. An inference engine often reads its
//! model in child processes. So these eBPF programs add each child of a target to the map `TARGETS`, and remove a
//! process when it exits. An exec needs no handling, because the process keeps its id.
//!
//! The programs use raw tracepoints, whose arguments are the kernel's task structures. The ordinary tracepoint
//! `sched_process_fork` provides only thread ids, which do not distinguish a new process from a new thread.

use aya_ebpf::{macros::raw_tracepoint, programs::RawTracePointContext};
use ossc_common::LOST_CHILDREN;

use crate::filter::is_target;
use crate::kernel::{Address, live_threads, process_of_task, thread_of_task};
use crate::maps::{TARGETS, count_loss};
use crate::memory;

/// Makes a new process a target if its parent is a target. Also runs for each new thread.
///
/// The tracepoint's arguments are the `task_struct`s of the parent and the child (include/trace/events/sched.h).
#[raw_tracepoint]
pub(crate) fn process_fork(ctx: RawTracePointContext) -> Option<()> {
    let parent: Address = ctx.arg(0);
    let child: Address = ctx.arg(1);

    // Ignore a new thread of an existing process. Only a process's first thread has the id of the process.
    let process = process_of_task(child)?;
    if thread_of_task(child)? != process {
        return None;
    }

    let parent = process_of_task(parent)?;
    // The child inherits the parent's memory mappings. User space needs them to interpret the child's page faults.
    memory::copy(parent, process);

    if !is_target(parent) {
        return None;
    }
    // The first 0 is the entry's unused value, and the second means no flags. If the map is full, the child is not
    // traced, and the loss is counted.
    if TARGETS.insert(&process, &0, 0).is_err() {
        count_loss(LOST_CHILDREN);
    }
    Some(())
}

/// Forgets a process when its last thread exits.
///
/// The tracepoint's first argument is the thread's `task_struct`. It fires for each thread, after the kernel has
/// decremented the count of live threads (`do_exit` in kernel/exit.c).
#[raw_tracepoint]
pub(crate) fn process_exit(ctx: RawTracePointContext) -> Option<()> {
    let task: Address = ctx.arg(0);
    let process = process_of_task(task)?;

    // The main thread may exit first. The process is gone only when its last thread exits.
    if live_threads(task)? != 0 {
        return None;
    }

    // Tell user space that the process's memory mappings are gone.
    memory::end(process);
    TARGETS.remove(&process).ok()
}
