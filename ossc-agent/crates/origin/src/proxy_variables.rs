//! Proxies in `HTTPS_PROXY`, `HTTP_PROXY` and `ALL_PROXY`, and the exceptions in `NO_PROXY`.
//!
//! The rules are those of Python's urllib, with which the `aws` command and the hubs' clients read them, and networks such as
//! `10.0.0.0/8`, as in curl. Servers on this machine and its metadata service never get a proxy.

use std::net::IpAddr;
use std::sync::Arc;

use super::address;
use super::authority::Authority;
use super::proxy::Proxy;

/// The proxies of the environment.
#[derive(Debug, Clone, Default)]
pub struct ProxyVariables {
    pub(crate) http: Option<Arc<Proxy>>,
    pub(crate) https: Option<Arc<Proxy>>,
    /// In lower case.
    pub(crate) no_proxy: String,
}

impl ProxyVariables {
    /// The server, with the proxy to reach it through.
    pub(crate) fn apply(&self, server: Authority) -> Authority {
        let is_local = server.host == "localhost" || server.host.parse().is_ok_and(address::is_local);
        let is_direct = is_local || self.no_proxy.split([',', ' ']).any(|entry| is_exception(entry, &server));
        let proxy = if server.tls { &self.https } else { &self.http };
        Authority { proxy: proxy.clone().filter(|_| !is_direct), ..server }
    }
}

/// Whether an entry of `NO_PROXY` is this server, a domain above it, or its network.
fn is_exception(entry: &str, server: &Authority) -> bool {
    if let (Some((network, bits)), Ok(host)) = (entry.split_once('/'), server.host.parse::<IpAddr>()) {
        let difference = match (network.parse(), host) {
            (Ok(IpAddr::V4(network)), IpAddr::V4(host)) => {
                (network.to_bits() ^ host.to_bits()).leading_zeros()
            }
            (Ok(IpAddr::V6(network)), IpAddr::V6(host)) => {
                (network.to_bits() ^ host.to_bits()).leading_zeros()
            }
            _ => return false,
        };
        return bits.parse().is_ok_and(|bits: u32| difference >= bits);
    }
    let domain = entry.trim_start_matches(['*', '.']);
    let is_below =
        |name: &String| name.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
    entry == "*" || !domain.is_empty() && [server.host.clone(), server.host_and_port()].iter().any(is_below)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Settings;

    #[test]
    fn variables_choose_the_proxy_of_a_server() {
        let both = [("HTTPS_PROXY", "http://tls:1"), ("HTTP_PROXY", "plain:2")];
        let except = ("no_proxy", "Example.com, .inner:9000,10.0.0.0/8");
        for (more, server, proxy, warnings) in [
            (None, "https://s3.amazonaws.com", Some("tls"), 0),
            (None, "http://minio", Some("plain"), 0),
            (None, "http://127.0.0.1:9000", None, 0),
            (None, "http://169.254.169.254", None, 0),
            (Some(("https_proxy", "lower:3")), "https://a", Some("lower"), 0),
            (Some(("https_proxy", "")), "https://a", None, 0),
            (Some(("https_proxy", "socks5://user:HUSH@a:1")), "https://a", None, 1),
            (Some(("NO_PROXY", "*")), "https://a", None, 0),
            (Some(except), "https://a.example.com", None, 0),
            (Some(except), "https://anexample.com", Some("tls"), 0),
            (Some(except), "http://a.inner:9000", None, 0),
            (Some(except), "http://a.inner", Some("plain"), 0),
            (Some(except), "http://10.1.2.3", None, 0),
            (Some(except), "http://11.1.2.3", Some("plain"), 0),
        ] {
            let env: Vec<_> = both.into_iter().chain(more).collect();
            let mut settings = Settings::new(&env);
            let found = settings.proxy_variables().apply(Authority::parse(server).unwrap());
            assert_eq!(found.proxy.as_ref().map(|proxy| proxy.host.as_str()), proxy, "{more:?} {server}");
            assert_eq!(settings.warnings.len(), warnings);
            assert!(!settings.warnings.concat().contains("HUSH"));
        }
    }
}
