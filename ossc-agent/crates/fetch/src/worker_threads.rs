//! Thread pool that runs the connections of a load. Each thread has its own single-threaded runtime and its own
//! connections, with one task per connection (`worker`), which starts when it is first needed. This module starts and ends the threads.
//! The reserved spare connections have one more thread, so that the bytes of a waiting reader queue behind no long request.
//!
//! On drain, every task ends at its next block. At the deadline, the remaining tasks are aborted, which loses only
//! partial blocks. If a task panics, the others continue, and the panic is logged. Readers of the blocks that it was
//! fetching stay held and never see wrong bytes.

use std::rc::Rc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tokio::task::{JoinSet, LocalSet, spawn_local};

use super::StartError;
use super::connection::Connection;
use super::context::{FetchContext, ShutdownPhase};
use super::queue::Queue;
use super::worker::{Connector, Position, SharedConnections, Worker};
use super::{full_disk, reader_timeout};
use ossc_base::lock;
use ossc_sys::privileges;

/// The running threads. Dropping this aborts their tasks without waiting.
pub(super) struct WorkerThreads {
    phase: watch::Sender<ShutdownPhase>,
    handles: Mutex<ThreadHandles>,
}

struct ThreadHandles {
    handles: Vec<JoinHandle<()>>,
    /// Disconnected when the last thread has ended; nothing is ever sent.
    ended: Receiver<()>,
}

impl WorkerThreads {
    pub(super) fn start<C: Connection + 'static>(
        shared: &Arc<FetchContext>,
        connector: &Connector<C>,
        threads: u32,
    ) -> Result<Self, StartError> {
        let (phase, _) = watch::channel(ShutdownPhase::Running);
        let (alive, ended) = channel();
        let started = Self { phase, handles: ThreadHandles { handles: Vec::new(), ended }.into() };
        for number in 0..threads + u32::from(!shared.connections.reserved().is_empty()) {
            let fail = |source| StartError { number, source };
            let runtime = Builder::new_current_thread().enable_all().build().map_err(fail)?;
            let thread = WorkerThread {
                number,
                threads,
                shared: Arc::clone(shared),
                connector: Arc::clone(connector),
                phase: started.phase.subscribe(),
                _alive: alive.clone(),
            };
            let run = move || thread.run(&runtime);
            let handle = privileges::spawn(&format!("ossc-fetch-{number}"), privileges::FETCH, run);
            let handle = handle.map_err(fail)?;
            started.with_handles(|threads| threads.handles.push(handle));
        }
        Ok(started)
    }

    /// Ends and joins the threads. Blocks in flight have until the deadline to arrive. After a complete load, the
    /// remaining requests are aborted at once: they stalled, and their blocks came from elsewhere.
    pub(super) fn drain(&self, queue: &Queue, is_load_complete: bool, timeout: Duration) {
        queue.close();
        let phase = if is_load_complete { ShutdownPhase::Halted } else { ShutdownPhase::Draining };
        self.phase.send_replace(phase);
        self.with_handles(|threads| {
            if threads.ended.recv_timeout(timeout) == Err(RecvTimeoutError::Timeout) {
                tracing::warn!(
                    event = "requests_aborted",
                    ?timeout,
                    "requests unfinished after the drain timeout are aborted; the next start fetches their blocks"
                );
                self.phase.send_replace(ShutdownPhase::Halted);
            }
            // Before the join, because a thread that still reads from a slow disk must not delay readers.
            queue.fail_waiters();
            for handle in threads.handles.drain(..) {
                if handle.join().is_err() {
                    tracing::error!(
                        event = "fetch_thread_panicked",
                        "a fetch thread panicked during the load; please report this bug"
                    );
                }
            }
        });
    }

    /// Registers another thread for `drain` to join. It must end soon after the queue is closed.
    pub(super) fn join_on_drain(&self, thread: JoinHandle<()>) {
        self.with_handles(|threads| threads.handles.push(thread));
    }

    fn with_handles<R>(&self, action: impl FnOnce(&mut ThreadHandles) -> R) -> R {
        action(&mut lock(&self.handles))
    }
}

impl Drop for WorkerThreads {
    fn drop(&mut self) {
        self.phase.send_replace(ShutdownPhase::Halted);
    }
}

/// State of one thread.
struct WorkerThread<C> {
    number: u32,
    /// Number of all threads but that of the reserved connections, which is the last one.
    threads: u32,
    shared: Arc<FetchContext>,
    connector: Connector<C>,
    phase: watch::Receiver<ShutdownPhase>,
    /// Dropped when the thread ends.
    _alive: Sender<()>,
}

impl<C: Connection + 'static> WorkerThread<C> {
    fn run(self, runtime: &Runtime) {
        LocalSet::new().block_on(runtime, async {
            // In a task of its own, so that it is polled when a connection ends, and not whenever bytes arrive.
            let supervisor = spawn_local(self.supervise());
            if let Err(error) = supervisor.await {
                tracing::error!(
                    event = "fetch_thread_panicked",
                    %error,
                    "a fetch thread panicked; restart the agent to fetch its blocks"
                );
            }
        });
    }

    /// Starts the tasks of this thread's connections as the limit grows, and waits for their end.
    async fn supervise(self) {
        let (shared, mut phase) = (&self.shared, self.phase.clone());
        if let (0, Some(timeout)) = (self.number, shared.retry_policy.reader_timeout) {
            spawn_local(reader_timeout::watch(Arc::clone(shared), timeout));
        }
        if self.number == 0 {
            spawn_local(Arc::clone(shared).hedge_for_earlier_readers());
            spawn_local(full_disk::watch(Arc::clone(shared)));
        }
        let (mut tasks, mut nth, mut limit) = (JoinSet::new(), 0, 0);
        let idle = SharedConnections::default();
        let worker = |number: u32| {
            let threads = self.threads;
            let position = Position { nth: number / threads, thread: number % threads, threads };
            Worker::new(
                Arc::clone(shared),
                Arc::clone(&self.connector),
                Rc::clone(&idle),
                position,
                self.phase.clone(),
            )
        };
        let (reserved, has_reserved) = (shared.connections.reserved(), self.number == self.threads);
        for number in reserved.clone().filter(|_| has_reserved) {
            tasks.spawn_local(worker(number).run());
        }
        loop {
            tokio::select! {
                biased;
                _ = phase.wait_for(|phase| *phase == ShutdownPhase::Halted) => return,
                (active, with_spare) = shared.connections.next_limit(limit), if !has_reserved => {
                    limit = active;
                    if self.number == 0 {
                        shared.set_active_connections(active);
                    }
                    while nth * self.threads + self.number < (with_spare + shared.peer_slots).min(reserved.start) {
                        tasks.spawn_local(worker(nth * self.threads + self.number).run());
                        nth += 1;
                    }
                }
                ended = tasks.join_next() => match ended {
                    None => return,
                    Some(Ok(())) => {}
                    Some(Err(error)) => tracing::error!(
                        event = "connection_panicked",
                        %error,
                        "the task of a connection panicked; restart the agent to fetch its blocks"
                    ),
                },
            }
        }
    }
}
