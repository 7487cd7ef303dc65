//! Sizes in the format of a xorb, the container of Xet's chunks.
//!
//! `decoder` and `reconstruction` check their input against them. Format: huggingface.co/docs/xet/xorb.

/// A chunk's header: version, packed size, compression, unpacked size.
pub(super) const HEADER_BYTES: usize = 8;
/// Largest chunk. A chunk that would grow by compression is stored without it.
pub(super) const MAX_CHUNK_BYTES: usize = 128 << 10;
/// Maximum size of a xorb's chunks: 64 MiB (huggingface.co/docs/xet/xorb), and room for their headers.
pub(super) const MAX_XORB_BYTES: u64 = 65 << 20;
