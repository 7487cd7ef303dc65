//! A destination that is ready for the layout of a listing.

#![deny(clippy::wildcard_enum_match_arm)]

use crate::destination::Destination;
use crate::error::Result;
use crate::listing::Listing;
use ossc_modeldir::Condition;

/// A destination whose model directory has the files of earlier loads that a listing needs.
#[derive(Debug)]
pub struct Prepared<'a> {
    pub(super) destination: &'a Destination,
    /// Whether anything was written.
    pub(super) is_changed: bool,
}

impl<'a> Prepared<'a> {
    /// Files that have left the model directory join the load again if their condition is `wanted`.
    pub fn new(
        destination: &'a Destination,
        listing: &mut Listing,
        wanted: impl Fn(Condition) -> bool,
    ) -> Result<Self> {
        let Listing { objects, excluded, is_recorded, hub, .. } = listing;
        let is_changed = match (destination, hub) {
            (Destination::HubCache { .. }, Some(hub)) => {
                hub.prepare(objects, excluded, !*is_recorded, wanted)?
            }
            (Destination::CompleteCache { cache, .. }, _) if !objects.is_empty() => {
                ossc_hub_cache::check_loadable(cache).map(|()| false)?
            }
            (
                Destination::Directory(_) | Destination::HubCache { .. } | Destination::CompleteCache { .. },
                _,
            ) => false,
        };
        Ok(Self { destination, is_changed })
    }
}
