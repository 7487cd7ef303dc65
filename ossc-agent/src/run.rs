//! `ossc-agent run`: starts a program while its model loads.
//!
//! For example, `ossc-agent run vllm serve Qwen/Qwen3-8B` lets vLLM start up during the download. The program must then
//! be made to wait whenever it needs a file that is still incomplete.
//!
//! The process that the user starts is the *launcher* (module `launch`). It takes these steps:
//!
//! 1. It makes a plan for each model that the command names (`model`). If the command names a URL, `url_cache` chooses
//!    the folder for the files.
//! 2. It ranks the *ways* of making the program wait (`choice`), and tries them in turn (`ways`). One way is an
//!    `LD_PRELOAD` library, whose requests the helper process in `preload` answers.
//! 3. It sends each helper process its task (`job`).
//! 4. It executes the program in its own process.
//!
//! The module `cli` turns the result into an exit status.

mod abandoned_load;
pub(crate) mod caller;
pub(crate) mod choice;
pub(crate) mod facts;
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
