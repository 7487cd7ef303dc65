//! The keeper is a companion process that keeps readers blocked when the agent dies.
//!
//! A reader is a process that reads the model's files. It is "held" while the kernel blocks its call, because its
//! bytes have not arrived. The agent is the process that downloads those bytes. Because of the keeper, a reader never
//! sees zeros in place of missing bytes, even if the agent is killed.
//!
//! The agent's gate blocks readers with a fanotify group. When the last descriptor of that group closes, the kernel
//! lets every held reader continue, and the readers see zeros. So the keeper holds a second descriptor of the group. It
//! also holds the incomplete files and the list of held readers ([`PendingEvents`]). While the agent is alive, the
//! keeper only waits.
//!
//! When the agent dies without calling [`Keeper::shutdown`], readers stay held. The next agent for the same model
//! directory takes everything over ([`take_over`]), and answers the readers that its predecessor left. The same keeper
//! then works for the new agent.
//!
//! If no agent starts within the deadline, the keeper hides the incomplete files: it removes their names from the model
//! directory. It then fails their readers with EIO, for as long as a process has one of the files open or mounted. When
//! the keeper exits, no incomplete file can be read any more.
//!
//! The agent uses [`Keeper`] and [`Inherited`]. [`run`] is the keeper itself, which is the same program, started as
//! `ossc-agent keeper`. The gate writes [`PendingEvents`] for the next agent.
//!
//! One rule covers every way of stopping: **a process closes the group only after another process has confirmed that it
//! holds the readers. If no other process does, this process first hides the files and fails their readers.** An agent
//! asks its keeper for that confirmation ([`Keeper::confirm`], [`Keeper::outlives`]). A keeper whose container is
//! stopping asks its agent, or the next keeper service ([`run_service`]). In a container without another init process,
//! [`supervise`] runs as process 1, and waits for both the agent and the keeper.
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
