//! A directory as a kind of source, usually on a shared file system.
//!
//! The path is split as a URL is: its parent is the bucket, and its last part the prefix. So keys are the same on all nodes, wherever
//! they mount the share. Files are only opened for reading, and only by `thread_pool`.

mod access;
mod file_reader;
mod listing;
mod overlap;
mod thread_pool;

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nix::errno::Errno;

pub use self::access::DirectoryAccess;
pub(crate) use self::file_reader::FileReader;
use self::listing::Root;
use self::thread_pool::ThreadPool;
use crate::config::{Config, Kind};
use crate::credentials::source::CredentialSource;
use crate::error::{Error, sanitize_for_log};
use crate::list::choose::Selection;
use crate::list::patterns::ObjectFilter;
use crate::location::{Location, Parsed, decode};
use crate::provider::Provider;
use crate::settings::{SettingError, Settings};
use crate::source::Source;
use ossc_base::{Object, Polynomial, lock};
use ossc_http::request_observer::{Operation, RequestInfo, RequestObserver};

/// Most reads at a time. Lustre gives 32 streams 8.5 GiB/s (huggingface/transformers#48227).
pub const MAX_PARALLEL_READS: u32 = 64;

static PROVIDER: Provider = Provider {
    name: "the file system",
    scheme: "file",
    id_prefix: "file:",
    polynomial: Polynomial::Xz,
    codes: &[],
    finer_codes: &[],
    status_codes: &[],
    is_web_api: false,
};

/// `/PATH`, `./PATH` or `file:///PATH`.
pub static DIRECTORY: Kind = Kind {
    scheme: "file",
    noun: "the file system",
    url_noun: "the path of a model",
    variables: &[],
    ignores: |_, _, _| false,
    secret_variables: &[],
    key_variables: &[],
    endpoint_variables: &[],
    has_global_keys: true,
    hub: None,
    configure,
    advice: |_, _, _| None,
    parse_url,
    provider: |_| &PROVIDER,
    open: |config, observer| Directory::open(config, observer).map(Source::Directory),
};

fn parse_url(text: &str) -> Option<Parsed> {
    let path = match text.get(..5).filter(|scheme| scheme.eq_ignore_ascii_case("file:")).and(text.get(5..)) {
        Some(rest) => {
            let path = rest.strip_prefix("//localhost").or_else(|| rest.strip_prefix("//")).unwrap_or(rest);
            if path.starts_with('/') {
                decode(path)
            } else {
                Err("write file:///PATH with three slashes, or only the path")
            }
        }
        None if matches!(text.split('/').next(), Some("" | "." | "..")) && !text.is_empty() => {
            Ok(text.to_owned())
        }
        None => return None,
    };
    Some(path.and_then(|path| {
        let absolute = std::path::absolute(&path).map_err(|_| "the working directory does not exist")?;
        let absolute =
            if absolute.ends_with("..") { absolute.canonicalize().unwrap_or(absolute) } else { absolute };
        let (parent, name) =
            absolute.parent().zip(absolute.file_name()).ok_or("it does not name a model's folder or file")?;
        let (parent, name) = parent.to_str().zip(name.to_str()).ok_or("the path is not UTF-8")?;
        Ok(Location {
            bucket: parent.trim_end_matches('/').to_owned(),
            prefix: name.to_owned(),
            ..Location::default()
        })
    }))
}

fn configure(config: &mut Config, settings: &mut Settings<'_>) -> Result<(), SettingError> {
    (config.endpoint, config.region, config.credentials) = (String::new(), None, CredentialSource::Anonymous);
    config.access = DirectoryAccess::of(&config.path().unwrap_or_default(), settings.env)?;
    Ok(())
}

impl Config {
    /// The path of the source, if it is a directory or a file of this machine.
    #[must_use]
    pub fn path(&self) -> Option<PathBuf> {
        (*self.kind == DIRECTORY).then(|| format!("{}/{}", self.bucket, self.prefix).into())
    }
}

/// An open source of this kind. Clones share their state.
#[derive(Debug, Clone)]
pub(crate) struct Directory(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// The parent of the source, and its name.
    bucket: String,
    prefix: String,
    /// The folder of the first listing, which pins the target of a link, and the snapshot of a hub's cache.
    root: Mutex<Option<Root>>,
    pool: ThreadPool,
    access: DirectoryAccess,
    timeout: Duration,
    observer: Arc<RequestObserver>,
}

impl Directory {
    fn open(config: &Config, observer: Arc<RequestObserver>) -> Result<Self, Error> {
        let Config { bucket, prefix, access, request_timeout: timeout, .. } = config.clone();
        let (target, step) = (config.url(), "change to the user who called sudo to read");
        let failed = |source| Error::File { target, step, source, advice: String::new() };
        let pool = ThreadPool::start(access.user).map_err(failed)?;
        Ok(Self(Arc::new(Shared { bucket, prefix, root: Mutex::default(), pool, access, timeout, observer })))
    }

    pub(crate) fn url(&self, key: &str) -> String {
        sanitize_for_log(&format!("file://{}/{key}", self.0.bucket))
    }

    pub(crate) async fn list(&self, filter: &ObjectFilter) -> Result<Selection, Error> {
        let (directory, prefix) = (self.clone(), &self.0.prefix);
        let mut observed = self.0.observer.start(RequestInfo::control(Operation::List, prefix, 1));
        let walk = move || directory.walk(&directory.root()?);
        let walked = self.0.pool.spawn(walk).wait(self.0.timeout).await;
        let walked = walked.map_err(|error| observed.fail(self.error(prefix, "list", error)))?;
        observed.on_response(200, None);
        observed.finish();
        *lock(&self.0.root) = Some(walked.root.clone());
        walked.select(self, filter)
    }

    pub(crate) async fn head(&self, object: &Object) -> Result<Object, Error> {
        let (directory, key) = (self.clone(), object.key.clone());
        let stat = move || {
            let path = directory.root()?.path_of(&key)?;
            directory.describe(&path, key, &directory.0.access.metadata(&path)?)
        };
        let current = self.0.pool.spawn(stat).wait(self.0.timeout).await;
        let current = current.map_err(|error| self.read_error(object, error))?;
        let is_same = listing::is_grown_log(object, current.size);
        Ok(if is_same { object.clone() } else { Object { name: object.name.clone(), ..current } })
    }

    /// Asks the share if nothing was listed.
    fn root(&self) -> io::Result<Root> {
        let Shared { bucket, prefix, access, root, .. } = &*self.0;
        let listed = lock(root).clone();
        listed.map_or_else(|| Root::find(format!("{bucket}/{prefix}").into(), prefix, access), Ok)
    }

    /// A listed file that is gone counts as replaced. After `ESTALE`, the next request opens it again and finds that out.
    fn read_error(&self, object: &Object, error: io::Error) -> Error {
        if error.kind() == io::ErrorKind::NotFound {
            return self.changed(object, "no such file");
        }
        self.error(&object.key, "read", error)
    }

    fn changed(&self, object: &Object, found: &str) -> Error {
        let advice = "; the ETag of a file is its size, its time of modification and its time of change";
        let (target, expected) = (self.url(&object.key), object.etag.to_string());
        Error::Changed { target, expected, found: found.to_owned(), advice }
    }

    /// A share that hangs or has lost its server is an outage. A soft mount of NFS gives `EIO` or `ETIMEDOUT` then (nfs(5)), a FUSE
    /// mount whose daemon ends `ECONNABORTED`, and a lease of another program `EAGAIN`.
    fn error(&self, key: &str, step: &'static str, source: io::Error) -> Error {
        use Errno::{EAGAIN, ECONNABORTED, EHOSTDOWN, EIO, ENOTCONN, ESHUTDOWN, ESTALE};
        let (target, errno) = (self.url(key), source.raw_os_error().map(Errno::from_raw));
        if source.kind() == io::ErrorKind::TimedOut
            || matches!(errno, Some(EAGAIN | EIO | ENOTCONN | ECONNABORTED | ESHUTDOWN | EHOSTDOWN | ESTALE))
        {
            return Error::Transport { target, step, source };
        }
        let advice = match self.0.access.user {
            _ if source.kind() != io::ErrorKind::PermissionDenied => String::new(),
            _ if self.0.access.roots.is_some() => " as user 65534 (used for all pods)".to_owned(),
            Some((user, _)) => format!(" as user {user} (the caller of sudo)"),
            None if nix::unistd::geteuid().is_root() => {
                " as root, whom NFS refuses with root_squash (start ossc-agent as a user, with or without sudo)".to_owned()
            }
            None => String::new(),
        };
        Error::File { target, step, source, advice }
    }
}
