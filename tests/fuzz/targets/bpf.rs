//! Fuzz target for entries of the eBPF ring buffer.

use ossc_common::Record;

use super::ProbeEvent;
use super::address_resolver::AddressResolver;
use super::decode;
use ossc_base::FileId;

type Target = fn(&[u8]);

/// The targets of this crate.
pub const TARGETS: &[(&str, Target)] = &[("access", access)];

/// Page size; any power of two would do.
const PAGE: u64 = 4096;

/// Decodes the bytes as one entry, then as a sequence of entries, which one resolver handles.
fn access(bytes: &[u8]) {
    const LENGTH: usize = size_of::<Record>();
    let taken = decode::decode_record(bytes).is_some();
    assert!(!taken || bytes.len() == LENGTH, "another length was taken for an entry");
    let mut resolver = AddressResolver::new(PAGE);
    resolver.resolve_by_address(FileId(0));
    let (entries, _) = bytes.as_chunks::<LENGTH>();
    for entry in [bytes].into_iter().chain(entries.iter().map(|entry| entry.as_slice())) {
        decode::handle_entry(entry, &mut resolver, &mut |seen| {
            if let ProbeEvent::Access(access) = seen {
                assert!(access.range.start() <= access.range.end());
            }
        });
    }
}

#[cfg(test)]
#[path = "../corpus.rs"]
mod corpus;
