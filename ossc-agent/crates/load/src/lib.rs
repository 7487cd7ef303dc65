//! The steps of every load: plan, lay out, fetch and verify.
//!
//! A *load* brings one model from its store, such as an S3 bucket, into a local folder. Its settings are a
//! [`LoadSpec`].
//!
//! - [`plan()`] decides which of the store's files (*objects*) to load, and where to put them.
//! - [`start()`] *lays out* the files, which means that it creates or resumes them in the model directory. It returns a
//!   [`Load`], the handle for progress, priorities, cancellation and shutdown.
//! - [`download::download`] runs a load to its end. Once a file is verified, it *publishes* the file, which makes the
//!   file visible under its name.
//!
//! The *agent*, ossc's privileged process, runs a load without `download`. It publishes the files immediately, and uses
//! fanotify to block each reader until its bytes have arrived.
//!
//! This crate does not use the command line, signals, environment variables or the terminal. The caller provides a
//! tokio runtime. The caller must also catch SIGIO (from file leases) and SIGXFSZ (from the limit on file sizes), which
//! would otherwise kill the process. A load raises the soft limit on open file descriptors.

mod answer;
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
mod remaining;
mod rollback;
mod runtime;
pub mod seed;
pub mod setback;
mod shards;
mod start;
mod target;
mod trace;
mod unpack;
pub mod update;
pub mod version;

pub use self::answer::{SavedListing, SourceAnswer};
pub use self::destination::{Destination, create_for, release_abandoned};
pub use self::end::End;
pub use self::error::Error;
pub use self::handle::{Load, LoadEvent};
pub use self::layout::{count_unverified, unverified_note};
pub use self::listing::Listing;
pub use self::local_files::{check_local_files, use_local_files};
pub use self::memory_load::may_need_library;
pub use self::pending_files::{IdleTimeouts, PendingFiles};
pub use self::placement::Placement;
pub use self::plan::{Agent, CachedVersions, Place, Plan, current_listing, plan, plan_from};
pub use self::runtime::runtime;
pub use self::start::{Readers, start};
pub use self::trace::LoadTrace;
pub use self::unpack::{LayerStreams, UnpackMonitor};
pub use self::version::Purpose;
pub use ossc_spec::LoadSpec;

#[cfg(test)]
mod tests;
