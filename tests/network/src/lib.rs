//! Emulated networks between a client and a server, for the end-to-end tests and the bench.
//!
//! [`links`] gives the client several NICs of limited speed. [`path`] is one path with delay, a queue and loss, over
//! which the kernel's TCP behaves as it does on the internet. Both need root and the `ip` command.

pub mod links;
mod namespaces;
pub mod path;
mod sys;

pub use namespaces::SERVER;
