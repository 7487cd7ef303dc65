//! Stores the model files in `MODEL_DIR`, and tracks which blocks are ready.
//!
//! A load turns each [object](ossc_base::Object) of a model into one file, which it downloads in
//! [blocks](ossc_base::Layout). The map of ready blocks is kept in memory, and is saved on disk in one ready file per
//! model file.
//!
//! A load goes through these steps:
//!
//! 1. `ModelFiles::open` creates a hidden file of full size for each object, or resumes the files of an earlier run.
//! 2. The gate starts to watch the files. It blocks readers until their bytes have arrived.
//! 3. The agent publishes the files, which gives them their visible names.
//! 4. Download workers write each block and then commit it, which marks it as ready for the gate.
//! 5. A file with all its blocks is finalized: its checksum is compared with the object's. It is then complete.
//!
//! `ModelFiles::persist` is called periodically and at the end, and saves to disk what the next run needs. Between
//! these calls, a journal records each committed block, so an agent that is killed loses only the blocks that it was
//! still downloading. The state is in `MODEL_DIR/.ossc`, where `incoming/` holds the hidden files, and `ready/` holds
//! the ready files and journals.
//!
//! Invariants:
//!
//! - A ready bit is set only after the bytes are in the file.
//! - A visible file is complete and synced, or a gate has guarded it ever since it was published.
//! - The agent changes files only inside the model directory. Even there, it deletes only what a load has written
//!   (see `start_plan`).
//! - When a model is updated, its old complete files stay until the new version is complete and on the disk. They are
//!   removed earlier only if the new version needs the space. If the new version is much smaller than the old version,
//!   they stay until the next update.
//!
//! The crate `gate` blocks readers, and the crate `fetch` chooses what to download. The module `agent` decides when to
//! persist, and how to handle a file that cannot be downloaded.

mod compare;
mod control_socket;
mod data_file;
mod dir;
mod error;
#[cfg(any(test, fuzzing))]
#[path = "../../../../tests/fuzz/targets/store.rs"]
pub mod fuzzing;
mod hard_links;
mod inspect;
mod journal;
mod loaded;
mod loaded_files;
mod marker;
mod model_dir;
mod model_files;
pub mod model_link;
pub mod modelscope_index;
mod needed_checksums;
mod object_path;
mod open;
mod parallel;
mod placeholder;
mod previous_version;
mod ready_file;
mod ready_map;
mod reclaim;
mod recover;
mod remove;
mod rename;
mod reuse;
mod rollback;
mod scope;
mod staging;
mod start_options;
mod start_plan;
mod state_dir;
mod syncer;
#[cfg(test)]
mod tests;
mod unpacked;
mod verifier;
mod version_lock;

// `ready_map` imports its atomics from here, so that tests can substitute their own.
use std::sync::atomic;

pub use control_socket::{ConnectOutcome, ControlSocket, unauthorized_uid};
pub use data_file::{
    CopyError, EvictOutcome, ExternalChange, File, FinalizeOutcome, HashTask, Inode, ReceiveError,
    StreamedBlock,
};
pub use dir::{all_files, state_dir};
pub use error::Error;
pub use hard_links::EqualFiles;
pub use inspect::{Completeness, CorruptBlock, InspectedFile, Inspection, InvalidReason, Scrub, inspect};
pub use loaded::{
    Location, RecordedSource, compare_read_only, complete_etags, objects_loaded_from, recorded_objects,
    recorded_source,
};
pub use loaded_files::{LoadedFile, loaded_files};
pub use marker::Marker;
pub use model_dir::check_mount;
pub use model_files::{FileCount, MIN_ANONYMOUS_BYTES, ModelFiles, OpenReport, OtherFile};
pub use needed_checksums::objects_needing_checksum;
pub use object_path::STATE_DIR;
pub use open::{DirConfig, check_unlocked, hide_incomplete, hide_incomplete_with, remove_placeholders};
pub use placeholder::{
    PlaceholderKind, admit_group, enable_placeholders, has_placeholders, leads_to_placeholder,
    placeholder_target,
};
pub use previous_version::{NewFiles, open_loaded, reader_of_update, roll_back_update};
pub use ready_map::ReadyMap;
pub use reclaim::space_for_files;
pub use remove::{remove_loaded, user_files};
pub use rename::edited_name;
pub use staging::{Condition, FileRecord, Staging, file_records};
pub use start_options::{DirectoryRole, Gating, ObjectsFrom, StartOptions};
pub use state_dir::{FINISHED_BITS, INCOMING_DIR, LOCK_TIMEOUT, Owner, UsageLock, is_locked};
pub use syncer::Syncer;
pub use unpacked::{UnpackedFile, UnpackedFiles, layer_index, listed_version, read_unpacked};
pub use verifier::{Hasher, digest_of};
pub use version_lock::VersionLock;
