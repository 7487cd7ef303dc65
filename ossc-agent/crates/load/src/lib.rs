//! The steps of every load: connect, list, lay out, fetch and verify.
//!
//! A load is told a [`LoadSpec`] and its [`Destination`], and knows no command line, signals, environment or terminal.
//! `agent` puts a gate in front of its files and shows them at once.
//! `download` shows them when they are verified. Both begin with [`lay_out`] and [`Layout::start`], and end with [`Placement::finish`].

pub mod bottlenecks;
mod destination;
pub mod download;
mod end;
mod error;
mod layout;
pub mod listing;
pub mod other_users;
pub mod outage;
mod peer_bridge;
mod pending_files;
mod placement;
mod prepared;
mod publisher;
mod rollback;
pub mod shards;
mod target;
pub mod update;

pub use self::destination::{Destination, release_abandoned};
pub use self::end::End;
pub use self::error::Error;
pub use self::layout::{
    FetchOptions, Layout, Load, PeerUse, count_unverified, lay_out, runtime, unverified_note,
};
pub use self::listing::{Listing, connect};
pub use self::pending_files::{IdleTimeouts, PendingFiles};
pub use self::placement::Placement;
pub use self::prepared::Prepared;
pub use ossc_spec::LoadSpec;
