//! Makes each child of a target process a target, until it exits.
//!
//! These are raw tracepoints, whose arguments are the task structures. The formatted record of `sched_process_fork`
//! contains only thread ids, which do not distinguish a new process from a new thread. An exec needs no handling,
//! because the process keeps its id.

use aya_ebpf::{macros::raw_tracepoint, programs::RawTracePointContext};
use ossc_common::LOST_CHILDREN;

use crate::filter::is_target;
use crate::kernel::{Address, live_threads, process_of_task, thread_of_task};
use crate::maps::{TARGETS, count_loss};
use crate::memory;

/// TP_PROTO(struct task_struct *parent, struct task_struct *child), include/trace/events/sched.h.
#[raw_tracepoint]
pub(crate) fn process_fork(ctx: RawTracePointContext) -> Option<()> {
    let parent: Address = ctx.arg(0);
    let child: Address = ctx.arg(1);

    // A new thread belongs to a process that is already known.
    let process = process_of_task(child)?;
    if thread_of_task(child)? != process {
        return None;
    }

    let parent = process_of_task(parent)?;
    memory::copy(parent, process);

    if !is_target(parent) {
        return None;
    }
    if TARGETS.insert(process, 0, 0).is_err() {
        count_loss(LOST_CHILDREN);
    }
    Some(())
}

/// TP_PROTO(struct task_struct *task, ...). Fires for each thread, after the count of live threads was decremented
/// (`do_exit` in kernel/exit.c).
#[raw_tracepoint]
pub(crate) fn process_exit(ctx: RawTracePointContext) -> Option<()> {
    let task: Address = ctx.arg(0);
    let process = process_of_task(task)?;

    // The main thread may exit first. The process is gone only when its last thread exits.
    if live_threads(task)? != 0 {
        return None;
    }

    memory::end(process);
    TARGETS.remove(process).ok()
}
