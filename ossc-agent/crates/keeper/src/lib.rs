//! Companion process that outlives the agent and keeps its readers held. It does for readers what containerd-shim does
//! for containers: when the agent is killed, a reader still never sees a hole.
//!
//! When the last descriptor of a fanotify group closes, the kernel lets every held reader continue, and it reads zeros.
//! A keeper holds a second descriptor, together with the incomplete data files and the list of held readers
//! ([`PendingEvents`]). While the agent is alive, the keeper only waits.
//!
//! When the agent dies without [`Keeper::shutdown`], readers stay held. An agent that starts for the same model
//! directory takes everything over ([`take_over`]) and answers the readers that its predecessor left, and the same
//! keeper continues for it. When no agent comes within the deadline, the keeper hides the incomplete files and fails
//! their readers with EIO for as long as a process has one of them open or mounted. It leaves no file that can be read
//! without it.
//!
//! The agent's side is [`Keeper`] and [`Inherited`]. [`run`] is the keeper itself: the same program, started as
//! `ossc-agent keeper`. The gate writes [`PendingEvents`] for the next agent.
//!
//! One rule covers every stop: **a process closes the group only after another one has acknowledged the readers.
//! Otherwise it is the last holder: it hides the files and fails their readers first.** An agent asks its keeper
//! ([`Keeper::confirm`], [`Keeper::outlives`]). A keeper whose container is stopping asks its agent or the next keeper
//! service ([`run_service`]). In a container without another init process, [`supervise`] is process 1, and waits for
//! both.
//!
//! If agent and keeper are killed at the same moment, the kernel lets the readers continue, unless a service manager
//! holds copies of the descriptors ([`RestoredFds`]).

mod client;
mod connection;
mod error;
mod files;
#[cfg(any(test, fuzzing))]
#[path = "../../../../tests/fuzz/targets/keeper.rs"]
pub mod fuzzing;
mod pending_events;
mod protocol;
mod reachability;
mod server;
mod service;
mod shutdown;
mod supervisor;
mod takeover;
#[cfg(test)]
mod tests;

pub use client::{GateFds, Keeper, Settings};
pub use error::Error;
pub use pending_events::{InheritedEvent, PendingEvents, PendingRead};
pub use server::{Config, run};
pub use service::{SERVICE_SOCKET, is_running as is_service_running, run_service};
pub use shutdown::{KEEPER_NAME as PROCESS_NAME, Shutdown};
pub use supervisor::{is_supervised, supervise};
pub use takeover::{Inherited, RestoredFds, Takeover, take_over};
