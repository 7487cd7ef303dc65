//! Threads that make the system calls on a share, as the user who asked.
//!
//! A hard mount blocks a thread until its server returns. So callers wait with a timeout, and the process does not wait
//! for these threads when it exits.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use tokio::{runtime::Builder, sync::oneshot};

use super::access::DirectoryAccess;
use ossc_sys::privileges::{self, Capability};

/// Maximum number of concurrent reads, before scaling to the number of CPUs. Lustre gives 32 streams 8.5 GiB/s
/// (huggingface/transformers#48227).
pub const MAX_PARALLEL_READS: u32 = 64;

type Job = Box<dyn FnOnce() + Send>;

#[derive(Debug)]
pub(crate) struct ThreadPool {
    jobs: mpsc::Sender<Job>,
    /// Counts the answers of the share within jobs that make many calls.
    answers: Arc<AtomicU64>,
}

/// The result of a job. Dropping the handle skips a job that has not started.
#[derive(Debug)]
pub(super) struct JobHandle<T> {
    result: oneshot::Receiver<io::Result<T>>,
    answers: Arc<AtomicU64>,
}

impl ThreadPool {
    /// Starts the pool. Its threads read as the user of `access`.
    pub(crate) fn start(access: &DirectoryAccess) -> io::Result<Self> {
        let reader = access.user;
        let is_for_pod = access.roots.is_some();
        let (jobs, queue) = mpsc::channel::<Job>();
        let (started, result) = mpsc::channel();

        // The threads inherit user and capabilities from this one, which starts them.
        let dispatch = move || {
            let start = || {
                // The user of pods is also that of other programs, which must not be able to signal the agent.
                if let Some((user, group)) = reader {
                    privileges::access_files_as(user, group, !is_for_pod)?;
                }

                let root_capabilities = [Capability::CAP_DAC_READ_SEARCH, Capability::CAP_DAC_OVERRIDE];
                let is_root = reader.is_none_or(|(user, _)| user == 0);
                privileges::retain_capabilities(if is_root { &root_capabilities } else { &[] });

                let threads = ossc_sys::processors::scaled(2 * MAX_PARALLEL_READS) as usize;
                Builder::new_current_thread().max_blocking_threads(threads).thread_name("ossc-share").build()
            };
            let runtime = match start() {
                Ok(runtime) => runtime,
                Err(error) => return drop(started.send(Err(error))),
            };
            drop(started.send(Ok(())));

            for job in queue {
                runtime.spawn_blocking(job);
            }
            runtime.shutdown_background();
        };

        std::thread::Builder::new().name("ossc-share".to_owned()).spawn(dispatch)?;
        result.recv().map_err(io::Error::other)??;
        Ok(Self { jobs, answers: Arc::default() })
    }

    pub(super) fn spawn<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> JobHandle<T> {
        let (sender, result) = oneshot::channel();
        // Without a dispatcher, the handle reports the error.
        drop(self.jobs.send(Box::new(move || {
            if !sender.is_closed() {
                drop(sender.send(job()));
            }
        })));
        JobHandle { result, answers: Arc::clone(&self.answers) }
    }

    /// Runs a job and blocks for its result, for a caller without a runtime. Returns `None` after the timeout.
    pub(crate) fn wait_for<T: Send + 'static>(
        &self,
        timeout: Duration,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let (sender, result) = mpsc::channel();
        self.jobs.send(Box::new(move || drop(sender.send(job())))).ok()?;
        result.recv_timeout(timeout).ok()
    }

    /// Extends the timeouts, because the share answered a call of a long job.
    pub(super) fn record_answer(&self) {
        self.answers.fetch_add(1, Ordering::Relaxed);
    }
}

impl<T> JobHandle<T> {
    /// Fails if the share is silent for `timeout`. May be dropped and called again, until it has returned.
    pub(super) async fn wait(&mut self, timeout: Duration) -> io::Result<T> {
        loop {
            let answers = self.answers.load(Ordering::Relaxed);
            match tokio::time::timeout(timeout, &mut self.result).await {
                Ok(result) => return result.map_err(io::Error::other)?,
                Err(_) if self.answers.load(Ordering::Relaxed) != answers => {}
                Err(_) => {
                    let secs = timeout.as_secs();
                    let text = format!(
                        "the file system has not answered for {secs} s; hint: check its server and its mount"
                    );
                    return Err(io::Error::new(io::ErrorKind::TimedOut, text));
                }
            }
        }
    }
}
