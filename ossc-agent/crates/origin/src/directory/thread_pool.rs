//! Runs the system calls that read a model from a directory, on separate threads.
//!
//! A model's source can be a directory instead of a bucket. That directory is often on a share. If NFS is mounted with
//! the option `hard`, a system call blocks until the file server is back. So callers hand their calls to this pool as
//! *jobs*, and wait with a timeout. The process does not wait for the pool's threads when it exits.
//!
//! ossc may read the directory on behalf of another user. The threads then act as that user.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use tokio::{runtime::Builder, sync::oneshot};

use super::access::DirectoryAccess;
use ossc_sys::privileges::{self, Capability};

/// Maximum number of concurrent reads. On a machine with more than 48 CPUs, the limit grows with the CPUs.
///
/// For comparison, 32 concurrent reads reach 8.5 GiB/s on Lustre (huggingface/transformers#48227).
pub const MAX_PARALLEL_READS: u32 = 64;

type Job = Box<dyn FnOnce() + Send>;

#[derive(Debug)]
pub(crate) struct ThreadPool {
    jobs: mpsc::Sender<Job>,
    /// Counts the system calls that long jobs, such as a listing, have completed.
    ///
    /// A growing count shows that the share still responds, so waiting callers do not time out.
    answers: Arc<AtomicU64>,
}

/// A handle for the result of a job. If the handle is dropped before the job starts, the job is skipped.
#[derive(Debug)]
pub(super) struct JobHandle<T> {
    result: oneshot::Receiver<io::Result<T>>,
    answers: Arc<AtomicU64>,
}

impl ThreadPool {
    /// Starts the pool. Its threads read as the user of `access`.
    pub(crate) fn start(access: &DirectoryAccess) -> io::Result<Self> {
        let reading_user = access.user;
        // Only reads on behalf of a Kubernetes pod are restricted to certain root directories.
        let is_for_pod = access.roots.is_some();
        let (jobs, queue) = mpsc::channel::<Job>();
        let (started, result) = mpsc::channel();

        // This closure runs on a separate thread, the dispatcher. The dispatcher first switches to the reading user,
        // and then starts the worker threads, which inherit its user and its capabilities.
        let dispatch = move || {
            let start = || {
                // For a pod, the threads read as the user `nobody`, and switch only their effective ids. If they also
                // switched their real ids, any other program that runs as `nobody` could send signals to this process.
                if let Some((user, group)) = reading_user {
                    let all_ids = !is_for_pod;
                    privileges::access_files_as(user, group, all_ids)?;
                }

                // Root keeps only the capabilities that let it bypass file permissions. Any other user keeps none.
                let root_capabilities = [Capability::CAP_DAC_READ_SEARCH, Capability::CAP_DAC_OVERRIDE];
                let is_root = reading_user.is_none_or(|(user, _)| user == 0);
                privileges::retain_capabilities(if is_root { &root_capabilities } else { &[] });

                // The tokio runtime runs no async tasks. It serves only as a pool of threads that grows on demand.
                let threads = ossc_sys::processors::scaled(2 * MAX_PARALLEL_READS) as usize;
                Builder::new_current_thread().max_blocking_threads(threads).thread_name("ossc-share").build()
            };
            // Sending to `started` cannot fail, because the caller waits for the message.
            let runtime = match start() {
                Ok(runtime) => runtime,
                Err(error) => return drop(started.send(Err(error))),
            };
            drop(started.send(Ok(())));

            for job in queue {
                runtime.spawn_blocking(job);
            }
            // The pool was dropped. Do not wait for the threads, which may hang on the share.
            runtime.shutdown_background();
        };

        std::thread::Builder::new().name("ossc-share".to_owned()).spawn(dispatch)?;
        let start_result = result.recv().map_err(io::Error::other)?;
        start_result?;
        Ok(Self { jobs, answers: Arc::default() })
    }

    pub(super) fn spawn<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> JobHandle<T> {
        let (sender, result) = oneshot::channel();
        // The errors of both `send` calls are ignored. If the dispatcher has exited, the handle reports an error. If
        // the handle was dropped, nobody needs the job's result.
        drop(self.jobs.send(Box::new(move || {
            if !sender.is_closed() {
                drop(sender.send(job()));
            }
        })));
        JobHandle { result, answers: Arc::clone(&self.answers) }
    }

    /// Runs a job and blocks until it returns. This is for callers without an async runtime. Returns `None` after the
    /// timeout.
    pub(crate) fn wait_for<T: Send + 'static>(
        &self,
        timeout: Duration,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let (sender, result) = mpsc::channel();
        self.jobs.send(Box::new(move || drop(sender.send(job())))).ok()?;
        result.recv_timeout(timeout).ok()
    }

    /// Records that the share answered a system call of a long job. This extends the timeouts of all waiting callers.
    pub(super) fn record_answer(&self) {
        self.answers.fetch_add(1, Ordering::Relaxed);
    }
}

impl<T> JobHandle<T> {
    /// Waits for the job's result. Fails if the time `timeout` passes without a response from the share.
    ///
    /// The future may be dropped and this method called again, until it has returned a result.
    pub(super) async fn wait(&mut self, timeout: Duration) -> io::Result<T> {
        loop {
            let answers = self.answers.load(Ordering::Relaxed);
            match tokio::time::timeout(timeout, &mut self.result).await {
                Ok(result) => return result.map_err(io::Error::other)?,
                // The share has answered other calls in the meantime, so it is slow rather than hung. Keep waiting.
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
