//! Flow control that the crates `fetch`, `peer` and `warm` share.
//!
//! This crate does no I/O and reads no clock. Callers pass in the current time.

mod adaptive_concurrency;
mod circuit_breaker;
mod connection_controller;
mod token_bucket;

pub use adaptive_concurrency::ConcurrencyLimit;
pub use circuit_breaker::CircuitBreaker;
pub use connection_controller::{ConnectionController, LinkShare};
pub use token_bucket::{TokenBucket, transfer_time};
