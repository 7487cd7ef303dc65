//! Loads a pod's model until the `run` in the engine's container takes over.
//!
//! Whether a model goes into memory depends on the GPUs and the memory limit, which only the engine's container knows.
//! The sidecar therefore always loads to the disk. It stops when the engine's `run` starts, and that `run` continues as
//! it would after any interrupted download.
//!
//! The two containers share a lock file. The sidecar holds its flock(2) while it loads, and the engine's `run` asks
//! for the lock by making the file non-empty. The file stays non-empty, so a sidecar that starts late or restarts loads
//! nothing.
//!
//! A child process, the loader, does the work. If the loader fails, the sidecar keeps running, because the sidecar's
//! exit would make the pod unready. The loader's exit releases the model directory and the port for peers, so that the
//! engine's `run` can use them.

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;
use std::process::Child;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::job::{Helpers, Task};
use super::model::Model;
use super::program::POLL_INTERVAL;
use super::seeder;
use super::url_cache::placement::Contents;
use crate::agent::RUN_TARGET;
use crate::agent::download::{StopSignals, block_on, log_completion};
use crate::agent::monitor::Monitor;
use crate::error::{Error, LoadError};
use ossc_base::env_vars::OSSC_SIDECAR_LOCK;
use ossc_base::{ByteSize, total_size};
use ossc_config::{CopyRule, LoadSpec, ModelSettings, WaitMode};
use ossc_load::Plan;
use ossc_load::disk_copy::{NoCopy, RESERVE_PERCENT};
use ossc_load::download::{DownloadObserver, Target, download_from};
use ossc_sys::file::FreeSpace;

/// How long the loader may finish its blocks and uploads before it is killed. A kill loses only blocks in flight.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the engine's `run` waits for a sidecar that is frozen, or whose disk hangs.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(30);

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
pub(crate) fn run(lock_path: &Path, model: Option<Model>, is_level_given: bool) -> Result<(), Error> {
    block_on(async {
        let mut stop = StopSignals::listen()?;

        if let Some(Model { settings, config, .. }) = model {
            let helpers = Helpers { program: std::process::id(), log: config.log, is_level_given };
            let start_loader = || helpers.start_child(Task::Sidecar(Box::new(settings)));

            if let Err(error) = supervise_loader(lock_path, start_loader, &mut stop).await {
                tracing::warn!(
                    event = "sidecar_failed",
                    %error,
                    "the sidecar cannot load; hint: {OSSC_SIDECAR_LOCK}={} must be in a writable volume",
                    lock_path.display()
                );
            }
        }

        if stop.received.is_none() {
            tracing::info!(
                target: RUN_TARGET,
                event = "sidecar_idle",
                "the sidecar leaves the model to the program's `run`, and stays idle"
            );
            // This waits for SIGINT or SIGTERM.
            stop.next_demand().await;
        }
        Ok(())
    })
}

/// Holds the lock for as long as the loader runs.
async fn supervise_loader(
    lock_path: &Path,
    start_loader: impl FnOnce() -> io::Result<Child>,
    stop: &mut StopSignals,
) -> io::Result<()> {
    let lock = open(lock_path)?;
    lock.lock()?;

    let is_taken_over = || lock.metadata().is_ok_and(|metadata| metadata.len() > 0);
    if is_taken_over() {
        return Ok(());
    }

    let mut loader = start_loader()?;
    while !is_taken_over() && stop.received.is_none() && loader.try_wait()?.is_none() {
        // The timeout is the usual result: no signal has arrived.
        tokio::time::timeout(POLL_INTERVAL, stop.next_demand()).await.ok();
    }
    terminate(&mut loader).await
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
pub(crate) fn load(settings: ModelSettings, sidecar: &Helpers) -> Result<(), Error> {
    let mut model = Model::new(settings)?;
    if !model.config.offline {
        // Choosing a directory may start a helper that removes earlier versions. Name the loader as that helper's
        // program, so that the helper exits with the loader.
        let helpers = Helpers { program: std::process::id(), ..sidecar.clone() };
        model.choose_directory(Contents::EqualFiles, &helpers)?;
    }

    // The configuration is also offline during an outage of the source. The chosen version is then already complete, so
    // there is nothing to load.
    let config = model.settings.for_downloader()?;
    if config.offline {
        return Ok(());
    }

    // With an online hub client, an interrupted download would normally copy its partial files for that client to
    // continue. No client is running here, so choose the mode of a plain download, which skips that copy.
    let wait_mode = if config.hub_client().is_online() { WaitMode::User } else { config.wait_mode };
    let spec = LoadSpec { wait_mode, ..config.load.clone() };
    let is_complete = block_on(async {
        let mut observer = Observer { stop: StopSignals::listen()? };
        let mut monitor = Monitor::start(&config);
        let answer = model.answer_for_load();

        let download = download_from(answer, &spec, Target::ModelDir, &mut observer, &mut monitor).await?;
        log_completion(&download);
        let is_stopped = observer.stop.finish().await.is_some();
        Ok(download.is_complete && !is_stopped)
    })?;

    if is_complete && config.peers.is_some() {
        seeder::seed(&config, sidecar.program);
    }
    Ok(())
}

/// Announces the download, or refuses it.
struct Observer {
    stop: StopSignals,
}

impl DownloadObserver for Observer {
    async fn planned(&mut self, plan: &mut Plan<'_>) -> Result<(), LoadError> {
        let spec = plan.spec();
        let model_dir = plan.destination.model_dir();
        let missing_objects =
            plan.listing.objects.iter().filter(|object| !model_dir.join(&object.name).exists());
        let missing = total_size(missing_objects);

        check_disk(spec.copy_rule, model_dir, missing)
            .map_err(|reason| LoadError::NoCopy { model_dir: model_dir.to_owned(), reason })?;

        tracing::info!(
            target: RUN_TARGET,
            event = "sidecar_load_started",
            "loading {} ({}) until the program's `run` takes over",
            spec.url(),
            ByteSize(missing)
        );
        Ok(())
    }

    async fn next_demand(&mut self) -> Option<Vec<String>> {
        self.stop.next_demand().await
    }
}

/// Fails if `--disk-copy` does not allow writing the `missing` bytes to the disk.
///
/// The sidecar must obey that option, because the engine's `run` may keep the model only in memory.
fn check_disk(rule: CopyRule, model_dir: &Path, missing: u64) -> Result<(), NoCopy> {
    // The model directory may not exist yet, so measure the nearest folder above it that does.
    let space = model_dir.ancestors().find_map(|path| File::open(path).and_then(FreeSpace::of).ok());
    let room = space.and_then(|space| {
        let reserve = space.total / 100 * RESERVE_PERCENT;
        Some(space.bytes?.saturating_sub(reserve))
    });

    match rule {
        CopyRule::Never => Err(NoCopy::Declined),
        CopyRule::InPod if room.is_some_and(|room| missing > room) => Err(NoCopy::Reserve),
        CopyRule::InPod | CopyRule::Always => Ok(()),
    }
}
