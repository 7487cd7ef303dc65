//! Starts the program in each [`Way`](super::choice::Way), one in each file.
//!
//! `sudo` is the kernel's way with the agent in another process. No way decides what happens after its failure.

pub(super) mod attempt;
pub(super) mod download_first;
pub(super) mod kernel;
pub(super) mod library;
pub(super) mod locks;
pub(crate) mod sudo;
