//! Tests of what a store sends: listings, checksums, changed objects and faults.

mod checksums;
pub(crate) mod faults;
pub(crate) mod listing;
pub(crate) mod on_change;
mod ranges;
mod refusals;
mod s3;
mod signatures;
