//! A source of objects: a server that speaks HTTP, or a directory.

use std::sync::Arc;

use super::directory::Directory;
use super::error::Result;
use super::http_source::{Ask, HttpSource};
use super::list::choose::Selection;
use super::list::patterns::ObjectFilter;
use ossc_base::Object;

/// Lists objects and reports their versions. `connection` reads their bytes.
#[derive(Debug)]
pub(crate) enum Source {
    Http(Box<dyn HttpSource>),
    Directory(Arc<Directory>),
}

impl Source {
    /// The source, if it is a server.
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

    /// The objects of the model, in key order.
    pub(crate) async fn list(&self, filter: &ObjectFilter) -> Result<Selection> {
        match self {
            Self::Http(source) => source.list(filter).await,
            Self::Directory(directory) => directory.list(filter).await,
        }
    }

    /// Current metadata of a listed object, with its exact digest.
    pub(crate) async fn head(&self, object: &Object) -> Result<Object> {
        match self {
            Self::Http(source) => source.head(object, Ask::All).await,
            Self::Directory(directory) => directory.head(object).await,
        }
    }
}
