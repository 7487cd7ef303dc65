//! Describes a load: its sources, its destination, and who waits for it.
//!
//! The types here are plain values without I/O. `config` builds them from flags, environment variables and a file.
//! `load` and `hub-cache` read only these values, and so know nothing about the command line.

mod hub_cache;
mod load_spec;
mod program_memory;
mod wait_mode;
mod weights;

pub use self::hub_cache::{HubCache, is_commit};
pub use self::load_spec::{CopyRule, LoadSpec, OverBudget, VolumeLayout};
pub use self::program_memory::{MemoryUse, ProgramMemory};
pub use self::wait_mode::{HubClient, Policy, WaitMode};
pub use self::weights::Weights;
pub use ossc_origin::Hub;
