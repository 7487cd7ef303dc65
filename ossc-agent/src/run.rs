//! `ossc-agent run`: starts a program on a model, in the best way available.
//!
//! `url_version` chooses the version of a URL in the command, and `strategy` how the program waits. `launch` carries that out, and
//! `role` starts the other processes, such as `downloader` and `seeder`. `cli` turns the result into an exit status. `cache_entries` and `cached_model` let other commands
//! use the cache of `run`.

mod abandoned_load;
pub(crate) mod cache_entries;
pub(crate) mod cached_model;
mod downloader;
pub(crate) mod launch;
pub(crate) mod oom_watcher;
mod other_load;
pub(crate) mod preload;
mod program;
pub(crate) mod readahead;
pub(crate) mod ready;
pub(crate) mod role;
pub(crate) mod seeder;
pub(crate) mod sidecar;
pub(crate) mod strategy;
pub(crate) mod sudo;
pub(crate) mod url_version;
mod version_dirs;
