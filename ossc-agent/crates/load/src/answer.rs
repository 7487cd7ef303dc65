//! Keeps the listing of a model's files, so that one command requests it only once.
//!
//! `ossc-agent run` lists the source in order to choose how the user's program starts. The download follows in the same
//! process or in a helper process. It reuses the saved answer, and does not list the source again.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::error::Error;
use ossc_base::Object;
use ossc_origin::SavedClient;

/// What a source has answered.
#[derive(Debug)]
pub enum SourceAnswer {
    /// The source has listed the model.
    Listed(SavedListing),
    /// The source has refused, or has not responded. The error is kept, because a second request would double the time
    /// until the user sees the error.
    Failed(Error),
}

/// A listing that another process can use. It does not depend on which files the destination already contains.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SavedListing {
    /// The objects that the program reads.
    pub(crate) objects: Vec<Object>,
    /// The objects that the source lists, but that the program does not need.
    pub(crate) excluded: Vec<Object>,
    /// The state of the client that made the listing, from which another client can continue.
    pub(crate) client: SavedClient,
    /// How long the listing took. A long time indicates that the source is far away.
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
