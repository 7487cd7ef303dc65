//! Runs the thread that receives file accesses from ossc's eBPF programs.
//!
//! The programs run in the kernel, and write a record into a ring buffer for each access. The thread turns the records
//! into events, and passes these to the caller's sink. A second buffer carries the programs' log lines.
//!
//! The thread sleeps in poll(2). The programs wake the thread only for the first record after a pause. While records
//! keep coming, the thread relies on a short timeout instead.

use std::io;
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use aya::maps::{MapData, RingBuf};
use aya_log::EbpfLogger;
use nix::sys::eventfd::{EfdFlags, EventFd};
use ossc_common::WAKE_INTERVAL_MS;

use super::address_resolver::AddressResolver;
use super::{ProbeEvent, decode};
use ossc_base::lock;
use ossc_sys::privileges;

/// Passes log lines of the programs to the process's `log` logger.
pub(super) type Logger = EbpfLogger<&'static dyn log::Log>;

/// Poll timeout while records keep coming, in milliseconds.
///
/// After a wake-up, the programs write records for `WAKE_INTERVAL_MS` without waking the thread again. A timeout of
/// twice that interval ends after the last of these records.
const BUSY_TIMEOUT_MS: u16 = 2 * WAKE_INTERVAL_MS;
/// Poll timeout while no records are coming, in milliseconds.
///
/// This timeout matters only in a rare race. A program decides that it need not wake the thread, but is then delayed
/// before it submits its record. If the thread has become idle by then, it finds the record only at this timeout.
const IDLE_TIMEOUT_MS: u16 = 1000;

/// Handle of the running thread. When the handle is dropped, the thread drains the buffers and exits.
#[derive(Debug)]
pub(super) struct Consumer {
    /// Writing any positive number to this descriptor tells the thread to exit.
    stop: Arc<EventFd>,
    thread: Option<JoinHandle<()>>,
}

impl Consumer {
    /// Starts the thread. `resolver` translates the memory addresses in the records into ranges of files.
    pub(super) fn start(
        mut records: RingBuf<MapData>,
        mut logger: Option<Logger>,
        resolver: Arc<Mutex<AddressResolver>>,
        mut sink: impl FnMut(ProbeEvent) + Send + 'static,
    ) -> io::Result<Self> {
        let flags = EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK;
        let stop = Arc::new(EventFd::from_flags(flags)?);
        let stop_in_thread = Arc::clone(&stop);

        let run = move || {
            let mut running = true;
            let mut timeout_ms = IDLE_TIMEOUT_MS;
            while running {
                // After a request to stop, the buffers are still drained once more.
                running = wait(&records, logger.as_ref(), &stop_in_thread, timeout_ms);

                timeout_ms = IDLE_TIMEOUT_MS;
                while let Some(entry) = records.next() {
                    timeout_ms = BUSY_TIMEOUT_MS;
                    let is_valid = decode::handle_entry(&entry, &mut lock(&resolver), &mut sink).is_some();
                    if !is_valid {
                        tracing::debug!(
                            event = "probe_record_malformed",
                            bytes = entry.len(),
                            "malformed record in the eBPF ring buffer skipped"
                        );
                    }
                }

                if let Some(logger) = &mut logger {
                    logger.flush();
                }
            }
        };

        // The thread keeps `CAP_BPF`, and drops all other capabilities.
        let thread = privileges::spawn("ossc-bpf", privileges::PROBES, run)?;
        Ok(Self { stop, thread: Some(thread) })
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        if let Err(error) = self.stop.write(1) {
            tracing::error!(
                event = "probe_thread_stop_failed",
                %error,
                "cannot stop the thread that reads eBPF records; it runs until the process exits"
            );
            return;
        }

        let Some(thread) = self.thread.take() else { return };
        let has_panicked = thread.join().is_err();
        if has_panicked {
            tracing::error!(
                event = "probe_thread_panicked",
                "the thread that reads eBPF records panicked; later accesses were not reported"
            );
        }
    }
}

/// Sleeps until there is something to read, or until the timeout. Returns false if the thread should exit.
fn wait(records: &RingBuf<MapData>, logger: Option<&Logger>, stop: &EventFd, timeout_ms: u16) -> bool {
    let sources = [Some(stop.as_fd()), Some(records.as_fd()), logger.map(AsFd::as_fd)];
    match ossc_sys::wait::readable(sources, Some(Duration::from_millis(timeout_ms.into()))) {
        Ok([is_stopped, ..]) => !is_stopped,
        Err(error) => {
            // Exit, because without poll(2) the thread would never notice the request to stop.
            tracing::error!(
                event = "probe_poll_failed",
                %error,
                "cannot poll for eBPF records; no further accesses are reported"
            );
            false
        }
    }
}
