//! What the launcher tells the loader about a catalog.

use std::ffi::OsString;

use serde::{Deserialize, Serialize};

use ossc_config::ModelSettings;

/// A catalog to serve.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CatalogJob {
    pub(super) settings: Box<ModelSettings>,
    /// The absolute path of the view, if the user has named one.
    pub(super) folder: Option<OsString>,
    /// Whether the program reads and maps files through the C library, as lazy descriptors require.
    pub(super) allows_lazy_open: bool,
}
