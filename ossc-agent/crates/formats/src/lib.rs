//! Knows the names and headers of model files.
//!
//! Whether a file has weights decides what ossc loads, what it may replace, and which files it shows last. All crates
//! ask here, so that their answers agree. This crate does no I/O.
//!
//! | question | file |
//! |---|---|
//! | Does this file have weights, and in which format? A new suffix is one row there | `content.rs` |
//! | Under which names do libraries store weights, their copies, and the state of a training? | `names.rs` |
//! | Is this file a shard, and of which series? | `shard.rs` |
//! | Is it an index or a configuration? | `role.rs` |
//! | To which model does a file of a library of models belong? | `grouping.rs` |
//! | What does an index list? | [`index`] |
//! | Which of a repository's GGUF files form one model? | [`gguf`] |
//! | Where does a file's header end, and which tensors does it describe? | [`header`] |

mod content;
#[cfg(any(test, fuzzing))]
#[path = "../../../../tests/fuzz/targets/formats.rs"]
pub mod fuzzing;
pub mod gguf;
mod grouping;
pub mod header;
pub mod index;
mod names;
mod path;
mod role;
mod shard;

pub use content::{
    Format, is_documentation, is_named_like_weights, is_setting, is_surely_weights, is_weights,
    may_be_weights,
};
pub use grouping::ModelPath;
pub use names::{
    CONSOLIDATED_INDEX, MODEL_SAFETENSORS, PICKLE_NAMES, SAFETENSORS_NAMES, is_checkpoint_folder,
    is_consolidated, is_copy_folder, is_main_weights, is_pickle, is_safetensors, is_training_file,
    is_variant,
};
pub use path::{extension_of, split_folder};
pub use role::{FileRole, PIPELINE_INDEX, is_essential, rival_names};
pub use shard::{ShardSeries, index_name, series_of, shard_name, unsharded_name};
