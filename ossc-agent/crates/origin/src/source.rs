//! Gives HTTP servers and local directories one interface for listing a model's files.
//!
//! This module handles only the metadata of a source's [objects](ossc_base::Object). The module `connection` reads
//! their bytes.

use std::sync::Arc;

use super::directory::Directory;
use super::error::Result;
use super::http_source::{Ask, HttpSource};
use super::list::choose::Selection;
use super::list::patterns::ObjectFilter;
use ossc_base::Object;

/// The place that a model is downloaded from.
#[derive(Debug)]
pub(crate) enum Source {
    Http(Box<dyn HttpSource>),
    Directory(Arc<Directory>),
}

impl Source {
    /// Returns the HTTP source, or `None` for a directory.
    pub(crate) fn http(&self) -> Option<&dyn HttpSource> {
        match self {
            Self::Http(source) => Some(&**source),
            Self::Directory(_) => None,
        }
    }

    /// The URL of an object or a prefix, for messages.
    pub(crate) fn url(&self, key: &str) -> String {
        match self {
            Self::Http(source) => source.session().object_url(key),
            Self::Directory(directory) => directory.url(key),
        }
    }

    /// Lists the objects of the model in key order, and also returns the objects that `filter` excludes.
    pub(crate) async fn list(&self, filter: &ObjectFilter) -> Result<Selection> {
        match self {
            Self::Http(source) => source.list(filter).await,
            Self::Directory(directory) => directory.list(filter).await,
        }
    }

    /// Fetches the current metadata of a listed object, including its checksum.
    pub(crate) async fn head(&self, object: &Object) -> Result<Object> {
        match self {
            // The checksum of a multipart upload depends on the sizes of the parts. `Ask::All` queries the size of
            // every part, instead of inferring the sizes from the first and the last part.
            Self::Http(source) => source.head(object, Ask::All).await,
            Self::Directory(directory) => directory.head(object).await,
        }
    }
}
