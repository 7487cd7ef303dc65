//! Thread pool that runs the connections of a load.
//!
//! A model is downloaded in blocks over many connections. Each connection is a task (see `worker`), which starts when
//! it is first needed. The tasks are spread over several threads, and each thread has its own single-threaded runtime.
//!
//! A few reserved [connections](crate::connections) fetch only the bytes that readers wait for. They run on an
//! additional thread, so that these bytes never queue behind a long request.
//!
//! At the end, the pool is *drained*: every task ends after its current block. After a timeout, the remaining tasks are
//! aborted, which loses only partial blocks.
//!
//! If a task panics, the panic is logged and the other tasks continue. Readers of the blocks that the panicked task
//! was fetching stay blocked, and never see wrong bytes.

use std::mem::ManuallyDrop;
use std::rc::Rc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::task::{JoinSet, LocalSet, spawn_local};

use super::connection::Connection;
use super::context::{FetchContext, ShutdownPhase};
use super::error::StartError;
use super::watchers;
use super::worker::{Connector, SharedConnections, Worker};
use ossc_base::lock;
use ossc_sys::privileges;

/// The running threads. Dropping this aborts their tasks without waiting.
pub(super) struct WorkerThreads {
    shared: Arc<FetchContext>,
    handles: Mutex<ThreadHandles>,
}

struct ThreadHandles {
    handles: Vec<JoinHandle<()>>,
    /// A channel on which nothing is ever sent. Each thread holds a sender, so the channel disconnects when the last
    /// thread has ended.
    ended: Receiver<()>,
}

impl WorkerThreads {
    pub(super) fn start<C: Connection + 'static>(
        shared: &Arc<FetchContext>,
        connector: &Connector<C>,
        threads: u32,
    ) -> Result<Self, StartError> {
        let (alive, ended) = channel();
        let handles = Mutex::new(ThreadHandles { handles: Vec::new(), ended });
        let started = Self { shared: Arc::clone(shared), handles };

        let has_reserved_connections = !shared.connections.reserved().is_empty();
        let reserved_threads = u32::from(has_reserved_connections);
        for number in 0..threads + reserved_threads {
            let fail = |source| StartError { number, source };
            // If the thread cannot start, its closure and this runtime would be dropped inside the caller's runtime.
            // Tokio panics in that case, so `ManuallyDrop` leaks the runtime instead.
            let runtime = ManuallyDrop::new(ossc_sys::wait::event_loop().map_err(fail)?);
            let shared = Arc::clone(shared);
            let connector = Arc::clone(connector);
            let alive = alive.clone();

            let run = move || {
                let runtime = ManuallyDrop::into_inner(runtime);
                let tasks = LocalSet::new();
                // Run `supervise` as a separate task, so that it is polled only for its own events, such as the end
                // of a connection. As the main future, it would be polled whenever any connection receives bytes.
                let supervisor = tasks.spawn_local(supervise(shared, connector, number, threads, alive));
                if let Err(error) = tasks.block_on(&runtime, supervisor) {
                    tracing::error!(
                        event = "fetch_thread_panicked",
                        %error,
                        "a fetch thread panicked; hint: start again to fetch its blocks"
                    );
                }
            };
            let thread =
                privileges::spawn(&format!("ossc-fetch-{number}"), privileges::FETCH, run).map_err(fail)?;
            started.join_on_drain(thread);
        }
        Ok(started)
    }

    /// Ends and joins the threads. Blocks in flight may still arrive until `timeout` expires.
    ///
    /// `first_phase` is [`ShutdownPhase::Halted`] to abort the remaining requests at once.
    pub(super) fn drain(&self, first_phase: ShutdownPhase, timeout: Duration) {
        let FetchContext { queue, phase, .. } = &*self.shared;
        queue.close();
        phase.send_replace(first_phase);

        let mut threads = lock(&self.handles);
        if threads.ended.recv_timeout(timeout) == Err(RecvTimeoutError::Timeout) {
            tracing::warn!(
                event = "requests_aborted",
                ?timeout,
                "the load is stopping and aborts its unfinished requests; the next start fetches their blocks"
            );
            phase.send_replace(ShutdownPhase::Halted);
        }

        // Fail the waiting readers before joining, because a thread that still reads from a slow disk must not delay
        // them.
        queue.fail_waiters();
        for handle in threads.handles.drain(..) {
            if handle.join().is_err() {
                tracing::error!(
                    event = "fetch_thread_panicked",
                    "a fetch thread panicked during the load; hint: please report this bug"
                );
            }
        }
    }

    /// Registers a thread for `drain` to join. The thread must end soon after the queue is closed.
    pub(super) fn join_on_drain(&self, thread: JoinHandle<()>) {
        lock(&self.handles).handles.push(thread);
    }
}

impl Drop for WorkerThreads {
    fn drop(&mut self) {
        self.shared.phase.send_replace(ShutdownPhase::Halted);
    }
}

/// Starts the load's background tasks on the current thread.
///
/// They time out readers, request a reader's bytes a second time (hedging), notice when the kernel throttles writers,
/// and resume the load when a full disk has space again.
fn spawn_watchers(shared: &Arc<FetchContext>) {
    if let Some(timeout) = shared.retry_policy.reader_timeout {
        spawn_local(watchers::readers(Arc::clone(shared), timeout));
    }
    spawn_local(watchers::hedging(Arc::clone(shared)));
    spawn_local(watchers::dirty_pages(Arc::clone(shared)));
    spawn_local(watchers::full_disk(Arc::clone(shared)));
}

/// Starts the connection tasks of one `thread` as the limit on connections grows, and waits until the tasks end.
///
/// The ordinary threads are numbered from 0 to `threads - 1`. The thread of the reserved connections has the number
/// `threads`. Dropping `_alive` at the end tells `drain` that this thread has ended.
async fn supervise<C: Connection + 'static>(
    shared: Arc<FetchContext>,
    connector: Connector<C>,
    thread: u32,
    threads: u32,
    _alive: Sender<()>,
) {
    if thread == 0 {
        spawn_watchers(&shared);
    }

    // The idle connections, which the tasks of this thread share.
    let idle = SharedConnections::default();
    let worker = |number| {
        Worker::new(Arc::clone(&shared), Arc::clone(&connector), Rc::clone(&idle), number, threads).run()
    };

    let reserved = shared.connections.reserved();
    let mut tasks = JoinSet::new();
    let is_reserved_thread = thread == threads;
    if is_reserved_thread {
        for number in reserved.clone() {
            tasks.spawn_local(worker(number));
        }
    } else if let Some(peers) = &shared.peers {
        // Peers are other nodes that supply blocks. Measure this thread's waits for a CPU, so that a busy node does not
        // blame its peers for slow transfers.
        peers.register_thread();
    }

    // Each thread runs the connections `thread`, `thread + threads`, and so on. The active connections are always
    // those with the lowest numbers, so even a few of them are spread over all threads.
    let mut next_connection = thread;
    let mut known_limit = 0;
    loop {
        tokio::select! {
            biased;
            () = shared.reached(ShutdownPhase::Halted) => return,
            // The limit has changed. `with_spare` counts the active connections and the spare ones, which only help to
            // fetch a block that a reader waits for.
            (active, with_spare) = shared.connections.next_limit(known_limit), if !is_reserved_thread => {
                known_limit = active;
                if thread == 0 {
                    shared.set_active_connections(active);
                }
                // Requests to peers get additional connections. The reserved connections have their own thread.
                while next_connection < (with_spare + shared.peer_slots).min(reserved.start) {
                    tasks.spawn_local(worker(next_connection));
                    next_connection += threads;
                }
            }
            // Until the shutdown, a thread without tasks keeps running, because the limit may grow.
            () = shared.reached(ShutdownPhase::Draining), if tasks.is_empty() => return,
            Some(ended) = tasks.join_next() => match ended {
                Ok(()) => {}
                Err(error) => tracing::error!(
                    event = "connection_panicked",
                    %error,
                    "a connection's task panicked; hint: start again to fetch its blocks"
                ),
            },
        }
    }
}
