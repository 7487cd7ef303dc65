//! Tracks where each process has mapped the model files into its memory.
//!
//! The eBPF programs sometimes report a page fault only by its memory address. This table translates the address into
//! a file and an offset. It contains only watched files. Reports of calls such as mmap(2) keep the table up to date,
//! and /proc supplies the mappings that existed before the trace began.
//!
//! Some changes of mappings are not traced, such as shmat(2), or changes by a child that shares its parent's memory.
//! Such a change may leave a stale mapping in the table. At worst, a later page fault at that address is then
//! attributed to the wrong file.

use std::collections::{BTreeMap, HashMap};

use super::inode::device_number;
use ossc_base::{ByteRange, FileId};
use ossc_common::Inode;
use ossc_sys::procfs::{FileMapping, file_mappings};

/// A memory range of a process that maps a range of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Mapping {
    /// Range of addresses.
    pub(super) memory: ByteRange,
    pub(super) file: FileId,
    /// Start of the mapped range in the file.
    pub(super) offset: u64,
}

/// All mappings of watched files, by process id and first address.
#[derive(Debug, Default)]
pub(super) struct MappingTable {
    processes: HashMap<u32, BTreeMap<u64, Mapping>>,
}

impl Mapping {
    /// The mapped range of the file.
    pub(super) fn file_range(&self) -> ByteRange {
        ByteRange::at(self.offset, self.memory.len())
    }

    /// Returns the part of this mapping that lies within `memory`. The two ranges must overlap.
    fn intersection(&self, memory: ByteRange) -> Self {
        let start = self.memory.start().max(memory.start());
        let end = self.memory.end().min(memory.end());
        let offset = self.offset.saturating_add(start - self.memory.start());
        Self { memory: ByteRange::new(start, end), offset, ..*self }
    }
}

impl MappingTable {
    /// Adds a mapping of a process. It replaces whatever was mapped at the same addresses.
    pub(super) fn map(&mut self, process: u32, mapping: Mapping) {
        if !mapping.memory.is_empty() {
            self.unmap(process, mapping.memory);
            self.processes.entry(process).or_default().insert(mapping.memory.start(), mapping);
        }
    }

    /// Unmaps a range of a process's addresses. Returns the parts of the mappings that lay within the range.
    pub(super) fn unmap(&mut self, process: u32, memory: ByteRange) -> Vec<Mapping> {
        let Some(mappings) = self.processes.get_mut(&process) else { return Vec::new() };
        let parts = overlapping(mappings, memory);

        for part in &parts {
            // Replace the mapping that contains this part with what remains on either side of the part.
            let Some((_, whole)) = mappings.range(..=part.memory.start()).next_back() else { continue };
            let whole = *whole;
            mappings.remove(&whole.memory.start());

            let before = ByteRange::new(whole.memory.start(), part.memory.start());
            let after = ByteRange::new(part.memory.end(), whole.memory.end());
            for remainder in [before, after] {
                if !remainder.is_empty() {
                    mappings.insert(remainder.start(), whole.intersection(remainder));
                }
            }
        }

        if mappings.is_empty() {
            self.processes.remove(&process);
        }
        parts
    }

    /// Moves, grows or shrinks the mappings at `from`, and returns the new mappings at `to`.
    ///
    /// This mirrors mremap(2), including its special case for an old length of 0. If `from` is empty, the mappings at
    /// its address stay in place, and are mapped a second time at `to`.
    pub(super) fn remap(&mut self, process: u32, from: ByteRange, to: ByteRange) -> Vec<Mapping> {
        let mut parts = if from.is_empty() {
            let duplicated = ByteRange::at(from.start(), to.len());
            self.processes.get(&process).map(|mappings| overlapping(mappings, duplicated)).unwrap_or_default()
        } else {
            self.unmap(process, from)
        };

        // mremap(2) grows or shrinks the mapping that reaches the end of the old range. Apply that change first, at the
        // old address: the mapping now ends `to.len()` bytes after `from.start()`.
        if let Some(last) = parts.last_mut()
            && last.memory.end() == from.end()
        {
            last.memory = ByteRange::new(last.memory.start(), from.start().saturating_add(to.len()));
        }

        // Drop the parts that lie beyond the new length, and move the remaining parts.
        parts.retain(|part| part.memory.start() - from.start() < to.len());
        for part in &mut parts {
            let start = to.start() + (part.memory.start() - from.start());
            part.memory = ByteRange::at(start, part.memory.len()).clip(to.end());
            self.map(process, *part);
        }
        parts
    }

    /// Copies the parent's mappings to a new child.
    pub(super) fn fork(&mut self, parent: u32, child: u32) {
        if let Some(mappings) = self.processes.get(&parent).cloned() {
            self.processes.insert(child, mappings);
        }
    }

    /// Removes a process that exited, or that executed another program.
    pub(super) fn remove_process(&mut self, process: u32) {
        self.processes.remove(&process);
    }

    /// Returns the mapping of a process that contains `address`.
    pub(super) fn lookup(&self, process: u32, address: u64) -> Option<&Mapping> {
        let (_, mapping) = self.processes.get(&process)?.range(..=address).next_back()?;
        (address < mapping.memory.end()).then_some(mapping)
    }
}

/// Returns the parts of the mappings that lie within `memory`, in the order of their addresses.
fn overlapping(mappings: &BTreeMap<u64, Mapping>, memory: ByteRange) -> Vec<Mapping> {
    // Walk backwards from the end of the range, until a mapping ends before the range begins.
    let mut parts: Vec<_> = mappings
        .range(..memory.end())
        .rev()
        .take_while(|(_, mapping)| mapping.memory.end() > memory.start())
        .map(|(_, mapping)| mapping.intersection(memory))
        .collect();
    parts.reverse();
    parts
}

/// Reads a process's mappings of these files. The list is empty if the process exited.
pub(super) fn read_maps(process: u32, files: &HashMap<Inode, FileId>) -> Vec<Mapping> {
    let mappings = file_mappings(process).unwrap_or_default();
    mappings.into_iter().filter_map(|mapping| to_watched(mapping, files)).collect()
}

/// Converts a mapping from /proc. Returns `None` if the mapped file is not watched.
fn to_watched(mapping: FileMapping, files: &HashMap<Inode, FileId>) -> Option<Mapping> {
    let (major, minor) = mapping.device;
    let inode = Inode::new(device_number(major, minor)?, mapping.inode);
    Some(Mapping { memory: mapping.memory, file: *files.get(&inode)?, offset: mapping.offset })
}

#[cfg(test)]
mod tests {
    use super::*;
    use ossc_base::ByteRange;

    /// Memory, file, offset.
    type Short = (u64, u64, u32, u64);

    fn mapping((start, end, file, offset): Short) -> Mapping {
        Mapping { memory: ByteRange::new(start, end), file: FileId(file), offset }
    }

    fn short(mapping: &Mapping) -> Short {
        (mapping.memory.start(), mapping.memory.end(), mapping.file.0, mapping.offset)
    }

    fn of(mapped: &[Short]) -> MappingTable {
        let mut mappings = MappingTable::default();
        mapped.iter().for_each(|&short| mappings.map(1, mapping(short)));
        mappings
    }

    fn all(mappings: &MappingTable) -> Vec<Short> {
        mappings.processes.get(&1).into_iter().flat_map(BTreeMap::values).map(short).collect()
    }

    #[test]
    fn unmapping_takes_what_was_there_and_leaves_the_rest() {
        let mapped: &[Short] = &[(100, 200, 0, 1000), (200, 300, 1, 0), (400, 500, 0, 0)];
        for (start, end, taken, left) in [
            (0, 100, &[][..], mapped),
            (300, 400, &[], mapped),
            (0, 1000, mapped, &[]),
            (100, 200, &mapped[..1], &mapped[1..]),
            (
                140,
                150,
                &[(140, 150, 0, 1040)],
                &[(100, 140, 0, 1000), (150, 200, 0, 1050), (200, 300, 1, 0), (400, 500, 0, 0)],
            ),
            (
                190,
                410,
                &[(190, 200, 0, 1090), (200, 300, 1, 0), (400, 410, 0, 0)],
                &[(100, 190, 0, 1000), (410, 500, 0, 10)],
            ),
        ] {
            let mut mappings = of(mapped);
            let found: Vec<_> = mappings.unmap(1, ByteRange::new(start, end)).iter().map(short).collect();
            assert_eq!((&found[..], &all(&mappings)[..]), (taken, left), "{start}..{end}");
        }
    }

    #[test]
    fn a_mapping_over_another_one_replaces_it() {
        let mappings = of(&[(100, 200, 0, 0), (150, 160, 1, 7)]);
        assert_eq!(all(&mappings), [(100, 150, 0, 0), (150, 160, 1, 7), (160, 200, 0, 60)]);
    }

    #[test]
    fn remapping_moves_grows_and_shrinks() {
        for (from, to, then) in [
            ((100, 200), (100, 300), &[(100, 300, 0, 50)][..]),
            ((100, 200), (1000, 1300), &[(1000, 1300, 0, 50)]),
            ((100, 200), (100, 120), &[(100, 120, 0, 50)]),
            ((150, 200), (1000, 1010), &[(1000, 1010, 0, 100)]),
            ((100, 100), (1000, 1100), &[(1000, 1100, 0, 50)]),
            ((300, 400), (1000, 1100), &[]),
        ] {
            let mut mappings = of(&[(100, 200, 0, 50)]);
            let range = |(start, end)| ByteRange::new(start, end);
            let moved: Vec<_> = mappings.remap(1, range(from), range(to)).iter().map(short).collect();
            assert_eq!(moved, then, "{from:?} {to:?}");
            assert!(then.iter().all(|short| all(&mappings).contains(short)), "{mappings:?}");
        }
        let mut mappings = of(&[(100, 200, 0, 50)]);
        mappings.remap(1, ByteRange::new(150, 200), ByteRange::new(1000, 1010));
        assert_eq!(all(&mappings), [(100, 150, 0, 50), (1000, 1010, 0, 100)]);
    }

    #[test]
    fn a_child_has_its_own_copy_until_it_ends() {
        let mut mappings = of(&[(100, 200, 0, 0)]);
        mappings.fork(1, 2);
        mappings.fork(7, 8);
        assert_eq!(mappings.unmap(1, ByteRange::new(0, 1000)).len(), 1);
        let offset =
            |process, address| mappings.lookup(process, address).map(|mapping| mapping.file_range().start());
        assert_eq!(
            [offset(1, 100), offset(2, 99), offset(2, 100), offset(2, 199), offset(2, 200)],
            [None, None, Some(0), Some(0), None]
        );
        mappings.remove_process(2);
        assert!(mappings.processes.is_empty());
    }

    #[test]
    fn only_watched_files_count() {
        let files = HashMap::from([(Inode::new(254 << 20 | 1, 77), FileId(3))]);
        let memory = ByteRange::new(0x7f00_0000_0000, 0x7f00_0000_2000);
        let mapping = FileMapping { memory, offset: 0x2000, device: (254, 1), inode: 77 };
        let found = to_watched(mapping, &files).map(|found| (found.file.0, found.memory, found.file_range()));
        assert_eq!(found, Some((3, memory, ByteRange::new(0x2000, 0x4000))));
        assert_eq!(to_watched(FileMapping { inode: 78, ..mapping }, &files), None);
        assert_eq!(to_watched(FileMapping { device: (254, 2), ..mapping }, &files), None);
    }
}
