//! Finds the file and the tensor for which a thread waited.
//!
//! A wait belongs to the last access of its thread. A thread that waits in open(2), in mmap(2) or in the preloaded
//! library has not made its access yet, so such a wait belongs to the file of its next access.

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

/// Maximum number of distinct places, which take about 50 MB. Waits at further places are not listed.
const PLACES_MAX: usize = 1 << 20;
/// Maximum number of waits that are listed.
const LISTED_MAX: usize = 20;

/// What a thread may wait for.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Place {
    /// A file, and an offset unless the whole file is meant.
    File(FileId, Option<u64>),
    /// A hub's lock of the blob with this name.
    Lock(PathBuf),
}

#[derive(Debug, Default)]
struct Thread {
    /// The path of its last [`Step::OpensModel`].
    path: PathBuf,
    place: Option<Place>,
    /// What it waits for, and since when.
    waiting: Option<(Row, u64)>,
    /// Its time waiting for the model that belongs to its next access.
    unplaced_ns: u64,
}

/// The waits of all threads.
#[derive(Debug, Default)]
pub(super) struct Waits {
    threads: HashMap<u32, Thread>,
    waited_ns: HashMap<(Row, Place), u64>,
    /// Whether the start has ended, so that no more waits are listed.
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
            Step::State(..) => {
                let Some((row, since_ns)) = thread.waiting.take() else { return };
                let waited_ns = at_ns.saturating_sub(since_ns);
                match thread.place.clone() {
                    Some(place) => self.add(row, place, waited_ns),
                    None if row == Row::Model => thread.unplaced_ns += waited_ns,
                    None => {}
                }
            }
            Step::OpensModel(path) => {
                // The library opens the same path again after its wait. If the path differs, the wait was for an
                // untraced file.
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
            Step::Faulted(_) => {}
            _ => thread.place = None,
        }
    }

    /// Records an access. Returns how long its thread waited for the model just before.
    pub(super) fn access(&mut self, access: &Access) -> u64 {
        let Some(thread) = self.threads.get_mut(&access.tid) else { return 0 };
        let place = Place::File(access.file, position(access));
        thread.place = if access.kind == AccessKind::Unmap { None } else { Some(place) };

        // The thread waited for the file as a whole, even if this access is the first fault of MAP_POPULATE.
        let waited_ns = std::mem::take(&mut thread.unplaced_ns);
        self.add(Row::Model, Place::File(access.file, None), waited_ns);
        waited_ns
    }

    fn add(&mut self, row: Row, place: Place, waited_ns: u64) {
        if waited_ns > 0 && !self.is_closed && self.waited_ns.len() < PLACES_MAX {
            *self.waited_ns.entry((row, place)).or_default() += waited_ns;
        }
    }

    /// The path by which a thread last opened weights.
    pub(super) fn path_of(&self, tid: u32) -> Option<&PathBuf> {
        Some(&self.threads.get(&tid)?.path)
    }

    /// The longest waits, the longest first.
    pub(super) fn longest(&self, info: &TraceInfo) -> Vec<Wait> {
        // A hub's snapshot consists of links to its blobs.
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
