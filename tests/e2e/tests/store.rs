//! Tests of what a store sends: listings, checksums, changed objects and faults.

mod archives;
mod azure;
mod checksums;
pub(crate) mod faults;
mod google;
pub(crate) mod layers;
mod listing;
pub(crate) mod on_change;
mod ranges;
mod refusals;
mod registry;
mod s3;
mod signatures;
mod token_service;
