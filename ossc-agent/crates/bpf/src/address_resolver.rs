//! Translates the memory addresses that the eBPF programs report into ranges of files.
//!
//! ossc records which bytes of the watched files programs read. A program that has mapped a file reads it through page
//! faults. This module tracks the mappings of processes, to find the bytes of a file that a page fault or an munmap(2)
//! affected.
//!
//! Usually, a tracepoint in the kernel's page cache reports a page fault together with its file and range. Kernels
//! before Linux 6.12 lack those tracepoints, and on tmpfs the tracepoints miss some faults. In both cases, the eBPF
//! programs report the fault's address instead.
//!
//! An address does not show which neighbouring pages the kernel maps together with the accessed page. So this module
//! assumes the usual case, in which the page is cached. For a read, the kernel then maps up to 64 KiB around the page
//! (`do_fault_around`, mm/memory.c).
//!
//! A fault that was reported by address may be reported again by a tracepoint of the page cache. That second report is
//! kept only if it covers more bytes than the first. This happens if the kernel mapped a large folio (a group of pages)
//! as a whole.

use std::collections::{HashMap, HashSet};

use ossc_common::{
    KIND_END, KIND_FAULT, KIND_FORK, KIND_HOLES, KIND_MAP, KIND_OPEN, KIND_PAGE_FAULT, KIND_READ, KIND_REMAP,
    KIND_STALL, KIND_UNMAP, Record,
};

use super::mapping_table::{Mapping, MappingTable};
use super::{HoleSearch, ProbeEvent, Stall};
use ossc_base::{Access, AccessKind, ByteRange, FileId};
use ossc_sys::pages::huge_page_size;

/// The largest range that a fault maps (`fault_around_bytes`, mm/memory.c; 64 KiB unless changed in debugfs).
const FAULT_AROUND: u64 = 64 << 10;
/// Maximum number of threads whose last fault is remembered. At this limit all entries are forgotten, so some faults
/// may be reported twice.
const THREADS_MAX: usize = 1 << 16;

/// Tracks the mappings of watched files in all processes, and translates the programs' records into events.
#[derive(Debug)]
pub(super) struct AddressResolver {
    mappings: MappingTable,
    /// Page size in bytes.
    page_size: u64,
    /// Files whose faults are resolved by address.
    by_address: HashSet<FileId>,
    /// For each thread id: the file and the range of the thread's last fault that was resolved by address.
    last_fault: HashMap<u32, (FileId, ByteRange)>,
}

impl AddressResolver {
    pub(super) fn new(page_size: u64) -> Self {
        Self {
            mappings: MappingTable::default(),
            page_size,
            by_address: HashSet::new(),
            last_fault: HashMap::new(),
        }
    }

    /// Makes the resolver translate the addresses of this file's faults. For other files, it ignores the faults that
    /// are reported by address.
    pub(super) fn resolve_by_address(&mut self, file: FileId) {
        self.by_address.insert(file);
    }

    /// Adds a mapping that the process had before the file was watched.
    pub(super) fn add_mapping(&mut self, process: u32, mapping: Mapping) {
        self.mappings.map(process, mapping);
    }

    /// Translates an entry of the ring buffer into events for `sink`. Returns `None` if the entry is not valid.
    ///
    /// Each event has the range that the reader requested, so the range may reach beyond the end of the file. The range
    /// of an open(2) is empty.
    pub(super) fn handle(&mut self, record: &Record, sink: &mut impl FnMut(ProbeEvent)) -> Option<()> {
        let Record { at_ns, offset, length, address, tgid: pid, tid, .. } = *record;
        let file = FileId(record.file);
        let range = ByteRange::at(offset, length);

        let mut report =
            |file, range, kind| sink(ProbeEvent::Access(Access { file, range, kind, pid, tid, at_ns }));
        // The kernel maps and unmaps whole pages, so round the end of each address range up to a page boundary.
        let round_up = |bytes: u64| bytes.checked_next_multiple_of(self.page_size).unwrap_or(u64::MAX);
        let whole_pages = |start: u64, length| ByteRange::new(start, round_up(start.saturating_add(length)));

        match record.kind {
            KIND_OPEN => report(file, range, AccessKind::Open),
            KIND_READ => report(file, range, AccessKind::Read),
            // A fault that a tracepoint of the page cache reported, with its file and range.
            KIND_FAULT => {
                let was_reported = self.is_duplicate(tid, file, range);
                if !was_reported {
                    report(file, range, AccessKind::Fault);
                }
            }
            // A fault of which only the address is known.
            KIND_PAGE_FAULT => {
                if let Some(mapping) = self.mappings.lookup(pid, address) {
                    let offset = mapping.offset.saturating_add(address - mapping.memory.start());
                    sink(ProbeEvent::Touch { tid, offset });
                }
                if let Some((file, range)) = self.resolve_fault(record) {
                    let kind = AccessKind::Fault;
                    sink(ProbeEvent::Access(Access { file, range, kind, pid, tid, at_ns }));
                }
            }
            KIND_MAP => {
                let memory = ByteRange::at(address, round_up(range.len()));
                self.mappings.map(pid, Mapping { memory, file, offset });
                report(file, range, AccessKind::Map);
            }
            KIND_UNMAP => {
                for part in self.mappings.unmap(pid, whole_pages(address, length)) {
                    report(part.file, part.file_range(), AccessKind::Unmap);
                }
            }
            KIND_REMAP => {
                // In this kind of record, `offset` is the old address.
                let from = whole_pages(offset, record.old_length);
                let to = whole_pages(address, length);
                for part in self.mappings.remap(pid, from, to) {
                    report(part.file, part.file_range(), AccessKind::Remap);
                }
            }
            KIND_FORK => {
                // In this kind of record, `offset` is the process id of the parent.
                let parent = u32::try_from(offset).ok()?;
                self.mappings.fork(parent, pid);
            }
            KIND_END => self.mappings.remove_process(pid),
            KIND_STALL => sink(ProbeEvent::Stall(Stall { file, pid, tid, at_ns, duration_ns: length })),
            KIND_HOLES => sink(ProbeEvent::Holes(HoleSearch { file, pid })),
            _ => return None,
        }
        Some(())
    }

    /// Returns the file and the range that a page fault accessed, if faults of that file are resolved by address.
    fn resolve_fault(&mut self, fault: &Record) -> Option<(FileId, ByteRange)> {
        // The record carries the CPU's error code in place of a length.
        let error_code = fault.length;
        let mapping = self.mappings.lookup(fault.tgid, fault.address)?;
        if !self.by_address.contains(&mapping.file) || is_protection_fault(error_code) {
            return None;
        }

        // A write maps only its own page, while a read also maps neighbouring pages.
        let memory = if is_write(error_code) {
            let page_start = fault.address / self.page_size * self.page_size;
            ByteRange::at(page_start, self.page_size)
        } else {
            self.fault_around(fault.address, mapping.memory)
        };

        // Convert the addresses to offsets in the file. The subtraction never saturates: a mapping starts at a page
        // boundary, so no page of it starts before the mapping.
        let mapping_start = mapping.memory.start();
        let file_offset_of =
            |address: u64| mapping.offset.saturating_add(address.saturating_sub(mapping_start));
        let range = ByteRange::new(file_offset_of(memory.start()), file_offset_of(memory.end()));
        let file = mapping.file;

        if self.last_fault.len() >= THREADS_MAX {
            self.last_fault.clear();
        }
        self.last_fault.insert(fault.tid, (file, range));
        Some((file, range))
    }

    /// Returns the addresses that the kernel maps when a program reads the page at `address`.
    ///
    /// The kernel maps [`FAULT_AROUND`] bytes. They begin at `address`, rounded down to a multiple of that size, or at
    /// the start of the mapping if that is later. They end early at the end of the mapping, or at the end of the
    /// addresses that one page table covers. (The rounding never leads into the previous page table, because a page
    /// table covers a multiple of [`FAULT_AROUND`] bytes.)
    fn fault_around(&self, address: u64, mapping: ByteRange) -> ByteRange {
        let window_start = address / FAULT_AROUND * FAULT_AROUND;
        let start = window_start.max(mapping.start());
        // One page table covers as many bytes as one huge page: 2 MiB if pages have 4 KiB.
        let table_span = huge_page_size(self.page_size);
        let table_end = (start / table_span + 1).saturating_mul(table_span);
        let end = start.saturating_add(FAULT_AROUND).min(table_end).min(mapping.end());
        ByteRange::new(start, end)
    }

    /// Whether this fault was already reported by its address. That is the case if `range` lies within the range of the
    /// thread's last fault that was resolved by address.
    ///
    /// The entry of that last fault is removed, so that it suppresses at most one report.
    fn is_duplicate(&mut self, tid: u32, file: FileId, range: ByteRange) -> bool {
        if !self.by_address.contains(&file) {
            return false;
        }

        let Some((last_file, reported)) = self.last_fault.remove(&tid) else { return false };
        last_file == file && reported.start() <= range.start() && range.end() <= reported.end()
    }
}

/// Whether the page was already mapped, but without the permission for this access (`X86_PF_PROT`, asm/trap_pf.h). Such
/// a fault is not the first access to the page.
fn is_protection_fault(error_code: u64) -> bool {
    error_code & 1 != 0
}

/// Whether the access is a write (`X86_PF_WRITE`, asm/trap_pf.h).
fn is_write(error_code: u64) -> bool {
    error_code & 2 != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: u64 = 4096;
    const AT: u64 = 0x7f00_0000_0000;
    const FILE: FileId = FileId(4);

    /// A resolver with one process, which has mapped 1 MiB of a file from page 16 on.
    fn resolver() -> AddressResolver {
        let mut resolver = AddressResolver::new(PAGE);
        resolver.resolve_by_address(FILE);
        let mapped = record(KIND_MAP, 16 * PAGE, 256 * PAGE, AT);
        assert_eq!(reported(&mut resolver, mapped), [(AccessKind::Map, 16, 272)]);
        resolver
    }

    /// Kind, first page and end page of each reported access.
    fn reported(resolver: &mut AddressResolver, entry: Record) -> Vec<(AccessKind, u64, u64)> {
        let mut reported = Vec::new();
        resolver
            .handle(&entry, &mut |seen| {
                let ProbeEvent::Access(access) = seen else { return };
                reported.push((access.kind, access.range.start() / PAGE, access.range.end() / PAGE));
            })
            .unwrap();
        reported
    }

    fn record(kind: u32, offset: u64, length: u64, address: u64) -> Record {
        Record { at_ns: 3, offset, length, address, file: FILE.0, kind, tgid: 1, tid: 2, old_length: 0 }
    }

    fn fault(address: u64, error: u64) -> Record {
        record(KIND_PAGE_FAULT, 0, error, address)
    }

    #[test]
    fn a_child_has_the_mappings_of_its_parent_until_it_ends() {
        let mut resolver = resolver();
        let mut of_child = |record| reported(&mut resolver, Record { tgid: 9, ..record });
        assert_eq!(of_child(record(KIND_FORK, 1, 0, 0)), []);
        assert_eq!(of_child(fault(AT, 4)), [(AccessKind::Fault, 16, 32)]);
        assert_eq!(of_child(record(KIND_END, 0, 0, 0)), []);
        assert_eq!(of_child(fault(AT, 4)), []);
    }

    #[test]
    fn a_fault_is_of_the_file_mapped_there() {
        let mut resolver = resolver();
        let touched = |start, end| vec![(AccessKind::Fault, start, end)];
        for (address, error, expected) in [
            (AT, 4, touched(16, 32)),
            (AT + 17 * PAGE + 5, 4, touched(32, 48)),
            (AT + 17 * PAGE + 5, 6, touched(33, 34)),
            (AT + 17 * PAGE + 5, 7, vec![]),
            (AT + (1 << 20) - 1, 4, touched(256, 272)),
            (AT + (1 << 20), 4, vec![]),
            (AT - 1, 4, vec![]),
        ] {
            assert_eq!(reported(&mut resolver, fault(address, error)), expected, "{address:x} {error}");
        }
        let unmapped = record(KIND_UNMAP, 0, 1, AT + PAGE);
        assert_eq!(reported(&mut resolver, unmapped), [(AccessKind::Unmap, 17, 18)]);
        assert_eq!(
            reported(&mut resolver, fault(AT + 2 * PAGE, 4)),
            touched(18, 34),
            "the window starts with the mapping"
        );
        let remapped = Record { old_length: PAGE, ..record(KIND_REMAP, AT, 2 * PAGE, 2 * AT) };
        assert_eq!(reported(&mut resolver, remapped), [(AccessKind::Remap, 16, 18)]);
        assert_eq!(reported(&mut resolver, fault(2 * AT + PAGE, 4)), touched(16, 18));
    }

    #[test]
    fn a_fault_that_the_page_cache_tells_of_too_is_told_once() {
        let mut resolver = resolver();
        let seen = record(KIND_FAULT, 16 * PAGE, 16 * PAGE, 0);
        assert_eq!(reported(&mut resolver, fault(AT + PAGE, 4)).len(), 1);
        assert_eq!(reported(&mut resolver, seen), []);
        assert_eq!(
            reported(&mut resolver, seen).len(),
            1,
            "an access of the kernel, without a page fault before it"
        );
        assert_eq!(reported(&mut resolver, fault(AT + 100 * PAGE, 4)).len(), 1);
        assert_eq!(reported(&mut resolver, seen).len(), 1, "access to another page");
    }

    #[test]
    fn faults_of_other_files_are_left_to_the_page_cache() {
        let mut resolver = resolver();
        resolver.by_address.clear();
        assert_eq!(reported(&mut resolver, fault(AT, 4)), []);
    }
}
