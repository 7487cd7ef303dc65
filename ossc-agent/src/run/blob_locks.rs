//! Downloads a model while huggingface_hub waits at its own lock files.
//!
//! The client takes `.locks/models--ORG--NAME/ID.lock` by flock(2) before it fetches a blob, and uses the blob if it exists
//! afterwards (`_hf_hub_download_to_cache_dir` in its `file_download.py`). This process holds the lock of each blob until the blob
//! is complete. If it ends earlier, the locks are released, and the client fetches the rest. A waiting client opens
//! the lock file 20 times a second, so inotify(7) names the files that it needs next.

use std::collections::HashMap;
use std::ffi::{CString, OsString};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, RawFd};
use std::os::unix::ffi::OsStringExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::fcntl::{FcntlArg, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};

use super::Watchdog;
use crate::agent::download::with_progress;
use crate::agent::download::{StopSignals, block_on};
use crate::agent::{Way, has_joined_program};
use crate::error::{Error, LoadError};
use ossc_base::text::parse_bool;
use ossc_base::{ByteSize, Object};
use ossc_config::{Config, Environment, HubCache, Process};
use ossc_hub_cache::LockFolder;
use ossc_load::download::{Download, DownloadObserver, DownloadOptions};
use ossc_sys::procfs;

/// How long after its last look at a lock a client counts as waiting: 40 of its intervals.
const WAIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval of looks at the client's demands and at its process. The client polls as often (`poll_interval` of filelock).
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The lowest number of the program's end of the pipe. Scripts name the descriptors up to 9 (POSIX, Shell Command Language, 2.7).
const FIRST_DESCRIPTOR: RawFd = 10;

/// This program with the same arguments, as the downloader for this process.
///
/// Its standard input is a pipe whose other end stays open in this process, so the program and its background processes inherit it.
pub(crate) fn start_downloader() -> io::Result<()> {
    let (name, value) = Process::RunDownloader(std::process::id()).variable();
    // By its path, because ps(1) shows the name of the link otherwise.
    let (program, arguments) = (std::env::current_exe()?.into_os_string(), std::env::args_os().skip(1));
    if std::process::id() == 1 {
        let variables = [(name.into(), value.into())].into_iter().chain(std::env::vars_os());
        let environment = variables.map(|(name, value)| [name, value].join("=".as_ref()));
        let arguments = c_strings([program].into_iter().chain(arguments))?;
        return ossc_sys::spawn::spawn_detached_from_init(&arguments, &c_strings(environment)?);
    }
    let (reader, writer) = io::pipe()?;
    let mut command = Command::new(program);
    command.args(arguments).env(name, value).stdin(reader).stdout(Stdio::null());
    ossc_sys::spawn::spawn_detached(&mut command)?;
    fcntl(writer, FcntlArg::F_DUPFD(FIRST_DESCRIPTOR))?;
    Ok(())
}

/// Whether the program is alive, or a process that it has left in the background, as a start script does.
fn has_clients(program: u32) -> bool {
    let input = io::stdin();
    procfs::is_alive(program)
        || poll(&mut [PollFd::new(input.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO) == Ok(0)
}

fn c_strings(words: impl Iterator<Item = OsString>) -> io::Result<Vec<CString>> {
    words.map(|word| Ok(CString::new(word.into_vec())?)).collect()
}

/// Downloads the model into `cache` until it is complete, or until the process `program` and its background processes and the programs of
/// other runs have ended, and no client waits. If another `run` downloads it, continues when that one ends.
///
/// # Errors
/// Those of a download, and [`ossc_modeldir::Error::Busy`] if an agent or `download` loads this model.
pub(crate) fn download_behind_locks(
    config: &Config,
    options: DownloadOptions,
    cache: &HubCache,
    program: u32,
) -> Result<Download, Error> {
    // Without write permission, the download still detects whether the model is complete.
    let folder = LockFolder::create(cache);
    // Two downloads would share the blobs among them, but only one can have the model directory.
    let is_taken = || folder.as_ref().is_ok_and(|folder| !folder.try_reserve());
    let is_announced = is_taken();
    if is_announced {
        Way::announce_other_load(&config.url());
    }
    while is_taken() {
        if !has_clients(program) {
            return Ok(Download::default());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    ossc_sys::process::raise_nofile_limit()
        .map_err(ossc_sys::Error::context("raise the limit of open descriptors"))?;
    block_on(async {
        let stop = StopSignals::listen().map_err(ossc_sys::Error::context("receive signals"))?;
        let (commit, held, demands, last_wait, watchdog) = Default::default();
        let mut locks = BlobLocks {
            cache,
            folder,
            program,
            stop,
            is_announced,
            commit,
            held,
            demands,
            last_wait,
            watchdog,
        };
        let download = with_progress(config, options, &mut locks).await?;
        while download.is_complete && !locks.held.is_empty() && locks.next_demand().await.is_some() {}
        Ok(download)
    })
}

/// The locks of the blobs that are being fetched.
struct BlobLocks<'a> {
    cache: &'a HubCache,
    folder: io::Result<LockFolder>,
    program: u32,
    stop: StopSignals,
    /// Whether the line of the way is printed.
    is_announced: bool,
    commit: String,
    /// By the name of the lock file.
    held: HashMap<String, Lock>,
    demands: Option<Inotify>,
    /// When a client has last tried a lock that is held.
    last_wait: Option<Instant>,
    /// Has duplicates of all locks, once there is a file to fetch.
    watchdog: Option<Watchdog>,
}

struct Lock {
    file: File,
    /// Name of the model's file, until the client has asked for it.
    undemanded: Option<String>,
    /// The complete file, if the lock stays until the client asks for it. Without symbolic links, the client would copy the blob.
    unlinked: Option<Object>,
}

impl Drop for Lock {
    fn drop(&mut self) {
        // Otherwise the duplicate of the watchdog would keep it.
        self.file.unlock().ok();
    }
}

impl BlobLocks<'_> {
    fn name_of(&self, object: &Object) -> io::Result<String> {
        Ok(format!("{}.lock", ossc_hub_cache::blob_of(self.cache, object)?))
    }

    /// Takes the lock of a blob. Returns false if the client fetches the blob itself.
    fn take(&mut self, object: &Object) -> io::Result<bool> {
        let name = self.name_of(object)?;
        if self.held.contains_key(&name) {
            return Ok(true);
        }
        let blob = self.cache.folder.join("blobs").join(name.trim_end_matches(".lock"));
        let folder = self.folder.as_ref().map_err(|error| io::Error::new(error.kind(), error.to_string()))?;
        let Some(file) = folder.try_take(&name)? else { return Ok(false) };
        // The client may have completed it since the listing.
        if fs::symlink_metadata(&blob).is_ok_and(|blob| blob.is_file()) {
            return Ok(false);
        }
        self.held.insert(name, Lock { file, undemanded: Some(object.name.clone()), unlinked: None });
        Ok(true)
    }

    /// Names of the files at whose locks a client has begun to wait.
    fn new_demands(&mut self) -> Vec<String> {
        let events =
            self.demands.iter().flat_map(|demands| std::iter::from_fn(|| demands.read_events().ok()));
        let names = events.flatten().filter_map(|event| event.name?.into_string().ok());
        let demand = |name| {
            let lock = self.held.get_mut(&name)?;
            self.last_wait = Some(Instant::now());
            if let Some(object) = &lock.unlinked {
                // After an error, the client makes its copy.
                ossc_hub_cache::link_snapshot(self.cache, &self.commit, [object]).ok();
                return self.held.remove(&name)?.undemanded.take();
            }
            lock.undemanded.take()
        };
        names.filter_map(demand).collect()
    }
}

impl DownloadObserver for BlobLocks<'_> {
    fn claim(&mut self, config: &Config, objects: &mut Vec<Object>) -> Result<(), LoadError> {
        let missing = objects.len();
        for object in std::mem::take(objects) {
            let taken = self.take(&object);
            if taken.map_err(|source| ossc_hub_cache::Error::Folder {
                path: LockFolder::path_in(self.cache),
                source,
            })? {
                objects.push(object);
            }
        }
        let is_left_to_client = objects.len() < missing;
        // Without inotify, the files arrive in their usual order.
        let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK).ok();
        let folder = self.folder.as_ref().ok().map(LockFolder::path);
        self.demands = inotify.zip(folder).and_then(|(inotify, folder)| {
            inotify.add_watch(&folder, AddWatchFlags::IN_OPEN).is_ok().then_some(inotify)
        });
        // Without Xet, the client keeps the files of repositories apart.
        if Environment::from_process().get("HF_HUB_DISABLE_XET").and_then(parse_bool) != Some(true) {
            let cache = self.cache;
            for object in
                objects.extract_if(.., |object| ossc_hub_cache::link_from_other_repository(cache, object))
            {
                self.completed(&object);
            }
        }
        self.watchdog = if objects.is_empty() { None } else { Watchdog::start(config) };
        if let Some((watchdog, folder)) = self.watchdog.as_ref().zip(self.folder.as_ref().ok()) {
            watchdog.hold(folder.as_fd());
            self.held.values().for_each(|lock| watchdog.hold(lock.file.as_fd()));
        }
        if self.is_announced {
            return Ok(());
        }
        let (url, bytes) =
            (config.url(), objects.iter().map(|object| object.size).fold(0, u64::saturating_add));
        if objects.is_empty() && is_left_to_client {
            Way::Present.announce(format_args!("the hub's client has begun to download {url} itself"));
        } else if objects.is_empty() {
            Way::Present.announce(format_args!("nothing to download of {url}"));
        } else {
            let size = ByteSize(bytes);
            Way::Locks.announce(format_args!(
                "downloading {size} of {url} while the program starts; it waits for each file that it needs"
            ));
        }
        Ok(())
    }

    fn completed(&mut self, object: &Object) {
        let name = self.name_of(object).unwrap_or_default();
        let Some(lock) = self.held.get_mut(&name) else { return };
        ossc_hub_cache::remove_partial_files(self.cache, object, true);
        if self.cache.has_no_symlinks && lock.undemanded.is_some() && self.demands.is_some() {
            lock.unlinked = Some(object.clone());
        } else {
            self.held.remove(&name);
        }
    }

    fn listed_commit(&mut self, commit: &str) {
        commit.clone_into(&mut self.commit);
    }

    async fn next_demand(&mut self) -> Option<Vec<String>> {
        loop {
            let names = self.new_demands();
            if !names.is_empty() {
                return Some(names);
            }
            // The client of an engine in the background, or of a second server, would have to begin the file again.
            let is_awaited = self.last_wait.is_some_and(|time| time.elapsed() < WAIT_TIMEOUT);
            if !is_awaited && !has_clients(self.program) && !has_joined_program(&self.cache.model_dir()) {
                return None;
            }
            if let Ok(stopped) = tokio::time::timeout(POLL_INTERVAL, self.stop.next_demand()).await {
                return stopped;
            }
        }
    }
}
