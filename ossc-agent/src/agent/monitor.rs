//! Reports a download: progress bar, status, metrics, audit log and trace.
//!
//! The crate `load` calls a `Monitor` at each stage of a download. The monitor draws the progress bar, and runs the
//! server that answers requests for status and metrics. None of these reports needs privileges.
//!
//! The agent has its own reports, and uses a `Monitor` only earlier, while it unpacks the layers of an OCI (container)
//! image.

use std::net::TcpListener;
use std::ops::ControlFlow;
use std::sync::Arc;

use super::disk::DiskBottleneckDetector;
use super::status_server::{self, UnpackingServer};
use super::telemetry::Telemetry;
use ossc_base::error_chain;
use ossc_config::Config;
use ossc_fetch::LoadProgress;
use ossc_gate::GateMetrics;
use ossc_load::download::DownloadMonitor;
use ossc_load::medium::Medium;
use ossc_load::{LayerStreams, Load, UnpackMonitor};
use ossc_origin::Observers;
use ossc_status::snapshot::LoaderKind;
use ossc_status::{ProgressReporter, Server, StatusCollector};

/// The reports of one download, or of an agent that is starting.
pub(crate) struct Monitor<'a> {
    config: &'a Config,
    /// The metrics of the processes that wait for the model's bytes inside ossc's `LD_PRELOAD` library.
    pub(crate) readers: GateMetrics,
    /// A function that is called with the progress, in place of the progress bar.
    pub(crate) show: Option<fn(&LoadProgress)>,
    telemetry: Telemetry,
    /// The listening socket for the status server, if a port is configured.
    port: Option<TcpListener>,
    /// The progress bar, while it is shown.
    reporter: Option<ProgressReporter>,
    /// The status server for the unpacking of layers. An agent keeps it until its own server runs.
    pub(super) unpacking: UnpackingServer,
    running: Option<RunningLoad>,
}

/// The reports that exist only after the files have been created.
struct RunningLoad {
    disk: DiskBottleneckDetector,
    /// Collects what the status server shows.
    view: Arc<StatusCollector>,
    /// The status server, which stops when it is dropped.
    _server: Option<Server>,
}

impl<'a> Monitor<'a> {
    /// Opens the audit log, starts the trace, and binds the port of the status server.
    ///
    /// The download matters more than its reports, so a failure is only logged as a warning.
    pub(crate) fn start(config: &'a Config) -> Self {
        let mut telemetry = Telemetry::default();
        let (port, listened) = match status_server::listen(config) {
            Ok(port) => (port, Ok(())),
            Err(error) => (None, Err(error)),
        };

        for result in [listened, telemetry.open_audit_log(config), telemetry.start_trace(config)] {
            if let Err(error) = result {
                tracing::warn!(event = "option_ignored", "the load continues, but {}", error_chain(&error));
            }
        }

        Self { telemetry, ..Self::new(config, LoaderKind::Download, port) }
    }

    /// The reports of an agent before it has created its files. The agent itself owns the audit log and the trace.
    pub(super) fn for_agent(config: &'a Config, port: Option<&TcpListener>) -> Self {
        Self::new(config, LoaderKind::Agent, port.and_then(|port| port.try_clone().ok()))
    }

    fn new(config: &'a Config, kind: LoaderKind, port: Option<TcpListener>) -> Self {
        Self {
            config,
            readers: GateMetrics::default(),
            show: None,
            telemetry: Telemetry::default(),
            port,
            reporter: None,
            unpacking: UnpackingServer::new(kind),
            running: None,
        }
    }

    /// Duplicates the listening socket for another server.
    fn port(&self) -> Option<TcpListener> {
        self.port.as_ref()?.try_clone().ok()
    }

    fn end_progress_bar(&mut self) {
        if let Some(mut reporter) = self.reporter.take() {
            reporter.finish();
        }
    }

    fn report(&mut self, progress: &LoadProgress) {
        match self.show {
            Some(show) => show(progress),
            None => self.reporter.get_or_insert_with(|| ProgressReporter::start(progress)).update(progress),
        }
    }
}

impl UnpackMonitor for Monitor<'_> {
    fn unpacking_started(&mut self, layers: &LayerStreams) {
        let port = self.port();
        self.unpacking.serve(self.config, layers, port);
    }

    fn unpacking_progressed(&mut self, progress: &LoadProgress) -> ControlFlow<()> {
        self.report(progress);
        if self.unpacking.is_cancelled() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    fn unpacking_ended(&mut self) {
        self.end_progress_bar();
    }
}

impl DownloadMonitor for Monitor<'_> {
    fn observers(&self) -> Observers {
        self.telemetry.observers.clone()
    }

    fn started(&mut self, load: &Load) {
        // The download's status server replaces the server that ran during the unpacking.
        let (view, server) =
            status_server::serve_download(self.config, load, self.readers.clone(), self.port());
        self.unpacking.stop();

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
            self.end_progress_bar();
            return;
        }

        let Some(RunningLoad { disk, view, .. }) = &mut self.running else { return };
        // Show the files that cannot be fetched, each with its reason.
        view.set_refused_files(load.pending.refused());
        if let Medium::Disk { .. } = load.medium
            && let Some(bottleneck) = disk.check(&progress)
        {
            view.set_disk_bottleneck(bottleneck);
        }
        self.report(&progress);
    }

    fn fetched(&mut self) {
        self.end_progress_bar();
    }

    fn ended(&mut self) {
        self.unpacking.stop();
        self.running = None;
    }
}
