//! The steps of every load: plan, lay out, fetch and verify.
//!
//! A [`LoadSpec`] goes in. [`plan()`] decides which objects a start gets and where they go, and [`start()`] makes a [`Load`] of that
//! plan: the handle that has progress, priorities, cancellation and the end. [`download::download`] drives it, and shows each file when it
//! is verified. The agent puts a gate in front of the files, and shows them at once.
//!
//! This crate knows no command line, signals, environment or terminal. Its caller provides a tokio runtime, and catches
//! SIGIO and SIGXFSZ, which operations on files may cause. A load raises the soft limit of open descriptors.

mod base_model;
pub mod bottlenecks;
mod destination;
pub mod disk_copy;
pub mod download;
mod end;
mod error;
mod handle;
mod layout;
pub mod listing;
mod local_files;
pub mod medium;
mod memory_load;
pub mod other_users;
mod peer_bridge;
mod pending_files;
mod placement;
mod plan;
pub mod recorded;
mod rollback;
mod runtime;
pub mod seed;
pub mod shards;
mod start;
mod target;
mod trace;
mod unpack;
pub mod update;
pub mod version;

pub use self::destination::{Destination, release_abandoned};
pub use self::end::End;
pub use self::error::Error;
pub use self::handle::{Load, LoadEvent};
pub use self::layout::{count_unverified, unverified_note};
pub use self::listing::Listing;
pub use self::memory_load::may_need_library;
pub use self::pending_files::{IdleTimeouts, PendingFiles};
pub use self::placement::Placement;
pub use self::plan::{Agent, CachedVersions, Plan, Purpose, plan};
pub use self::runtime::runtime;
pub use self::start::{Readers, start};
pub use self::trace::LoadTrace;
pub use self::unpack::{LayerStreams, UnpackMonitor};
pub use ossc_spec::LoadSpec;

#[cfg(test)]
mod tests;
