//! Walks a directory, and describes its files as objects.
//!
//! Links are followed. An entry that cannot be an object is an error only if the patterns choose it.

use std::collections::{HashMap, HashSet};
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use nix::errno::Errno;

use super::access::DirectoryAccess;
use super::thread_pool::ThreadPool;
use crate::error::{Error, Result, sanitize_for_log};
use crate::list::choose::{Selection, is_weight, select_some, summarize_names};
use crate::list::listed::ListedObject;
use crate::list::patterns::ObjectFilter;
use crate::provider::Provider;
use crate::saved::SavedVersion;
use ossc_base::{Algorithm, Digest, ETag, Object, Polynomial, SourceId, lock};
use ossc_http::request_observer::{Operation, RequestInfo, RequestObserver};
use ossc_sys::crc64::Crc64;
use ossc_sys::small_file;

/// Maximum number of files and folders, as for a bucket. With more, the path usually names a whole share by mistake.
const MAX_ENTRIES: usize = 200_000;
/// Folders that file systems add, such as NetApp's snapshots. NFS also renames open files that were removed to `.nfs`
/// and a number.
const SYSTEM_FOLDERS: [&str; 4] = [".snapshot", ".snapshots", ".zfs", "lost+found"];
/// Suffixes of logs, to which a training run only appends. Those of TensorBoard contain `.tfevents.` instead.
const LOGS: [&str; 3] = [".log", ".out", ".wandb"];
/// 2015, in seconds. Earlier times of modification are the constants of reproducible builds, such as 1 in the store of
/// Nix.
const EARLIEST_WRITE: i64 = 1_420_070_400;

pub(crate) static PROVIDER: Provider = Provider {
    name: "the file system",
    scheme: "file",
    id_prefix: "file:",
    polynomial: Polynomial::Xz,
    codes: &[],
    finer_codes: &[],
    status_codes: &[],
    keys: None,
    is_web_api: false,
};

/// An open source of this kind.
#[derive(Debug)]
pub(crate) struct Directory {
    /// The parent of the source, and its name.
    bucket: String,
    prefix: String,
    /// The folder of the first listing, which pins the target of a link, and the snapshot of a hub's cache.
    root: Mutex<Option<PathBuf>>,
    /// The keys of the files that their owner may execute.
    pub(crate) executables: Mutex<HashSet<String>>,
    /// Minimum size of the next read, based on the speed of the last one.
    pub(super) min_piece: AtomicUsize,
    pub(super) pool: ThreadPool,
    pub(super) access: DirectoryAccess,
    pub(super) timeout: Duration,
    pub(super) observer: Arc<RequestObserver>,
}

impl Directory {
    /// Starts the threads for the source `prefix` in the folder `bucket`. Fails if they cannot change their user.
    pub(crate) fn open(
        bucket: String,
        prefix: String,
        access: DirectoryAccess,
        timeout: Duration,
        observer: Arc<RequestObserver>,
    ) -> io::Result<Arc<Self>> {
        let pool = ThreadPool::start(&access)?;
        Ok(Arc::new(Self {
            bucket,
            prefix,
            root: Mutex::default(),
            executables: Mutex::default(),
            min_piece: AtomicUsize::default(),
            pool,
            access,
            timeout,
            observer,
        }))
    }

    pub(crate) fn url(&self, key: &str) -> String {
        sanitize_for_log(&format!("file://{}/{key}", self.bucket))
    }

    pub(crate) async fn list(self: &Arc<Self>, filter: &ObjectFilter) -> Result<Selection> {
        let directory = self.clone();
        let prefix = &self.prefix;
        let mut observed = self.observer.start(RequestInfo::control(Operation::List, prefix, 1));

        let walked = self.pool.spawn(move || directory.walk()).wait(self.timeout).await;
        let walked = walked.map_err(|error| observed.fail(self.error(prefix, "list", error)))?;
        observed.on_response(200, None);
        observed.finish();
        *lock(&self.root) = Some(walked.root.clone());
        walked.select(self, filter)
    }

    /// What the last listing has pinned, for [`Self::restore_version`] of another client.
    pub(crate) fn save_version(&self) -> SavedVersion {
        let root = lock(&self.root).clone().map(PathBuf::into_os_string);
        SavedVersion::Directory { root, executables: lock(&self.executables).clone() }
    }

    /// Pins the folder that another client has listed.
    pub(crate) fn restore_version(&self, version: SavedVersion) {
        if let SavedVersion::Directory { root, executables } = version {
            *lock(&self.root) = root.map(PathBuf::from);
            *lock(&self.executables) = executables;
        }
    }

    pub(crate) async fn head(self: &Arc<Self>, object: &Object) -> Result<Object> {
        let directory = self.clone();
        let key = object.key.clone();
        let stat = move || {
            let path = directory.path_of(&key)?;
            directory.describe(&path, key, &directory.access.metadata(&path)?)
        };
        let current = self.pool.spawn(stat).wait(self.timeout).await;
        let current = current.map_err(|error| self.read_error(object, error))?;
        let is_same = is_grown_log(object, current.size);
        Ok(if is_same { object.clone() } else { Object { name: object.name.clone(), ..current } })
    }

    /// A listed file that is gone counts as replaced. After `ESTALE`, the next request opens it again and finds that
    /// out.
    pub(super) fn read_error(&self, object: &Object, error: io::Error) -> Error {
        if error.kind() == io::ErrorKind::NotFound {
            return self.changed(object, &ETag::new("no such file"));
        }
        self.error(&object.key, "read", error)
    }

    pub(super) fn changed(&self, object: &Object, found: &ETag) -> Error {
        Error::changed(&self.url(&object.key), &object.etag, found, false)
    }

    /// Classifies an I/O error. A share that hangs or lost its server is an outage: a soft mount of NFS then returns
    /// `EIO` or `ETIMEDOUT` (nfs(5)), a FUSE mount whose daemon exits `ECONNABORTED`, and a lease of another program
    /// `EAGAIN`.
    fn error(&self, key: &str, step: &'static str, source: io::Error) -> Error {
        use Errno::{EAGAIN, ECONNABORTED, EHOSTDOWN, EIO, ENOTCONN, ESHUTDOWN, ESTALE};

        let target = self.url(key);
        let errno = source.raw_os_error().map(Errno::from_raw);

        if source.kind() == io::ErrorKind::TimedOut
            || matches!(errno, Some(EAGAIN | EIO | ENOTCONN | ECONNABORTED | ESHUTDOWN | EHOSTDOWN | ESTALE))
        {
            return Error::Transport { target, step, source };
        }

        let advice = match self.access.user {
            _ if source.kind() != io::ErrorKind::PermissionDenied => String::new(),
            _ if self.access.roots.is_some() => " as user 65534 (used for all pods)".to_owned(),
            Some((user, _)) => format!(" as user {user} (the caller of sudo)"),
            None if nix::unistd::geteuid().is_root() => " as root, whom NFS refuses with root_squash; \
                 hint: start ossc-agent as a user, with or without sudo"
                .to_owned(),
            None => String::new(),
        };
        Error::File { target, step, source, advice }
    }
}

/// Maximum size of the file with the commit of a branch.
const MAX_REFERENCE_BYTES: u64 = 4096;

impl Directory {
    /// Returns the folder or file that contains the objects. Asks the share if nothing was listed yet.
    ///
    /// Resolves the links to a folder, which may be moved to another version during a load. The folder of a model in a
    /// hub's cache stands for the snapshot of `main`, or else for its only one.
    fn root(&self) -> io::Result<PathBuf> {
        let Self { bucket, prefix, access, root, .. } = self;
        if let Some(listed) = lock(root).clone() {
            return Ok(listed);
        }

        let path = PathBuf::from(format!("{bucket}/{prefix}"));
        let path = if path.is_dir() { path.canonicalize()? } else { path };
        let snapshots = path.join("snapshots");
        if !(prefix.starts_with("models--") && snapshots.is_dir()) {
            return Ok(path);
        }

        let commits = access
            .with(&snapshots, Path::read_dir)?
            .map(|entry| Ok(entry?.file_name()))
            .collect::<io::Result<Vec<_>>>()?;
        let main = access
            .with(&path.join("refs/main"), |path| small_file::read(path, MAX_REFERENCE_BYTES))
            .unwrap_or_default();

        let main_commit = commits.iter().find(|commit| commit.as_encoded_bytes() == main.trim_ascii());
        let only_commit = if commits.len() == 1 { commits.first() } else { None };
        let commit = main_commit.or(only_commit);
        let unknown = || {
            io::Error::other(
                "refs/main points to none of its snapshots; hint: specify a folder below `snapshots`",
            )
        };
        Ok(snapshots.join(commit.ok_or_else(unknown)?))
    }

    pub(super) fn path_of(&self, key: &str) -> io::Result<PathBuf> {
        let mut path = self.root()?;
        let name = key.strip_prefix(&self.prefix).ok_or(io::ErrorKind::NotFound)?;
        if let Some(name) = name.strip_prefix('/') {
            path.push(name);
        }
        Ok(path)
    }

    /// Computes the version of a file.
    ///
    /// Its ctime also changes with ln(1) and chown(1), so it counts only if a program such as tar set the mtime, which
    /// all versions may then share (inode(7)). Devices and inode numbers differ among nodes. Whole seconds, as on
    /// Lustre and in mounted buckets, do not tell two folders apart, so the path does.
    pub(super) fn etag_of(&self, metadata: &Metadata) -> ETag {
        let mut place = Crc64::new(PROVIDER.polynomial);
        place.update(self.bucket.as_bytes());
        let place = if metadata.ctime_nsec() == 0 { format!("-{:x}", place.value()) } else { String::new() };
        let changed = if metadata.mtime_nsec() == 0 && (place.is_empty() || metadata.mtime() < EARLIEST_WRITE)
        {
            &format!("{}.{:09}", metadata.ctime(), metadata.ctime_nsec())
        } else {
            ETag::ANY_TIME
        };
        ETag::new(&format!(
            "{}-{}.{:09}-{changed}{place}",
            metadata.len(),
            metadata.mtime(),
            metadata.mtime_nsec()
        ))
    }

    /// Builds the object of a regular file, without its name.
    fn describe(&self, path: &Path, key: String, metadata: &Metadata) -> io::Result<Object> {
        if !metadata.is_file() {
            return refuse("it is a FIFO, a socket or a device; hint: skip it with --exclude");
        }
        // The name of a large blob in a hub's cache is its SHA-256. Users edit the small ones, which have git's hashes.
        let blob =
            fs::read_link(path).ok().filter(|target| target.parent().is_some_and(|it| it.ends_with("blobs")));
        let digest = blob.and_then(|blob| Digest::from_hex(Algorithm::Sha256, blob.file_name()?.to_str()?));

        if metadata.mode() & 0o100 != 0 {
            lock(&self.executables).insert(key.clone());
        }
        Ok(Object {
            size: metadata.len(),
            etag: self.etag_of(metadata),
            modified: metadata.modified()?,
            digest,
            ..empty_object(key)
        })
    }
}

/// Whether a file that has this size now is a log that still begins with the listed bytes.
pub(super) fn is_grown_log(listed: &Object, size: u64) -> bool {
    size >= listed.size
        && (LOGS.iter().any(|end| listed.key.ends_with(end)) || listed.key.contains(".tfevents."))
}

fn refuse<T>(reason: &str) -> io::Result<T> {
    Err(io::Error::other(reason))
}

fn empty_object(key: String) -> Object {
    Object {
        key,
        name: String::new(),
        size: 0,
        etag: ETag::new(""),
        modified: SystemTime::UNIX_EPOCH,
        digest: None,
        polynomial: PROVIDER.polynomial,
        source: SourceId::default(),
    }
}

/// All entries of a source.
struct Walked {
    root: PathBuf,
    listed: Vec<ListedObject>,
    /// Why entries cannot be objects, by their keys. That of a folder ends in `/*`.
    errors: HashMap<String, io::Error>,
}

impl Directory {
    fn walk(&self) -> io::Result<Walked> {
        let Self { prefix, access, pool, .. } = self;
        let root = self.root()?;
        let is_written = |real: PathBuf| access.written.iter().any(|written| real.starts_with(written));
        let mut walked = Walked { root: root.clone(), listed: Vec::new(), errors: HashMap::new() };

        let metadata = access.metadata(&root)?;
        if !metadata.is_dir() {
            walked.add(prefix.clone(), self.describe(&root, prefix.clone(), &metadata));
            return Ok(walked);
        }

        let inode = |metadata: &Metadata| (metadata.dev(), metadata.ino());
        // The folders to visit, each with its key and with the inodes on the way to it.
        let mut folders = vec![(root, prefix.clone(), vec![inode(&metadata)])];
        let mut count = 0;
        while let Some((folder, above, inodes)) = folders.pop() {
            let entries = match access.with(&folder, Path::read_dir) {
                Err(error) if above != *prefix => {
                    walked.add(format!("{above}/*"), Err(error));
                    continue;
                }
                entries => entries?,
            };

            let mut entries = entries.peekable();
            if entries.peek().is_none() {
                walked.add(format!("{above}/"), Ok(empty_object(format!("{above}/"))));
            }
            for entry in entries {
                let entry = entry?;
                pool.record_answer();
                let name = entry.file_name().to_string_lossy().into_owned();
                if SYSTEM_FOLDERS.contains(&name.as_str()) || name.starts_with(".nfs") {
                    continue;
                }

                count += 1;
                if count > MAX_ENTRIES {
                    return refuse(&format!(
                        "it has more than {MAX_ENTRIES} files; hint: check that the path names one model"
                    ));
                }

                let path = folder.join(entry.file_name());
                let key = format!("{above}/{name}");
                let object = match access.metadata(&path) {
                    _ if entry.file_name().to_str().is_none() => {
                        refuse("its name is not UTF-8; hint: skip it with --exclude")
                    }
                    Ok(metadata) if inodes.contains(&inode(&metadata)) => {
                        refuse("it is a link to a folder above it; hint: skip it with --exclude")
                    }
                    Ok(_) if entry.file_type()?.is_symlink() && path.canonicalize().is_ok_and(is_written) => {
                        refuse("it is a link into the model directory; hint: use another model directory")
                    }
                    Ok(metadata) if metadata.is_dir() => {
                        folders.push((path, key, [&inodes[..], &[inode(&metadata)]].concat()));
                        continue;
                    }
                    metadata => metadata.and_then(|metadata| self.describe(&path, key.clone(), &metadata)),
                };
                walked.add(key, object);
            }
        }

        // Folders alone are not a model: they may be all that an unmounted share shows.
        if walked.listed.iter().all(|one| one.object.key.ends_with('/')) {
            walked.listed.clear();
        }
        walked.listed.sort_by(|a, b| a.object.key.cmp(&b.object.key));
        Ok(walked)
    }
}

impl Walked {
    fn add(&mut self, key: String, object: io::Result<Object>) {
        let name = key.split_once('/').map_or(key.as_str(), |(_, name)| name).to_owned();
        let object = object.unwrap_or_else(|error| {
            self.errors.insert(key.clone(), error);
            empty_object(key)
        });
        self.listed.push(ListedObject {
            object: Object { name, ..object },
            is_symlink: false,
            is_archived: false,
        });
    }

    fn select(mut self, directory: &Directory, filter: &ObjectFilter) -> Result<Selection> {
        let refuse = |reason| Error::Listing { target: directory.url(&directory.prefix), reason };
        let (mut chosen, mut excluded) = select_some(self.listed, filter).map_err(refuse)?;

        let is_dangling = |ListedObject { object, .. }: &mut ListedObject| {
            self.errors.get(&object.key).is_some_and(|error| error.kind() == io::ErrorKind::NotFound)
                && !is_weight(&object.name)
                && !object.name.ends_with(".json")
        };
        let names: Vec<_> =
            chosen.extract_if(.., is_dangling).map(|one| directory.url(&one.object.key)).collect();
        if !names.is_empty() {
            let links = summarize_names(&names, names.len());
            tracing::warn!(event = "broken_links_skipped", links, "skipped broken links");
        }

        if let Some((key, error)) = chosen.iter().find_map(|one| self.errors.remove_entry(&one.object.key)) {
            return Err(directory.error(&key, "read", error));
        }
        excluded.retain(|object| !self.errors.contains_key(&object.key));
        Ok((chosen, excluded))
    }
}
