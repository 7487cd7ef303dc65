//! Lists a directory that serves as the source of a model.
//!
//! A model may come from a folder such as `/mnt/nfs/qwen`, usually on a share. The rest of ossc expects a bucket of
//! objects, so this module presents the folder as a bucket. Here, the bucket would be `/mnt/nfs`, the prefix `qwen`,
//! and a file's key `qwen/config.json`. A file has no ETag that identifies its version, so a substitute is built from
//! its size and timestamps.
//!
//! Symbolic links are followed. Some entries cannot be objects, such as FIFOs and broken links. Such an entry is an
//! error only if the user's include and exclude patterns select it.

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
use crate::error::{Error, Result, SizeAndTime, sanitize_for_log};
use crate::list::choose::{Selection, select_some};
use crate::list::listed::ListedObject;
use crate::list::patterns::ObjectFilter;
use crate::provider::Provider;
use crate::saved::SavedVersion;
use ossc_base::{Algorithm, Digest, ETag, Object, Polynomial, SourceId, lock};
use ossc_http::request_observer::{Operation, RequestInfo, RequestObserver};
use ossc_sys::crc64::Crc64;
use ossc_sys::small_file;

/// Maximum number of files and folders, which is the same as for a bucket. A path with more entries usually names a
/// whole share by mistake.
const MAX_ENTRIES: usize = 200_000;
/// Folders that file systems add, such as NetApp's snapshots. The listing skips them. It also skips names that begin
/// with `.nfs`, which NFS gives to files that were removed while open.
const SYSTEM_FOLDERS: [&str; 4] = [".snapshot", ".snapshots", ".zfs", "lost+found"];
/// Suffixes of log files, to which a training run only appends. TensorBoard's logs are recognized by `.tfevents.` in
/// their names instead.
const LOGS: [&str; 3] = [".log", ".out", ".wandb"];
/// The start of 2015, in seconds since the epoch. An earlier modification time is assumed to be artificial.
/// Reproducible builds set a constant time: the Nix store, for example, uses 1.
const EARLIEST_WRITE: i64 = 1_420_070_400;

/// Describes the file system as if it were an object store. It has no error codes and needs no keys.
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

/// A directory that serves as the source of a model.
#[derive(Debug)]
pub(crate) struct Directory {
    /// The path of the source's parent directory. `prefix` is the name of the source within that directory.
    bucket: String,
    prefix: String,
    /// The resolved folder that the first listing used. All later reads use this folder, so that two versions are not
    /// mixed if a symbolic link is switched to another folder.
    root: Mutex<Option<PathBuf>>,
    /// The keys of the files that their owner may execute.
    pub(crate) executables: Mutex<HashSet<String>>,
    /// Minimum size in bytes of the next read from a file. It is adjusted to the speed of the previous read.
    pub(super) min_piece: AtomicUsize,
    /// The threads that make the blocking calls, so that the caller can time out if a share hangs.
    pub(super) pool: ThreadPool,
    /// Says as which user the files are read, and which paths are allowed.
    pub(super) access: DirectoryAccess,
    pub(super) timeout: Duration,
    pub(super) observer: Arc<RequestObserver>,
}

impl Directory {
    /// Starts the threads that read the source.
    ///
    /// The source is the folder or file `prefix` in the parent folder `bucket`. Fails if the threads cannot switch to
    /// the user that `access` names.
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
        let attempt = 1;
        let mut observed = self.observer.start(RequestInfo::control(Operation::List, prefix, attempt));

        let walked = self.pool.spawn(move || directory.walk()).wait(self.timeout).await;
        let walked = walked.map_err(|error| observed.fail(self.error(prefix, "list", error)))?;
        // The observer records HTTP requests for the metrics and logs. Report the listing as a success, status 200.
        observed.on_response(200, None);
        observed.finish();
        *lock(&self.root) = Some(walked.root.clone());
        walked.select(self, filter)
    }

    /// Returns the folder and the executables that the last listing found. Another client can pass the result to
    /// [`Self::restore_version`], in order to read the same version.
    pub(crate) fn save_version(&self) -> SavedVersion {
        let root = lock(&self.root).clone().map(PathBuf::into_os_string);
        SavedVersion::Directory { root, executables: lock(&self.executables).clone() }
    }

    /// Adopts the folder and the executables that another client has listed, so that this client reads the same
    /// version.
    pub(crate) fn restore_version(&self, version: SavedVersion) {
        if let SavedVersion::Directory { root, executables } = version {
            *lock(&self.root) = root.map(PathBuf::from);
            *lock(&self.executables) = executables;
        }
    }

    /// Returns the current version of a listed file. A log file that has only grown counts as unchanged.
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

    /// Converts the error of a read. A listed file that no longer exists counts as replaced.
    ///
    /// `ESTALE` does not count as replaced, but is retried. The retry opens the file again, and so finds out whether
    /// the file still exists.
    pub(super) fn read_error(&self, object: &Object, error: io::Error) -> Error {
        if error.kind() == io::ErrorKind::NotFound {
            return self.changed(object, &ETag::new("no such file"));
        }
        self.error(&object.key, "read", error)
    }

    /// Builds the error for a file whose ETag is now `found`, and no longer the listed ETag.
    pub(super) fn changed(&self, object: &Object, found: &ETag) -> Error {
        Error::changed(&self.url(&object.key), &object.etag, found, SizeAndTime::DifferentOrUnknown)
    }

    /// Converts an I/O error. If a network share hangs or has lost its server, the result is a transport error, which
    /// is retried.
    ///
    /// Without its server, a soft NFS mount returns `EIO` or `ETIMEDOUT` (nfs(5)), and a FUSE mount whose daemon exits
    /// returns `ECONNABORTED`. `EAGAIN` means that another program holds a lease on the file.
    fn error(&self, key: &str, step: &'static str, source: io::Error) -> Error {
        use Errno::{EAGAIN, ECONNABORTED, EHOSTDOWN, EIO, ENOTCONN, ESHUTDOWN, ESTALE};

        let target = self.url(key);
        let errno = source.raw_os_error().map(Errno::from_raw);

        if source.kind() == io::ErrorKind::TimedOut
            || matches!(errno, Some(EAGAIN | EIO | ENOTCONN | ECONNABORTED | ESHUTDOWN | EHOSTDOWN | ESTALE))
        {
            return Error::Transport { target, step, source };
        }

        // If permission was denied, say which user tried to read the file. `roots` is set only when the files are read
        // on behalf of a Kubernetes pod.
        let advice = match self.access.user {
            _ if source.kind() == io::ErrorKind::NotFound && key == self.prefix => {
                crate::unsupported::part_of(key).map(|part| format!(", and {part}")).unwrap_or_default()
            }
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

/// Maximum size of a file such as `refs/main`, which contains the commit of a branch.
const MAX_REFERENCE_BYTES: u64 = 4096;

impl Directory {
    /// Returns the folder or file that contains the objects. Accesses the file system only if nothing was listed yet.
    ///
    /// A symbolic link to a folder is resolved now, because somebody may point the link to another version during the
    /// download.
    ///
    /// The source may be a model's folder in the cache of a Hugging Face client (`models--ORG--NAME`). The result is
    /// then the snapshot of the branch `main`, or else the only snapshot.
    fn root(&self) -> io::Result<PathBuf> {
        let Self { bucket, prefix, access, root, .. } = self;
        if let Some(listed) = lock(root).clone() {
            return Ok(listed);
        }

        let path = PathBuf::from(format!("{bucket}/{prefix}"));
        let path = if path.is_dir() { path.canonicalize()? } else { path };
        let snapshots = path.join("snapshots");
        let is_hub_cache = prefix.starts_with("models--") && snapshots.is_dir();
        if !is_hub_cache {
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

    /// Computes an ETag that identifies the version of a file, from its size and timestamps.
    ///
    /// The ETag normally omits the ctime, because ln(1) and chown(1) change the ctime without changing the content
    /// (inode(7)). It also omits device and inode numbers, because each machine that mounts a share may see different
    /// numbers. Two cases need more than size and mtime:
    ///
    /// - A program such as tar has set the mtime. All versions of the file may then have the same mtime, so the ETag
    ///   includes the ctime.
    /// - The file system reports only whole seconds, as Lustre and mounted buckets do. Different files in two folders
    ///   may then have the same size and times, so the ETag includes a hash of the path `bucket`.
    pub(super) fn etag_of(&self, metadata: &Metadata) -> ETag {
        // No program can set the ctime, so a ctime without nanoseconds indicates a file system with whole seconds.
        let has_precise_times = metadata.ctime_nsec() != 0;

        let mut crc = Crc64::new(PROVIDER.polynomial);
        crc.update(self.bucket.as_bytes());
        let path_hash = if has_precise_times { String::new() } else { format!("-{:x}", crc.value()) };

        // With precise times, an mtime without nanoseconds indicates that a program has set the mtime. With whole
        // seconds, the only such sign is an implausibly old mtime.
        let is_mtime_set_by_program =
            metadata.mtime_nsec() == 0 && (has_precise_times || metadata.mtime() < EARLIEST_WRITE);
        let ctime = if is_mtime_set_by_program {
            &format!("{}.{:09}", metadata.ctime(), metadata.ctime_nsec())
        } else {
            // This wildcard matches any ctime when two ETags are compared.
            ETag::ANY_TIME
        };
        ETag::new(&format!(
            "{}-{}.{:09}-{ctime}{path_hash}",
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
        // In the cache of a Hugging Face client, each file is a link into the folder `blobs`. A large blob is named
        // after its SHA-256, which becomes the object's digest. A small blob is named after its git hash, which is too
        // short to parse as a SHA-256. It should not be a digest anyway, because users edit small files in place.
        let blob = fs::read_link(path)
            .ok()
            .filter(|target| target.parent().is_some_and(|folder| folder.ends_with("blobs")));
        let digest = blob.and_then(|blob| Digest::from_hex(Algorithm::Sha256, blob.file_name()?.to_str()?));

        let owner_may_execute = metadata.mode() & 0o100 != 0;
        if owner_may_execute {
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

/// Whether the listed file is a log file that has not shrunk. `size` is the file's current size.
///
/// Such a log is assumed to still begin with the listed bytes, so its growth does not fail the download.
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
    /// The entries that cannot be served as objects: their keys, each with the reason. The key of an unreadable folder
    /// ends in `/*`.
    errors: HashMap<String, io::Error>,
}

impl Directory {
    fn walk(&self) -> io::Result<Walked> {
        let Self { prefix, access, pool, .. } = self;
        let root = self.root()?;
        // `written` has the folders into which ossc writes the model. The source must not link into them.
        let is_in_model_directory =
            |real_path: PathBuf| access.written.iter().any(|written| real_path.starts_with(written));
        let mut walked = Walked { root: root.clone(), listed: Vec::new(), errors: HashMap::new() };

        let metadata = access.metadata(&root)?;
        if !metadata.is_dir() {
            walked.add(prefix.clone(), self.describe(&root, prefix.clone(), &metadata));
            return Ok(walked);
        }

        let inode = |metadata: &Metadata| (metadata.dev(), metadata.ino());
        // The folders that remain to be visited. Each entry holds the folder's path, its key, and the inodes of the
        // folder and its ancestors. These inodes reveal a link that would lead into a cycle.
        let mut folders = vec![(root, prefix.clone(), vec![inode(&metadata)])];
        let mut entry_count = 0;
        while let Some((folder, folder_key, ancestor_inodes)) = folders.pop() {
            let entries = match access.with(&folder, Path::read_dir) {
                // Only record the error of a subfolder, because the patterns may exclude that subfolder.
                Err(error) if folder_key != *prefix => {
                    walked.add(format!("{folder_key}/*"), Err(error));
                    continue;
                }
                entries => entries?,
            };

            let mut entries = entries.peekable();
            // List an empty folder as an empty object whose key ends with a slash.
            if entries.peek().is_none() {
                walked.add(format!("{folder_key}/"), Ok(empty_object(format!("{folder_key}/"))));
            }
            for entry in entries {
                let entry = entry?;
                // Tell the pool that the file system still responds, so that a long listing does not time out.
                pool.record_answer();
                let name = entry.file_name().to_string_lossy().into_owned();
                if SYSTEM_FOLDERS.contains(&name.as_str()) || name.starts_with(".nfs") {
                    continue;
                }

                entry_count += 1;
                if entry_count > MAX_ENTRIES {
                    return refuse(&format!(
                        "it has more than {MAX_ENTRIES} files; hint: check that the path names one model"
                    ));
                }

                let path = folder.join(entry.file_name());
                let key = format!("{folder_key}/{name}");
                let object = match access.metadata(&path) {
                    _ if entry.file_name().to_str().is_none() => {
                        refuse("its name is not UTF-8; hint: skip it with --exclude")
                    }
                    Ok(metadata) if ancestor_inodes.contains(&inode(&metadata)) => {
                        refuse("it is a link to a folder above it; hint: skip it with --exclude")
                    }
                    Ok(_)
                        if entry.file_type()?.is_symlink()
                            && path.canonicalize().is_ok_and(is_in_model_directory) =>
                    {
                        refuse("it is a link into the model directory; hint: use another model directory")
                    }
                    Ok(metadata) if metadata.is_dir() => {
                        let mut path_inodes = ancestor_inodes.clone();
                        path_inodes.push(inode(&metadata));
                        folders.push((path, key, path_inodes));
                        continue;
                    }
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {
                        // An entry that is no link was removed during the listing.
                        if !path.is_symlink() {
                            continue;
                        }
                        refuse(&format!("it is a broken link: {error}; hint: skip it with --exclude"))
                    }
                    metadata => metadata.and_then(|metadata| self.describe(&path, key.clone(), &metadata)),
                };
                walked.add(key, object);
            }
        }

        // Treat a tree that has folders but no file as empty. Such a tree may be the mount point of a share that is not
        // mounted.
        if walked.listed.iter().all(|entry| entry.object.key.ends_with('/')) {
            walked.listed.clear();
        }
        walked.listed.sort_by(|a, b| a.object.key.cmp(&b.object.key));
        Ok(walked)
    }
}

impl Walked {
    /// Adds an entry. If `object` is an error, lists an empty object instead, so that the patterns can still select or
    /// exclude the entry.
    fn add(&mut self, key: String, object: io::Result<Object>) {
        // The name is the key without its first component, the prefix.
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

    /// Applies the patterns, and fails if a selected entry cannot be an object.
    fn select(mut self, directory: &Directory, filter: &ObjectFilter) -> Result<Selection> {
        let (chosen, mut excluded) = select_some(self.listed, filter, &directory.url(&directory.prefix))?;

        if let Some((key, error)) =
            chosen.iter().find_map(|entry| self.errors.remove_entry(&entry.object.key))
        {
            return Err(directory.error(&key, "read", error));
        }
        excluded.retain(|object| !self.errors.contains_key(&object.key));
        Ok((chosen, excluded))
    }
}
