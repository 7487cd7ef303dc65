//! Tests of the client behind an HTTP proxy. A mock server takes the place of the proxy, so that every byte it receives
//! is known. The end-to-end tests use a real proxy (`tests/e2e/tests/network/proxy.rs`).

use std::net::TcpListener;

use super::server::{MockResponse, MockServer};
use super::*;
use ossc_base::ByteRange;

/// `user:pass@hush`, percent-encoded and as Basic authentication.
const USER: &str = "user:pass%40hush";
const BASIC: &str = "Basic dXNlcjpwYXNzQGh1c2g=";

fn client(endpoint: &str, proxy: &str) -> Client {
    let proxy = proxy.replace("http://", &format!("http://{USER}@"));
    Client::new(SourceConfig { proxy: Some(Secret::new(&proxy)), ..config(endpoint, "") }).unwrap()
}

#[test]
fn invalid_proxy_is_refused_without_its_password() {
    for proxy in ["https://u:hush@host:1", "http://u:hush@host:1/path", "http://:hush@host:1"] {
        let proxy = Some(Secret::new(proxy));
        let error = Client::new(SourceConfig { proxy, ..config("http://oss.invalid", "") }).unwrap_err();
        let message = error_message(&error);
        assert!(message.contains("origin proxy") && !message.contains("hush"), "{message}");
    }
}

/// The whole text of an error, as a user reads it.
fn error_message(error: &Error) -> String {
    ossc_base::error_chain(error)
}

#[tokio::test]
async fn http_proxy_gets_absolute_urls_signed_for_the_origin() {
    let server = MockServer::start(|seen| {
        MockResponse::Send(if seen.head.starts_with("GET") {
            let range = "Content-Range: bytes 0-1/2\r\nContent-Length: 2";
            format!("HTTP/1.1 206 X\r\n{range}\r\nETag: {ETAG}\r\n\r\nab").into_bytes()
        } else {
            format!(
                "HTTP/1.1 200 X\r\nContent-Length: 2\r\nETag: {ETAG}\r\nLast-Modified: Fri, 02 Jan 2026 03:04:05 GMT\r\n\r\n"
            )
            .into_bytes()
        })
    });
    // Only a proxy could resolve this name.
    let client = client("http://oss.invalid:81", &server.url);
    assert_eq!(client.head(&Object { key: KEY.to_owned(), ..object(0) }).await.unwrap().size, 2);
    let mut connection = client.connection(Some("127.0.0.9".parse().unwrap()));
    let mut body = connection.get(&object(2), ByteRange::new(0, 2)).await.unwrap();
    assert_eq!(body.next(2).await.unwrap(), Some(&b"ab"[..]));
    let seen = server.requests();
    let first = |seen: &server::ReceivedRequest| seen.head.lines().next().unwrap_or("").to_owned();
    let target = "http://examplebucket.oss.invalid:81/models/a%20b.gguf HTTP/1.1";
    assert_eq!(
        seen.iter().map(first).collect::<Vec<_>>(),
        [format!("HEAD {target}"), format!("GET {target}")]
    );
    for seen in &seen {
        assert_eq!(header(&seen.head, "host"), Some("examplebucket.oss.invalid:81"));
        assert_eq!(header(&seen.head, "proxy-authorization"), Some(BASIC));
        assert!(header(&seen.head, "authorization").unwrap().starts_with("OSS4-HMAC-SHA256 Credential=AK1/"));
    }
    assert_eq!(seen[1].peer.to_string(), "127.0.0.9", "the source stays bound");
    assert!(!format!("{client:?} {:?}", config("x", "")).contains("hush"));
}

#[tokio::test]
async fn proxy_error_response_names_the_proxy() {
    for (status, retryable, advice) in
        [(407, false, "check the user and password"), (502, true, "cannot reach the store")]
    {
        let server = MockServer::start(move |_| {
            MockResponse::Send(format!("HTTP/1.1 {status} X\r\nContent-Length: 4\r\n\r\nbusy").into_bytes())
        });
        let client = client("http://oss.invalid", &server.url);
        let error = client.connection(None).get(&object(2), ByteRange::new(0, 2)).await.unwrap_err();
        let address = server.url.replace("http://", "proxy ");
        let message = error_message(&error);
        assert!(message.contains(&format!("{address} answered {status}")), "{message}");
        assert!(message.contains(advice) && !message.contains("hush"), "{message}");
        assert_eq!(error.is_retryable(), retryable);
    }
    // A 404 of a proxy says nothing about the object.
    let server =
        MockServer::start(|_| MockResponse::Send(b"HTTP/1.1 404 X\r\nContent-Length: 0\r\n\r\n".to_vec()));
    let error = client("http://oss.invalid", &server.url)
        .connection(None)
        .get(&object(2), ByteRange::new(0, 2))
        .await
        .unwrap_err();
    assert!(!error.is_changed(), "{error}");
    // A response with a request id is from OSS.
    let server = MockServer::start(|_| MockResponse::Send(error_reply(404, "NoSuchKey", "")));
    let error = client("http://oss.invalid", &server.url)
        .connection(None)
        .get(&object(2), ByteRange::new(0, 2))
        .await
        .unwrap_err();
    assert!(error.is_changed() && error_message(&error).contains("OSS answered 404 NoSuchKey"), "{error}");
}

#[tokio::test]
async fn refused_connect_names_the_proxy() {
    for (status, retryable) in [(407, false), (403, false), (502, true)] {
        let server = MockServer::start(move |_| {
            MockResponse::Send(format!("HTTP/1.1 {status} X\r\nContent-Length: 0\r\n\r\n").into_bytes())
        });
        let client = client("https://oss.invalid", &server.url);
        let error = client.connection(None).get(&object(2), ByteRange::new(0, 2)).await.unwrap_err();
        let address = server.url.replace("http://", "proxy ");
        let message = error_message(&error);
        let expected = format!("{address} answered {status} to CONNECT examplebucket.oss.invalid:443");
        assert!(message.contains(&expected) && !message.contains("hush"), "{message}");
        assert_eq!(error.is_retryable(), retryable, "{message}");
        let seen = server.requests();
        assert_eq!(header(&seen[0].head, "proxy-authorization"), Some(BASIC));
        assert_eq!(header(&seen[0].head, "authorization"), None, "what is for OSS goes into the tunnel");
    }
}

#[tokio::test]
async fn unreachable_or_misbehaving_proxy_is_named() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    drop(listener);
    for endpoint in ["http://oss.invalid", "https://oss.invalid"] {
        let client = client(endpoint, &format!("http://{address}"));
        let error = client.connection(None).get(&object(2), ByteRange::new(0, 2)).await.unwrap_err();
        assert!(
            error_message(&error).contains(&format!("proxy {address}")) && error.is_retryable(),
            "{}",
            error_message(&error)
        );
    }
    let server = MockServer::start(|_| MockResponse::Send(b"HTTP/1.1 200 X\r\n\r\nhello".to_vec()));
    let error = client("https://oss.invalid", &server.url)
        .connection(None)
        .get(&object(2), ByteRange::new(0, 2))
        .await
        .unwrap_err();
    assert!(error_message(&error).contains("before the TLS handshake"), "{}", error_message(&error));
}
