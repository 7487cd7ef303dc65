//! Carries the preloaded library, in which programs wait for incomplete files.
//!
//! `library` has its sources. `run` installs it and answers its requests, and `modeldir` creates the placeholders that it follows.

pub mod protocol;

/// The compiled library.
pub const LIBRARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/libossc_wait.so"));
