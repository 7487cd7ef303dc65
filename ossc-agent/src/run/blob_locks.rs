//! Downloads a model while huggingface_hub waits at its own lock files.
//!
//! The client takes `.locks/models--ORG--NAME/ID.lock` by flock(2) before it fetches a blob, and uses the blob if it exists
//! afterwards (`_hf_hub_download_to_cache_dir` in its `file_download.py`). This process holds the lock of each blob until the blob
//! is complete. If it ends earlier, the kernel releases the locks, and the client fetches the rest. A waiting client opens
//! the lock file 20 times a second, so inotify(7) names the files that it needs next.

use std::collections::HashMap;
use std::fs::{self, File, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::fcntl::OFlag;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};

use crate::agent::{self, Way};
use crate::error::Error;
use crate::hub_cache;
use crate::load::download::{Download, DownloadObserver, DownloadOptions, download};
use ossc_base::{ByteSize, Object};
use ossc_config::{Config, HubCache, Process};
use ossc_sys::procfs;

/// Mode of a lock file, whatever the umask: all users of a team's cache open it for writing (`WeakFileLock` of the client).
const LOCK_MODE: u32 = 0o664;
/// Interval of looks at the client's demands and at its process. The client polls as often (`poll_interval` of filelock).
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// This program with the same arguments, as the downloader for this process.
pub(crate) fn start_downloader() -> io::Result<()> {
    let (name, value) = Process::RunDownloader(std::process::id()).variable();
    // By its path, because ps(1) shows the name of the link otherwise.
    let mut command = Command::new(std::env::current_exe()?);
    command.args(std::env::args_os().skip(1)).env(name, value).stdin(Stdio::null()).stdout(Stdio::null());
    ossc_sys::spawn::spawn_detached(&mut command)
}

/// Downloads the model into `cache` until it is complete, or until the process `program` has ended.
///
/// # Errors
/// Those of a download, and [`ossc_modeldir::Error::Busy`] if another process loads this model.
pub(crate) fn download_behind_locks(
    config: &Config,
    options: DownloadOptions,
    cache: &HubCache,
    program: u32,
) -> Result<Download, Error> {
    let folder = lock_folder(cache);
    let failed = |source| Error::HubCache { path: folder.clone(), source };
    // Without write permission, the download still detects whether the model is complete.
    let opened = fs::create_dir_all(&folder).and_then(|()| File::open(&folder));
    // Two downloads would share the blobs among them, but only one can have the model directory.
    if let Ok(Err(TryLockError::WouldBlock)) = opened.as_ref().map(File::try_lock) {
        return Err(ossc_modeldir::Error::Busy { path: cache.model_dir(), pid: None }.into());
    }
    ossc_sys::process::raise_nofile_limit().map_err(failed)?;
    let mut locks = BlobLocks { cache, folder: &folder, program, held: HashMap::new(), demands: None };
    agent::download::block_on(download(config, options, &mut locks))
}

fn lock_folder(cache: &HubCache) -> PathBuf {
    cache.folder.with_file_name(".locks").join(cache.folder.file_name().unwrap_or_default())
}

/// The locks of the blobs that are being fetched.
struct BlobLocks<'a> {
    cache: &'a HubCache,
    folder: &'a Path,
    program: u32,
    /// By the name of the lock file.
    held: HashMap<String, Lock>,
    demands: Option<Inotify>,
}

struct Lock {
    _file: File,
    /// Name of the model's file, until the client has asked for it.
    undemanded: Option<String>,
}

impl BlobLocks<'_> {
    fn name_of(&self, object: &Object) -> io::Result<String> {
        Ok(format!("{}.lock", hub_cache::blob_of(self.cache, object)?))
    }

    /// Takes the lock of a blob. Returns false if the client fetches the blob itself.
    fn take(&mut self, object: &Object) -> io::Result<bool> {
        let name = self.name_of(object)?;
        if self.held.contains_key(&name) {
            return Ok(true);
        }
        let blob = self.cache.folder.join("blobs").join(name.trim_end_matches(".lock"));
        // Clients before 1.0 continue such a file.
        if fs::metadata(blob.with_extension("incomplete")).is_ok_and(|part| part.len() > 0) {
            return Ok(false);
        }
        let mut options = File::options();
        options.write(true).create(true).truncate(false).custom_flags(OFlag::O_NOFOLLOW.bits());
        let file = options.open(self.folder.join(&name))?;
        // Fails for the file of another user, which has this mode.
        file.set_permissions(Permissions::from_mode(LOCK_MODE)).ok();
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Ok(false),
            Err(TryLockError::Error(error)) => return Err(error),
        }
        // The client may have completed it since the listing.
        if fs::symlink_metadata(&blob).is_ok_and(|blob| blob.is_file()) {
            return Ok(false);
        }
        self.held.insert(name, Lock { _file: file, undemanded: Some(object.name.clone()) });
        Ok(true)
    }

    /// Names of the files at whose locks a client has begun to wait.
    fn new_demands(&mut self) -> Vec<String> {
        let events =
            self.demands.iter().flat_map(|demands| std::iter::from_fn(|| demands.read_events().ok()));
        let names = events.flatten().filter_map(|event| event.name?.into_string().ok());
        names.filter_map(|name| self.held.get_mut(&name)?.undemanded.take()).collect()
    }
}

impl DownloadObserver for BlobLocks<'_> {
    fn claim(&mut self, config: &Config, objects: &mut Vec<Object>) -> Result<(), Error> {
        for object in std::mem::take(objects) {
            if self.take(&object).map_err(|source| Error::HubCache { path: self.folder.into(), source })? {
                objects.push(object);
            }
        }
        // Without inotify, the files arrive in their usual order.
        let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK).ok();
        self.demands =
            inotify.filter(|inotify| inotify.add_watch(self.folder, AddWatchFlags::IN_OPEN).is_ok());
        let (url, bytes) =
            (config.url(), objects.iter().map(|object| object.size).fold(0, u64::saturating_add));
        if objects.is_empty() {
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
        if let Ok(name) = self.name_of(object) {
            self.held.remove(&name);
        }
    }

    async fn next_demand(&mut self) -> Option<Vec<String>> {
        while procfs::is_alive(self.program) {
            let names = self.new_demands();
            if !names.is_empty() {
                return Some(names);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        None
    }
}
