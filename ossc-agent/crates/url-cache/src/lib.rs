//! A user's cache of URLs, with one model directory for each version of a URL.
//!
//! A start takes two steps. [`plan`] finds out which version the program gets, and [`place`] gives that version a
//! directory, with links to the equal files of other models, and with room for the rest. The crate `load` then fills it.
//!
//! | module | job |
//! |---|---|
//! | `version`, `placement` | these two steps |
//! | `copies` | opens single files of complete versions, for a library of models |
//! | `retention` | which versions of a URL stay |
//! | `room` | which models go if a new one does not fit |
//! | `entries`, `prune` | what the command `cache` shows and removes |
//! | `source` | asks a store whether it still has a model |
//! | `folder`, `dir`, `label` | the files of a URL and of a version, and their locks |
//! | [`space`], `usage` | the arithmetic of budgets, and of hard links |
//!
//! There are three locks. Whoever makes room holds that of the root, and may then take that of one URL. A program holds
//! a shared lock on its version for as long as it runs, which nobody waits for. No request is sent under the first two.

mod copies;
mod dir;
pub mod entries;
mod error;
mod folder;
mod label;
mod placement;
pub mod prune;
pub mod retention;
mod room;
mod source;
pub mod space;
mod usage;
mod version;

pub use self::copies::CompleteCopy;
pub use self::error::Error;
pub use self::folder::{newest_dir, pin, sync};
pub use self::placement::{Contents, Placed, Prospect, place, prospect};
pub use self::version::{IfIncomplete, Version, plan};
