//! Knows the command lines, wrappers and health routes of inference engines.
//!
//! `ossc-agent run vllm serve ORG/NAME` needs no `--from`, because [`read`] finds `ORG/NAME` in the command. It hands
//! the crate `config` a description that names no engine. It never guesses: it accepts only known arguments of known
//! engines, and for any other command it says why it found no model.
//!
//! **To add an engine, add a row to `table.rs`.** `engine.rs` explains the fields of a row.
//!
//! | question | file |
//! |---|---|
//! | Which program stands behind wrappers such as env(1)? A new wrapper is one word there | [`command_line`] |
//! | Which engine does a command start, and with which settings? | `start.rs`, `arguments.rs` |
//! | Will the engine find the download behind its wrappers? | `start/wrappers.rs`, `apptainer.rs` |
//! | Which models of a hub does it name? | `models.rs` |
//! | Which URLs does it name, and how do paths replace them? | `url_options.rs`, `copies.rs`, `local_copy.rs` |
//! | Would it fail on a URL that stays in its command? | `unreadable.rs` |
//! | Does it name a library of models? | `model_library.rs` |
//! | How does it use memory, other machines, and the preloaded library? | `memory.rs`, `nodes.rs`, `preload.rs` |
//! | Which engine is a running process, and when is it ready? | `process.rs` |
//! | How would ossc start inside the container of `docker run`? | `container.rs` |

mod apptainer;
mod arguments;
pub mod command_line;
mod container;
mod copies;
mod engine;
mod local_copy;
mod memory;
mod model_library;
mod models;
mod nodes;
mod preload;
mod process;
mod reading;
mod start;
mod table;
#[cfg(test)]
mod tests;
mod unreadable;
mod url_options;

pub use container::{container_command_in_cgroup, container_command_with_ossc};
pub use engine::{HealthRoute, WhileStarting};
pub use model_library::{NamedLibrary, named_library};
pub use preload::{preload_of, removes_library};
pub use process::{PortOwner, reads_only_header};
pub use reading::{read, resolve};
pub use unreadable::has_unreadable_url;
