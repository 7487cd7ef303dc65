//! The user's cache of URLs, with one model directory for each version of a URL.
//!
//! `version` finds out which version a program gets, and `placement` gives that version a directory. `dirs` manages
//! the directories of one URL, and `cleaner` removes the earlier ones. `download` and `entries` let the commands
//! `download`, `verify` and `cache` use the same cache, and `forecast` lets `doctor` look into it.

pub(crate) mod cleaner;
mod dirs;
pub(crate) mod download;
pub(crate) mod entries;
pub(crate) mod forecast;
pub(super) mod placement;
pub(super) mod version;

pub(super) use self::dirs::BLOCK_BYTES;
