//! Recognizes files of model weights by their content, if their names give no clue.
//!
//! `ossc-agent trace` records how a program reads its weights. The recording is done by the [probes](ossc_bpf), which
//! recognize weights by the file's extension. But Ollama's files have no extension. So this module polls /proc for the
//! files that the program has opened or mapped, checks their first bytes, and reports the weights to the probes.
//!
//! Polling misses the first accesses to such a file. It also misses a file that is opened and closed between two polls.

use std::collections::HashSet;
use std::fs::{File, OpenOptions};
use std::io::Read as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use nix::libc::O_PATH;
use tokio::task::spawn_blocking;

use super::files::{TracedFile, as_seen_by};
use super::pace::Pace;
use super::recorder::Recorder;
use ossc_base::lock;
use ossc_bpf::Probes;
use ossc_formats::header::suffix_of_format;
use ossc_sys::procfs;

/// The smallest size of a file that is checked for weights.
const MIN_BYTES: u64 = 1 << 20;
/// The pause after a poll lasts 200 times as long as the poll took. Polling thus takes at most 0.5 % of a CPU.
const PAUSE_RATIO: u32 = 200;
const MIN_PAUSE: Duration = Duration::from_millis(100);

/// A large file that the program uses.
struct Candidate {
    file: TracedFile,
    /// A descriptor that was opened with `O_PATH`. It identifies the file, but cannot be used to read it.
    handle: File,
    is_mapped: bool,
}

/// Polls the program's files, and adds the weights among them to the trace.
///
/// Runs until it is cancelled, and returns only after an internal failure.
///
/// File system calls run on other threads, because they can block. A mount may hang, and ossc itself delays the reads
/// of bytes that are still being downloaded.
pub(super) async fn follow(recorder: &Mutex<Recorder>, probes: &Probes) -> Option<()> {
    let mut seen = HashSet::new();
    let mut pace = Pace::new(PAUSE_RATIO, MIN_PAUSE..=Duration::MAX);
    loop {
        tokio::time::sleep(pace.remaining()).await;

        let pids = lock(recorder).timeline.program_pids();
        // The state moves to the other thread, and comes back together with the result.
        let scan = move || (pace.run(|| new_files(&pids, &mut seen)), pace, seen);
        let candidates;
        (candidates, pace, seen) = spawn_blocking(scan).await.ok()?;

        for Candidate { file, handle, is_mapped } in candidates {
            // The probes may already watch the file. For example, a file in a model hub's cache has no extension
            // either, but the program opens it through a symbolic link that has an extension.
            if probes.is_watched(&handle) {
                continue;
            }

            // `handle` cannot be read, so reopen the same file through its link in /proc.
            let path = procfs::fd_path(&handle);
            if spawn_blocking(move || starts_like_weights(&path)).await.ok()? {
                let id = lock(recorder).add_found_weights(file, is_mapped)?;
                // This fails only if the limit of files is reached, and the trace warns about that when it ends.
                probes.watch(&handle, id).ok();
                // The program may have mapped the file before the probes watched it. Tell them about such mappings.
                probes.find_mappings();
            }
        }
    }
}

/// Returns the large files that these processes have mapped or opened, except for the paths in `seen`. Adds every
/// examined path to `seen`.
fn new_files(pids: &[u32], seen: &mut HashSet<PathBuf>) -> Vec<Candidate> {
    let mut candidates = Vec::new();
    for &pid in pids {
        for path in procfs::mapped_paths(pid) {
            if is_library(&path) {
                continue;
            }

            let is_new = seen.insert(path.clone());
            if is_new {
                candidates.extend(examine(pid, path).map(|found| Candidate { is_mapped: true, ..found }));
            }
        }

        for procfs::OpenFile { link, target } in procfs::open_files(pid) {
            // For a socket or a pipe, the target is a text such as `pipe:[123]`, and not an absolute path.
            if target.is_absolute() && !seen.contains(&target) && !procfs::is_open_for_writing(&link) {
                seen.insert(target.clone());
                candidates.extend(examine(pid, target));
            }
        }
    }
    candidates
}

/// Opens `path` as the process `pid` sees it. Returns `None` unless it is a regular file of at least [`MIN_BYTES`].
fn examine(pid: u32, path: PathBuf) -> Option<Candidate> {
    let through_process = as_seen_by(pid, &path);
    let handle = OpenOptions::new().read(true).custom_flags(O_PATH).open(&through_process).ok()?;

    let metadata = handle.metadata().ok()?;
    if !metadata.is_file() || metadata.len() < MIN_BYTES {
        return None;
    }

    let file = TracedFile { path, size: metadata.len(), through_process: Some(through_process) };
    Some(Candidate { file, handle, is_mapped: false })
}

fn is_library(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.ends_with(".so") || name.contains(".so.")
}

pub(super) fn starts_like_weights(path: &Path) -> bool {
    let mut first_bytes = [0; 16];
    let read = File::open(path).and_then(|mut file| file.read_exact(&mut first_bytes));
    read.is_ok() && suffix_of_format(&first_bytes).is_some()
}
