//! Parses the address of an HTTP server, such as `https://example.com:8443`, without any I/O.
//!
//! Users give such addresses for object stores, proxies and credential services.

use std::net::{IpAddr, Ipv4Addr};

/// Default port of http.
const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;
/// The IPv4 address of Alibaba Cloud's metadata service.
///
/// Other clouds use a link-local address for that service. This address and `METADATA_V6` lie outside the link-local
/// ranges, so [`is_local`] must test for them separately.
const METADATA_V4: Ipv4Addr = Ipv4Addr::new(100, 100, 100, 200);
/// The first two segments of the IPv6 network of AWS's metadata service.
const METADATA_V6: [u16; 2] = [0xfd00, 0x0ec2];
const NO_ADDRESS: &str = "expected [http://|https://]host[:port] without a path";

/// Parses `[scheme://]host[:port][/]` into `(uses_tls, host, port)`.
///
/// The host is returned in lower case. An address without a scheme uses TLS.
pub fn parse(text: &str) -> Result<(bool, String, u16), &'static str> {
    let trimmed = text.trim();
    let (tls, rest) = match trimmed.split_once("://") {
        None => (true, trimmed),
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("https") => (true, rest),
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => (false, rest),
        Some(_) => return Err("the scheme must be http or https"),
    };

    let rest = rest.trim_suffix('/');
    if rest.contains('/') {
        return Err(NO_ADDRESS);
    }

    let (host, port) = split_port(rest)?;
    // A fully qualified name may end with a dot.
    let host = host.trim_suffix('.');
    let valid = host.parse::<IpAddr>().is_ok() || is_host_name(host);
    if !valid {
        return Err(NO_ADDRESS);
    }

    let port = port.unwrap_or(default_port(tls));
    Ok((tls, host.to_ascii_lowercase(), port))
}

/// Returns the port to use if an address does not specify a port.
pub(crate) fn default_port(tls: bool) -> u16 {
    if tls { HTTPS_PORT } else { HTTP_PORT }
}

/// Whether the address leads to a program on this machine, or to the cloud's metadata service for this machine.
pub(crate) fn is_local(ip: IpAddr) -> bool {
    // `to_canonical` turns `::ffff:127.0.0.1` into `127.0.0.1`, so that the IPv4 rules apply to it.
    match ip.to_canonical() {
        IpAddr::V4(ip) => ip.is_loopback() || ip.is_link_local() || ip.is_unspecified() || ip == METADATA_V4,
        IpAddr::V6(ip) => {
            let is_metadata = ip.segments().starts_with(&METADATA_V6);
            ip.is_loopback() || ip.is_unicast_link_local() || ip.is_unspecified() || is_metadata
        }
    }
}

/// Splits `host[:port]` or `[IPv6 address][:port]` into the host and the port.
fn split_port(text: &str) -> Result<(&str, Option<u16>), &'static str> {
    let parse = |port: &str| match port.parse::<u16>() {
        Ok(port) if port != 0 => Ok(Some(port)),
        _ => Err("the port must be 1 to 65535"),
    };

    if let Some(inner) = text.strip_prefix('[') {
        let (host, rest) = inner.split_once(']').ok_or("a '[' has no matching ']'")?;
        return match rest.strip_prefix(':') {
            Some(port) => Ok((host, parse(port)?)),
            None if rest.is_empty() => Ok((host, None)),
            None => Err("unexpected text after ']'"),
        };
    }

    match text.split_once(':') {
        Some((host, port)) => Ok((host, parse(port)?)),
        None => Ok((text, None)),
    }
}

/// Whether the text is a valid host name.
///
/// A name consists of labels that are separated by dots. Each label consists of one or more letters, digits, `-` and
/// `_`. This is the rule of RFC 1123, except that `_` is allowed because private networks use it.
pub fn is_host_name(text: &str) -> bool {
    let valid_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
    };
    text.split('.').all(valid_label)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_of_this_machine_are_local() {
        for (address, expected) in [
            ("127.0.0.1", true),
            ("0.0.0.0", true),
            ("169.254.169.254", true),
            ("::ffff:169.254.170.2", true),
            ("100.100.100.200", true),
            ("::1", true),
            ("fe80::1", true),
            ("fd00:ec2::254", true),
            ("10.0.0.1", false),
            ("100.118.28.50", false),
            ("fd00::1", false),
        ] {
            assert_eq!(is_local(address.parse().unwrap()), expected, "{address}");
        }
    }
}
