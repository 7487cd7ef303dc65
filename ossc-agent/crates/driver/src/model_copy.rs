//! Manages a *copy*, which is one downloaded version of a model on this node.
//!
//! ossc's Kubernetes CSI driver mounts copies into pods as volumes. The kubelet identifies a volume by its *target
//! path*, at which it wants the volume mounted. For each copy, the driver starts an agent, and stores a *record* that
//! survives restarts.
//!
//! The Helm chart that installs the driver can list models by name. The driver downloads these, *the chart's models*,
//! in advance.
//!
//! A copy's model directory is `FOLDER/.copies/ID`, and the model's files are in its subfolder `files`. An earlier
//! version of the chart downloaded models directly into `FOLDER/NAME`. Such a directory also counts as a copy, but has
//! no subfolder.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::Error;
use super::agent_spec::{AgentSpec, Content};
use super::settings::{RUN_DIR, Settings};
use ossc_modeldir::{STATE_DIR, model_link, remove_loaded};
use ossc_sys::file::{ignore_missing, replace};

/// Name of the hidden directory that contains the copies. Only root may enter it.
pub(super) const COPIES: &str = ".copies";
/// Name of the subfolder of a copy that contains the model's files.
const FILES: &str = "files";

/// The description of a copy, which is stored as `ID.json` in the driver's state directory. The file's modification
/// time is the time of the copy's last use.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Record {
    /// The URL of the source, as shown to users.
    pub(super) url: String,
    pub(super) content: Content,
    /// The folder from the chart's values below which the copy is stored (`FOLDER` in the module's description).
    pub(super) folder: PathBuf,
    /// The model directory.
    pub(super) dir: PathBuf,
    pub(super) in_memory: bool,
    /// For a model in memory: the directory in which the model is also saved on disk.
    pub(super) disk_dir: Option<PathBuf>,
    /// The names under which the chart lists this model. A name moves to another copy when that copy becomes the
    /// model's current version.
    pub(super) models: BTreeSet<String>,
    /// Whether the copy is or was one of the chart's models. Containers may mount such a copy by a host path.
    pub(super) is_of_chart: bool,
    /// Percentage of the bytes that were downloaded when the copy's agent was last polled.
    pub(super) percent: u64,
    /// Target paths of the volumes that have mounted the copy. These volumes mount the same copy again after a reboot,
    /// unless their pod is gone.
    #[serde(default)]
    pub(super) volumes: BTreeSet<PathBuf>,
    /// The Kubernetes namespace of each volume that uses the copy or waits for it, by target path. The copy counts
    /// towards the storage budget of each of these namespaces.
    #[serde(default)]
    pub(super) namespaces: BTreeMap<PathBuf, String>,
}

/// Returns the name of the subfolder that contains the files, if `model_dir` is one of the driver's copies.
#[must_use]
pub fn subfolder_of(model_dir: &Path) -> Option<&'static str> {
    model_dir.parent()?.ends_with(COPIES).then_some(FILES)
}

impl Record {
    /// The name of the subfolder that contains the files, or `None` if the files are directly in the model directory.
    pub(super) fn subfolder(&self) -> Option<&'static str> {
        self.dir.starts_with(self.folder.join(COPIES)).then_some(FILES)
    }

    /// The directory that pods mount.
    pub(super) fn files(&self) -> PathBuf {
        self.subfolder().map_or_else(|| self.dir.clone(), |folder| self.dir.join(folder))
    }

    /// The model directory, followed by `disk_dir` if there is one.
    pub(super) fn directories(self) -> impl Iterator<Item = PathBuf> {
        [self.dir].into_iter().chain(self.disk_dir)
    }

    /// Whether an agent has created the copy's files. After a reboot, a copy in memory has no files.
    pub(super) fn is_laid_out(&self) -> bool {
        self.dir.join(STATE_DIR).exists()
    }

    /// Stores the record. That of a complete copy is synced, because the driver finds no copy without its record.
    fn write(&self, path: &Path) -> Result<(), Error> {
        if self.percent < 100 {
            return write_json(path, self);
        }

        let write_synced = |new: &Path| {
            let mut file = File::create(new)?;
            file.write_all(&serde_json::to_vec_pretty(self)?)?;
            file.sync_all()
        };
        let sync_name = |()| File::open(path.with_file_name(""))?.sync_all();
        replace(path, write_synced).and_then(sync_name).map_err(Error::io("write", path))
    }
}

/// A copy, together with the paths of the files in which the driver stores its state.
pub(super) struct ModelCopy {
    pub(super) id: String,
    record: RefCell<Record>,
    record_file: PathBuf,
    /// The file with the agent's settings and credentials. After a restart, the driver reads this file and continues
    /// the download at once. The file is on a file system in memory, so that no credentials reach a disk.
    agent_spec_file: PathBuf,
}

impl ModelCopy {
    /// Opens all recorded copies. A damaged record is logged and left out.
    pub(super) fn open_all(settings: &Settings) -> Result<Vec<Self>, Error> {
        let mut copies = Vec::new();
        let entries = fs::read_dir(settings.state_dir()).map_err(Error::io("list", settings.state_dir()))?;
        for entry in entries.flatten() {
            let name = entry.file_name();
            let path = entry.path();
            let Some(id) = name.to_str().and_then(|name| name.strip_suffix(".json")) else { continue };
            match fs::read(&path).and_then(|text| Ok(serde_json::from_slice::<Record>(&text)?)) {
                Ok(record) => {
                    // The recorded progress is out of date if the files are gone, as they are for a copy in memory
                    // after a reboot.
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
        copy.record().write(&copy.record_file)?;
        Ok(copy)
    }

    fn new(settings: &Settings, id: &str, record: Record) -> Self {
        let name = format!("{id}.json");
        let record_file = settings.state_dir().join(&name);
        let agent_spec_file = settings.run_dir().join(&name);
        Self { id: id.to_owned(), record: record.into(), record_file, agent_spec_file }
    }

    pub(super) fn record(&self) -> Record {
        self.record.borrow().clone()
    }

    /// Returns a name for the copy. For one of the chart's models, this is the model's name. For any other copy, it
    /// is the last part of the URL, followed by the first six characters of the copy's id.
    pub(super) fn name(&self) -> String {
        let Record { mut models, url, .. } = self.record();
        let last_part = url.rsplit('/').find(|part| !part.is_empty()).unwrap_or_default();
        models
            .pop_first()
            .unwrap_or_else(|| format!("{}-{:.6}", ossc_base::text::escape_control(last_part), self.id))
    }

    /// Applies `change` to the record, and writes the record's file if anything has changed. The file keeps its
    /// modification time, because that is the time of the copy's last use.
    pub(super) fn update(&self, change: impl FnOnce(&mut Record)) -> Result<(), Error> {
        let mut record = self.record();
        let last_use = self.last_use();

        change(&mut record);
        if record != *self.record.borrow() {
            record.write(&self.record_file)?;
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

    /// Sets the time of the last use. A failure is ignored, because it only changes the order of evictions.
    pub(super) fn set_last_use(&self, time: SystemTime) {
        File::open(&self.record_file).and_then(|file| file.set_modified(time)).ok();
    }

    /// Returns the settings of the copy's last agent, or `None` if no agent has run since the node booted.
    pub(super) fn source(&self) -> Option<AgentSpec> {
        serde_json::from_slice(&fs::read(&self.agent_spec_file).ok()?).ok()
    }

    /// Stores the settings of the copy's agent, including its credentials.
    pub(super) fn set_source(&self, source: &AgentSpec) -> Result<(), Error> {
        write_json(&self.agent_spec_file, source)
    }

    /// The configuration file of the copy's agent.
    pub(super) fn config_file(&self) -> PathBuf {
        self.agent_spec_file.with_extension("config")
    }

    /// The file to which the copy's agent writes its fatal error.
    pub(super) fn error_file(&self) -> PathBuf {
        self.agent_spec_file.with_extension("error")
    }

    /// Creates two symbolic links to the copy's files: at `path`, which is in the copy's folder, and at the same path
    /// below /run/ossc.
    ///
    /// Both links have the same relative target, `.copies/ID/files`. Below /run/ossc, `.copies/ID` is itself a link to
    /// the model directory. The agent provides that link only while the model's files are visible, so the path below
    /// /run/ossc works only then.
    ///
    /// If a file or a directory with files is in a link's place, it is left unchanged, and no further link is created.
    pub(super) fn link(&self, path: &Path) -> Result<(), Error> {
        let record = self.record();
        let files = record.files();
        // A directory from an earlier version of the chart has its files in place, and needs no link.
        if record.subfolder().is_none() {
            return Ok(());
        }
        let Ok(target) = files.strip_prefix(&record.folder) else { return Ok(()) };

        for link in [path.to_owned(), in_run_dir(path)] {
            // A container runtime creates an empty directory in place of a missing host path, so remove such a
            // directory. For anything else, `remove_dir` fails and removes nothing, as intended.
            fs::remove_dir(&link).ok();
            if fs::symlink_metadata(&link).is_ok_and(|found| !found.is_symlink()) {
                break;
            }

            if let Some(parent) = link.parent() {
                fs::create_dir_all(parent).map_err(Error::io("link", &link))?;
            }
            replace(&link, |new| symlink(target, new)).map_err(Error::io("link", &link))?;
        }
        Ok(())
    }

    /// Deletes the copy, whose agent must have exited.
    pub(super) async fn remove(&self) -> Result<(), Error> {
        let record = self.record();
        for directory in record.clone().directories() {
            remove_model_dir(directory).await?;
        }

        // Find the links that `link` created. They are the entries of these two folders that point into this copy.
        let folders = [record.folder.clone(), in_run_dir(&record.folder)];
        // Folders and entries that cannot be read are skipped.
        let listings = folders.iter().filter_map(|folder| fs::read_dir(folder).ok());
        let entries = listings.flatten().filter_map(Result::ok).map(|entry| entry.path());
        let own_directory = Path::new(COPIES).join(&self.id);
        let links =
            entries.filter(|link| fs::read_link(link).is_ok_and(|target| target.starts_with(&own_directory)));
        let state_files =
            [self.config_file(), self.error_file(), self.agent_spec_file.clone(), self.record_file.clone()];
        for path in links.chain(state_files) {
            ignore_missing(fs::remove_file(&path)).map_err(Error::io("remove", &path))?;
        }
        Ok(())
    }
}

/// Deletes a model directory together with its tmpfs, its link, and its kernel lock.
///
/// Only the driver writes in [`COPIES`]. A directory at a model's fixed path may have files of an administrator, which
/// stay.
pub(super) async fn remove_model_dir(directory: PathBuf) -> Result<(), Error> {
    let failed = Error::io("remove", directory.clone());
    let remove = move || {
        for lock in &ossc_sys::kernel_lock::find(&directory).unwrap_or_default() {
            lock.remove()?;
        }
        model_link::remove_named(&directory);
        ossc_sys::bind_mount::unmount(&directory)?;
        if subfolder_of(&directory).is_some() {
            return ignore_missing(fs::remove_dir_all(&directory));
        }

        remove_loaded(&directory).map_err(io::Error::other)?;
        match fs::remove_dir(&directory) {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(()),
            removed => ignore_missing(removed),
        }
    };

    tokio::task::spawn_blocking(remove).await.map_err(io::Error::from).flatten().map_err(failed)
}

/// Whether the volume with this target path still belongs to a pod.
///
/// This function tests for the volume's folder, which is the parent of the target path. The kubelet removes that folder
/// when the pod ends, even if it does not call the driver.
pub(super) fn has_pod(target: &Path) -> bool {
    target.parent().is_some_and(Path::exists)
}

/// Whether the pod of a volume is on this node.
///
/// This function tests for the pod's folder, while [`has_pod`] tests for the volume's folder. The two differ after a
/// failed attempt to mount, when the kubelet removes only the volume's folder. A target path has the form
/// POD/volumes/kubernetes.io~csi/NAME/mount, so the pod's folder is four levels up.
pub(super) fn is_pod_on_node(target: &Path) -> bool {
    target.ancestors().nth(4).is_some_and(Path::exists)
}

/// Returns `path` with /run/ossc in front of it. The link to a model directory is created at that path.
pub(super) fn in_run_dir(path: &Path) -> PathBuf {
    Path::new(RUN_DIR).join(path.trim_prefix("/"))
}

/// Replaces a file atomically with the JSON of `value`.
///
/// The file is not synced, because a sync could take as long as writing a whole model to the same disk. ext4 and
/// btrfs write the file's data before the rename anyway.
pub(super) fn write_json(path: &Path, value: &impl Serialize) -> Result<(), Error> {
    replace(path, |new| fs::write(new, serde_json::to_vec_pretty(value)?)).map_err(Error::io("write", path))
}
