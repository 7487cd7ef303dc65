//! Embeds the preloaded library, in which programs wait for incomplete files.
//!
//! The library's sources are in `library`. `run` installs the library and answers its requests. `modeldir` creates the
//! placeholders that the library follows.

pub mod protocol;

// `protocol` is also part of the library, which includes this module by its path.
use ossc_base::env_vars;

/// The compiled library.
pub const LIBRARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/libossc_wait.so"));
