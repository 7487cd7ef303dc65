//! Sizes in the format of a xorb of Xet.
//!
//! The modules `decoder` and `reconstruction` check their input against these sizes. The format is described at
//! huggingface.co/docs/xet/xorb.

/// Size of a chunk's header, which contains the version, the packed size, the compression type and the unpacked size.
pub(super) const HEADER_BYTES: usize = 8;
/// Maximum size of a chunk, packed or unpacked. If compression would enlarge a chunk, it is stored uncompressed.
pub(super) const MAX_CHUNK_BYTES: usize = 128 << 10;
/// Maximum size of a xorb: 64 MiB of chunks (huggingface.co/docs/xet/xorb), plus room for their headers.
pub(super) const MAX_XORB_BYTES: u64 = 65 << 20;
