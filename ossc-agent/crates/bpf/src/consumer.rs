//! The thread that reads the ring buffers of the eBPF programs.
//!
//! The thread passes each record to the sink, which is the caller's callback for events. It passes the programs' log
//! lines to the `log` facade. When the [`Consumer`] is dropped, the thread drains the buffers and exits.
//!
//! The thread sleeps in poll(2). The programs wake it only for the first record after a pause, and not for every
//! record. While records keep coming, the thread therefore wakes itself with a short timeout.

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

/// Poll timeout while records keep coming, in milliseconds. For `WAKE_INTERVAL_MS` after a wake-up, the programs write
/// records without waking the thread again. The timeout is twice as long, so that the thread finds all these records
/// when it expires.
const BUSY_TIMEOUT_MS: u16 = 2 * WAKE_INTERVAL_MS;
/// Poll timeout while no records are coming, in milliseconds.
///
/// This timeout matters only in a rare race. A program decides that it need not wake the thread, but is then delayed
/// before it submits its record. If the thread has become idle by then, it finds the record only at this timeout.
const IDLE_TIMEOUT_MS: u16 = 1000;

/// Handle of the running thread.
#[derive(Debug)]
pub(super) struct Consumer {
    stop: Arc<EventFd>,
    thread: Option<JoinHandle<()>>,
}

impl Consumer {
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

/// Sleeps until there is something to read, or until the timeout. Returns whether the thread should keep running. If
/// not, the thread drains the buffers one last time and exits.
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
