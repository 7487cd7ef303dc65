//! Log rotation: reopens the log and the audit log on SIGHUP. The agent handles the signal as soon as it starts,
//! because the default action would end the process. Driven by `agent::run`. The loop of `load` also forwards the
//! signal to a PROGRAM.

use std::sync::Arc;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};

use super::Error;
use ossc_config::Config;
use ossc_sys::log_file::LogFile;

/// How long the end of a run waits for the last lines of the audit log to be written, and for the last trace spans to
/// be sent.
pub(super) const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The log files of a run.
pub(super) struct LogRotation {
    files: Vec<Arc<LogFile>>,
    audit: Option<ossc_origin::AuditLog>,
}

impl LogRotation {
    /// Opens the audit log, if one is configured.
    pub(super) fn open(config: &Config, log: Option<Arc<LogFile>>) -> Result<Self, Error> {
        let mut files: Vec<_> = log.into_iter().collect();
        let mut audit = None;
        if let Some(path) = &config.audit_path {
            let open = LogFile::open(path);
            let file = Arc::new(open.map_err(|source| Error::Audit { path: path.clone(), source })?);
            files.push(Arc::clone(&file));
            let started = ossc_origin::AuditLog::start(file)
                .map_err(ossc_sys::Error::context("start the audit log's thread"))?;
            audit = Some(started);
        }
        Ok(Self { files, audit })
    }

    /// The audit log, for the clients that send requests.
    pub(super) fn audit(&self) -> Option<ossc_origin::AuditLog> {
        self.audit.clone()
    }

    /// Reopens the files at each SIGHUP from now on, on another thread. To be called in the runtime.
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
                        "task that reopens the log files failed; new lines may still go to the old files"
                    );
                }
            }
        });
        Ok(())
    }

    /// Waits a short time until the last lines are written.
    pub(super) fn flush_audit(&self) {
        if let Some(audit) = &self.audit {
            audit.shutdown(FLUSH_TIMEOUT);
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
