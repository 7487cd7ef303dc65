//! `ossc-agent run`: starts a program while its model loads.
//!
//! The process that the user starts is the launcher (`launch`). The launcher makes one plan for each model of the
//! command (`model`). There are several ways to make the program wait for its files (`ways`). `choice` puts them in
//! order, and the launcher tries them in turn. The launcher sends each helper process its task (`job`), and then
//! executes the program in its own process. `cli` turns the result into an exit status.
//!
//! `url_cache` chooses the folder for a URL in the command. `preload` is the helper that answers the preloaded library.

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
