//! A source whose region and addressing style are discovered once, before its first request.

use std::sync::Arc;

use tokio::sync::OnceCell;

use super::config::Config;
use super::error::{Error, Result};
use super::list::patterns::ObjectFilter;
use super::session::Session;
use super::source::Source;
use ossc_base::Object;
use ossc_http::request_observer::RequestObserver;

/// One source of a model. All clones and connections of a client share it.
#[derive(Debug)]
pub(crate) struct LocatedSource {
    pub(crate) source: Source,
    /// The prefix of its objects.
    pub(crate) prefix: String,
    /// Selects the objects to list.
    pub(crate) filter: ObjectFilter,
    is_located: OnceCell<()>,
}

/// All sources of a model, by `SourceId`.
pub(crate) type Sources = Arc<[Arc<LocatedSource>]>;

impl LocatedSource {
    pub(crate) fn new(config: &Config, observer: Arc<RequestObserver>) -> Result<Self> {
        let source = (config.kind.open)(config, observer)?;
        Ok(Self {
            source,
            prefix: config.prefix.clone(),
            filter: ObjectFilter::new(&config.include, &config.exclude)?,
            is_located: OnceCell::new(),
        })
    }

    /// The session with its server, if it has one.
    pub(crate) fn session(&self) -> Option<&Session> {
        Some(self.source.http()?.session())
    }

    /// Locates the source, unless an earlier call did. After a failure, the next call retries.
    pub(crate) async fn locate_once(&self) {
        let Some(source) = self.source.http() else { return };
        let locate = || async { if source.locate().await { Ok(()) } else { Err(()) } };

        // A failure only leaves the cell empty. The request that follows reports its own error.
        self.is_located.get_or_try_init(locate).await.ok();
    }
}

/// Returns the source that listed an object.
pub(crate) fn source_of<'a>(sources: &'a Sources, object: &Object) -> Result<&'a Arc<LocatedSource>> {
    sources.get(usize::from(object.source.0)).ok_or_else(|| Error::NoObject { target: object.key.clone() })
}
