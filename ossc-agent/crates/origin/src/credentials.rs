//! Credentials, the sources of them that several clouds have, and their cache.
//!
//! Each kind of source chooses one by its settings, and `cache` keeps its keys fresh for all connections. An error names the
//! source and what to check. Secrets are wiped on drop and never printed.

pub(crate) mod cache;
pub(crate) mod document;
pub(crate) mod file;
#[cfg(any(test, fuzzing))]
#[path = "../../../../tests/fuzz/targets/credentials.rs"]
pub(crate) mod fuzzing;
pub(crate) mod instance_role;
pub(crate) mod keys;
pub(crate) mod oidc;
pub(crate) mod source;

#[cfg(test)]
mod tests;
