//! Decides whether a model goes to the disk or into memory.
//!
//! [`MemoryFacts::choose`] is the rule, and is pure. It holds for a program that starts during the load and that the preloaded library serves.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::error::{Error, Result};
use crate::recorded::missing_files;
use ossc_base::Object;
use ossc_modeldir::{INCOMING_DIR, STATE_DIR};
use ossc_spec::LoadSpec;
use ossc_sys::file::FreeSpace;
use ossc_sys::memory;

/// Space for the directories and the lock, which a load creates before it checks the space for its files.
const STATE_BYTES: u64 = 256 << 10;
/// One part in so many of the free memory is left to the load and its program, also with `--in-memory`.
const MEMORY_RESERVE_DIVISOR: u64 = 20;

/// The free space with which a load of files of these sizes fits.
pub fn space_needed(sizes: impl IntoIterator<Item = u64>) -> u64 {
    ossc_modeldir::space_for_files(sizes).saturating_add(STATE_BYTES)
}

/// The free space of a directory, which need not exist yet.
fn space_of(directory: &Path) -> Option<FreeSpace> {
    directory
        .ancestors()
        .chain([Path::new(".")])
        .find_map(|path| File::open(path).and_then(FreeSpace::of).ok())
}

pub(crate) fn is_on_tmpfs(directory: &Path) -> bool {
    space_of(directory).is_some_and(|space| space.is_memory)
}

/// Where the missing files go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Medium {
    /// Into the model directory.
    Disk {
        /// `--in-memory` would help, but may leave too little memory to the program.
        suggests_memory: bool,
    },
    /// Into anonymous files.
    Memory {
        /// The model directory gets a copy afterwards.
        has_room: bool,
    },
}

/// All that the choice depends on. Sizes are in bytes.
#[derive(Debug, Clone, Copy)]
pub struct MemoryFacts {
    missing: u64,
    /// The space that the missing files need in the model directory.
    needed: u64,
    in_memory: bool,
    on_disk: bool,
    /// Of the model directory, with the space of its incomplete files.
    free_space: u64,
    /// Bytes that incomplete files already occupy.
    hidden: u64,
    /// `None` for a directory on a tmpfs.
    dirty_limit: Option<u64>,
    /// Of the machine, or of the cgroup.
    free_memory: u64,
}

impl MemoryFacts {
    /// For a load of these objects into the model directory of `spec`.
    #[must_use]
    pub fn of_objects(spec: &LoadSpec, objects: &[Object]) -> Self {
        // Layers are unpacked into the model directory.
        let objects: Vec<_> =
            objects.iter().filter(|it| !it.is_layer() && !it.is_unpacked()).cloned().collect();
        let missing = missing_files(&spec.files.model_dir, objects.clone()).unwrap_or(objects);
        let needed = space_needed(missing.iter().map(|object| object.size));
        Self { needed, ..Self::of(spec, ossc_base::total_size(&missing)) }
    }

    /// For a load that lacks files of so many bytes.
    #[must_use]
    pub fn of(spec: &LoadSpec, missing: u64) -> Self {
        let model_dir = &spec.files.model_dir;
        let space = space_of(model_dir);
        let hidden =
            fs::read_dir(model_dir.join(STATE_DIR).join(INCOMING_DIR)).into_iter().flatten().flatten();
        let hidden: u64 = hidden.filter_map(|entry| Some(entry.metadata().ok()?.blocks() * 512)).sum();
        Self {
            missing,
            needed: space_needed([missing]),
            in_memory: spec.in_memory,
            on_disk: spec.on_disk,
            free_space: space
                .and_then(|space| space.bytes)
                .map_or(u64::MAX, |free| free.saturating_add(hidden)),
            hidden,
            dirty_limit: (!space.is_some_and(|space| space.is_memory))
                .then(|| memory::dirty_limit().unwrap_or(u64::MAX)),
            free_memory: memory::free_memory().map_or(0, |free| free.reclaimable),
        }
    }

    /// The same load, which also fills memory with so many bytes of complete files.
    #[must_use]
    pub(crate) fn with_cold_bytes(self, bytes: u64) -> Self {
        Self { missing: self.missing.saturating_add(bytes), ..self }
    }

    /// A tmpfs may be larger than the limit of the cgroup that its files count against, and the kernel would kill the load.
    ///
    /// # Errors
    /// If the model directory is on a tmpfs with room for the model, and the memory is too small.
    pub fn check_tmpfs(self) -> Result<()> {
        let (need, have) = (self.missing.saturating_sub(self.hidden), self.free_memory);
        let is_too_large =
            self.dirty_limit.is_none() && self.missing <= self.free_space && (1..need).contains(&have);
        if is_too_large { Err(Error::TmpfsBeyondLimit { need, have }) } else { Ok(()) }
    }

    /// The rule.
    ///
    /// # Errors
    /// If the settings ask for memory, and the model does not fit there.
    pub fn choose(self) -> Result<Medium> {
        let Self { missing, free_memory, .. } = self;
        let has_room = missing == 0 || self.needed <= self.free_space;
        let usable = free_memory - free_memory / MEMORY_RESERVE_DIVISOR;
        let is_wanted = !has_room || self.dirty_limit.is_some_and(|limit| self.in_memory || missing > limit);
        if self.in_memory && missing > usable {
            Err(Error::NotEnoughMemory { need: missing, have: usable })
        } else if self.on_disk || !is_wanted {
            Ok(Medium::Disk { suggests_memory: false })
        } else if self.in_memory || missing <= free_memory / 2 {
            // The other half is for an engine that copies its weights.
            Ok(Medium::Memory { has_room })
        } else {
            Ok(Medium::Disk { suggests_memory: missing <= usable })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_takes_a_model_that_the_disk_would_delay_or_refuse() {
        const GIB: u64 = 1 << 30;
        let [disk, suggested] = [false, true].map(|suggests_memory| Some(Medium::Disk { suggests_memory }));
        let [memory_only, with_copy] = [false, true].map(|has_room| Some(Medium::Memory { has_room }));
        // The model, the option, the free space and the dirty limit. The free memory is 100.
        for (missing, option, space, dirty_limit, expected) in [
            (20, "", 500, Some(20), disk),
            (21, "", 500, Some(20), with_copy),
            (50, "", 500, Some(20), with_copy),
            (51, "", 500, Some(20), suggested),
            (96, "", 500, Some(20), disk),
            (10, "", 10, Some(20), memory_only),
            (51, "", 10, Some(20), suggested),
            (0, "", 0, Some(20), disk),
            (30, "disk", 10, Some(20), disk),
            (1, "memory", 500, Some(20), with_copy),
            (95, "memory", 10, Some(20), memory_only),
            (96, "memory", 500, Some(20), None),
            (30, "", 50, None, disk),
            (30, "memory", 50, None, disk),
            (30, "", 1, None, memory_only),
            (96, "memory", 500, None, None),
        ] {
            let facts = MemoryFacts {
                missing: missing * GIB,
                needed: space_needed([missing * GIB]),
                in_memory: option == "memory",
                on_disk: option == "disk",
                free_space: space * GIB,
                hidden: 0,
                dirty_limit: dirty_limit.map(|limit| limit * GIB),
                free_memory: 100 * GIB,
            };
            assert_eq!(facts.choose().ok(), expected, "{missing} {option} {space} {dirty_limit:?}");
        }
    }
}
