//! Finds the file and the tensor for which a thread waited.
//!
//! A trace of a program's startup lists the longest waits for the model. The kernel reports two separate streams of
//! events: the steps of each thread, such as beginning to wait, and its accesses to files, such as reads and page
//! faults. This module matches the two streams.
//!
//! Usually a thread waits for the bytes that it has just accessed, so a wait is attributed to the thread's last access.
//! But a thread may also wait in open(2), in mmap(2), or in ossc's `LD_PRELOAD` library. The access is then reported
//! only after the wait, so such a wait is attributed to the file of the thread's next access.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;

use super::format_writer::TraceInfo;
use super::rows::Row;
use super::start::Wait;
use super::summary::position;
use super::tensors;
use ossc_base::text::escape_control;
use ossc_base::{Access, AccessKind, FileId};
use ossc_bpf::{Step, ThreadState};

/// Maximum number of distinct [`Place`]s that are recorded. That many take about 50 MB. Once the limit is reached,
/// further waits are not recorded.
const PLACES_MAX: usize = 1 << 20;
/// Maximum number of waits that are listed.
const LISTED_MAX: usize = 20;

/// What a thread may wait for.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Place {
    /// A file, and the offset that was accessed. The offset is `None` if the wait was for the file as a whole.
    File(FileId, Option<u64>),
    /// A lock file, identified by the name of its blob. The client of a model hub such as Hugging Face stores each
    /// file's content as a blob, and waits at the lock file while another process downloads that blob.
    Lock(PathBuf),
}

#[derive(Debug, Default)]
struct Thread {
    /// The path of the weights or of the lock file that the thread opened last.
    path: PathBuf,
    /// The place to which a wait of this thread would be attributed, if that is known.
    place: Option<Place>,
    /// While the thread waits: the row of the report that the wait counts for (model or disk), and when it began.
    waiting: Option<(Row, u64)>,
    /// How long the thread has waited for the model while `place` was unknown. This time will be attributed to its next
    /// access.
    unplaced_ns: u64,
}

/// The waits of all threads.
#[derive(Debug, Default)]
pub(super) struct Waits {
    threads: HashMap<u32, Thread>,
    waited_ns: HashMap<(Row, Place), u64>,
    /// Whether the program's startup is over. Later waits are not recorded.
    pub(super) is_closed: bool,
}

impl Waits {
    /// Records a step of a thread.
    pub(super) fn record(&mut self, tid: u32, step: &Step, at_ns: u64) {
        let thread = self.threads.entry(tid).or_default();
        match step {
            Step::State(ThreadState::Ended, _) => {
                self.threads.remove(&tid);
            }
            Step::State(ThreadState::Model, _) => thread.waiting = Some((Row::Model, at_ns)),
            Step::State(ThreadState::Disk, _) => thread.waiting = Some((Row::Disk, at_ns)),
            // Any other state ends the thread's wait.
            Step::State(..) => {
                let Some((row, since_ns)) = thread.waiting.take() else { return };
                let waited_ns = at_ns.saturating_sub(since_ns);
                match thread.place.clone() {
                    Some(place) => self.add(row, place, waited_ns),
                    None if row == Row::Model => thread.unplaced_ns += waited_ns,
                    // The thread waited for the disk, but not after an access to a traced file.
                    None => {}
                }
            }
            Step::OpensModel(path) => {
                // The thread may have waited in ossc's `LD_PRELOAD` library, which then opens the same path again. So
                // the same path keeps `unplaced_ns` for the coming access. Another path means that no access followed:
                // the wait was for a file that is not traced, and is discarded.
                if thread.path != *path {
                    thread.path.clone_from(path);
                    thread.unplaced_ns = 0;
                }

                let is_hub_lock = path.extension().is_some_and(|extension| extension == "lock");
                thread.place = match path.file_stem() {
                    Some(blob) if is_hub_lock => Some(Place::Lock(blob.into())),
                    _ => None,
                };
            }
            // A page fault does not change what the thread is working on, so `place` stays.
            Step::Faulted(_) => {}
            // The thread has moved on to something else, so its next wait is not for its last access.
            _ => thread.place = None,
        }
    }

    /// Records an access. Returns how long the thread waited for the model before this access was reported.
    pub(super) fn access(&mut self, access: &Access) -> u64 {
        let Some(thread) = self.threads.get_mut(&access.tid) else { return 0 };
        let place = Place::File(access.file, position(access));
        thread.place = if access.kind == AccessKind::Unmap { None } else { Some(place) };

        // The earlier wait is attributed to the file as a whole, even if this access has an offset. For example, an
        // mmap(2) with `MAP_POPULATE` waits for the file, and its first page fault is reported afterwards.
        let waited_ns = std::mem::take(&mut thread.unplaced_ns);
        self.add(Row::Model, Place::File(access.file, None), waited_ns);
        waited_ns
    }

    fn add(&mut self, row: Row, place: Place, waited_ns: u64) {
        if waited_ns > 0 && !self.is_closed && self.waited_ns.len() < PLACES_MAX {
            *self.waited_ns.entry((row, place)).or_default() += waited_ns;
        }
    }

    /// Returns the path of the weights or of the lock file that a thread opened last.
    pub(super) fn path_of(&self, tid: u32) -> Option<&PathBuf> {
        Some(&self.threads.get(&tid)?.path)
    }

    /// Returns the longest waits, summed by file and tensor, in descending order.
    pub(super) fn longest(&self, info: &TraceInfo) -> Vec<Wait> {
        // In a hub's cache, the model's files are symbolic links to blobs. Map each blob back to its file, so that a
        // wait for the blob's lock can be listed under the file's name.
        let mut names_of_blobs = HashMap::new();
        for (file, name) in info.files.iter().zip(&info.names) {
            // A file that is not a link has no blob.
            let link_target = file.path.read_link().unwrap_or_default();
            if let Some(blob) = link_target.file_name() {
                names_of_blobs.entry(PathBuf::from(blob)).or_insert(name);
            }
        }

        let mut sums = BTreeMap::<_, u64>::new();
        for ((row, place), waited_ns) in &self.waited_ns {
            let (name, tensor) = match place {
                Place::File(file, offset) => (
                    info.name(*file).to_owned(),
                    offset.and_then(|offset| tensors::name_at(info, *file, offset)),
                ),
                Place::Lock(blob) => match names_of_blobs.get(blob) {
                    Some(&name) => (name.clone(), None),
                    None => (escape_control(&format!("blob {}", blob.display())), None),
                },
            };
            *sums.entry((*row, name, tensor)).or_default() += waited_ns;
        }

        let to_wait = |((row, name, tensor), waited_ns)| Wait { row, name, tensor, waited_ns };
        let mut waits: Vec<_> = sums.into_iter().map(to_wait).collect();
        waits.sort_by_key(|wait| Reverse(wait.waited_ns));
        waits.truncate(LISTED_MAX);
        waits
    }
}
