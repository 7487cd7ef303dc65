//! Leaves the bytes of a killed load to the hub's client.
//!
//! A load that ends in order writes the client's partial files itself. The watchdog is a process that sleeps beside the load, and writes
//! them if its socket closes without a last message, or if they were too large for the end of a `run`.
//! It has duplicates of the client's locks, so that no client begins these files meanwhile.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::socket::{Shutdown, shutdown};

use crate::agent::download::block_on;
use crate::error::{Error, LoadError};
use ossc_config::{Config, Process};
use ossc_modeldir::UsageLock;
use ossc_sys::{procfs, unix_socket};

/// The message that carries a lock.
const HOLD: u8 = b'h';
/// The last message of a load that ends in order.
const GOODBYE: u8 = b'g';
/// How long the keeper may stay after its deadline. Another agent has taken the load over if the directory is in use for longer.
const KEEPER_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The watchdog of this process, which ends when this is dropped.
pub(crate) struct Watchdog(OwnedFd);

impl Watchdog {
    /// Starts this program with the same arguments as the watchdog, if the program's client would continue the load.
    pub(crate) fn start(config: &Config) -> Option<Self> {
        let launcher = match config.process {
            Process::Run => std::process::id(),
            Process::RunDownloader(program) => program,
            // The launcher of an elevated agent has one.
            _ => return None,
        };
        // The end of process 1 kills all others, and its program would get the watchdog as a child.
        if launcher == 1 || !config.is_continued_by_client() {
            return None;
        }
        let start = || {
            let (own, other) = unix_socket::pair()?;
            let (name, value) = Process::RunWatchdog(launcher).variable();
            let mut command = Command::new(std::env::current_exe()?);
            command.args(std::env::args_os().skip(1)).env(name, value);
            command.stdin(other).stdout(Stdio::null()).stderr(Stdio::null());
            ossc_sys::spawn::spawn_detached(&mut command).map(|()| Self(own))
        };
        let log = |error: &io::Error| {
            tracing::debug!(event = "watchdog_not_started", %error, "only ossc can continue this load after a kill");
        };
        start().inspect_err(log).ok()
    }

    /// Tells it that the process of the load was killed.
    pub(crate) fn report_kill(self) {
        shutdown(self.0.as_raw_fd(), Shutdown::Write).ok();
    }

    /// Keeps a flock(2) after the death of this process. Closing the descriptor does not release it then.
    pub(crate) fn hold(&self, lock: BorrowedFd<'_>) {
        // A watchdog that has ended holds nothing.
        unix_socket::send(self.0.as_fd(), &[HOLD], &[lock], true).ok();
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        unix_socket::send(self.0.as_fd(), &[GOODBYE], &[], true).ok();
    }
}

/// The work of the watchdog. `program` is the process id of the launcher.
///
/// # Errors
/// If the files of the killed load cannot be opened or removed.
pub(crate) fn watch_load(config: &Config, program: u32) -> Result<(), Error> {
    ossc_sys::process::raise_nofile_limit()
        .map_err(ossc_sys::Error::context("raise the limit of open descriptors"))?;
    let mut locks = Vec::new();
    loop {
        let mut message = [0];
        let received = unix_socket::receive(io::stdin().as_fd(), &mut message);
        match received.map_err(ossc_sys::Error::context("watch the load"))? {
            (0, _) => break,
            (_, held) if message == [HOLD] => locks.extend(held),
            _ if config.hub_cache.as_ref().is_some_and(ossc_hub_cache::has_timed_out_copy) => break,
            _ => return Ok(()),
        }
    }
    // The keeper would hold this process in its first read.
    let deadline = Instant::now() + config.takeover_deadline + KEEPER_TIMEOUT;
    while UsageLock::is_held(&config.files.model_dir) {
        if Instant::now() > deadline {
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    // Only the program of a downloader outlives the load.
    let is_client_next = !locks.is_empty() && procfs::is_alive(program);
    block_on(async {
        Ok(ossc_hub_cache::leave_killed_load(config, is_client_next).map_err(LoadError::from)?)
    })
}
