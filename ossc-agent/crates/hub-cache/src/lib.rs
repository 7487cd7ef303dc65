//! Places a model in the cache of its hub's clients, where inference engines look.
//!
//! A hub is Hugging Face or ModelScope, and a client is a library such as huggingface_hub. The model directory is the
//! subfolder `ossc` of the model's folder in the cache. It holds the files that are being loaded.
//!
//! A program must not read a file before it is complete. Some programs wait at the client's own download locks, which
//! the load holds (see the module `blob_locks`). For all other programs, the cache's entry for an incomplete file is
//! a symbolic link into the model directory. When the file is complete, it replaces that link (see the module
//! `placement`).
//!
//! After a load, the cache therefore looks as if a client had filled it. The model directory then holds only the
//! ready files, which record the downloaded blocks of each file. The exception is a model in memory, whose files stay
//! in the model directory behind their links. The module `leftovers` makes the remains of an incomplete load visible
//! to the hub's tools.
//!
//! The crate `load` uses this crate in two places: in its type `Destination`, and through the [`HubFiles`] that it
//! creates for a listing.

mod blob_locks;
mod choice;
mod contents;
mod error;
mod files;
mod folder;
mod index;
mod leftovers;
mod links;
mod model_dir;
mod partial_files;
mod paths;
mod placement;
mod reference;
mod stale_files;

pub use self::blob_locks::BlobLocks;
pub use self::contents::{Contents, copy_cached_files, link_from_other_repository};
pub use self::error::Error;
pub use self::files::HubFiles;
pub use self::folder::may_write;
pub use self::leftovers::remove_moved_blobs;
pub use self::links::unlink_staged;
pub use self::model_dir::{cache_for_model_dir, check_loadable, id_of, open_model_dir};
pub use self::partial_files::{
    discard_hidden_files, free_missing_blocks, partial_length, resume_partial_files, write_partial_files,
};
pub use self::paths::{cached_commit, path, snapshot_dir};
pub use self::placement::{place_file, release_abandoned_cache, release_cache, take_back, unstage};
pub use self::reference::{restore_reference, return_to_commit};
pub use self::stale_files::replaceable_files;

#[cfg(test)]
mod tests;
