//! Opens a [`Repository`] from the settings of its source.
//!
//! This code is separate from `repository` to avoid a circle of imports: `xet` uses `repository`, and `config` depends
//! on `xet`.

use std::sync::Arc;

use super::repository::{HubHeaders, Repository};
use crate::config::Config;
use crate::error::{Error, Result};
use ossc_http::address::is_host_name;
use ossc_http::request_observer::RequestObserver;
use ossc_http::uri;

impl Repository {
    /// Checks the name and the region, and creates the session. Sends nothing.
    pub(crate) fn open(config: &Config, headers: HubHeaders, observer: Arc<RequestObserver>) -> Result<Self> {
        let Config { bucket: name, region, .. } = config;
        let is_part = |part: &str| is_host_name(part) && part.len() <= 96;
        let is_valid_hub_name = name.split('/').count() <= 2 && name.split('/').all(is_part);
        if config.is_hub() && !is_valid_hub_name {
            return Err(Error::setting("model", name, "expected ORG/NAME, as on the web page of the model"));
        }
        if let Some(region) = region.as_deref().filter(|region| !is_host_name(region)) {
            return Err(Error::setting("region", region, "write the id of the region, such as cn-hangzhou"));
        }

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
