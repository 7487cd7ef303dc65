//! Downloads a pod's model in a sidecar container until the engine's container takes over.
//!
//! The *engine* is the program that serves the model, such as vLLM. Pulling its image takes minutes, and the sidecar
//! uses that time to download. The engine is started by `ossc-agent run`, called `run` below. At that moment, the
//! *takeover*, the sidecar stops. `run` then continues as it would after any interrupted download.
//!
//! The sidecar always downloads to the disk. Whether a model should go into memory depends on the GPUs and the memory
//! limit, which only the engine's container knows.
//!
//! The two containers share a lock file. The sidecar holds its flock(2) while it loads, and `run` asks for the lock by
//! making the file non-empty. The file stays non-empty, so a sidecar that starts late or restarts loads nothing.
//!
//! The loader does the work, as a child process. If the loader fails, the sidecar keeps running, because the sidecar's
//! exit would make the pod unready. The loader's exit releases the model directory and the ports for `run`.

mod space;

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;
use std::process::Child;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use self::space::NewModel;
use super::loader::needs::{Claim, Need};
use super::loader::{Context, Loader, Phase};
use super::model::Model;
use super::program::{Lifeline, POLL_INTERVAL};
use super::serve;
use crate::agent::RUN_TARGET;
use crate::agent::download::{StopSignals, block_on, log_completion, unless_stopped};
use crate::agent::monitor::Monitor;
use crate::error::{Error, LoadError};
use ossc_base::env_vars::OSSC_SIDECAR_LOCK;
use ossc_base::{ByteSize, error_chain};
use ossc_config::{Config, HubClient, ModelSettings, WaitMode};
use ossc_load::Plan;
use ossc_load::download::{DownloadObserver, Target, download_from};
use ossc_url_cache::{Contents, retention};

/// How long the loader may finish its blocks and uploads before it is killed. A kill loses only blocks in flight.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the engine's `run` waits for a sidecar that is frozen, or whose disk hangs.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// The first pause before the loader asks an unreachable source again. Each further pause is twice as long.
const FIRST_RETRY_PAUSE: Duration = Duration::from_millis(500);
/// The longest such pause. It is short compared with the pull of an engine's image, which takes minutes.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(5);
/// How long the loader waits while no byte arrives. Nobody waits for the loader, so only the takeover should end it.
const IDLE_TIMEOUT: Duration = Duration::from_hours(24);

fn open(lock_path: &Path) -> io::Result<File> {
    File::options().append(true).create(true).open(lock_path)
}

/// Asks the sidecar to stop its load, and waits until it has. The engine's `run` calls this first.
pub(crate) fn take_over(lock_path: &Path) -> io::Result<()> {
    let lock = open(lock_path)?;
    // A file that is not empty is the request to stop.
    lock.set_len(1)?;

    let began = Instant::now();
    while let Err(TryLockError::WouldBlock) = lock.try_lock() {
        if began.elapsed() > TAKEOVER_TIMEOUT {
            return Err(io::ErrorKind::TimedOut.into());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Runs the loader until the takeover, and returns after SIGINT or SIGTERM. Without a `model`, only waits.
///
/// `is_level_given` says whether the command line sets the log level.
pub(crate) fn run(lock_path: &Path, model: Option<Model>, is_level_given: bool) -> Result<(), Error> {
    block_on(async {
        let mut stop = StopSignals::listen()?;
        let mut idle = IdleLine::default();

        if let Some(Model { settings, config, .. }) = model {
            let context = Context { program: std::process::id(), log: config.log.clone(), is_level_given };
            let start_loader = || {
                Loader::new(context).spawn_child(Phase::Sidecar(Box::new(settings))).map(|(child, _)| child)
            };

            if let Err(error) = supervise_loader(lock_path, &config, start_loader, &mut stop, &mut idle).await
            {
                tracing::warn!(
                    event = "sidecar_failed",
                    %error,
                    "the sidecar cannot load; hint: {OSSC_SIDECAR_LOCK}={} must be in a writable volume",
                    lock_path.display()
                );
            }
        }

        if stop.received.is_none() {
            idle.log();
            // This waits for SIGINT or SIGTERM.
            stop.next_demand().await;
        }
        Ok(())
    })
}

/// The line that says that the sidecar loads no more. It is logged once.
#[derive(Default)]
struct IdleLine {
    is_logged: bool,
}

impl IdleLine {
    fn log(&mut self) {
        if !self.is_logged {
            self.is_logged = true;
            tracing::info!(
                target: RUN_TARGET,
                event = "sidecar_idle",
                "the sidecar leaves the model to the program's `run`, and stays idle"
            );
        }
    }
}

/// Runs the loader under the lock until the takeover, a signal, or a shortage of disk space.
///
/// The model must not take the space that the engine's image needs. So if space runs short, the sidecar gives up a
/// model that it has created. That can still happen after the loader has exited.
async fn supervise_loader(
    lock_path: &Path,
    config: &Config,
    start_loader: impl FnOnce() -> io::Result<Child>,
    stop: &mut StopSignals,
    idle: &mut IdleLine,
) -> io::Result<()> {
    let lock = open(lock_path)?;
    lock.lock()?;

    let is_taken_over = || lock.metadata().is_ok_and(|metadata| metadata.len() > 0);
    if is_taken_over() {
        return Ok(());
    }

    // This is `None` if the model will never be given up, for example because its folder already has files.
    let new_model = NewModel::find(config, lock_path)?;
    let is_space_short = || new_model.as_ref().is_some_and(NewModel::is_space_short);

    let mut loader = start_loader()?;
    while !is_taken_over() && stop.received.is_none() && !is_space_short() {
        if loader.try_wait()?.is_some() {
            // The loader has exited. Keep the lock only if the disk space must still be watched.
            if new_model.is_none() {
                break;
            }
            idle.log();
        }
        stop.arrives_within(POLL_INTERVAL).await;
    }

    // Check the space before the loader exits. Its exit may free a few bytes, and so hide the shortage.
    let model_to_remove = new_model.filter(NewModel::is_space_short);
    terminate(&mut loader).await?;
    if let Some(model) = model_to_remove {
        model.give_up();
    }
    Ok(())
}

/// Stops the loader with SIGTERM, or with SIGKILL after [`STOP_TIMEOUT`].
///
/// The signal is repeated, because a download that has just completed ignores it.
async fn terminate(loader: &mut Child) -> io::Result<()> {
    let began = Instant::now();
    while loader.try_wait()?.is_none() {
        let signal = if began.elapsed() < STOP_TIMEOUT { Signal::SIGTERM } else { Signal::SIGKILL };
        kill(Pid::from_raw(loader.id().cast_signed()), signal)?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// The loader's work: downloads the program's files, and then serves them to peers.
///
/// A new node may get its network, its name server or its credentials after the pod has started. So the loader tries
/// again after each temporary error, until it is stopped.
pub(super) fn load(settings: &ModelSettings, sidecar: &Lifeline, claim: &mut Claim) -> Result<(), Error> {
    let mut pause = FIRST_RETRY_PAUSE;
    loop {
        let error = match try_load(settings, sidecar, claim) {
            Err(Error::Load(error)) if error.is_temporary() => error,
            result => return result,
        };

        let is_first_failure = pause == FIRST_RETRY_PAUSE;
        if is_first_failure {
            tracing::warn!(
                event = "sidecar_load_delayed",
                "the sidecar keeps trying until the program's `run` takes over: {}",
                error_chain(&error)
            );
        }

        unless_stopped(async {
            tokio::time::sleep(pause).await;
            Ok(())
        })?;
        pause = MAX_RETRY_PAUSE.min(pause * 2);
    }
}

fn try_load(settings: &ModelSettings, sidecar: &Lifeline, claim: &mut Claim) -> Result<(), Error> {
    let mut model = Model::new(settings.clone())?;
    let url_cache = model.config.run.url_cache.clone();
    if !model.config.offline {
        // Each version of the model has its own directory. A new directory starts with hard links to the equal files of
        // other versions (`EqualFiles`).
        model.choose_directory(Contents::EqualFiles, /* loader */ None)?;
    }

    // The configuration is also offline during an outage of the source. The chosen version is then already complete, so
    // there is nothing to load.
    let config = model.settings.for_downloader()?;
    if config.offline {
        return Ok(());
    }

    let mut spec = config.load.clone();
    // The engine will look for the model in the cache of a hub such as Hugging Face, so fill that cache.
    if config.hub_client() != HubClient::None {
        spec.wait_mode = WaitMode::Sidecar(config.hub_client());
    }
    spec.client_timeout = Some(IDLE_TIMEOUT);
    spec.fetch.reader_timeout = Some(IDLE_TIMEOUT);

    let is_complete = block_on(async {
        let mut observer = Observer { stop: StopSignals::listen()? };
        let mut monitor = Monitor::start(&config);
        // Reuse the source's listing, if choosing the directory has already fetched it.
        let answer = model.answer_for_load();

        let download = download_from(answer, &spec, Target::ModelDir, &mut observer, &mut monitor).await?;
        log_completion(&download);
        let is_stopped = observer.stop.finish().await.is_some();
        Ok(download.is_complete && !is_stopped)
    })?;

    if !is_complete {
        return Ok(());
    }

    if let Some(cache) = &url_cache {
        retention::remove_surplus(cache);
    }
    if serve::is_wanted(&config) {
        // Serve the model for as long as the sidecar runs, or until the takeover stops this process.
        claim.lower_to(Need::WorkingDir);
        serve::run(&config, sidecar, claim);
    }
    Ok(())
}

/// Logs the start of the download, and refuses it if disk space is short. Ends the download on SIGINT or SIGTERM.
struct Observer {
    stop: StopSignals,
}

impl DownloadObserver for Observer {
    async fn planned(&mut self, plan: &mut Plan<'_>) -> Result<(), LoadError> {
        let spec = plan.spec();
        let model_dir = plan.destination.model_dir();

        space::check(spec.copy_rule, model_dir, space::bytes_needed(plan))
            .map_err(|reason| LoadError::NoCopy { model_dir: model_dir.to_owned(), reason })?;

        tracing::info!(
            target: RUN_TARGET,
            event = "sidecar_load_started",
            "loading {} ({}) until the program's `run` takes over",
            spec.url(),
            ByteSize(plan.bytes_to_fetch())
        );
        Ok(())
    }

    async fn next_demand(&mut self) -> Option<Vec<String>> {
        self.stop.next_demand().await
    }
}
