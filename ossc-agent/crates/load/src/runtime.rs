//! The event loop of a load, its intervals, and threads for blocking work.

use std::thread;
use std::time::Duration;

use tokio::runtime::Runtime;
use tokio::sync::oneshot;

use crate::error::Result;

/// Interval of progress updates; a progress bar looks live at this rate.
pub(crate) const TICK: Duration = Duration::from_millis(250);
/// How long a download without a reader timeout waits while no byte arrives.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// Builds the tokio runtime for a command that blocks no readers.
pub fn runtime() -> Result<Runtime> {
    Ok(ossc_sys::wait::event_loop().map_err(ossc_sys::Error::context("start the event loop"))?)
}

/// Runs blocking work, which may read all files, on a detached thread that does not delay the process's exit.
pub(crate) async fn on_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    let (sender, done) = oneshot::channel();
    let run = async {
        // Sending fails only if the caller has stopped waiting, so that error is dropped.
        thread::Builder::new().name("ossc-layout".into()).spawn(move || drop(sender.send(work())))?;
        done.await.map_err(|_| std::io::Error::other("it panicked"))
    };
    Ok(run.await.map_err(ossc_sys::Error::context("run the thread that lays out the files"))?)
}
