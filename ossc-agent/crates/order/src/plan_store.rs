//! Stores on disk in which order programs have read a model.
//!
//! A program waits least if the bytes arrive in the order in which it reads them. So each load records that order, as
//! a [run](crate::Run), and the next load plans its download from the recorded runs.
//!
//! The runs of a model are kept in `STATE_DIR/orders/<model id>.json`. A load reads that file when it starts, and
//! writes the file when it ends. The command `ossc-agent order` also writes the file.
//!
//! [`PlanStore`] refuses a file that another user could have written, or that does not parse. The load then continues
//! without a recorded order, and the next recording replaces the file. Files are replaced atomically, but without a
//! lock. If two processes save at the same moment, one recording may be lost.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use nix::sys::stat::Mode;
use nix::unistd::{AccessFlags, eaccess, geteuid};

use super::model::ModelId;
use super::plan_file::{PlanFileError, RecordedRuns};
use super::start_record::StartRecord;
use ossc_sys::file::{ignore_missing, replace};

/// Name of the store's directory inside the state directory.
const DIRECTORY: &str = "orders";
const SUFFIX: &str = ".json";
/// Maximum size of a file that is read, in bytes. The limits in the module `plan_file` keep every valid file below this
/// size.
const MAX_BYTES: u64 = 64 << 20;

/// Why recorded runs could not be read or saved. A load works without them.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file system operation failed.
    #[error("cannot {what} {}", path.display())]
    Io {
        /// The failed operation, as a verb.
        what: &'static str,
        /// The file.
        path: PathBuf,
        /// Cause.
        source: io::Error,
    },
    /// Another user could have written the file, or its content describes a different model than the id in its name.
    #[error(
        "cannot use the learned order {}: {problem}; \
         hint: remove the file, or make this user its owner with mode 0600",
        path.display()
    )]
    Untrusted {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        problem: &'static str,
    },
    /// The file does not parse.
    #[error("cannot use the learned order {}; hint: remove it with `ossc-agent order forget`", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        source: PlanFileError,
    },
}

/// A directory with one JSON file of recorded runs for each model.
///
/// A second directory of this type holds [start records](crate::StartRecord) instead (see
/// [`Self::for_start_records`]).
#[derive(Debug, Clone)]
pub struct PlanStore {
    directory: PathBuf,
}

impl PlanStore {
    /// Returns the store in this state directory, without doing any I/O.
    #[must_use]
    pub fn new(state_dir: &Path) -> Self {
        Self { directory: state_dir.join(DIRECTORY) }
    }

    /// Returns the store for this user's start records. `state_home` is the value of `XDG_STATE_HOME`.
    ///
    /// Returns `None` if that path is in a directory of another user. That happens after `sudo -E`, which runs the
    /// command as root but keeps the user's environment variables.
    #[must_use]
    pub fn for_start_records(state_home: &Path) -> Option<Self> {
        let directory = state_home.join("ossc/starts");

        // The directory may not exist yet, so check its nearest existing ancestor.
        let (ancestor, metadata) =
            directory.ancestors().find_map(|path| Some((path, path.metadata().ok()?)))?;
        let is_owned_by_user = metadata.uid() == geteuid().as_raw();
        let is_owned_by_root = metadata.uid() == 0;
        // A directory of root is accepted too if this user may write to it, as with /tmp.
        let is_usable =
            is_owned_by_user || (is_owned_by_root && eaccess(ancestor, AccessFlags::W_OK).is_ok());

        is_usable.then_some(Self { directory })
    }

    /// Loads a start record; `None` if there is no file.
    pub fn load_start(&self, id: &ModelId) -> Result<Option<StartRecord>, Error> {
        let path = self.path(id);
        let Some(text) = read(&path)? else { return Ok(None) };

        match StartRecord::parse(&text) {
            Ok(record) => Ok(Some(record)),
            Err(source) => Err(Error::Damaged { path, source }),
        }
    }

    /// Saves a start record, and replaces its file.
    pub fn save_start(&self, record: &StartRecord) -> Result<(), Error> {
        self.replace(&record.id(), &record.encode())
    }

    /// Loads the runs of a model; `None` if there is no file.
    pub fn load(&self, id: &ModelId) -> Result<Option<RecordedRuns>, Error> {
        let path = self.path(id);
        let Some(text) = read(&path)? else { return Ok(None) };

        match RecordedRuns::parse(&text) {
            Ok(recorded) if recorded.id() == *id => Ok(Some(recorded)),
            Ok(_) => Err(Error::Untrusted { path, problem: "it belongs to another model" }),
            Err(source) => Err(Error::Damaged { path, source }),
        }
    }

    /// Saves the runs of a model, and replaces its file.
    pub fn save(&self, recorded: &RecordedRuns) -> Result<(), Error> {
        self.replace(&recorded.id(), &recorded.encode())
    }

    /// Atomically replaces the file of `id` with `text`.
    fn replace(&self, id: &ModelId, text: &[u8]) -> Result<(), Error> {
        let path = self.path(id);
        let write = |temporary_path: &Path| {
            DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
            let mut file =
                OpenOptions::new().write(true).create_new(true).mode(0o600).open(temporary_path)?;
            file.write_all(text)?;
            file.sync_data()
        };
        // This `replace` is the function of `ossc_sys`. It lets `write` fill a temporary file, and renames that file.
        replace(&path, write).map_err(|source| Error::Io { what: "write", path, source })
    }

    /// Removes the file of a model, if there is one.
    pub fn remove(&self, id: &ModelId) -> Result<(), Error> {
        let path = self.path(id);
        ignore_missing(fs::remove_file(&path)).map_err(|source| Error::Io { what: "remove", path, source })
    }

    /// Lists the ids of all stored models, in ascending order.
    pub fn list(&self) -> Result<Vec<ModelId>, Error> {
        match self.read_ids() {
            Ok(ids) => Ok(ids),
            Err(source) if source.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            Err(source) => Err(Error::Io { what: "list", path: self.directory.clone(), source }),
        }
    }

    fn read_ids(&self) -> io::Result<Vec<ModelId>> {
        let mut ids = Vec::new();
        for entry in fs::read_dir(&self.directory)? {
            let name = entry?.file_name();
            let stem = name.to_str().and_then(|name| name.strip_suffix(SUFFIX));
            if let Some(id) = stem.and_then(ModelId::parse) {
                ids.push(id);
            }
        }

        ids.sort();
        Ok(ids)
    }

    fn path(&self, id: &ModelId) -> PathBuf {
        self.directory.join(format!("{id}{SUFFIX}"))
    }
}

/// Reads a file, and fails if another user could have written it. Returns `None` if the file does not exist.
fn read(path: &Path) -> Result<Option<Vec<u8>>, Error> {
    let failed = |source| Error::Io { what: "read", path: path.to_owned(), source };

    // Do not follow a symlink. `O_NONBLOCK` is for the case that the path is a FIFO, whose open would otherwise block
    // until it has a writer.
    let flags = OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK;
    let file = match OpenOptions::new().read(true).custom_flags(flags.bits()).open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed(error)),
    };

    let metadata = file.metadata().map_err(failed)?;
    if let Some(problem) = reason_to_distrust(&metadata) {
        return Err(Error::Untrusted { path: path.to_owned(), problem });
    }

    let mut text = Vec::new();
    file.take(MAX_BYTES).read_to_end(&mut text).map_err(failed)?;
    Ok(Some(text))
}

/// Returns why a file with this metadata must not be read, or `None` if it can be trusted.
fn reason_to_distrust(metadata: &fs::Metadata) -> Option<&'static str> {
    let writable_by_others = (Mode::S_IWGRP | Mode::S_IWOTH).bits();

    if !metadata.is_file() {
        Some("it is not a regular file")
    } else if metadata.uid() != geteuid().as_raw() {
        Some("another user owns it")
    } else if metadata.mode() & writable_by_others != 0 {
        Some("other users can write to it")
    } else if metadata.len() > MAX_BYTES {
        Some("it is larger than any valid file")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::super::model::Model;
    use super::*;

    fn recorded_runs(source: &str) -> RecordedRuns {
        let files = vec![("m/a".to_owned(), 5)];
        RecordedRuns::new(&Model { source: source.to_owned(), files, ..Model::default() })
    }

    #[test]
    fn plan_store_saves_replaces_and_removes_runs() {
        let state = tempfile::tempdir().unwrap();
        let plan_store = PlanStore::new(&state.path().join("does/not/exist"));
        let id = recorded_runs("").id();
        assert_eq!((plan_store.load(&id).unwrap(), plan_store.list().unwrap()), (None, vec![]));
        for source in ["first", "second"] {
            plan_store.save(&recorded_runs(source)).unwrap();
            assert_eq!(plan_store.load(&id).unwrap(), Some(recorded_runs(source)));
        }
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&plan_store.directory), mode(&plan_store.path(&id))), (0o700, 0o600));
        fs::write(plan_store.directory.join("other.json"), "").unwrap();
        assert_eq!(plan_store.list().unwrap(), std::slice::from_ref(&id));
        assert_eq!(fs::read_dir(&plan_store.directory).unwrap().count(), 2, "no temporary file is left");
        plan_store.remove(&id).unwrap();
        plan_store.remove(&id).unwrap();
        assert_eq!(plan_store.load(&id).unwrap(), None);
    }

    #[test]
    fn plan_store_refuses_and_replaces_untrusted_files() {
        let state = tempfile::tempdir().unwrap();
        let plan_store = PlanStore::new(state.path());
        let id = recorded_runs("").id();
        let path = plan_store.path(&id);
        let faults: [(&str, &dyn Fn()); 6] = [
            ("other users", &|| fs::set_permissions(&path, PermissionsExt::from_mode(0o620)).unwrap()),
            ("another user", &|| std::os::unix::fs::chown(&path, Some(12_345), None).unwrap()),
            ("another model", &|| {
                let mut other = recorded_runs("");
                other.files.push(("m/b".to_owned(), 6));
                fs::write(&path, other.encode()).unwrap();
            }),
            ("larger", &|| fs::File::create(&path).unwrap().set_len(MAX_BYTES + 1).unwrap()),
            ("cannot read", &|| {
                fs::rename(&path, state.path().join("moved")).unwrap();
                symlink(state.path().join("moved"), &path).unwrap();
            }),
            ("order forget", &|| fs::write(&path, "{}").unwrap()),
        ];
        for (problem, make_fault) in faults {
            plan_store.save(&recorded_runs("")).unwrap();
            make_fault();
            let error = plan_store.load(&id).unwrap_err().to_string();
            assert!(error.contains(problem), "{problem}: {error}");
        }
        plan_store.save(&recorded_runs("")).unwrap();
        assert!(plan_store.load(&id).unwrap().is_some());
    }
}
