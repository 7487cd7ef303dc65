//! One version of a model on this node: its record, its directory and its links.
//!
//! A copy is the model directory `FOLDER/.copies/ID`, with the files in its folder `files`. A directory `FOLDER/NAME`
//! that an earlier chart filled is a copy as well, with the files at its top.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::Error;
use super::agent_spec::{AgentSpec, Content};
use super::settings::{RUN_DIR, Settings};
use ossc_modeldir::{STATE_DIR, model_link};
use ossc_sys::file::{create_public_dirs, ignore_missing, replace};

pub(super) const COPIES: &str = ".copies";
const FILES: &str = "files";

/// The stored description of a copy, `STATE_DIR/csi/DRIVER/ID.json`. Its modification time is that of the last use.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Record {
    /// The source, for people.
    pub(super) url: String,
    pub(super) content: Content,
    pub(super) folder: PathBuf,
    /// The model directory.
    pub(super) dir: PathBuf,
    pub(super) in_memory: bool,
    /// For a model in memory: the directory of its copy on the disk.
    pub(super) disk_dir: Option<PathBuf>,
    /// The models of the chart of which this is the current version.
    pub(super) models: BTreeSet<String>,
    /// The copy is or was a model of the chart, so containers may mount it by a host path.
    pub(super) is_of_chart: bool,
    /// Share of the bytes that were ready when its agent was last polled.
    pub(super) percent: u64,
    /// Target paths of the volumes that mounted the copy. They mount it again after a reboot, unless their pod is gone.
    #[serde(default)]
    pub(super) volumes: BTreeSet<PathBuf>,
    /// The namespaces whose budgets the copy counts towards, by the target paths of the volumes that use it or wait for
    /// it.
    #[serde(default)]
    pub(super) namespaces: BTreeMap<PathBuf, String>,
}

/// The folder that contains the files, if this is the model directory of one of the driver's copies.
#[must_use]
pub fn subfolder_of(model_dir: &Path) -> Option<&'static str> {
    model_dir.parent()?.ends_with(COPIES).then_some(FILES)
}

impl Record {
    /// The folder of the model directory that contains the files.
    pub(super) fn subfolder(&self) -> Option<&'static str> {
        self.dir.starts_with(self.folder.join(COPIES)).then_some(FILES)
    }

    /// The directory that pods mount.
    pub(super) fn files(&self) -> PathBuf {
        self.subfolder().map_or_else(|| self.dir.clone(), |folder| self.dir.join(folder))
    }

    /// Its model directory, and that of its copy on the disk.
    pub(super) fn directories(self) -> impl Iterator<Item = PathBuf> {
        [self.dir].into_iter().chain(self.disk_dir)
    }

    /// Whether an agent has laid out the files. A reboot empties a copy in memory.
    pub(super) fn is_laid_out(&self) -> bool {
        self.dir.join(STATE_DIR).exists()
    }
}

/// A copy, and the files that describe it.
pub(super) struct ModelCopy {
    pub(super) id: String,
    record: RefCell<Record>,
    record_file: PathBuf,
    /// In memory, so that the next driver continues the load at once, and no key is on a disk.
    source_file: PathBuf,
}

impl ModelCopy {
    /// All recorded copies. A damaged record is logged and left out.
    pub(super) fn open_all(settings: &Settings) -> Result<Vec<Self>, Error> {
        let mut copies = Vec::new();
        let entries = fs::read_dir(settings.state_dir()).map_err(Error::io("list", settings.state_dir()))?;
        for entry in entries.flatten() {
            let name = entry.file_name();
            let path = entry.path();
            let Some(id) = name.to_str().and_then(|name| name.strip_suffix(".json")) else { continue };
            match fs::read(&path).and_then(|text| Ok(serde_json::from_slice::<Record>(&text)?)) {
                Ok(record) => {
                    let percent = if record.is_laid_out() { record.percent } else { 0 };
                    copies.push(Self::new(settings, id, Record { percent, ..record }));
                }
                Err(error) => tracing::warn!(
                    event = "copy_record_damaged",
                    path = %path.display(),
                    %error,
                    "cannot read the record of a copy; hint: remove it, and the directory with its name in .copies"
                ),
            }
        }
        Ok(copies)
    }

    /// Records a new copy.
    pub(super) fn create(settings: &Settings, id: &str, record: Record) -> Result<Self, Error> {
        let copy = Self::new(settings, id, record);
        write_json(&copy.record_file, &copy.record())?;
        Ok(copy)
    }

    fn new(settings: &Settings, id: &str, record: Record) -> Self {
        let name = format!("{id}.json");
        let record_file = settings.state_dir().join(&name);
        let source_file = settings.run_dir().join(&name);
        Self { id: id.to_owned(), record: record.into(), record_file, source_file }
    }

    pub(super) fn record(&self) -> Record {
        self.record.borrow().clone()
    }

    /// Its name in the chart, or else the end of its URL and the beginning of its id.
    pub(super) fn name(&self) -> String {
        let Record { mut models, url, .. } = self.record();
        let last = url.rsplit('/').find(|part| !part.is_empty()).unwrap_or_default();
        models
            .pop_first()
            .unwrap_or_else(|| format!("{}-{:.6}", ossc_base::text::escape_control(last), self.id))
    }

    /// Changes the record, and stores it if it differs. Does not count as a use of the copy.
    pub(super) fn update(&self, change: impl FnOnce(&mut Record)) -> Result<(), Error> {
        let mut record = self.record();
        let last_use = self.last_use();

        change(&mut record);
        if record != *self.record.borrow() {
            write_json(&self.record_file, &record)?;
            self.set_last_use(last_use);
            self.record.replace(record);
        }
        Ok(())
    }

    pub(super) fn last_use(&self) -> SystemTime {
        fs::metadata(&self.record_file).and_then(|file| file.modified()).unwrap_or(SystemTime::UNIX_EPOCH)
    }

    pub(super) fn idle_time(&self) -> Duration {
        self.last_use().elapsed().unwrap_or_default()
    }

    /// A failure only changes the order of evictions.
    pub(super) fn set_last_use(&self, time: SystemTime) {
        File::open(&self.record_file).and_then(|file| file.set_modified(time)).ok();
    }

    /// The source of its last agent since the node booted.
    pub(super) fn source(&self) -> Option<AgentSpec> {
        serde_json::from_slice(&fs::read(&self.source_file).ok()?).ok()
    }

    pub(super) fn set_source(&self, source: &AgentSpec) -> Result<(), Error> {
        write_json(&self.source_file, source)
    }

    /// The configuration file of its agent.
    pub(super) fn config_file(&self) -> PathBuf {
        self.source_file.with_extension("config")
    }

    /// The file in which its agent leaves its fatal error.
    pub(super) fn error_file(&self) -> PathBuf {
        self.source_file.with_extension("error")
    }

    /// Links this path in the copy's folder, and the same path below /run/ossc, to the files. The second link leads
    /// through the agent's link, so it works only while the files are visible. A directory with files is left
    /// unchanged.
    pub(super) fn link(&self, path: &Path) -> Result<(), Error> {
        let record = self.record();
        let files = record.files();
        let (Some(_), Ok(target)) = (record.subfolder(), files.strip_prefix(&record.folder)) else {
            return Ok(());
        };

        for link in [path.to_owned(), in_run_dir(path)] {
            // A container runtime creates an empty directory in place of a missing host path.
            fs::remove_dir(&link).ok();
            if fs::symlink_metadata(&link).is_ok_and(|found| !found.is_symlink()) {
                break;
            }

            let parent = link.parent().map_or(Ok(()), |parent| create_public_dirs(parent, |_| ()));
            parent
                .and_then(|()| replace(&link, |new| symlink(target, new)))
                .map_err(Error::io("link", &link))?;
        }
        Ok(())
    }

    /// Deletes the copy, whose agent must have exited.
    pub(super) async fn remove(&self) -> Result<(), Error> {
        let record = self.record();
        for directory in record.clone().directories() {
            remove_model_dir(directory).await?;
        }

        let folders = [record.folder.clone(), in_run_dir(&record.folder)];
        let entries = folders.iter().flat_map(fs::read_dir).flatten().flatten().map(|entry| entry.path());
        let own = Path::new(COPIES).join(&self.id);
        let links = entries.filter(|link| fs::read_link(link).is_ok_and(|target| target.starts_with(&own)));
        let state_files =
            [self.config_file(), self.error_file(), self.source_file.clone(), self.record_file.clone()];
        for path in links.chain(state_files) {
            ignore_missing(fs::remove_file(&path)).map_err(Error::io("remove", &path))?;
        }
        Ok(())
    }
}

/// Deletes a model directory with its tmpfs, its kernel lock and its link.
pub(super) async fn remove_model_dir(directory: PathBuf) -> Result<(), Error> {
    let failed = Error::io("remove", directory.clone());
    let remove = move || {
        for lock in &ossc_sys::kernel_lock::find(&directory).unwrap_or_default() {
            lock.remove()?;
        }
        model_link::remove_named(&directory);
        ossc_sys::bind_mount::unmount(&directory)?;
        ignore_missing(fs::remove_dir_all(&directory))
    };

    tokio::task::spawn_blocking(remove).await.map_err(io::Error::from).flatten().map_err(failed)
}

/// Whether the kubelet still knows the volume with this target path. The kubelet removes the parent folder when the pod
/// ends, even without a call.
pub(super) fn has_pod(target: &Path) -> bool {
    target.parent().is_some_and(Path::exists)
}

/// Whether the pod of a volume is on this node. Unlike [`has_pod`], this holds after a failed call, when the kubelet
/// has removed the volume's folder. A target is POD/volumes/kubernetes.io~csi/NAME/mount.
pub(super) fn is_pod_on_node(target: &Path) -> bool {
    target.ancestors().nth(4).is_some_and(Path::exists)
}

/// The place of the link to a model directory.
pub(super) fn in_run_dir(path: &Path) -> PathBuf {
    Path::new(RUN_DIR).join(path.strip_prefix("/").unwrap_or(path))
}

/// Replaces a file atomically. ext4 and btrfs store its data before the rename; a sync could wait for a whole load.
pub(super) fn write_json(path: &Path, value: &impl Serialize) -> Result<(), Error> {
    replace(path, |new| fs::write(new, serde_json::to_vec_pretty(value)?)).map_err(Error::io("write", path))
}
