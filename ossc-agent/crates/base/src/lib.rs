//! Value types that all modules share: objects, ranges, blocks, priorities, backoff. Nothing here does I/O, reads a
//! clock or uses tokio. All arithmetic between byte offsets and blocks is here.

mod access;
mod backoff;
mod blocks;
pub mod command_line;
mod digest;
mod error_chain;
mod json;
mod lock;
mod natural_order;
mod nic;
mod object;
mod object_name;
mod palette;
mod polynomial;
mod priority;
mod range;
mod tcp_sample;
pub mod text;
mod units;

pub use access::{Access, AccessKind};
pub use backoff::{Backoff, ThrottleBackoff};
pub use blocks::{BlockIndex, BlockSize, Extent, FileId, Layout};
pub use digest::{Algorithm, Certainty, Digest};
pub use error_chain::error_chain;
pub use json::Json;
pub use lock::{ignore_poison, lock};
pub use natural_order::natural_order;
pub use nic::{Nic, ParseNicError};
pub use object::{ETag, Object, SourceId, version_of};
pub use object_name::{InvalidObjectName, validate_object_name};
pub use palette::with_palette;
pub use polynomial::Polynomial;
pub use priority::Priority;
pub use range::ByteRange;
pub use tcp_sample::TcpSample;
pub use units::{ByteSize, millis};
