//! `ossc-agent run`: starts a program while its model loads.
//!
//! The process that the user starts is the launcher (`launch`). For each `model` of the command it makes one plan,
//! lets `choice` order the possible `ways`, and tries them. It sends each helper process a `job`, and then becomes the
//! program. `cli` turns the result into an exit status.
//!
//! A URL in the command gets its folder from `url_cache`. `preload` is the helper's side of the preloaded library.

mod abandoned_load;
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
pub(crate) mod url_cache;
mod warnings;
pub(crate) mod ways;
