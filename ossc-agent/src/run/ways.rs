//! The ways in which a program can start on its model, one in each file.
//!
//! `choice` decides which of them the launcher tries. None of them decides what happens after a failure.

pub(super) mod agent;
pub(super) mod attempt;
pub(super) mod download_first;
pub(super) mod library;
pub(super) mod local_files;
pub(crate) mod locks;
pub(crate) mod sudo;
