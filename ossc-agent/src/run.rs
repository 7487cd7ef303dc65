//! `ossc-agent run`: starts a program while its model loads.
//!
//! The process that the user starts is the launcher (`launch`). For each `model` of the command it makes one plan,
//! lets `choice` order the possible `ways`, and tries them. It sends each helper process a `job`, and then becomes the
//! program. `cli` turns the result into an exit status.
//!
//! `cache_entries` and `cached_model` let other commands use the cache of URLs.

mod abandoned_load;
pub(crate) mod cache_entries;
pub(crate) mod cached_model;
pub(crate) mod caller;
pub(crate) mod choice;
mod facts;
pub(crate) mod job;
pub(crate) mod launch;
pub(crate) mod model;
pub(crate) mod oom_watcher;
pub(crate) mod preload;
mod program;
pub(crate) mod readahead;
pub(crate) mod ready;
mod reasons;
pub(crate) mod seeder;
pub(crate) mod sidecar;
pub(crate) mod url_version;
mod version_dirs;
mod warnings;
pub(crate) mod ways;
