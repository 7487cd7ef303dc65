//! Makes room for copies on a disk or in memory, by evicting unused ones.
//!
//! The least recently used copies go first. The module `budget` computes how many.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use prometheus_client::metrics::counter::Counter;

use super::entry::Entry;
use super::{Cache, LINGER, Wanted};
use crate::Error;
use crate::budget;
use crate::model_copy::Record;
use ossc_base::ByteSize;
use ossc_url_cache::space::{Space, sum};

/// A place in which copies are stored: either the disk that contains a folder, or the memory.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Place {
    Disk(PathBuf),
    Memory,
}

impl Place {
    /// The kind of place, for messages.
    fn medium(&self) -> &'static str {
        match self {
            Self::Disk(_) => "disk",
            Self::Memory => "memory",
        }
    }

    /// The change to the chart's values that would make room here for `needed` bytes.
    fn remedy(&self, space: &Space, unused_sizes: &[u64], needed: u64) -> &'static str {
        match self {
            Self::Memory => "raise volumes.memoryBudget",
            // The floor is the free space that the driver must leave on the disk.
            Self::Disk(_) if space.is_floor_in_the_way(unused_sizes, needed) => {
                "lower volumes.diskReserve, which keeps the kubelet from evicting pods,"
            }
            Self::Disk(_) => "raise volumes.diskBudget",
        }
    }

    /// Returns the size of a copy if the copy is or will be stored in this place.
    fn bytes_of(&self, record: &Record) -> Option<u64> {
        let is_here = match self {
            Self::Disk(folder) => {
                // A copy in memory takes disk space only if its files are also written to `disk_dir`.
                record.folder == *folder && (!record.in_memory || record.disk_dir.is_some())
            }
            Self::Memory => record.in_memory,
        };
        is_here.then_some(record.content.bytes)
    }
}

/// The space of a place, and the copies that are stored in it.
struct Occupancy {
    space: Space,
    /// Total size in bytes of the copies in use.
    used_bytes: u64,
    /// The unused copies, the least recently used first.
    unused: Vec<Rc<Entry>>,
    /// The sizes of the unused copies in bytes, in the same order.
    unused_sizes: Vec<u64>,
}

/// How many bytes of a place are used, for the metrics.
#[derive(Debug)]
pub(crate) struct PlaceUsage {
    /// The folder, or `memory`.
    pub(crate) name: String,
    pub(crate) used: u64,
    pub(crate) unused: u64,
    pub(crate) budget: u64,
}

impl Cache {
    /// Fails if the wanted copy would exceed the namespace's budget. A copy that several namespaces share counts fully
    /// for each of them.
    pub(super) fn check_budget(&self, wanted: &Wanted, target: &Path, namespace: &str) -> Result<(), Error> {
        let budgets = &self.settings.namespace_budgets;
        // The entry `*` applies to all namespaces that have no entry of their own.
        let Some(budget) = budgets.get(namespace).or(budgets.get("*")) else { return Ok(()) };

        let mut room = budget.of(budget::on_disk(&self.settings.folder, self.settings)?.total);
        for copy in self.copies() {
            // An earlier call for this volume may have charged the namespace for another version. Remove that charge.
            // If the record cannot be written, the only effect is that the old charge remains.
            copy.update(|record| drop(record.namespaces.remove(target))).ok();
            let Record { content, volumes, namespaces, .. } = copy.record();
            let counts_for_namespace =
                volumes.contains(target) || namespaces.values().any(|other| other == namespace);
            if counts_for_namespace {
                // The namespace is already charged for this version, so the new volume costs nothing.
                if content.is_same(&wanted.content) {
                    return Ok(());
                }
                room = room.saturating_sub(content.bytes);
            }
        }

        if wanted.content.bytes > room {
            return Err(Error::OverBudget {
                url: wanted.url.clone(),
                needed: ByteSize(wanted.content.bytes),
                room: ByteSize(room),
            });
        }
        Ok(())
    }

    /// The number of evicted copies.
    pub(crate) fn evictions(&self) -> &Counter {
        &self.evictions
    }

    /// Returns the usage of each folder in the settings, and of the memory.
    pub(crate) fn places(&self) -> Vec<PlaceUsage> {
        let folders: BTreeSet<_> = self.settings.folders().collect();
        let disks =
            folders.into_iter().map(|folder| (folder.display().to_string(), Place::Disk(folder.to_owned())));
        let usage = |(name, place)| {
            let Occupancy { space, used_bytes, unused_sizes, .. } = self.occupancy(&place).ok()?;
            Some(PlaceUsage { name, used: used_bytes, unused: sum(&unused_sizes), budget: space.budget })
        };
        disks.chain([("memory".to_owned(), Place::Memory)]).filter_map(usage).collect()
    }

    /// Evicts unused copies until there is room for the wanted copy. The space of `replaced` counts as free, because
    /// the wanted copy will overwrite it. If evicting cannot make enough room, evicts nothing and fails.
    ///
    /// The chart's models count towards the budget, but may exceed it. They are refused only if the disk or the memory
    /// has too little free space.
    pub(super) async fn make_room(&self, wanted: &Wanted, replaced: Option<&Entry>) -> Result<(), Error> {
        let place = if wanted.in_memory { Place::Memory } else { Place::Disk(self.folder_of(wanted)) };
        let Occupancy { space, used_bytes, unused, unused_sizes } =
            self.expected_occupancy(&place, replaced)?;

        let needed = wanted.content.bytes;
        let budget_applies = wanted.model.is_none();
        let room = space.room(used_bytes, &unused_sizes, budget_applies);
        if needed > room {
            return Err(Error::NoRoom {
                url: wanted.url.clone(),
                needed: ByteSize(needed),
                room: ByteSize(room),
                place: place.medium(),
                remedy: place.remedy(&space, &unused_sizes, needed),
            });
        }

        let evictions = space.evictions(used_bytes, &unused_sizes, needed);
        self.evict(unused.iter().take(evictions)).await
    }

    /// Returns what the occupancy of a place will be once `replaced` is gone and the agents of all copies in use have
    /// created their files.
    fn expected_occupancy(&self, place: &Place, replaced: Option<&Entry>) -> Result<Occupancy, Error> {
        let mut occupancy = self.occupancy(place)?;
        let available = &mut occupancy.space.available;

        if let Some(replaced) = replaced {
            let record = replaced.copy.record();
            occupancy.used_bytes = occupancy.used_bytes.saturating_sub(record.content.bytes);
            if record.is_laid_out() {
                *available = available.saturating_add(record.content.bytes);
            }
        }

        // A copy that was accepted a moment ago takes no space until its agent has created the files. Subtract that
        // space now, so that it is not promised twice.
        for entry in self.entries().iter().filter(|entry| !entry.is_idle()) {
            let record = entry.copy.record();
            let is_replaced = replaced.is_some_and(|replaced| replaced.copy.id == entry.copy.id);
            if !record.is_laid_out() && !is_replaced {
                *available = available.saturating_sub(place.bytes_of(&record).unwrap_or(0));
            }
        }

        Ok(occupancy)
    }

    /// Evicts unused copies from each place that exceeds its budget, or that has less free space than the driver must
    /// leave. Also evicts the copies in memory that the chart no longer wants.
    pub(super) async fn trim(&self) -> Result<(), Error> {
        let place_of =
            |record: Record| if record.in_memory { Place::Memory } else { Place::Disk(record.folder) };
        for place in self.records().map(place_of).collect::<BTreeSet<_>>() {
            let Occupancy { space, used_bytes, unused, unused_sizes } = self.occupancy(&place)?;
            let new_copy_bytes = 0;
            // Spare a copy that was used recently, because a replacement for its last pod may be just starting. But if
            // the disk is so full that the kubelet is about to evict pods, losing the copy is the smaller harm.
            let to_evict = unused
                .iter()
                .take(space.evictions(used_bytes, &unused_sizes, new_copy_bytes))
                .filter(|entry| space.is_under_pressure() || entry.copy.idle_time() >= LINGER);
            self.evict(to_evict).await?;
        }

        let is_unwanted_in_memory = |entry: &&Rc<Entry>| {
            let record = entry.copy.record();
            record.in_memory && record.is_of_chart && entry.is_idle() && !self.is_wanted(entry)
        };
        self.evict(self.entries().iter().filter(is_unwanted_in_memory)).await
    }

    /// Frees the copies in memory that no pod uses. If such a model also has a copy on disk, the copy on disk stays.
    pub(super) async fn free_memory(&self) -> Result<(), Error> {
        self.count_users()?;
        for entry in self.entries() {
            let record = entry.copy.record();
            if record.in_memory && entry.users.get().pods == 0 {
                // Remove the link below /run/ossc that leads to the copy. Unmounting then frees the memory.
                ossc_modeldir::model_link::remove_named(&record.dir);
                ossc_sys::bind_mount::unmount(&record.dir).map_err(Error::io("unmount", &record.dir))?;
            }
        }
        Ok(())
    }

    /// Measures the space of a place, and divides its copies into used and unused ones.
    fn occupancy(&self, place: &Place) -> Result<Occupancy, Error> {
        let space = match place {
            Place::Disk(folder) => budget::on_disk(folder, self.settings)?,
            Place::Memory => budget::in_memory(self.settings.memory_budget)?,
        };

        let copies_with_sizes = self
            .entries()
            .into_iter()
            .filter_map(|entry| place.bytes_of(&entry.copy.record()).map(|bytes| (entry, bytes)));
        let (mut unused, used): (Vec<_>, Vec<_>) =
            copies_with_sizes.partition(|(entry, _)| entry.is_idle() && !self.is_wanted(entry));
        unused.sort_by_cached_key(|(entry, _)| entry.copy.last_use());

        let used_bytes = sum(&used.iter().map(|(_, bytes)| *bytes).collect::<Vec<_>>());
        let (unused, unused_sizes) = unused.into_iter().unzip();
        Ok(Occupancy { space, used_bytes, unused, unused_sizes })
    }

    async fn evict(&self, entries: impl Iterator<Item = &Rc<Entry>>) -> Result<(), Error> {
        for entry in entries {
            let record = entry.copy.record();
            if record.percent < 100 {
                // Cancel the download before stopping the agent. After a mere SIGTERM, the keeper would hold the
                // incomplete files open for the next agent, so their space would not be freed. The request fails if no
                // agent runs, and there is nothing to cancel then.
                ossc_status::Client::new(&record.dir).cancel().await.ok();
            }
            entry.stop_agent().await;
            entry.copy.remove().await?;

            self.entries.borrow_mut().retain(|other| !Rc::ptr_eq(other, entry));
            self.evictions.inc();
            tracing::info!(event = "copy_evicted", from = record.url, bytes = %ByteSize(record.content.bytes), "deleted an unused copy");
        }
        Ok(())
    }
}
