//! The answer of a source to one listing, which all plans of a start share.
//!
//! The launcher of `run` lists the source to choose how the program starts. The load that follows, in the same process
//! or in a helper, applies its own rules to that answer and does not ask again.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::error::Error;
use ossc_base::Object;
use ossc_origin::SavedClient;

/// What a source has answered.
#[derive(Debug)]
pub enum SourceAnswer {
    /// It has listed the model.
    Listed(SavedListing),
    /// It has refused, or has not responded. A second request would double the time until the error.
    Failed(Error),
}

/// A listing that another process can use. It does not depend on the files that a destination has.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SavedListing {
    /// The objects that the program reads.
    pub(crate) objects: Vec<Object>,
    pub(crate) excluded: Vec<Object>,
    pub(crate) client: SavedClient,
    /// A long time indicates a distant store.
    pub(crate) took: Duration,
}

impl SourceAnswer {
    /// The listing, unless the source has failed.
    #[must_use]
    pub fn listing(&self) -> Option<&SavedListing> {
        match self {
            Self::Listed(listing) => Some(listing),
            Self::Failed(_) => None,
        }
    }
}
