//! `ossc-agent run`: starts a program while its model loads.
//!
//! For example, `ossc-agent run vllm serve Qwen/Qwen3-8B` lets vLLM start up during the download. The program must then
//! be made to wait whenever it needs a file that is still incomplete.
//!
//! The [launcher](launch::Launcher) takes these steps:
//!
//! 1. It makes a plan for each model that the command names (`model`). If the command names a URL, the cache chooses
//!    the folder for the files.
//! 2. It chooses how the program waits (`choice`), and starts that way (`ways`).
//! 3. It hands the work that continues beside the program to the [loader](loader::Loader).
//! 4. It executes the program in its own process.
//!
//! A library of models is shown before these steps, and its models are loaded when they are opened (`catalog`).
//!
//! The module `cli` turns the result into an exit status. For `doctor`, `forecast` takes the steps that change nothing.

mod abandoned_load;
pub(crate) mod caller;
pub(crate) mod catalog;
pub(crate) mod choice;
mod cleaner;
pub(crate) mod facts;
pub(crate) mod forecast;
pub(crate) mod launch;
pub(crate) mod loader;
pub(crate) mod model;
mod oom_watcher;
pub(crate) mod preload;
pub(crate) mod program;
pub(crate) mod readahead;
mod ready;
mod reasons;
mod serve;
pub(crate) mod sidecar;
mod warnings;
pub(crate) mod ways;
