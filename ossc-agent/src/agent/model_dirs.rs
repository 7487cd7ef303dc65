//! Keeps programs from reading incomplete files after the machine was reset.
//!
//! Normally, readers of incomplete files are blocked by the agent or by its keeper (the process that takes over while
//! the agent restarts). After a reset, neither is running, and a reader would see zeros.
//!
//! Therefore the agent keeps a list of the model directories that are on a disk, in `STATE_DIR/model-dirs`. It adds a
//! directory before any incomplete file is visible there. `ossc-agent hide` runs early at boot, and hides the
//! incomplete files of all listed directories. To *hide* a file is to remove its name, but keep its bytes.
//! `startup` calls this module, and so does `cli` for `hide`.

use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use super::Error;
use ossc_keeper::Takeover;
use ossc_load::Destination;
use ossc_load::recorded::missing_files;
use ossc_modeldir::{STATE_DIR, model_link};
use ossc_sys::kernel_lock;

/// The folder in the state directory that contains a symbolic link to each model directory.
const RECORDS: &str = "model-dirs";

/// Result of [`hide_incomplete`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HideOutcome {
    /// No incomplete file is visible.
    Hidden,
    /// An agent or a keeper blocks the readers of the incomplete files, so the files stay visible.
    Guarded,
    /// No agent ever used the directory, or its file system is not mounted.
    NotFound,
}

/// Hides the incomplete files of a model directory, unless an agent or a keeper blocks their readers. Afterwards, the
/// model link exists only if the model is complete.
pub fn hide_incomplete(model_dir: &Path) -> Result<HideOutcome, Error> {
    if !model_dir.join(STATE_DIR).is_dir() {
        return Ok(HideOutcome::NotFound);
    }

    // A killed agent may have left a kernel lock, which would deny this process access to the incomplete files.
    kernel_lock::exempt(model_dir);
    // `take_over` is called only to find out whether there is a keeper. A keeper whose agent has exited passes its
    // descriptors to this process. Closing them here does no harm, because the keeper remains responsible for the
    // readers.
    let has_keeper = !matches!(ossc_keeper::take_over(model_dir, &mut None)?, Takeover::NoKeeper);
    if has_keeper {
        return Ok(HideOutcome::Guarded);
    }
    match ossc_modeldir::hide_incomplete(model_dir, ossc_modeldir::LOCK_TIMEOUT) {
        Ok(()) => {}
        Err(ossc_modeldir::Error::Busy { .. }) => return Ok(HideOutcome::Guarded),
        Err(error) => return Err(error.into()),
    }

    Destination::at(model_dir.to_owned()).release(None);
    // Remove the kernel lock (the eBPF programs that fail reads of incomplete files). Programs that still have a hidden
    // file open get errors until the lock is removed.
    kernel_lock::remove_abandoned(model_dir, &model_dir.join(STATE_DIR))
        .map_err(ossc_sys::Error::context("remove a stale kernel lock"))?;

    // A damaged record counts as an incomplete model.
    let objects = ossc_modeldir::recorded_objects(model_dir).unwrap_or_default();
    let is_complete = !objects.is_empty() && missing_files(model_dir, objects)?.is_empty();
    if is_complete {
        model_link::create(model_dir);
    } else {
        // A link may be left from before the reboot, because `systemctl soft-reboot` keeps /run.
        model_link::remove(model_dir);
    }
    Ok(HideOutcome::Hidden)
}

/// Records a model directory for [`hide_incomplete`]. The record is on the disk when this returns.
pub(super) fn record(state_dir: &Path, model_dir: &Path) -> io::Result<()> {
    let model_dir = std::path::absolute(model_dir)?;
    let records = state_dir.join(RECORDS);
    fs::create_dir_all(&records)?;

    let link = records.join(ossc_sys::crc64::hex_id(model_dir.as_os_str().as_bytes()));
    if let Err(error) = symlink(&model_dir, link)
        && error.kind() != io::ErrorKind::AlreadyExists
    {
        return Err(error);
    }

    File::open(&records)?.sync_all()?;
    File::open(state_dir)?.sync_all()
}

/// The records of a state directory, each a symbolic link to a model directory.
pub fn recorded_model_dirs(state_dir: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(state_dir.join(RECORDS)) {
        Ok(entries) => entries.map(|entry| Ok(entry?.path())).collect(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_model_directory_has_its_own_record() {
        let scratch = tempfile::tempdir().unwrap();
        let root = fs::canonicalize(scratch.path()).unwrap();
        let state = root.join("state");
        // Two with the same name, and one inside another.
        let models = ["a/qwen", "b/qwen", "a/qwen/v2"].map(|name| root.join(name));
        for model_dir in models.iter().chain(&models) {
            fs::create_dir_all(model_dir).unwrap();
            record(&state, model_dir).unwrap();
        }
        let records = recorded_model_dirs(&state).unwrap();
        let mut recorded: Vec<_> = records.into_iter().map(|record| fs::read_link(record).unwrap()).collect();
        recorded.sort();
        assert_eq!(recorded, ["a/qwen", "a/qwen/v2", "b/qwen"].map(|name| root.join(name)));
        assert!(recorded_model_dirs(&root).unwrap().is_empty());
    }
}
