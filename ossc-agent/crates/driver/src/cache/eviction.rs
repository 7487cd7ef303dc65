//! Evicts unused copies, the least recently used first, when a budget needs their space.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::rc::Rc;

use prometheus_client::metrics::counter::Counter;

use super::{Cache, Entry, LINGER, Wanted};
use crate::Error;
use crate::budget::{Space, sum};
use crate::model_copy::Record;
use ossc_base::ByteSize;

/// The disk of a folder, or the memory.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Place {
    Disk(PathBuf),
    Memory,
}

impl Place {
    /// The bytes of a copy that are here, or will be.
    fn bytes_of(&self, record: &Record) -> Option<u64> {
        let is_here = match self {
            Self::Disk(folder) => {
                record.folder == *folder && (!record.in_memory || record.disk_dir.is_some())
            }
            Self::Memory => record.in_memory,
        };
        is_here.then_some(record.content.bytes)
    }
}

/// The copies of a place.
struct Occupancy {
    space: Space,
    /// Bytes of those in use.
    kept: u64,
    /// The others and their bytes, the least recently used first.
    unused: (Vec<Rc<Entry>>, Vec<u64>),
}

/// The bytes of a place, for the metrics.
pub(crate) struct PlaceUsage {
    /// The folder, or `memory`.
    pub(crate) name: String,
    pub(crate) used: u64,
    pub(crate) unused: u64,
    pub(crate) budget: u64,
}

impl Cache {
    /// The number of evicted copies.
    pub(crate) fn evictions(&self) -> &Counter {
        &self.evictions
    }

    /// The memory, and each folder of the settings.
    pub(crate) fn places(&self) -> Vec<PlaceUsage> {
        let folders: BTreeSet<_> = self.settings.folders().collect();
        let disks =
            folders.into_iter().map(|folder| (folder.display().to_string(), Place::Disk(folder.to_owned())));
        let usage = |(name, place)| {
            let Occupancy { space, kept, unused: (_, sizes) } = self.occupancy(&place).ok()?;
            Some(PlaceUsage { name, used: kept, unused: sum(&sizes), budget: space.budget })
        };
        disks.chain([("memory".to_owned(), Place::Memory)]).filter_map(usage).collect()
    }

    /// Evicts copies until the wanted one fits, in place of `replaced`. Evicts none if it cannot fit. The models of the chart count
    /// towards a budget, but only a lack of space refuses them.
    pub(super) async fn make_room(&self, wanted: &Wanted, replaced: Option<&Entry>) -> Result<(), Error> {
        let place = if wanted.in_memory { Place::Memory } else { Place::Disk(self.folder_of(wanted)) };
        let Occupancy { mut space, mut kept, unused: (entries, sizes) } = self.occupancy(&place)?;
        if let Some(record) = replaced.map(|entry| entry.copy.record()) {
            kept = kept.saturating_sub(record.content.bytes);
            space.available =
                space.available.saturating_add(if record.is_laid_out() { record.content.bytes } else { 0 });
        }
        // The agents of copies that were admitted a moment ago have not taken their space yet.
        for entry in self.entries().iter().filter(|entry| !entry.is_idle()) {
            let record = entry.copy.record();
            if !record.is_laid_out() && replaced.is_none_or(|replaced| replaced.copy.id != entry.copy.id) {
                space.available = space.available.saturating_sub(place.bytes_of(&record).unwrap_or(0));
            }
        }
        let (needed, room) = (wanted.content.bytes, space.room(kept, &sizes, wanted.model.is_none()));
        if needed > room {
            let (place, remedy) = match place {
                Place::Memory => ("memory", "raise volumes.memoryBudget"),
                Place::Disk(_) if space.is_floor_in_the_way(&sizes, needed) => {
                    ("disk", "lower volumes.diskReserve, which keeps the kubelet from evicting pods,")
                }
                Place::Disk(_) => ("disk", "raise volumes.diskBudget"),
            };
            return Err(Error::NoRoom {
                url: wanted.url.clone(),
                needed: ByteSize(needed),
                room: ByteSize(room),
                place,
                remedy,
            });
        }
        self.evict(entries.iter().take(space.evictions(kept, &sizes, needed))).await
    }

    /// Evicts copies while their place lacks its reserve or exceeds its budget, and those in memory that the chart has dropped.
    pub(super) async fn trim(&self) -> Result<(), Error> {
        let place_of =
            |record: Record| if record.in_memory { Place::Memory } else { Place::Disk(record.folder) };
        for place in self.entries().iter().map(|entry| place_of(entry.copy.record())).collect::<BTreeSet<_>>()
        {
            let Occupancy { space, kept, unused: (entries, sizes) } = self.occupancy(&place)?;
            // The pod that replaces the last one of a copy may be just starting, but copies go before pods do.
            let needed = entries
                .iter()
                .take(space.evictions(kept, &sizes, 0))
                .filter(|entry| space.is_under_pressure() || entry.copy.idle_time() >= LINGER);
            self.evict(needed).await?;
        }
        let is_dropped = |entry: &&Rc<Entry>| {
            let record = entry.copy.record();
            record.in_memory && record.is_of_chart && entry.is_idle() && !self.is_wanted(entry)
        };
        self.evict(self.entries().iter().filter(is_dropped)).await
    }

    /// Empties the copies in memory that no pod has. Their copies on a disk stay.
    pub(super) async fn free_memory(&self) -> Result<(), Error> {
        self.count_users()?;
        for entry in self.entries() {
            let record = entry.copy.record();
            if record.in_memory && entry.users.get().0 == 0 {
                ossc_modeldir::model_link::remove_named(&record.dir);
                ossc_sys::bind_mount::unmount(&record.dir).map_err(Error::io("unmount", &record.dir))?;
            }
        }
        Ok(())
    }

    fn occupancy(&self, place: &Place) -> Result<Occupancy, Error> {
        let space = match place {
            Place::Disk(folder) => Space::of_disk(folder, &self.settings)?,
            Place::Memory => Space::of_memory(self.settings.memory_budget)?,
        };
        let here = self
            .entries()
            .into_iter()
            .filter_map(|entry| place.bytes_of(&entry.copy.record()).map(|bytes| (entry, bytes)));
        let (mut unused, used): (Vec<_>, Vec<_>) =
            here.partition(|(entry, _)| entry.is_idle() && !self.is_wanted(entry));
        unused.sort_by_cached_key(|(entry, _)| entry.copy.last_use());
        let kept = sum(&used.iter().map(|(_, bytes)| *bytes).collect::<Vec<_>>());
        Ok(Occupancy { space, kept, unused: unused.into_iter().unzip() })
    }

    async fn evict(&self, entries: impl Iterator<Item = &Rc<Entry>>) -> Result<(), Error> {
        for entry in entries {
            let record = entry.copy.record();
            if record.percent < 100 {
                // After SIGTERM alone, the keeper would keep the incomplete files open, and with them their space.
                ossc_status::Client::new(&record.dir).cancel().await.ok();
            }
            entry.stop_agent().await;
            entry.copy.remove().await?;
            self.entries.borrow_mut().retain(|other| !Rc::ptr_eq(other, entry));
            self.evictions.inc();
            tracing::info!(event = "copy_evicted", from = record.url, bytes = %ByteSize(record.content.bytes), "unused copy deleted");
        }
        Ok(())
    }
}
