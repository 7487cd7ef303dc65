//! Tests of listings and metadata requests over the network. They cover paging, the meaning of a path with and
//! without its slash, errors with and without a body, and retries. The server is scripted for each test, and the
//! requests that it received are compared with those that the client should have sent.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::server::{MockResponse, MockServer};
use super::*;

fn response(status: u16, headers: &str, body: &str) -> MockResponse {
    let length = if headers.contains("Content-Length") {
        String::new()
    } else {
        format!("Content-Length: {}\r\n", body.len())
    };
    MockResponse::Send(format!("HTTP/1.1 {status} X\r\n{headers}{length}\r\n{body}").into_bytes())
}

fn page(keys: &[&str], next: Option<&str>) -> MockResponse {
    let contents: String = keys
        .iter()
        .map(|key| {
            format!(
                "<Contents><Key>{key}</Key><LastModified>2026-01-02T03:04:05.000Z</LastModified>\
                 <ETag>\"AB\"</ETag><Size>7</Size></Contents>"
            )
        })
        .collect();
    let next = next.map_or("<IsTruncated>false</IsTruncated>".to_owned(), |token| {
        format!("<IsTruncated>true</IsTruncated><NextContinuationToken>{token}</NextContinuationToken>")
    });
    let body =
        format!("<ListBucketResult><EncodingType>url</EncodingType>{next}{contents}</ListBucketResult>");
    response(200, "Content-Type: application/xml\r\n", &body)
}

const HEAD_OF_OBJECT: &str = "Content-Length: 77\r\nETag: \"AB\"\r\nLast-Modified: Fri, 02 Jan 2026 03:04:05 GMT\r\n\
    x-oss-hash-crc64ecma: 6748440630437108969\r\n";

async fn list(server: &MockServer, prefix: &str) -> Result<Vec<Object>, Error> {
    Client::new(config(&server.url, prefix)).unwrap().list().await
}

fn names(objects: &[Object]) -> Vec<&str> {
    objects.iter().map(|object| object.name.as_str()).collect()
}

#[tokio::test]
async fn listing_follows_all_pages_in_key_order() {
    let server = MockServer::start(|seen| match seen.head.contains("continuation-token=t%2B1") {
        false => page(&["m%2Fb", "m%2Fd", "m%2F"], Some("t%2B1")),
        true => page(&["m%2Fa%2Bb%20c", "m%2Fb"], None),
    });
    assert_eq!(names(&list(&server, "m/").await.unwrap()), ["a+b c", "b", "d"]);
    assert_eq!(
        server.request_lines(),
        [
            "GET /examplebucket/?encoding-type=url&list-type=2&max-keys=1000&prefix=m%2F HTTP/1.1",
            "GET /examplebucket/?continuation-token=t%2B1&encoding-type=url&list-type=2&max-keys=1000&\
             prefix=m%2F HTTP/1.1",
        ]
    );
    assert!(server.requests().iter().all(|seen| header(&seen.head, "authorization").is_some()));
}

#[tokio::test]
async fn listing_rejects_repeated_continuation_tokens() {
    let server = MockServer::start(|seen| {
        page(&[], Some(if seen.head.contains("continuation-token=a") { "b" } else { "a" }))
    });
    let error = list(&server, "m/").await.unwrap_err();
    assert!(matches!(error, Error::Listing { .. }) && !error.is_retryable(), "{error}");
    assert_eq!(server.requests().len(), 3);
}

#[tokio::test]
async fn an_empty_listing_is_an_error() {
    let server = MockServer::start(|_| page(&[], None));
    let error = list(&server, "").await.unwrap_err();
    assert_eq!(
        error.to_string().split_once("; hint: "),
        Some(("oss://examplebucket/ matches no object", "check bucket and prefix"))
    );
}

#[tokio::test]
async fn prefix_without_slash_is_an_object_or_a_directory() {
    let server = MockServer::start(|seen| {
        match seen.head.lines().next().unwrap().split(' ').take(2).collect::<Vec<_>>()[..] {
            ["HEAD", "/examplebucket/m/file"] => response(200, HEAD_OF_OBJECT, ""),
            ["HEAD", "/examplebucket/m/dir"] => response(404, "", ""),
            ["HEAD", "/examplebucket/m/closed"] => response(403, "", ""),
            ["GET", target] if target.ends_with("prefix=m%2Fdir%2F") => page(&["m%2Fdir%2Fx"], None),
            ["GET", target] if target.ends_with("prefix=m%2Fclosed%2F") => page(&["m%2Fclosed%2Fy"], None),
            _ => response(400, "", ""),
        }
    });
    let file = list(&server, "m/file").await.unwrap();
    assert_eq!(names(&file), ["file"]);
    assert_eq!((file[0].size, file[0].crc64()), (77, Some(6_748_440_630_437_108_969)));
    assert_eq!(httpdate::fmt_http_date(file[0].modified), "Fri, 02 Jan 2026 03:04:05 GMT");
    assert_eq!(names(&list(&server, "m/dir").await.unwrap()), ["x"]);
    assert_eq!(names(&list(&server, "m/closed").await.unwrap()), ["y"]);
}

#[tokio::test]
async fn empty_object_with_children_is_a_directory_marker() {
    let empty = HEAD_OF_OBJECT.replace("77", "0");
    for (below, names_found) in [(&["m%2Fqwen%2F", "m%2Fqwen%2Fx"][..], ["x"]), (&[], ["qwen"])] {
        let empty = empty.clone();
        let server = MockServer::start(move |seen| match seen.head.starts_with("HEAD") {
            true => response(200, &empty, ""),
            false => page(below, None),
        });
        assert_eq!(names(&list(&server, "m/qwen").await.unwrap()), names_found);
    }
}

#[tokio::test]
async fn symlinks_are_resolved_and_a_dangling_one_is_an_error() {
    for (link, is_loaded) in [("m%2Fb", true), ("m%2Flost.txt", false)] {
        let server = MockServer::start(move |seen| match seen.head.starts_with("HEAD") {
            true if seen.head.contains("/m/lost") => response(404, "", ""),
            true => response(200, &format!("x-oss-object-type: Symlink\r\n{HEAD_OF_OBJECT}"), ""),
            false => {
                let MockResponse::Send(bytes) = page(&["m%2Fa", link, "m%2Fz"], None) else { unreachable!() };
                let text = String::from_utf8(bytes).unwrap();
                let (_, body) = text.split_once("\r\n\r\n").unwrap();
                response(200, "", &body.replace("<Size>7</Size>", "<Type>Symlink</Type><Size>0</Size>"))
            }
        });
        let found = list(&server, "m/").await;
        assert_eq!(found.is_ok(), is_loaded, "{found:?}");
        if let Ok(found) = found {
            assert_eq!(names(&found), ["a", "b", "z"]);
            assert!(found.iter().all(|object| (object.size, object.crc64()) == (77, None)), "{found:?}");
        }
    }
}

#[tokio::test]
async fn request_payer_header_is_sent_with_each_request() {
    let server = MockServer::start(|seen| match seen.head.starts_with("HEAD") {
        true => response(404, "", ""),
        false => page(&["m%2Fx"], None),
    });
    for request_payer in [true, false] {
        let config = SourceConfig { request_payer, ..config(&server.url, "m") };
        let client = Client::new(config).unwrap();
        let found = client.list().await.unwrap();
        // The server does not support ranges; the test only needs the request.
        client.connection(None).get(&found[0], ossc_base::ByteRange::new(0, 1)).await.unwrap_err();
    }
    let payers: Vec<_> =
        server.requests().iter().map(|seen| header(&seen.head, "x-oss-request-payer").is_some()).collect();
    assert_eq!(payers, [true, true, true, false, false, false]);
}

#[tokio::test]
async fn head_and_listing_agree_on_object_names() {
    let server = MockServer::start(|_| response(200, HEAD_OF_OBJECT, ""));
    for (prefix, key, name) in
        [("m/", "m/sub/x", "sub/x"), ("m", "m/sub/x", "sub/x"), ("", "m/x", "m/x"), ("m/x", "m/x", "x")]
    {
        let object = Client::new(config(&server.url, prefix))
            .unwrap()
            .head(&Object { key: key.to_owned(), ..object(0) })
            .await
            .unwrap();
        assert_eq!((object.key.as_str(), object.name.as_str()), (key, name));
    }
}

#[tokio::test]
async fn cname_requests_omit_the_bucket_from_the_path() {
    let server = MockServer::start(|_| response(200, HEAD_OF_OBJECT, ""));
    let endpoint = server.url.replace("127.0.0.1", "localhost");
    let client =
        Client::new(SourceConfig { addressing: Some(AddressingStyle::Cname), ..config(&endpoint, "") })
            .unwrap();
    client.head(&Object { key: "m/x y".to_owned(), ..object(0) }).await.unwrap();
    let seen = server.requests().remove(0);
    assert!(seen.head.starts_with("HEAD /m/x%20y HTTP/1.1\r\n"), "{}", seen.head);
    assert!(header(&seen.head, "host").is_some_and(|host| host.starts_with("localhost:")));
}

#[tokio::test]
async fn head_errors_are_read_from_the_error_header() {
    let document = "<Error><Code>InvalidObjectState</Code><Message>archived</Message><EC>0003</EC></Error>";
    let headers = format!("x-oss-err: {}\r\nx-oss-request-id: RID\r\n", STANDARD.encode(document));
    let server = MockServer::start(move |_| response(403, &headers, ""));
    let client = Client::new(config(&server.url, "")).unwrap();
    let error = client.head(&Object { key: "m/x".to_owned(), ..object(0) }).await.unwrap_err();
    assert_eq!(
        error.to_string().split_once("; hint: "),
        Some((
            "HEAD oss://examplebucket/m/x: OSS answered 403 InvalidObjectState: archived (request id RID, EC 0003)",
            "the object is archived: restore it first"
        ))
    );
}

#[tokio::test]
async fn head_rejects_invalid_metadata() {
    for (from, to) in [("Content-Length: 77", "Content-Length: 99999999999999999"), ("ETag", "X-Tag")] {
        let headers = HEAD_OF_OBJECT.replace(from, to);
        let server = MockServer::start(move |_| response(200, &headers, ""));
        let error = Client::new(config(&server.url, ""))
            .unwrap()
            .head(&Object { key: "m/x".to_owned(), ..object(0) })
            .await
            .unwrap_err();
        std::assert_matches!(error, Error::Protocol { .. }, "{error}");
    }
}

#[tokio::test]
async fn head_needs_no_time() {
    let server =
        MockServer::start(|_| response(200, &HEAD_OF_OBJECT.replace("Last-Modified", "X-Modified"), ""));
    let client = Client::new(config(&server.url, "")).unwrap();
    let found = client.head(&Object { key: "m/x".to_owned(), ..object(0) }).await.unwrap();
    assert_eq!((found.size, found.modified), (77, std::time::UNIX_EPOCH));
}

#[tokio::test]
async fn transient_errors_are_retried() {
    let server = MockServer::start(|seen| match seen.connection {
        0 => response(500, "", "<Error><Code>InternalError</Code></Error>"),
        1 => MockResponse::SendAndClose(Vec::new()),
        _ => page(&["x"], None),
    });
    assert_eq!(names(&list(&server, "").await.unwrap()), ["x"]);
    assert_eq!(server.requests().len(), 3);
}

#[tokio::test]
async fn requests_share_a_connection_until_the_server_closes_it() {
    let server = MockServer::start(|seen| match seen.request_index {
        2 => MockResponse::SendAndClose(Vec::new()),
        _ => page(&["x"], None),
    });
    let client = Client::new(config(&server.url, "")).unwrap();
    for _ in 0..3 {
        assert_eq!(names(&client.list().await.unwrap()), ["x"]);
    }
    let connections: Vec<_> = server.requests().iter().map(|seen| seen.connection).collect();
    assert_eq!(connections, [0, 0, 0, 1]);
}

#[tokio::test]
async fn permanent_errors_are_not_retried() {
    let server = MockServer::start(|_| MockResponse::Send(error_reply(403, "AccessDenied", "")));
    let error = list(&server, "m/").await.unwrap_err();
    assert_eq!(error.service().map(|service| service.code.as_str()), Some("AccessDenied"));
    assert_eq!(server.requests().len(), 1);
}

#[tokio::test]
async fn listing_corrects_clock_skew() {
    let server = MockServer::start(|seen| match seen.connection {
        0 => MockResponse::Send(error_reply(403, "RequestTimeTooSkewed", "Fri, 02 Jan 2032 03:04:05 GMT")),
        _ => page(&["x"], None),
    });
    list(&server, "").await.unwrap();
    let date = server.requests()[1].head.clone();
    assert!(header(&date, "x-oss-date").is_some_and(|date| date.starts_with("20320102T03")), "{date}");
}

#[tokio::test]
async fn refused_connection_is_a_transport_error() {
    let server = MockServer::start(|_| page(&[], None));
    let url = server.url.clone();
    drop(server);
    tokio::time::pause();
    let error = Client::new(config(&url, "m/")).unwrap().list().await.unwrap_err();
    assert!(matches!(error, Error::Transport { .. }) && error.is_retryable(), "{error:?}");
}
