//! The steps of every load: connect, list, lay out, fetch and verify.
//!
//! A [`LoadSpec`] goes in. [`lay_out`] and [`Layout::start`] make a [`Load`] of it, the handle that has progress,
//! priorities, cancellation and the end. [`download::download`] does all steps, and shows each file when it is
//! verified. The agent puts a gate in front of the files, and shows them at once.
//!
//! This crate knows no command line, signals, environment or terminal. Its caller provides a tokio runtime, and catches
//! SIGIO and SIGXFSZ, which operations on files may cause. A load raises the soft limit of open descriptors.

pub mod bottlenecks;
mod destination;
pub mod download;
mod end;
mod error;
mod handle;
mod layout;
pub mod listing;
pub mod medium;
pub mod other_users;
pub mod outage;
mod peer_bridge;
mod pending_files;
mod placement;
mod prepared;
mod publisher;
mod rollback;
pub mod seed;
pub mod shards;
mod target;
mod trace;
pub mod unpack;
pub mod update;
mod write_behind;

pub use self::destination::{Destination, release_abandoned};
pub use self::end::End;
pub use self::error::Error;
pub use self::handle::{Load, LoadEvent};
pub use self::layout::{FetchOptions, Layout, PeerUse, count_unverified, lay_out, runtime, unverified_note};
pub use self::listing::{Listing, connect};
pub use self::pending_files::{IdleTimeouts, PendingFiles};
pub use self::placement::Placement;
pub use self::prepared::Prepared;
pub use self::trace::LoadTrace;
pub use ossc_spec::LoadSpec;

#[cfg(test)]
mod tests;
