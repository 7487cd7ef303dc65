//! Reports a download: progress bar, status, metrics, audit log and trace.
//!
//! None of them needs privileges. The status server lasts as long as the load.

use std::net::TcpListener;
use std::sync::Arc;

use super::disk::DiskBottleneckDetector;
use super::telemetry::Telemetry;
use super::{Error, status_server};
use ossc_base::error_chain;
use ossc_config::Config;
use ossc_fetch::LoadProgress;
use ossc_gate::GateMetrics;
use ossc_load::Load;
use ossc_load::download::DownloadMonitor;
use ossc_load::medium::Medium;
use ossc_origin::Observers;
use ossc_status::{ProgressReporter, Server, StatusCollector};

/// The reports of one download.
pub(crate) struct Monitor<'a> {
    config: &'a Config,
    /// The programs that wait in the preloaded library.
    pub(crate) readers: GateMetrics,
    /// Replaces the progress bar.
    pub(crate) show: Option<fn(&LoadProgress)>,
    telemetry: Telemetry,
    port: Option<TcpListener>,
    reporter: Option<ProgressReporter>,
    running: Option<RunningLoad>,
}

/// The reports that exist while the files are laid out.
struct RunningLoad {
    disk: DiskBottleneckDetector,
    view: Arc<StatusCollector>,
    _server: Option<Server>,
}

impl<'a> Monitor<'a> {
    /// Opens the audit log, the trace and the port. Fails only if these are required, and otherwise warns.
    pub(crate) fn start(config: &'a Config) -> Result<Self, Error> {
        let (mut telemetry, mut port) = (Telemetry::default(), None);
        let listened = status_server::listen(config).map(|listener| port = listener);
        for result in [listened, telemetry.open_audit_log(config), telemetry.start_trace(config)] {
            match result {
                Err(error) if config.is_monitoring_required => return Err(error),
                Err(error) => {
                    tracing::warn!(
                        event = "option_ignored",
                        "the load continues, but {}",
                        error_chain(&error)
                    );
                }
                Ok(()) => {}
            }
        }
        Ok(Self {
            config,
            readers: GateMetrics::default(),
            show: None,
            telemetry,
            port,
            reporter: None,
            running: None,
        })
    }

    fn report(&mut self, progress: &LoadProgress) {
        match self.show {
            Some(show) => show(progress),
            None => self.reporter.get_or_insert_with(|| ProgressReporter::start(progress)).update(progress),
        }
    }
}

impl DownloadMonitor for Monitor<'_> {
    fn observers(&self) -> Observers {
        self.telemetry.observers.clone()
    }

    fn unpacking(&mut self, progress: &LoadProgress) {
        self.report(progress);
    }

    fn started(&mut self, load: &Load) {
        let port = self.port.as_ref().and_then(|port| port.try_clone().ok());
        let (view, server) = status_server::serve_download(self.config, load, self.readers.clone(), port);
        self.report(&load.progress());
        self.running = Some(RunningLoad {
            disk: DiskBottleneckDetector::new(self.config, load.model.model_dir()),
            view,
            _server: server,
        });
    }

    fn progressed(&mut self, load: &Load) {
        let progress = load.progress();
        if progress.files.is_load_complete() {
            return self.fetched();
        }
        let Some(RunningLoad { disk, view, .. }) = &mut self.running else { return };
        view.set_refused_files(load.pending.refused());
        if let Medium::Disk { .. } = load.medium
            && let Some(bottleneck) = disk.check(&progress)
        {
            view.set_disk_bottleneck(bottleneck);
        }
        self.report(&progress);
    }

    fn fetched(&mut self) {
        if let Some(mut reporter) = self.reporter.take() {
            reporter.finish();
        }
    }

    fn ended(&mut self) {
        self.running = None;
    }
}
