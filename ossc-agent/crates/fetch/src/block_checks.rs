//! Compares a block from a peer with its expected checksum and hash.

use ossc_peer::BodyError;

/// What a block from a peer is compared with while it arrives.
pub(super) struct BlockChecks {
    /// CRC-64/XZ from the peer.
    crc64: u64,
    /// BLAKE3 hash from a manifest, and the hasher of the bytes so far.
    hash: Option<(blake3::Hash, Box<blake3::Hasher>)>,
}

impl BlockChecks {
    pub(super) fn new(crc64: u64, hash: Option<blake3::Hash>) -> Self {
        Self { crc64, hash: hash.map(|expected| (expected, Box::default())) }
    }

    /// Adds the next bytes, up to which the block has the checksum `found`. After the last ones, returns an error if the
    /// block is wrong.
    pub(super) fn check(&mut self, bytes: &[u8], found: u64, are_last: bool) -> Option<BodyError> {
        if are_last && self.crc64 != found {
            return Some(BodyError::Corrupt { promised: self.crc64, found });
        }
        let (expected, hasher) = self.hash.as_mut()?;
        hasher.update(bytes);
        let found = are_last.then(|| hasher.finalize()).filter(|found| found != expected)?;
        Some(BodyError::Forged { expected: *expected, found })
    }
}
