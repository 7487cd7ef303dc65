//! Tests that log lines of the eBPF programs are written to the agent's log. This is a separate test binary, because a
//! process can have only one subscriber. The test needs root and tracefs, which `cargo xtask setup` mounts.

use std::fs::File;
use std::io::{self, Write};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::Duration;

use ossc_base::{AccessKind, FileId};
use ossc_bpf::{ProbeConfig, ProbeEvent, Probes, Targets};

/// Maximum time until an access of the reader is reported.
const DEADLINE: Duration = Duration::from_secs(30);

/// The logged bytes.
#[derive(Clone, Default)]
struct Lines(Arc<Mutex<Vec<u8>>>);

impl Write for Lines {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn the_programs_log_through_tracing() {
    let lines = Lines::default();
    let writer = lines.clone();
    // The log level of the eBPF programs is fixed when they are loaded.
    let subscriber = tracing_subscriber::fmt().with_max_level(tracing::Level::DEBUG).with_ansi(false);
    subscriber.with_writer(move || writer.clone()).init();
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(4096).unwrap();
    let (sender, accesses) = mpsc::channel();
    let sink = move |event| {
        if let ProbeEvent::Access(access) = event {
            sender.send(access).unwrap_or(());
        }
    };
    let probes = Probes::start(&ProbeConfig::new(Targets::AllProcesses), sink).unwrap();
    probes.watch(File::open(file.path()).unwrap(), FileId(77)).unwrap();

    let mut reader = Command::new("cat").arg(file.path()).stdout(Stdio::null()).spawn().unwrap();
    let pid = reader.id();
    assert!(reader.wait().unwrap().success());
    let opened = accesses.recv_timeout(DEADLINE).unwrap();
    assert_eq!((opened.kind, opened.pid), (AccessKind::Open, pid));
    // Dropping the probes reads the last log lines of the programs.
    drop(probes);
    let lines = lines.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
    let lines = String::from_utf8(lines).unwrap();
    let expected = format!("DEBUG ossc_ebpf::open: process {pid} thread {pid} opened file 77");
    assert!(lines.contains(&expected), "{lines}");
}
