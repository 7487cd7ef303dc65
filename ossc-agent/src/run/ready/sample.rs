//! Reads from /proc what the processes of a program are doing.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use ossc_sys::anonymous_file::PATH_IN_PROC;
use ossc_sys::procfs::{self, OpenFile};

/// The size from which an open file of the model counts as weights. Smaller files are settings or locks.
const MIN_WEIGHT_BYTES: u64 = 1 << 20;

/// What the processes of a program do at one moment.
#[derive(Default)]
pub(super) struct Sample {
    /// The ids of the program's processes.
    pub(super) members: Vec<u32>,
    pub(super) maps_weights: bool,
    pub(super) has_open_weights: bool,
    /// Whether a thread is running, or waiting for a CPU or a disk.
    pub(super) is_active: bool,
    /// Whether the processes wait for the model in a way that no downloader marks (see `wait_mark`). They are either
    /// blocked in the kernel by an agent, or downloading the model themselves.
    pub(super) is_waiting: bool,
}

impl Sample {
    /// Samples the processes in `tree`, whose model is in `folder`.
    ///
    /// `had_weights` means that they were already seen to use the weights. Their memory mappings are then not read.
    pub(super) fn take(tree: &BTreeSet<u32>, folder: &Path, had_weights: bool) -> Self {
        let members = members_of(tree);
        // Resolve the path for each sample, because a download may create the folder after the first sample.
        let folder = folder.canonicalize().unwrap_or_else(|_| folder.to_owned());

        let mut sample = Self::default();
        for &pid in &members {
            if !had_weights {
                sample.maps_weights |=
                    procfs::mapped_paths(pid).iter().any(|path| is_in_model(path, &folder));
            }

            for file in procfs::open_files(pid) {
                if is_in_model(&file.target, &folder) {
                    sample.record_open_file(&file);
                }
            }
        }

        // Find a thread that is not idle. If it is blocked in a fanotify function of the kernel, it waits for an agent.
        let mut threads = members.iter().flat_map(|pid| procfs::thread_ids(*pid)).flatten();
        if let Some(kernel_function) = threads.find_map(procfs::activity) {
            sample.is_active = true;
            sample.is_waiting |= kernel_function.contains("fanotify");
        }

        Self { members, ..sample }
    }

    fn record_open_file(&mut self, file: &OpenFile) {
        // huggingface_hub downloads into such a file (`_hf_hub_download_to_cache_dir`).
        if file.target.extension().is_some_and(|extension| extension == "incomplete") {
            self.is_waiting = true;
        } else if let Ok(metadata) = fs::metadata(&file.link) {
            self.has_open_weights |= metadata.is_file() && metadata.len() >= MIN_WEIGHT_BYTES;
        }
    }
}

/// The processes of the tree except those of ossc. A program that is process 1 adopts the helpers of ossc, which then
/// appear in its tree.
pub(super) fn members_of(tree: &BTreeSet<u32>) -> Vec<u32> {
    let own_name = procfs::name_of(std::process::id()).ok();
    tree.iter().copied().filter(|pid| procfs::name_of(*pid).ok() != own_name).collect()
}

/// Whether a path in /proc is that of a model's file, on the disk or in memory.
fn is_in_model(path: &Path, folder: &Path) -> bool {
    path.starts_with(folder) || path.to_string_lossy().starts_with(PATH_IN_PROC)
}
