//! Determines whether a page fault has mapped a whole large folio. Since Linux 6.18 a fault maps the whole folio, but
//! the tracepoint reports only the window around the page that was touched (`filemap_map_folio_range`, mm/filemap.c).
//!
//! The check uses the state of the folio and not the kernel version: when the tracepoint fires, the pages are already
//! mapped, and the folio counts them. If that count is a multiple of the number of its pages, all of them are mapped,
//! by this fault or an earlier one.

use crate::kernel::{Address, member, read};
use crate::maps::setting;

/// Number of slots in a node of the page cache's tree (`XA_CHUNK_SIZE`, include/linux/xarray.h).
const SLOTS: u64 = 64;
/// Maximum depth of the tree for a 64-bit index.
const LEVELS: usize = 11;
/// Internal entries up to this value are not nodes (`xa_is_node`).
const NOT_NODES: u64 = 4096;
/// Folios are no larger than a huge page: 512 pages of 4 KiB, 8192 of 64 KiB.
const ORDER_MAX: u32 = 13;

/// Returns the first and last page of the large folio that contains the page `index`, if all of it is mapped.
pub(crate) fn mapped_whole(mapping: Address, index: u64) -> Option<(u64, u64)> {
    if setting!(offsets.cache_head) == 0 {
        return None;
    }

    let folio = large_folio(mapping, index)?;
    let flags: u64 = member(folio, setting!(offsets.folio_order))?;
    let order = (flags & 0xff) as u32;
    if order == 0 || order > ORDER_MAX {
        return None;
    }

    let pages = 1_u64 << order;
    let mapped: u32 = member(folio, setting!(offsets.folio_mapped))?;
    let mapped = u64::from(mapped.wrapping_add(1));
    let first: u64 = member(folio, setting!(offsets.folio_index))?;

    let contains_page = first <= index && index - first < pages;
    let is_mapped_whole = mapped != 0 && mapped & (pages - 1) == 0;
    (contains_page && is_mapped_whole).then_some((first, first + pages - 1))
}

/// Looks up the folio of a page, and returns it if it is large. A large folio occupies several slots, or one slot
/// above the lowest level (`xas_load`, lib/xarray.c). If the tree changes meanwhile, the result is `None` or a
/// neighbouring folio.
fn large_folio(mapping: Address, index: u64) -> Option<Address> {
    let mut entry: u64 = member(mapping, setting!(offsets.cache_head))?;
    let mut is_large = false;

    for _ in 0..LEVELS {
        if !is_internal(entry) || entry <= NOT_NODES {
            break;
        }

        let node = (entry - 2) as Address;
        let shift: u8 = member(node, setting!(offsets.node_shift))?;
        let slot = (index >> (shift & 63)) & (SLOTS - 1);
        entry = slot_of(node, slot)?;

        let sibling = if is_sibling(entry) { Some(entry >> 2) } else { None };
        if let Some(first) = sibling {
            entry = slot_of(node, first & (SLOTS - 1))?;
        }

        is_large = shift > 0
            || sibling.is_some()
            || (slot + 1 < SLOTS && slot_of(node, slot + 1)? == sibling_entry(slot));
    }

    // Entries that are not pointers have one of the two lowest bits set.
    let is_pointer = entry != 0 && entry & 3 == 0;
    (is_large && is_pointer).then_some(entry as Address)
}

fn slot_of(node: Address, slot: u64) -> Option<u64> {
    let offset = setting!(offsets.node_slots) as usize + slot as usize * size_of::<u64>();
    read(node.wrapping_add(offset))
}

/// `xa_is_internal`.
fn is_internal(entry: u64) -> bool {
    entry & 3 == 2
}

/// `xa_is_sibling`: the entry refers to another slot of the same node.
fn is_sibling(entry: u64) -> bool {
    is_internal(entry) && entry < sibling_entry(SLOTS - 1)
}

/// `xa_mk_sibling`: the entry that refers to this slot.
fn sibling_entry(slot: u64) -> u64 {
    (slot << 2) | 2
}
