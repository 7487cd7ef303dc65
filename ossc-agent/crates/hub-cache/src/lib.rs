//! Places a model in the cache of its hub's clients, where inference engines look.
//!
//! The model directory is the subfolder `ossc` of the model's folder in the cache. It holds the files that are being
//! loaded.
//!
//! A program must not read a file before it is complete. ossc has two ways to make the program wait:
//! - ossc holds the lock files that the client takes before a download (see the module `blob_locks`).
//! - The cache's entry for the incomplete file is a symbolic link into the model directory, where ossc blocks the
//!   program. The complete file later replaces that link (see the module `placement`).
//!
//! After a load, the cache looks as if a client had filled it. The model directory then holds only the ready files. The
//! exception is a model in memory: its files stay in the model directory, and the cache keeps the links to them.
//!
//! If a load stops early, the module `leftovers` puts its incomplete files where the hub's tools can find and remove
//! them.
//!
//! The crate `load` uses this crate in two places: in its type `Destination`, and through the [`HubFiles`] that it
//! creates for a listing.

mod blob_locks;
mod broken_links;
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
mod tree;

pub use self::blob_locks::BlobLocks;
pub use self::contents::{Contents, copy_cached_files, link_from_other_repository};
pub use self::error::Error;
pub use self::files::{CachedFile, HubFiles};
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
