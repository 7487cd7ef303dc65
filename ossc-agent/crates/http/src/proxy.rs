//! HTTP proxy support: address, authentication and CONNECT tunnels.
//!
//! How a request passes the proxy depends on the scheme of the object store's URL:
//! - For `https`, this module asks the proxy for a tunnel (CONNECT, RFC 9110 section 9.3.6). The module `dial` then
//!   runs TLS through the tunnel, directly to the store.
//! - For `http`, no tunnel is needed. The module `authority` puts the whole URL into the request line, and the proxy
//!   forwards the request (RFC 9112 section 3.2.2).
//!
//! In both cases, the request's `Host` header and signature are the same as without a proxy. The module
//! `proxy_variables` chooses a proxy from the environment variables.

use std::pin::pin;
use std::{fmt, io};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::Empty;
use hyper::header::{HOST, HeaderValue, PROXY_AUTHORIZATION, USER_AGENT};
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use percent_encoding::percent_decode_str;
use tokio::net::TcpStream;
use zeroize::Zeroizing;

use super::address;
use super::secret::Secret;

/// `User-Agent` of every request; identifies the agent in the bucket's access log.
pub const AGENT: &str = concat!("ossc-agent/", env!("CARGO_PKG_VERSION"));

const UNSUPPORTED_SCHEME: &str = "the scheme of a proxy must be http, not socks5 or https; \
     hint: name an HTTP proxy, or remove the setting to connect directly";

/// An HTTP proxy. Its `Display` and `Debug` output omit the user name and the password.
#[derive(Clone, PartialEq, Eq)]
pub struct Proxy {
    /// The proxy's host name or IP address.
    pub host: String,
    /// The proxy's TCP port.
    pub port: u16,
    /// Value of `Proxy-Authorization`.
    authorization: Option<Secret>,
}

/// The proxy refused a CONNECT tunnel.
#[derive(Debug, thiserror::Error)]
#[error("{proxy} answered {status} to CONNECT {to}{}", advice(*status))]
struct TunnelRefused {
    proxy: String,
    status: u16,
    to: String,
}

impl Proxy {
    /// Parses `[http://][user:password@]host:port[/]`.
    ///
    /// Reserved characters in the user name and the password must be percent-encoded. An error message never quotes
    /// `text`, because `text` may contain a password.
    pub fn parse(text: &Secret) -> Result<Self, &'static str> {
        let text = text.expose().trim();
        let rest = match text.split_once("://") {
            None => text,
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => rest,
            Some(_) => return Err(UNSUPPORTED_SCHEME),
        };
        let (user_info, rest) = match rest.rsplit_once('@') {
            Some((user_info, rest)) => (Some(user_info), rest),
            None => (None, rest),
        };

        let (_, host, port) = address::parse(&format!("http://{rest}"))
            .map_err(|_| "expected http://[user:password@]host:port")?;
        let authorization = user_info.map(basic_auth).transpose()?;
        Ok(Self { host, port, authorization })
    }

    /// Returns the value of the `Proxy-Authorization` header, or `None` if the proxy's address has no user name.
    pub fn authorization(&self) -> Option<&str> {
        self.authorization.as_ref().map(Secret::expose)
    }

    /// Opens a tunnel to the server `to` (`host:port`). `stream` is a connection to the proxy.
    pub(crate) async fn connect_tunnel(&self, stream: TcpStream, to: &str) -> io::Result<TcpStream> {
        let request = self.tunnel_request(to)?;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;

        let mut exchange = pin!(async {
            let response = sender.send_request(request).await.map_err(io::Error::other)?;
            if response.status() != StatusCode::OK {
                let proxy = self.to_string();
                let status = response.status().as_u16();
                return Err(io::Error::other(TunnelRefused { proxy, status, to: to.to_owned() }));
            }
            hyper::upgrade::on(response).await.map_err(io::Error::other)
        });

        // hyper moves the bytes of `exchange` only while `connection` is polled, so poll both. If the connection
        // fails, `exchange` reports the error, so the connection's own result is ignored.
        let upgraded = tokio::select! {
            biased;
            result = &mut exchange => result,
            _ = connection.with_upgrades() => exchange.await,
        }?;

        // Take the plain TCP connection back from hyper, so that the caller can start TLS on it.
        let parts = upgraded
            .downcast::<TokioIo<TcpStream>>()
            .map_err(|_| io::Error::other("the tunnel is not the TCP connection that was opened for it"))?;
        if !parts.read_buf.is_empty() {
            // hyper has read bytes that follow the proxy's response. In TLS the client sends first, so these bytes
            // cannot come from the server.
            return Err(io::Error::other("the proxy sent data into the tunnel before the TLS handshake"));
        }
        Ok(parts.io.into_inner())
    }

    /// Builds the CONNECT request for `to` (`host:port`).
    fn tunnel_request(&self, to: &str) -> io::Result<Request<Empty<Bytes>>> {
        let mut request =
            Request::builder().method(Method::CONNECT).uri(to).header(HOST, to).header(USER_AGENT, AGENT);
        if let Some(value) = self.authorization() {
            let mut value = HeaderValue::from_str(value).map_err(io::Error::other)?;
            value.set_sensitive(true);
            request = request.header(PROXY_AUTHORIZATION, value);
        }
        request.body(Empty::new()).map_err(io::Error::other)
    }
}

impl fmt::Display for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port, .. } = self;
        if host.contains(':') { write!(f, "proxy [{host}]:{port}") } else { write!(f, "proxy {host}:{port}") }
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Proxy({self})")
    }
}

/// Returns a hint for an error status from the proxy, including the leading `; hint: `. Returns an empty string if
/// there is no hint.
pub fn advice(status: u16) -> &'static str {
    match status {
        407 => "; hint: check the user and password in the origin proxy's address",
        403 => "; hint: the proxy forbids this host or port: allow it in the proxy's rules",
        502..=504 => {
            "; hint: the proxy cannot reach the store: check the endpoint, and the proxy's own network access"
        }
        _ => "",
    }
}

/// Whether the proxy refused a tunnel with a status that a retry cannot change.
pub fn is_permanent(error: &io::Error) -> bool {
    let refused = error.get_ref().and_then(|inner| inner.downcast_ref::<TunnelRefused>());
    // Server errors, "request timeout" (408) and "too many requests" (429) are temporary.
    refused.is_some_and(|refused| refused.status < 500 && !matches!(refused.status, 408 | 429))
}

/// Builds the header value for basic authentication (RFC 7617) from a percent-encoded `name:password`.
fn basic_auth(user: &str) -> Result<Secret, &'static str> {
    let (name, password) = user.split_once(':').unwrap_or((user, ""));
    let decode = |text: &str| Zeroizing::new(percent_decode_str(text).collect::<Vec<u8>>());
    let name = decode(name);
    let password = decode(password);
    if name.is_empty() || name.contains(&b':') {
        return Err("the user name is empty or contains a colon");
    }

    let credentials = Zeroizing::new([&name[..], b":", &password].concat());
    let encoded = Zeroizing::new(STANDARD.encode(&*credentials));
    Ok(Secret::new(&Zeroizing::new(format!("Basic {}", *encoded))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_url_is_parsed_and_its_password_redacted() {
        for (text, shown, authorization) in [
            ("http://127.0.0.1:65001", "proxy 127.0.0.1:65001", None),
            ("cache.example:3128", "proxy cache.example:3128", None),
            (
                "HTTP://Aladdin:open%20sesame@[::1]:8080/",
                "proxy [::1]:8080",
                Some("QWxhZGRpbjpvcGVuIHNlc2FtZQ=="),
            ),
            ("http://user@host:1", "proxy host:1", Some("dXNlcjo=")),
            ("http://u:p@w@host:1", "proxy host:1", Some("dTpwQHc=")),
        ] {
            let proxy = Proxy::parse(&Secret::new(text)).unwrap();
            let expected = authorization.map(|value| format!("Basic {value}"));
            assert_eq!((proxy.to_string().as_str(), proxy.authorization()), (shown, expected.as_deref()));
            assert_eq!(format!("{proxy:?}"), format!("Proxy({shown})"));
        }
        for text in [
            "",
            "https://u:hush@host:1",
            "socks5://host:1",
            "http://u:hush@host:1/path",
            "http://:hush@host:1",
        ] {
            assert!(Proxy::parse(&Secret::new(text)).is_err(), "{text}");
        }
    }
}
