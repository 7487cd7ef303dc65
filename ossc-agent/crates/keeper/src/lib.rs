//! The *keeper* is a companion process that keeps readers blocked when the agent dies.
//!
//! The agent holds the readers of missing bytes with a fanotify group. When the last descriptor of that group closes,
//! the kernel lets every held reader continue, and the readers see zeros. So a crash of the agent would silently
//! corrupt the model.
//!
//! To prevent this, the keeper has a second descriptor of the group. It also keeps the incomplete files open, and
//! shares the agent's list of held readers ([`PendingEvents`]). While the agent is alive, the keeper only waits. If the
//! agent dies without calling [`Keeper::shutdown`], the readers stay held, and one of two things happens:
//! - A new agent for the same model directory takes everything over ([`take_over`], [`Inherited`]), and answers the
//!   held readers. The keeper then works for the new agent.
//! - No agent starts within the deadline. The keeper then hides the incomplete files. It fails their reads with EIO,
//!   and exits only when no process has such a file open or mounted.
//!
//! The keeper is the same executable as the agent, started as `ossc-agent keeper`. [`run`] is its main function, and
//! [`Keeper`] is the agent's handle to it. A keeper is started either by its agent, or by the node's *keeper service*
//! ([`run_service`]), which runs outside the agent's container.
//!
//! One rule covers every way of stopping: **a process closes the group only after another process has confirmed that it
//! holds the readers. Without a confirmation, the process first hides the files and fails their readers.**
//! - A stopping agent asks its keeper for the confirmation ([`Keeper::confirm`], [`Keeper::outlives`]).
//! - A keeper in a stopping container asks its agent, or the next instance of the keeper service.
//! - A container ends when its process 1 exits. So if there is no other init process, [`supervise`] runs as process 1,
//!   and waits for both the agent and the keeper.
//!
//! If agent and keeper are killed at the same moment, the kernel lets the readers continue, unless systemd holds copies
//! of the descriptors ([`RestoredFds`]).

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
pub use server::{ServerOptions, run};
pub use service::{SERVICE_SOCKET, is_running as is_service_running, run_service};
pub use shutdown::{KEEPER_NAME as PROCESS_NAME, Shutdown};
pub use supervisor::{is_supervised, supervise};
pub use takeover::{Inherited, RestoredFds, Takeover, take_over};
