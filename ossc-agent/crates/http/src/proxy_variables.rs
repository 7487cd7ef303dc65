//! Chooses a server's proxy from `HTTPS_PROXY`, `HTTP_PROXY`, `ALL_PROXY` and `NO_PROXY`.
//!
//! The rules are those of Python's urllib, because the `aws` command and the clients of the model hubs use that
//! library. As in curl, `NO_PROXY` may also list networks such as `10.0.0.0/8`. Requests to this machine and to the
//! cloud's metadata service never use a proxy.
//!
//! A variable whose proxy cannot be used, such as a SOCKS proxy, is an error for each server to which it applies. No
//! request goes past such a proxy.

use std::net::IpAddr;
use std::sync::Arc;

use super::address;
use super::authority::Authority;
use super::proxy::Proxy;

/// A variable names a proxy that ossc cannot use. The message omits the value, which may contain a password.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the proxy in {variable} cannot be used: {reason}")]
pub struct UnusableProxy {
    /// The name of the variable.
    pub variable: String,
    /// What is wrong with its value.
    pub reason: &'static str,
}

/// The proxies that the environment variables specify.
#[derive(Debug, Clone, Default)]
pub struct ProxyVariables {
    /// For servers without TLS.
    pub http: Option<Result<Arc<Proxy>, UnusableProxy>>,
    /// For servers with TLS.
    pub https: Option<Result<Arc<Proxy>, UnusableProxy>>,
    /// The value of `NO_PROXY`, in lower case.
    pub no_proxy: String,
}

impl ProxyVariables {
    /// Returns `server` with its `proxy` field set according to the environment variables.
    pub fn apply(&self, server: Authority) -> Result<Authority, UnusableProxy> {
        let is_local = server.host == "localhost" || server.host.parse().is_ok_and(address::is_local);
        let is_direct = is_local || self.no_proxy.split([',', ' ']).any(|entry| is_exception(entry, &server));

        let proxy = if is_direct {
            None
        } else if server.tls {
            self.https.clone()
        } else {
            self.http.clone()
        };
        Ok(Authority { proxy: proxy.transpose()?, ..server })
    }
}

/// Whether an entry of `NO_PROXY` exempts this server from the proxy.
///
/// The entry may name the server, one of its parent domains, or its network.
fn is_exception(entry: &str, server: &Authority) -> bool {
    if let Some((network, prefix_length)) = entry.split_once('/')
        && let Ok(host) = server.host.parse::<IpAddr>()
    {
        return is_in_network(host, network, prefix_length);
    }
    if entry == "*" {
        return true;
    }

    // `example.com`, `.example.com` and `*.example.com` all match that domain and its subdomains. An entry may
    // include a port, so the server is compared both with and without its port.
    let domain = entry.trim_start_matches(['*', '.']);
    let is_in_domain =
        |name: &String| name.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
    if domain.is_empty() {
        return false;
    }
    [server.host.clone(), server.host_and_port()].iter().any(is_in_domain)
}

/// Whether `host` is in `network/prefix_length`. False if either text is invalid.
fn is_in_network(host: IpAddr, network: &str, prefix_length: &str) -> bool {
    // The leading zeros of the XOR are the leading bits in which the two addresses agree.
    let common_bits = match (network.parse(), host) {
        (Ok(IpAddr::V4(network)), IpAddr::V4(host)) => (network.to_bits() ^ host.to_bits()).leading_zeros(),
        (Ok(IpAddr::V6(network)), IpAddr::V6(host)) => (network.to_bits() ^ host.to_bits()).leading_zeros(),
        _ => return false,
    };
    prefix_length.parse().is_ok_and(|length: u32| common_bits >= length)
}
