//! Server, addressing style and region of a bucket or repository.
//!
//! Each kind of source converts the user's endpoint setting into an [`Endpoint`] before anything is sent. If a response
//! shows that the address or the region is wrong, the client can correct each of them once. This module does no I/O.

use std::sync::{Arc, OnceLock};

use super::provider::Provider;
use ossc_http::address::is_host_name;
use ossc_http::authority::Authority;
use ossc_http::proxy::Proxy;
use ossc_http::uri;

/// Where a URL contains the bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AddressingStyle {
    /// `bucket.endpoint/key`: the bucket is part of the host name.
    VirtualHost,
    /// `endpoint/bucket/key`: the bucket is part of the path.
    Path,
    /// `cname/key`: the host name is an alias for the bucket, so the URL does not contain the bucket.
    Cname,
}

/// Server of a bucket, and where requests contain the bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Address {
    authority: Authority,
    style: AddressingStyle,
}

/// Address and region of a bucket.
#[derive(Debug, Clone)]
pub(crate) struct Endpoint {
    pub(crate) provider: &'static Provider,
    /// Bucket or repository, as in URLs.
    pub(crate) bucket: String,
    /// The server as it was given, without the bucket in its host name.
    pub(crate) server: Authority,
    /// The encoded path of the service on its server, without a trailing `/`.
    pub(crate) base: String,
    /// Whether to fall back to path style if the host name that contains the bucket does not exist.
    pub(crate) may_use_path_style: bool,
    /// Returns the host name for another region, if the name contains the region.
    pub(crate) host_in_region: fn(host: &str, region: &str) -> Option<String>,
    /// The address that follows from the settings.
    address: Address,
    /// The corrected address, which replaces `address` once the client has found that `address` is wrong.
    found_address: OnceLock<Address>,
    /// The region from the settings or from the endpoint. If neither specifies a region, the client stores the region
    /// here when it discovers it.
    region: OnceLock<String>,
    /// The region that the store reported when it refused the value in `region`.
    corrected_region: OnceLock<String>,
}

impl Endpoint {
    /// Creates the endpoint of a bucket on this server.
    pub(crate) fn new(
        provider: &'static Provider,
        server: Authority,
        bucket: &str,
        style: AddressingStyle,
        region: Option<String>,
    ) -> Self {
        Self {
            provider,
            bucket: bucket.to_owned(),
            address: Address::new(server.clone(), bucket, style),
            server,
            base: String::new(),
            may_use_path_style: false,
            host_in_region: |_, _| None,
            found_address: OnceLock::new(),
            region: region.map_or_else(OnceLock::new, OnceLock::from),
            corrected_region: OnceLock::new(),
        }
    }

    /// The same bucket through a proxy.
    pub(crate) fn with_proxy(mut self, proxy: Option<Arc<Proxy>>) -> Self {
        // With a proxy, the client cannot tell whether the host name exists, because the proxy resolves it.
        if proxy.is_some() {
            self.may_use_path_style = false;
        }
        self.server.proxy = proxy.clone();
        self.address.authority.proxy = proxy;
        self
    }

    /// Returns the server for path style, if the client may still fall back to path style.
    pub(crate) fn path_style_candidate(&self) -> Option<&Authority> {
        if self.may_use_path_style && self.found_address.get().is_none() { Some(&self.server) } else { None }
    }

    /// Switches to path style, because the host name with the bucket does not exist.
    pub(crate) fn switch_to_path_style(&self) {
        if let Some(server) = self.path_style_candidate() {
            self.found_address
                .get_or_init(|| Address { authority: server.clone(), style: AddressingStyle::Path });
        }
    }

    /// Whether requests name the bucket in their path.
    pub(crate) fn uses_path_style(&self) -> bool {
        self.address().style == AddressingStyle::Path
    }

    fn address(&self) -> &Address {
        self.found_address.get().unwrap_or(&self.address)
    }

    /// The server of the bucket.
    pub(crate) fn authority(&self) -> &Authority {
        &self.address().authority
    }

    /// Region for signature V4, if known.
    pub(crate) fn region(&self) -> Option<&str> {
        self.corrected_region.get().or_else(|| self.region.get()).map(String::as_str)
    }

    /// Uses this region for all later signatures. Returns false if the name is invalid, or if the region was already
    /// corrected to a different value.
    pub(crate) fn set_region(&self, region: &str) -> bool {
        // Validate the name, because the region becomes part of a request header.
        if !is_host_name(region) {
            return false;
        }

        // The first region goes into `region`, and a later, different region goes into `corrected_region`. `set` fails
        // if the cell already has a value.
        let had_region = self.region.set(region.to_owned()).is_err();
        if had_region && self.region() != Some(region) {
            self.corrected_region.get_or_init(|| region.to_owned());
        }

        // If the host name contains the region, as at AWS, also switch to the host of the new region.
        let style = self.address.style;
        if style != AddressingStyle::Cname
            && let Some(host) = (self.host_in_region)(&self.server.host, region)
        {
            let server = Authority { host, ..self.server.clone() };
            self.found_address.get_or_init(|| Address::new(server, &self.bucket, style));
        }
        self.region() == Some(region)
    }

    /// The path in the request target for a key; the empty key means the bucket itself.
    pub(crate) fn path(&self, key: &str) -> String {
        let base = &self.base;
        let key = uri::path(key);
        match self.address().style {
            AddressingStyle::Path => format!("{base}/{}/{key}", self.bucket),
            AddressingStyle::VirtualHost | AddressingStyle::Cname => format!("{base}/{key}"),
        }
    }
}

impl Address {
    /// Creates the address of a bucket on this server.
    fn new(mut authority: Authority, bucket: &str, style: AddressingStyle) -> Self {
        if style == AddressingStyle::VirtualHost {
            authority.host = format!("{bucket}.{}", authority.host);
        }
        Self { authority, style }
    }
}
