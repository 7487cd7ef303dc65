//! Finds out once how to address a model's source, and remembers the result.
//!
//! Before the first request, ossc may have to discover the bucket's region. It must also know the
//! [addressing style](crate::AddressingStyle). This discovery is called *locating* the source.
//!
//! The result can be saved and restored, so that another process need not repeat the discovery.

use std::sync::Arc;

use tokio::sync::OnceCell;

use super::config::SourceConfig;
use super::error::{Error, Result};
use super::list::patterns::ObjectFilter;
use super::saved::SavedSource;
use super::session::Session;
use super::source::Source;
use ossc_base::Object;
use ossc_http::request_observer::RequestObserver;

/// One source of a model. All connections to the source share this value.
#[derive(Debug)]
pub(crate) struct LocatedSource {
    pub(crate) source: Source,
    /// The common prefix of the source's objects, or the key of its only object.
    pub(crate) prefix: String,
    /// Selects the objects to list.
    pub(crate) filter: ObjectFilter,
    /// This cell is filled once the discovery has succeeded. Concurrent callers wait for the cell, so that only one
    /// discovery runs at a time.
    is_located: OnceCell<()>,
}

/// All sources of a model. A `SourceId` is an index into this list.
pub(crate) type Sources = Arc<[Arc<LocatedSource>]>;

impl LocatedSource {
    pub(crate) fn new(config: &SourceConfig, observer: Arc<RequestObserver>) -> Result<Self> {
        // Each kind of source, such as S3 or a directory, has its own function `open`.
        let source = (config.kind.open)(config, observer)?;
        Ok(Self {
            source,
            prefix: config.prefix.clone(),
            filter: ObjectFilter::new(&config.include, &config.exclude)?.with_series(config.series.as_ref()),
            is_located: OnceCell::new(),
        })
    }

    /// Returns the session with the source's server, or `None` if the source is a directory.
    pub(crate) fn session(&self) -> Option<&Session> {
        Some(self.source.http()?.session())
    }

    /// Returns what is known about the source so far, such as its region and the version that was listed.
    pub(crate) fn save(&self) -> SavedSource {
        let source = match &self.source {
            Source::Http(source) => source,
            Source::Directory(directory) => {
                return SavedSource { version: directory.save_version(), ..SavedSource::default() };
            }
        };

        let Session { endpoint, credentials, dialer, .. } = source.session();
        SavedSource {
            is_located: self.is_located.initialized(),
            region: endpoint.region().map(str::to_owned),
            uses_path_style: endpoint.uses_path_style(),
            // While the credentials are suspended, requests are sent without them.
            is_anonymous: credentials.is_suspended(),
            version: source.save_version(),
            connections: dialer.idle_connections(),
        }
    }

    /// Adopts the result of an earlier `save` for the same source, so that nothing is discovered twice.
    pub(crate) fn restore(&self, saved: SavedSource) {
        let source = match &self.source {
            Source::Http(source) => source,
            Source::Directory(directory) => return directory.restore_version(saved.version),
        };

        let Session { endpoint, credentials, dialer, .. } = source.session();
        if saved.uses_path_style {
            endpoint.switch_to_path_style();
        }
        if let Some(region) = &saved.region
            && endpoint.region() != Some(region)
        {
            endpoint.set_region(region);
        }
        if saved.is_located {
            // The error does not matter, because it only means that the source is located already.
            self.is_located.set(()).ok();
        }

        credentials.set_suspended(saved.is_anonymous);
        source.restore_version(saved.version);
        dialer.adopt(&saved.connections);
    }

    /// Discovers the source's region and addressing style, unless an earlier call has done so. After a failure, the
    /// next call tries again.
    pub(crate) async fn locate_once(&self) {
        let Some(source) = self.source.http() else { return };
        let locate = || async { if source.locate().await { Ok(()) } else { Err(()) } };

        // The error is ignored. A failure only leaves the cell empty, and the caller's next request reports its own
        // error.
        self.is_located.get_or_try_init(locate).await.ok();
    }
}

/// Returns the source that listed an object.
pub(crate) fn source_of<'a>(sources: &'a Sources, object: &Object) -> Result<&'a Arc<LocatedSource>> {
    let absent = || Error::NoObject { target: object.key.clone(), key: String::new() };
    sources.get(usize::from(object.source.0)).ok_or_else(absent)
}
