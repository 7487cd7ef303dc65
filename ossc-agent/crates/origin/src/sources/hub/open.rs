//! Creates a [`Repository`], the client for one model in a hub or a container registry.
//!
//! This constructor needs the module `config`. It cannot be in the module `repository`, because that would create an
//! import cycle: `config` uses `xet`, and `xet` uses `repository`.

use std::sync::Arc;

use super::repository::{HubHeaders, Repository};
use crate::config::SourceConfig;
use crate::error::{Error, Result};
use ossc_http::address::is_host_name;
use ossc_http::request_observer::RequestObserver;
use ossc_http::uri;

impl Repository {
    /// Validates the repository's name and region, and creates the HTTP session. Sends no request.
    pub(crate) fn open(
        config: &SourceConfig,
        headers: HubHeaders,
        observer: Arc<RequestObserver>,
    ) -> Result<Self> {
        let SourceConfig { bucket: name, region, .. } = config;
        // A hub's model is called `ORG/NAME`, or just `NAME`. A container registry has other rules, so its names are
        // not checked here.
        let is_part = |part: &str| is_host_name(part) && part.len() <= 96;
        let is_valid_hub_name = name.split('/').count() <= 2 && name.split('/').all(is_part);
        if config.is_hub() && !is_valid_hub_name {
            return Err(Error::setting("model", name, "expected ORG/NAME, as on the web page of the model"));
        }
        if let Some(region) = region.as_deref().filter(|region| !is_host_name(region)) {
            return Err(Error::setting("region", region, "write the id of the region, such as cn-hangzhou"));
        }

        // The revision is a branch, tag or commit. It defaults to the hub's main branch, and is percent-encoded for use
        // in URLs.
        let revision = config.revision.as_deref().or(config.kind.hub.map(|hub| hub.default_revision));
        let revision = uri::component(revision.unwrap_or_default());
        Ok(Self {
            session: config.session(config.plain_endpoint()?, headers, observer)?,
            name: name.clone(),
            revision,
            headers,
            is_hub: config.is_hub(),
        })
    }
}
