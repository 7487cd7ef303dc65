//! Downloads a model while huggingface_hub waits at its own lock files.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, RawFd};
use std::time::Duration;

use nix::fcntl::{FcntlArg, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::Watchdog;
use crate::agent::download::with_progress;
use crate::agent::download::{StopSignals, block_on};
use crate::agent::{StartMode, has_joined_program};
use crate::error::{Error, LoadError};
use ossc_base::text::parse_bool;
use ossc_base::{ByteSize, Object};
use ossc_config::{Config, Environment, HubCache, Process, Weights};
use ossc_hub_cache::{BlobLocks, SpeculativeBlobs};
use ossc_load::MIN_WEIGHT_BYTES;
use ossc_load::download::{Download, DownloadObserver, DownloadOptions};
use ossc_sys::procfs;

/// Interval of looks at the client's demands and at its process. The client polls as often (`poll_interval` of filelock).
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The same after the download.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The lowest number of the program's end of the pipe. Scripts name the descriptors up to 9 (POSIX, Shell Command Language, 2.7).
const FIRST_DESCRIPTOR: RawFd = 10;

/// This program with the same arguments, as the downloader for this process.
///
/// Its standard input is a pipe whose other end stays open in this process, so the program and its background processes inherit it.
pub(crate) fn start_downloader() -> io::Result<()> {
    let (reader, writer) = io::pipe()?;
    super::spawn_beside(Process::RunDownloader(std::process::id()), reader.into())?;
    if std::process::id() != 1 {
        fcntl(writer, FcntlArg::F_DUPFD(FIRST_DESCRIPTOR))?;
    }
    Ok(())
}

/// Whether the program is alive, or a process that it has left in the background, as a start script does.
fn has_clients(program: u32) -> bool {
    let input = io::stdin();
    procfs::is_alive(program)
        || poll(&mut [PollFd::new(input.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO) == Ok(0)
}

/// Downloads the model into `cache` until it is complete, or until the process `program` and its background processes and the programs of
/// other runs have ended, and no client waits. If another `run` downloads it, continues when that one ends. Also returns
/// what to remove after the program, unless a signal has ended the download.
///
/// # Errors
/// Those of a download, and [`ossc_modeldir::Error::Busy`] if an agent or `download` loads this model.
pub(crate) fn download_behind_locks(
    config: &Config,
    options: DownloadOptions,
    cache: &HubCache,
    program: u32,
) -> Result<(Download, Option<Leftovers>), Error> {
    let locks = BlobLocks::new(cache);
    // Two downloads would share the blobs among them, but only one can have the model directory.
    let is_taken = || !locks.try_reserve();
    let is_announced = is_taken();
    if is_announced {
        StartMode::announce_other_load(&config.url());
    }
    while is_taken() {
        if !has_clients(program) {
            return Ok(Default::default());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    ossc_sys::process::raise_nofile_limit()
        .map_err(ossc_sys::Error::context("raise the limit of open descriptors"))?;
    block_on(async {
        let stop = StopSignals::listen().map_err(ossc_sys::Error::context("receive signals"))?;
        let mut downloader =
            Downloader { cache, locks, program, stop, is_announced, watchdog: None, speculative: None };
        let download = with_progress(config, options, &mut downloader).await?;
        while download.is_complete && !downloader.locks.is_empty() && downloader.next_demand().await.is_some()
        {
        }
        // The next start continues a load that was cut short.
        let speculative = downloader.speculative.take().filter(|_| !downloader.locks.has_unmet_demand());
        let leftovers = Leftovers(speculative.map(SpeculativeBlobs::after_load));
        Ok((download, downloader.stop.received.is_none().then_some(leftovers)))
    })
}

/// The weights of a download that its program may not need.
pub(crate) struct Leftovers(Option<SpeculativeBlobs>);

/// Waits until the process `program` and its background processes have ended, and removes the blobs that their clients would not have left.
///
/// # Errors
/// If the cache cannot be changed.
pub(crate) fn clean_up_after_program(
    cache: &HubCache,
    Leftovers(mut speculative): Leftovers,
    program: u32,
) -> Result<(), Error> {
    // The caller of a start script may read this output up to its end.
    if let Ok(null) = File::options().write(true).open("/dev/null") {
        nix::unistd::dup2_stderr(null).ok();
    }
    block_on(async {
        let mut stop = StopSignals::listen().map_err(ossc_sys::Error::context("receive signals"))?;
        let mut is_stopped = false;
        loop {
            let has_ended = !has_clients(program) && !has_joined_program(&cache.model_dir());
            if has_ended || is_stopped {
                ossc_hub_cache::remove_moved_blobs(cache);
            }
            speculative.take_if(|it| it.are_all_used());
            if let Some(blobs) = speculative.take_if(|it| has_ended || it.is_space_needed()) {
                blobs.remove_unused().map_err(LoadError::from)?;
            }
            if has_ended || is_stopped || speculative.is_none() && !cache.has_no_symlinks {
                return Ok(());
            }
            is_stopped = tokio::time::timeout(IDLE_POLL_INTERVAL, stop.next_demand()).await.is_ok();
        }
    })
}

/// The part of the download that serves the program's client.
struct Downloader<'a> {
    cache: &'a HubCache,
    locks: BlobLocks,
    program: u32,
    stop: StopSignals,
    /// Whether the line of the way is printed.
    is_announced: bool,
    /// Has duplicates of all locks, once there is a file to fetch.
    watchdog: Option<Watchdog>,
    /// The weights that are fetched for an unknown program.
    speculative: Option<SpeculativeBlobs>,
}

impl DownloadObserver for Downloader<'_> {
    fn claim(&mut self, config: &Config, objects: &mut Vec<Object>) -> Result<(), LoadError> {
        let missing = objects.len();
        *objects = self.locks.take(std::mem::take(objects))?;
        let is_left_to_client = objects.len() < missing;
        // Without Xet, the client keeps the files of repositories apart.
        if Environment::from_process().get("HF_HUB_DISABLE_XET").and_then(parse_bool) != Some(true) {
            let cache = self.cache;
            for object in
                objects.extract_if(.., |object| ossc_hub_cache::link_from_other_repository(cache, object))
            {
                self.completed(&object);
            }
        }
        if config.weights == Some(Weights::Unknown) {
            let weights = objects.iter().filter(|object| object.size >= MIN_WEIGHT_BYTES);
            self.speculative = Some(SpeculativeBlobs::new(self.cache, &self.locks.commit, weights));
        }
        self.watchdog = if objects.is_empty() { None } else { Watchdog::start(config) };
        if let Some(watchdog) = &self.watchdog {
            self.locks.descriptors().for_each(|lock| watchdog.hold(lock));
        }
        if self.is_announced {
            return Ok(());
        }
        let (url, bytes) =
            (config.url(), objects.iter().map(|object| object.size).fold(0, u64::saturating_add));
        if objects.is_empty() && is_left_to_client {
            StartMode::Present.announce(format_args!("the hub's client has begun to download {url} itself"));
        } else if objects.is_empty() {
            StartMode::Present.announce(format_args!("nothing to download of {url}"));
        } else {
            // An unknown program may get only the files that it asks for.
            let (limit, size) = (if self.speculative.is_some() { "up to " } else { "" }, ByteSize(bytes));
            StartMode::Locks.announce(format_args!(
                "downloading {limit}{size} of {url} while the program starts; it waits for each file that it needs"
            ));
        }
        Ok(())
    }

    fn sees_demands(&self) -> bool {
        self.locks.sees_demands()
    }

    fn completed(&mut self, object: &Object) {
        self.locks.release(object);
    }

    fn listed_commit(&mut self, commit: &str) {
        commit.clone_into(&mut self.locks.commit);
    }

    async fn next_demand(&mut self) -> Option<Vec<String>> {
        loop {
            let names = self.locks.new_demands();
            if !names.is_empty() {
                return Some(names);
            }
            // The client of an engine in the background, or of a second server, would have to begin the file again.
            let is_awaited = self.locks.is_awaited();
            if !is_awaited && !has_clients(self.program) && !has_joined_program(&self.cache.model_dir()) {
                return None;
            }
            if let Ok(stopped) = tokio::time::timeout(POLL_INTERVAL, self.stop.next_demand()).await {
                return stopped;
            }
        }
    }
}
