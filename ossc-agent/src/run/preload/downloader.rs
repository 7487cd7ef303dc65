//! Downloads a model while its program waits in the preloaded library.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;

use super::library::LAUNCHER_VARIABLE;
use super::server::Server;
use crate::agent::dependents::{Evidence, has_joined_program};
use crate::agent::download::{StopSignals, block_on, with_progress};
use crate::agent::header_prefetch::HeaderPrefetch;
use crate::agent::learn::AccessLearner;
use crate::agent::{StartMode, shared_order};
use crate::error::{Error, LoadError};
use crate::run::downloader::{POLL_INTERVAL, has_processes, log_completion};
use ossc_base::{Object, error_chain};
use ossc_config::Config;
use ossc_load::download::{DownloadObserver, Target};
use ossc_load::{Listing, Load};
use ossc_modeldir::Error::{Busy, NoMemory, NoSpace};
use ossc_sys::{procfs, unix_socket};

pub(super) const UPDATE: &str = "the folder has earlier files, which stay until the new ones are whole";

/// What the downloader tells its launcher.
#[derive(serde::Serialize, serde::Deserialize)]
pub(crate) enum Report {
    /// Each file has its name, or a placeholder.
    Ready,
    /// Another process has the model directory.
    Busy,
    /// The launcher has to download first, for this reason.
    Declined(String),
    /// The source gives no model. The downloader has logged why, and has ended with this status.
    Failed(u8),
}

impl Report {
    /// Only the first one arrives.
    pub(crate) fn send(&self) {
        let (launcher, text) = (io::stdin(), serde_json::to_vec(self).unwrap_or_default());
        unix_socket::send(launcher.as_fd(), &text, &[], true).ok();
        unix_socket::shut_down_writing(launcher.as_fd()).ok();
    }
}

/// Downloads until the model is complete, or no process of `program` or of another `run` needs it.
pub(crate) fn download(config: &Config, program: u32) -> Result<(), Error> {
    block_on(async {
        let stop = StopSignals::listen()?;
        let mut downloader =
            Downloader { config, program, stop, shared_order: None, serving: None, obstacle: None };
        let result = with_progress(config, Target::ModelDir, &mut downloader).await;
        let Some((server, _)) = downloader.serving else {
            let report = match result {
                // A second listing would double the time until the error.
                Err(
                    error @ Error::Load(
                        LoadError::Origin(_) | LoadError::ModelDir(NoSpace { .. } | NoMemory { .. }),
                    ),
                ) => return Err(error),
                Err(Error::Load(LoadError::ModelDir(Busy { .. }))) => Report::Busy,
                Err(error) => Report::Declined(error_chain(&error)),
                Ok(_) => Report::Declined(downloader.obstacle.unwrap_or(UPDATE.to_owned())),
            };
            report.send();
            return Ok(());
        };
        if config.observe {
            server.record_opens();
            server.learner.save();
        }
        match result {
            // The program reports the shards that it needs.
            Err(Error::Load(error @ LoadError::MissingShards { .. })) => {
                tracing::warn!(event = "shards_missing", "{error}")
            }
            result => log_completion(&result?),
        }
        Ok(())
    })
}

struct Downloader<'a> {
    config: &'a Config,
    program: u32,
    stop: StopSignals,
    shared_order: Option<Vec<u8>>,
    serving: Option<(Arc<Server>, HeaderPrefetch)>,
    /// Why the program cannot start before the download.
    obstacle: Option<String>,
}

impl Downloader<'_> {
    fn is_needed(&self) -> bool {
        // Python's subprocess closes the descriptor by which the others are known.
        let is_marked = |pid| {
            let variables = std::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
            String::from_utf8_lossy(&variables).contains(&format!("{LAUNCHER_VARIABLE}={}\0", self.program))
        };
        let has_programs =
            has_processes(self.program) || procfs::process_ids().into_iter().flatten().any(is_marked);
        let has_joined_program = !has_programs && has_joined_program(&self.config.files.model_dir);
        Evidence { has_programs, has_joined_program, ..Evidence::default() }.need().is_some()
    }
}

impl DownloadObserver for Downloader<'_> {
    async fn listed(&mut self, client: &ossc_origin::Client, listing: &Listing) {
        self.shared_order = shared_order::download(client, &listing.excluded).await;
    }

    fn started(&mut self, Load { model, fetcher, peers, pending, .. }: &Load, is_update: bool) {
        if is_update || pending.count() == 0 {
            return self.obstacle = Some(UPDATE.to_owned());
        }
        let learner =
            Arc::new(AccessLearner::start(self.config, model, fetcher, self.shared_order.as_deref()));
        let server = match Server::start(self.config, model, fetcher, Arc::clone(&learner)) {
            Ok(server) => server,
            Err(error) => {
                return self.obstacle = Some(format!("the folder takes no socket or symbolic link: {error}"));
            }
        };
        let progress = fetcher.progress();
        let when = "while the program starts; it waits for each file that it needs";
        StartMode::Preload.announce_load(self.config, progress.bytes_total - progress.bytes_ready, when);
        Report::Ready.send();
        peers.iter().for_each(|peers| shared_order::exchange(peers, &learner, true));
        self.serving = Some((server, HeaderPrefetch::start(model, fetcher, &learner, true)));
    }

    fn completed(&mut self, object: &Object) {
        self.serving.iter().for_each(|(server, _)| server.release(object));
    }

    async fn next_demand(&mut self) -> Option<Vec<String>> {
        loop {
            let continues = match &self.serving {
                Some((server, _)) => server.continues_if(|| self.is_needed()),
                None => self.obstacle.is_none() && self.is_needed(),
            };
            continues.then_some(())?;
            let plan_header = async {
                let (server, headers) = self.serving.as_mut()?;
                server.record_opens();
                let ready = headers.next().await;
                headers.on_ready(&server.model, &server.fetcher, ready);
                Some(())
            };
            tokio::select! {
                stopped = self.stop.next_demand() => return stopped,
                Some(()) = plan_header => {}
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }
}
