//! Loads a pod's model until the `run` in the engine's container takes over.
//!
//! Only that container knows its GPUs and its memory limit. So the sidecar loads to the disk and then stops, and the
//! engine's `run` continues as after any interrupted download.
//!
//! The two containers share a lock file. The sidecar holds its flock(2) while it loads, and the engine's `run` gives the
//! file a length to ask for the lock. The length stays, so a sidecar that starts late or again loads nothing.
//!
//! A child process, the loader, does the work. Its failure does not end the sidecar, which would make the pod unready,
//! and its end frees the model directory and the port of peers.

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::downloader::{POLL_INTERVAL, log_completion};
use super::role::Role;
use super::seeder;
use super::url_version::{self, Contents};
use crate::agent::RUN_TARGET;
use crate::agent::download::{StopSignals, block_on};
use crate::agent::monitor::Monitor;
use crate::error::{Error, LoadError};
use ossc_base::{ByteSize, total_size};
use ossc_config::{Config, CopyRule, LoadSpec, WaitMode};
use ossc_load::Plan;
use ossc_load::disk_copy::{NoCopy, RESERVE_PERCENT};
use ossc_load::download::{DownloadObserver, Target, download};
use ossc_sys::file::FreeSpace;

/// Names the lock file in both containers.
pub(crate) const LOCK_VARIABLE: &str = "OSSC_SIDECAR_LOCK";
/// How long the loader may finish its blocks and uploads before it is killed. A kill loses only blocks in flight.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the engine's `run` waits for a sidecar that is frozen, or whose disk hangs.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(30);

fn open(lock_path: &Path) -> io::Result<File> {
    File::options().append(true).create(true).open(lock_path)
}

/// Stops the sidecar's load, and waits for its end. Called by the engine's `run` before it looks at the model.
pub(crate) fn take_over(lock_path: &Path) -> io::Result<()> {
    let (lock, began) = (open(lock_path)?, Instant::now());
    lock.set_len(1)?;
    while let Err(TryLockError::WouldBlock) = lock.try_lock() {
        if began.elapsed() > TAKEOVER_TIMEOUT {
            return Err(io::ErrorKind::TimedOut.into());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// The work of the sidecar: runs the loader until the takeover, and returns after SIGINT or SIGTERM.
pub(crate) fn run(lock_path: &Path) -> Result<(), Error> {
    block_on(async {
        let mut stop = StopSignals::listen()?;
        if let Err(error) = supervise_loader(lock_path, &mut stop).await {
            tracing::warn!(
                event = "sidecar_failed",
                %error,
                "the sidecar cannot load; {LOCK_VARIABLE}={} must be in a writable volume",
                lock_path.display()
            );
        }
        if stop.received.is_none() {
            tracing::info!(
                target: RUN_TARGET,
                event = "sidecar_idle",
                "the sidecar leaves the model to the program's `run`, and stays idle"
            );
            stop.next_demand().await;
        }
        Ok(())
    })
}

/// Holds the lock for the life of the loader.
async fn supervise_loader(lock_path: &Path, stop: &mut StopSignals) -> io::Result<()> {
    let lock = open(lock_path)?;
    lock.lock()?;
    let is_taken_over = || lock.metadata().is_ok_and(|about| about.len() > 0);
    if is_taken_over() {
        return Ok(());
    }
    let (name, role) = Role::SidecarLoader(std::process::id()).variable();
    let mut loader =
        Command::new(std::env::current_exe()?).args(std::env::args_os().skip(1)).env(name, role).spawn()?;
    while !is_taken_over() && stop.received.is_none() && loader.try_wait()?.is_none() {
        tokio::time::timeout(POLL_INTERVAL, stop.next_demand()).await.ok();
    }
    terminate(&mut loader).await
}

/// Repeats the signal, because a download that has just completed ignores it.
async fn terminate(loader: &mut Child) -> io::Result<()> {
    let began = Instant::now();
    while loader.try_wait()?.is_none() {
        let signal = if began.elapsed() < STOP_TIMEOUT { Signal::SIGTERM } else { Signal::SIGKILL };
        kill(Pid::from_raw(loader.id().cast_signed()), signal)?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// The work of the loader for the process `sidecar`: downloads the program's files, and then serves them to peers.
pub(crate) fn load(config: &Config, sidecar: u32) -> Result<(), Error> {
    if config.offline {
        return Ok(());
    }
    if let Some(cache) = &config.run.url_cache {
        let Err(error) = url_version::choose_and_execute(config, cache, Contents::EqualFiles);
        return Err(error);
    }
    // No client of a hub runs, so the end of this download need not copy partial files for one.
    let wait_mode = if config.hub_client().is_online() { WaitMode::User } else { config.wait_mode };
    let spec = LoadSpec { wait_mode, ..LoadSpec::clone(config) };
    let is_complete = block_on(async {
        let mut loader = Loader { stop: StopSignals::listen()? };
        let result = download(&spec, Target::ModelDir, &mut loader, &mut Monitor::start(config)).await?;
        log_completion(&result);
        Ok(loader.stop.finish().await.is_none() && result.is_complete)
    })?;
    if is_complete && config.peers.is_some() {
        seeder::seed(config, sidecar);
    }
    Ok(())
}

/// Announces the download, or refuses it.
struct Loader {
    stop: StopSignals,
}

impl DownloadObserver for Loader {
    async fn planned(&mut self, plan: &mut Plan<'_>) -> Result<(), LoadError> {
        let (spec, model_dir) = (plan.spec(), plan.destination.model_dir());
        let missing = total_size(plan.listing.objects.iter().filter(|it| !model_dir.join(&it.name).exists()));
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

/// The engine's `run` may keep the model only in memory, so the sidecar takes no space that `--disk-copy` withholds.
fn check_disk(rule: CopyRule, model_dir: &Path, missing: u64) -> Result<(), NoCopy> {
    let space = model_dir.ancestors().find_map(|path| File::open(path).and_then(FreeSpace::of).ok());
    let room = space.and_then(|it| Some(it.bytes?.saturating_sub(it.total / 100 * RESERVE_PERCENT)));
    match rule {
        CopyRule::Never => Err(NoCopy::Declined),
        CopyRule::InPod if room.is_some_and(|room| missing > room) => Err(NoCopy::Reserve),
        _ => Ok(()),
    }
}
