//! Keeps programs from reading incomplete files after the machine was reset.
//!
//! An incomplete file already has its final name and size, and its missing bytes read as zeros. Normally the agent
//! blocks the readers of such a file. While the agent restarts, its [keeper](ossc_keeper) does so. After a reset of
//! the machine, neither is running.
//!
//! So the agent keeps a list of its model directories on disks, by default in `/var/lib/ossc/model-dirs`. It lists a
//! directory before any incomplete file is visible there. Early at boot, `ossc-agent hide` then hides the incomplete
//! files of all listed directories.

use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use super::{Error, boot_rule};
use ossc_keeper::Takeover;
use ossc_load::Destination;
use ossc_load::recorded::missing_files;
use ossc_modeldir::{STATE_DIR, model_link};
use ossc_sys::kernel_lock;

/// The folder with a symbolic link to each model directory. It lies in the agent's own state directory, such as
/// `/var/lib/ossc`, and not in a model's `STATE_DIR`.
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

/// Hides the incomplete files of a model directory, unless an agent or a keeper blocks their readers.
///
/// Also updates the model link, such as `/run/ossc/models/qwen` for `/models/qwen`. After hiding, that link exists only
/// if the model is complete.
pub fn hide_and_link(model_dir: &Path) -> Result<HideOutcome, Error> {
    let outcome = hide_incomplete(model_dir)?;
    if outcome == HideOutcome::Hidden && is_complete(model_dir) {
        model_link::create(model_dir);
    }
    Ok(outcome)
}

/// Like [`hide_and_link`], but creates no link, which only an agent's model has.
pub fn hide_incomplete(model_dir: &Path) -> Result<HideOutcome, Error> {
    if !model_dir.join(STATE_DIR).is_dir() {
        return Ok(HideOutcome::NotFound);
    }

    // A killed agent may have left a kernel lock, which fails all accesses to the incomplete files. Exempt this process
    // from that lock.
    kernel_lock::exempt(model_dir);
    // `take_over` is called only to find out whether there is a keeper. A keeper whose agent has exited passes its
    // descriptors to this process. Closing them here does no harm, because the keeper remains responsible for the
    // readers.
    let mut no_restored_fds = None;
    let has_keeper = !matches!(ossc_keeper::take_over(model_dir, &mut no_restored_fds)?, Takeover::NoKeeper);
    if has_keeper {
        return Ok(HideOutcome::Guarded);
    }
    match ossc_modeldir::hide_incomplete(model_dir, ossc_modeldir::LOCK_TIMEOUT) {
        Ok(()) => {}
        Err(ossc_modeldir::Error::Busy { .. }) => return Ok(HideOutcome::Guarded),
        Err(error) => return Err(error.into()),
    }

    boot_rule::remove_abandoned(model_dir, model_dir);
    // In the cache of a model hub, give the files that root has created to the user of that cache.
    Destination::at(model_dir.to_owned()).release(None);
    // Remove the kernel lock. Until now, it has failed the reads of programs that still have a hidden file open.
    kernel_lock::remove_abandoned(model_dir, &model_dir.join(STATE_DIR))
        .map_err(ossc_sys::Error::context("remove a stale kernel lock"))?;

    // A link may be left from before the reboot, because `systemctl soft-reboot` keeps /run.
    if !is_complete(model_dir) {
        model_link::remove(model_dir);
    }
    Ok(HideOutcome::Hidden)
}

/// A model whose records cannot be read, or are those of two versions, counts as incomplete.
fn is_complete(model_dir: &Path) -> bool {
    let objects = ossc_modeldir::recorded_objects(model_dir).unwrap_or_default();
    !objects.is_empty() && missing_files(model_dir, objects).is_ok_and(|missing| missing.is_empty())
}

/// Adds a model directory to the list for [`hide_incomplete`]. The entry is synced to the disk when this returns.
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

    // Sync the new link, and then the folder's own name, because the folder may be new too.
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
