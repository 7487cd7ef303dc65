//! Opens, rotates and flushes the audit log and the trace of a process.
//!
//! The audit log records the requests to the store. The trace consists of spans that are sent to an OpenTelemetry
//! collector.
//!
//! The agent reopens its log files on SIGHUP, so that they can be rotated. It installs the handler as soon as it
//! starts, because the signal's default action would kill the process. Independently, the module `load` forwards
//! SIGHUP to the user's program, if the agent started one.

use std::sync::Arc;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};

use super::Error;
use ossc_config::Config;
use ossc_origin::Observers;
use ossc_sys::log_file::LogFile;

/// How long the end of a run waits for the last lines of the audit log to be written, and for the last trace spans to
/// be sent.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The log files and the trace. Dropping it flushes the last lines and spans, with a short timeout.
#[derive(Debug, Default)]
pub(crate) struct Telemetry {
    /// The files to reopen on SIGHUP: the log and the audit log.
    files: Vec<Arc<LogFile>>,
    /// The handles through which the store's clients write to the audit log and the trace.
    pub(crate) observers: Observers,
}

impl Telemetry {
    /// Starts without an audit log and a trace. `log` is the log file, if there is one.
    pub(super) fn new(log: Option<Arc<LogFile>>) -> Self {
        Self { files: log.into_iter().collect(), observers: Observers::default() }
    }

    /// Opens the audit log, if one is configured.
    pub(crate) fn open_audit_log(&mut self, config: &Config) -> Result<(), Error> {
        let Some(path) = &config.audit_path else { return Ok(()) };
        let file =
            Arc::new(LogFile::open(path).map_err(|source| Error::Audit { path: path.clone(), source })?);
        self.files.push(Arc::clone(&file));

        let audit = ossc_origin::AuditLog::start(file);
        self.observers.audit = Some(audit.map_err(ossc_sys::Error::context("start the audit log's thread"))?);
        Ok(())
    }

    /// Starts the trace, if a collector is configured.
    pub(super) fn start_trace(&mut self, config: &Config) -> Result<(), Error> {
        self.observers.spans = match &config.otlp_endpoint {
            Some(endpoint) => {
                let spans = ossc_origin::export_spans(endpoint);
                Some(spans.map_err(ossc_sys::Error::context("start the thread that sends trace spans"))?)
            }
            None => None,
        };
        Ok(())
    }

    /// Reopens the files on every later SIGHUP, on another thread. Needs a tokio runtime.
    pub(super) fn reopen_on_hangup(&self) -> Result<(), Error> {
        let mut hangups = signal(SignalKind::hangup()).map_err(ossc_sys::Error::context("receive SIGHUP"))?;
        let files = self.files.clone();
        tokio::spawn(async move {
            while hangups.recv().await.is_some() {
                let files = files.clone();
                if let Err(error) = tokio::task::spawn_blocking(move || reopen(&files)).await {
                    tracing::error!(
                        event = "log_reopen_failed",
                        %error,
                        "the task that reopens the log files failed; new lines may still go to the old files"
                    );
                }
            }
        });
        Ok(())
    }
}

impl Drop for Telemetry {
    fn drop(&mut self) {
        if let Some(audit) = &self.observers.audit {
            audit.shutdown(FLUSH_TIMEOUT);
        }
        if let Some(spans) = &self.observers.spans {
            spans.shutdown(FLUSH_TIMEOUT);
        }
    }
}

fn reopen(files: &[Arc<LogFile>]) {
    for file in files {
        let path = file.path().display();
        match file.reopen() {
            Ok(()) => tracing::info!(event = "log_reopened", %path, "log file reopened"),
            Err(error) => tracing::error!(
                event = "log_reopen_failed",
                %path,
                %error,
                "cannot reopen the log file; new lines still go to the old file"
            ),
        }
    }
}
