//! Predicts the order in which readers will need a model's bytes.
//!
//! A program can start before its model is downloaded, but waits whenever it reads a missing byte. So the bytes should
//! arrive in the order in which they are read. This crate builds a *plan*, a list of byte ranges that the crate `fetch`
//! downloads first. A wrong plan costs time, but no extra bytes. For an unknown model, the default plan fetches the
//! small files and both ends of each large file.
//!
//! An [`AccessRecorder`] records the reads during each download. These [runs](crate::Run) are stored by model and by
//! the command that read the model ([`RecordedRuns`], on disk in a [`PlanStore`]). [`merge()`] combines the stored runs
//! into the plan of the next download. [`Readahead`] follows the readers through that plan, and predicts what each
//! reader needs next. Only `plan_store` reads and writes files.
//!
//! A [`StartRecord`] stores the order in which a program reads the files of its own installation while it starts.

mod command;
mod default_plan;
#[cfg(any(test, fuzzing))]
#[path = "../../../../tests/fuzz/targets/order.rs"]
pub mod fuzzing;
mod merge;
mod model;
mod plan_file;
mod plan_store;
mod readahead;
mod recorder;
mod start_record;

pub use command::command_name;
pub use default_plan::{default_plan, initial_plan, rest_of_header, weights_before_copies, whole_files};
pub use merge::{Plan, merge};
pub use model::{Model, ModelId};
pub use plan_file::{ORDER_OBJECT, PlanFileError, RecordedRuns, Run};
pub use plan_store::{Error, PlanStore};
pub use readahead::Readahead;
pub use recorder::{AccessRecorder, AccessStep};
pub use start_record::{StartRecord, StartStep};
