//! One look at the processes of a program in /proc.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use ossc_sys::anonymous_file::PATH_IN_PROC;
use ossc_sys::procfs;

/// Smaller open files of a model are settings or locks.
const MIN_WEIGHT_BYTES: u64 = 1 << 20;

/// What the processes of a program do at one moment.
#[derive(Default)]
pub(super) struct Sample {
    /// The processes, without those of ossc, which process 1 adopts.
    pub(super) members: Vec<u32>,
    pub(super) maps_weights: bool,
    pub(super) has_open_weights: bool,
    /// The TCP ports on which they listen. Empty as long as they have not touched weights.
    pub(super) ports: BTreeSet<u16>,
    /// Whether a thread computes, or waits for a processor or a disk.
    pub(super) is_active: bool,
    /// Whether they wait for the model without a mark: at the gate of an agent, or for a download of their own.
    pub(super) is_waiting: bool,
}

impl Sample {
    /// Looks at these processes, whose model is in `folder`. Their mappings are read only until they `had_weights`.
    pub(super) fn take(tree: &BTreeSet<u32>, folder: &Path, had_weights: bool) -> Self {
        let own_name = procfs::name_of(std::process::id()).ok();
        let members =
            Vec::from_iter(tree.iter().copied().filter(|pid| procfs::name_of(*pid).ok() != own_name));
        // A download may create the folder after the first sample.
        let folder = folder.canonicalize().unwrap_or_else(|_| folder.to_owned());
        let is_of_model =
            |path: &Path| path.starts_with(&folder) || path.to_string_lossy().starts_with(PATH_IN_PROC);
        let (mut sample, mut sockets) = (Self::default(), BTreeSet::new());
        for &pid in &members {
            sample.maps_weights |= !had_weights && procfs::mapped_paths(pid).iter().any(|it| is_of_model(it));
            for entry in fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten() {
                let target = fs::read_link(entry.path()).unwrap_or_default();
                if !is_of_model(&target) {
                    sockets.insert(target);
                } else if target.extension().is_some_and(|it| it == "incomplete") {
                    // huggingface_hub writes such a file (`_hf_hub_download_to_cache_dir`).
                    sample.is_waiting = true;
                } else {
                    let is_large = |file: fs::Metadata| file.is_file() && file.len() >= MIN_WEIGHT_BYTES;
                    sample.has_open_weights |= fs::metadata(entry.path()).is_ok_and(is_large);
                }
            }
        }
        if had_weights || sample.maps_weights || sample.has_open_weights {
            let listeners = members.first().into_iter().flat_map(|pid| procfs::tcp_listeners(*pid));
            sample.ports =
                listeners.filter(|(link, _)| sockets.contains(link)).map(|(_, port)| port).collect();
        }
        let active =
            members.iter().flat_map(|pid| procfs::thread_ids(*pid)).flatten().find_map(procfs::activity);
        sample.is_waiting |= active.as_ref().is_some_and(|function| function.contains("fanotify"));
        Self { members, is_active: active.is_some(), ..sample }
    }
}
