//! Keeps a sidecar's download from taking the disk space that the engine's image needs.
//!
//! In a Kubernetes pod, a sidecar container starts to download the model before the node has pulled the image of the
//! inference engine. The sidecar cannot know the size of that image. So it checks the free space before the download,
//! and keeps checking until `ossc-agent run` in the engine's container takes over.
//!
//! A part of the disk, the *reserve*, must stay free, because the kubelet otherwise evicts pods. If the space runs
//! short, the sidecar stops, and removes the model. The engine's `run` then chooses between the disk and memory, as it
//! would without a sidecar. A model in a hub's cache stays, because no lock shows whether another pod is reading it.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use ossc_base::total_size;
use ossc_config::{Config, CopyRule};
use ossc_load::Plan;
use ossc_load::disk_copy::{NoCopy, RESERVE_PERCENT};
use ossc_modeldir::{INCOMING_DIR, STATE_DIR, UsageLock, VersionLock, remove_loaded};
use ossc_sys::file::FreeSpace;
use ossc_sys::file_tree::FileTree;
use ossc_url_cache::entries::{self, Remover};

/// The unit of `st_blocks` (stat(2)).
const BLOCK_BYTES: u64 = 512;
/// The extension of a marker file, which lies beside the sidecar's lock file.
///
/// The marker records that the model's folder was empty before this pod. A restarted sidecar could not tell that
/// otherwise, because the folder then contains the sidecar's own download.
const MARKER_EXTENSION: &str = "new-folder";

/// The bytes of the disk that the load will take beyond those that it has already.
///
/// The incomplete files of an interrupted load usually have the space for their missing blocks, too.
pub(super) fn bytes_needed(plan: &Plan<'_>) -> u64 {
    let model_dir = plan.destination.model_dir();
    let missing = plan.listing.objects.iter().filter(|object| !model_dir.join(&object.name).exists());

    // A first load has no such folder.
    let mut incomplete = FileTree::default();
    incomplete.add(&model_dir.join(STATE_DIR).join(INCOMING_DIR), |_| false).ok();
    let taken: u64 = incomplete.files.iter().map(|(_, file)| file.blocks() * BLOCK_BYTES).sum();

    total_size(missing).saturating_sub(taken).min(plan.bytes_to_fetch())
}

/// Fails if `--disk-copy` does not allow writing the `missing` bytes to the disk.
///
/// With that option, the engine's `run` may keep the model in memory alone. A download by the sidecar must not put the
/// model on the disk against that choice.
pub(super) fn check(rule: CopyRule, model_dir: &Path, missing: u64) -> Result<(), NoCopy> {
    match rule {
        CopyRule::Never => Err(NoCopy::Declined),
        CopyRule::OverBudget(_) => Err(NoCopy::Budget),
        // `InPod` allows the download only if it leaves the reserve free.
        CopyRule::InPod if missing > 0 && !keeps_reserve(model_dir, missing) => Err(NoCopy::Reserve),
        CopyRule::InPod | CopyRule::Always => Ok(()),
    }
}

/// Whether [`RESERVE_PERCENT`] of the disk stay free if `bytes` are added to `folder`. True if the space is unknown.
fn keeps_reserve(folder: &Path, bytes: u64) -> bool {
    // The folder may not exist yet, so measure the nearest folder above it that does.
    let space = folder.ancestors().find_map(|path| File::open(path).and_then(FreeSpace::of).ok());
    let Some(FreeSpace { bytes: Some(free), total, .. }) = space else { return true };

    let reserve = total / 100 * RESERVE_PERCENT;
    free >= reserve.saturating_add(bytes)
}

/// A model that this pod has brought onto the volume. The sidecar may remove such a model, because no earlier files are
/// lost.
pub(super) struct NewModel<'a> {
    config: &'a Config,
    /// The folder that receives the model: its folder in a cache if a cache is used, or else the model directory.
    folder: &'a Path,
}

impl<'a> NewModel<'a> {
    /// Returns the model if it is new on the volume. Call this before the download.
    ///
    /// Returns `None` if the folder has earlier files, or if no reserve is to be kept.
    pub(super) fn find(config: &'a Config, lock_path: &Path) -> io::Result<Option<Self>> {
        if !matches!(config.copy_rule, CopyRule::InPod) {
            return Ok(None);
        }

        let folder = config.run.url_cache.as_ref().map_or(config.folder(), |cache| &cache.folder);
        let is_new = match fs::read_dir(folder) {
            Ok(mut files) => files.next().is_none(),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        };

        // Create no marker on a disk that is already short of space. The download then refuses the model and says why.
        let marker = lock_path.with_extension(MARKER_EXTENSION);
        if is_new && keeps_reserve(folder, 0) {
            File::create(&marker)?;
        }
        // The marker may also be from before a restart of the sidecar.
        Ok(marker.exists().then_some(Self { config, folder }))
    }

    /// Whether the disk has less than its reserve left.
    pub(super) fn is_space_short(&self) -> bool {
        !keeps_reserve(self.folder, 0)
    }

    /// Removes the model if that is safe, and logs the result. The process that downloads the model must have exited.
    pub(super) fn give_up(&self) {
        let folder = self.folder.display();
        if self.config.hub_cache.is_some() {
            tracing::warn!(
                event = "sidecar_stopped",
                "less than {RESERVE_PERCENT} % of the disk is free, so the sidecar loads no more into {folder}; \
                 hint: use a larger disk, or --disk-copy on to fill that space too"
            );
            return;
        }

        match self.remove() {
            Ok(()) => tracing::warn!(
                event = "sidecar_model_removed",
                "less than {RESERVE_PERCENT} % of the disk is free, so the sidecar keeps no model in {folder}; \
                 hint: use a larger disk, or --disk-copy on to fill that space too"
            ),
            Err(error) => tracing::warn!(
                event = "sidecar_model_not_removed",
                "cannot remove {folder}, although less than {RESERVE_PERCENT} % of the disk is free: {error}"
            ),
        }
    }

    fn remove(&self) -> io::Result<()> {
        if self.config.run.url_cache.is_some() {
            return remove_versions(self.folder);
        }

        // Another pod may share the volume, and may be loading or using the model. Its locks show that.
        let model_dir = &self.config.files.model_dir;
        if UsageLock::is_held(model_dir) || VersionLock::is_any_in_use(model_dir) {
            return Err(io::Error::other("it is in use"));
        }

        remove_loaded(model_dir).map_err(io::Error::other)
    }
}

/// Removes the model directories in the folder of a URL, as `cache rm` does.
fn remove_versions(folder: &Path) -> io::Result<()> {
    let Ok(folder) = fs::canonicalize(folder) else { return Ok(()) };
    let Some(root) = folder.parent() else { return Ok(()) };

    for entry in entries::list(&[root.to_owned()]) {
        if entry.model_dir.starts_with(&folder) {
            Remover::default().remove(&entry)?;
        }
    }
    Ok(())
}
