//! Value types and small helpers that the other crates share.
//!
//! ossc divides each [object](crate::Object) of a model into [blocks](crate::Layout), and downloads the blocks in
//! order of priority. All arithmetic between byte offsets and blocks is in this crate.
//!
//! Nothing here does I/O, reads a clock or uses tokio.

mod access;
mod backoff;
mod blocks;
mod digest;
pub mod env_vars;
pub mod hint;
mod json;
mod lock;
mod nic;
mod object;
mod palette;
mod priority;
pub mod text;
mod units;

pub use access::{Access, AccessKind};
pub use backoff::{Backoff, ThrottleBackoff};
pub use blocks::{BlockIndex, BlockSize, ByteRange, Extent, FileId, Layout};
pub use digest::{Algorithm, Certainty, Digest, Polynomial};
pub use json::Json;
pub use lock::{ignore_poison, lock};
pub use nic::{Nic, ParseNicError, TcpSample};
pub use object::{ETag, InvalidObjectName, Object, SourceId, total_size, validate_object_name, version_of};
pub use palette::with_palette;
pub use priority::Priority;
pub use text::{error_chain, natural_order};
pub use units::{ByteSize, millis, per_second};
