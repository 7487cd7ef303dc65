//! Tests of ranged GETs over the network. They cover the requests, the responses that are refused, and the state of the
//! connection afterwards. The object's bytes are computed from their offset, so a byte in the wrong place is noticed.
//! Waits of the client are ended by events of the server or by paused time, never by sleeping.

use std::time::{Duration, SystemTime};

use super::server::{MockResponse, MockServer, ReceivedRequest};
use super::*;
use ossc_base::ByteRange;

pub(super) const SIZE: u64 = 3 << 20;

/// The byte of the test object at an offset.
fn byte_at(offset: u64) -> u8 {
    u8::try_from(offset.wrapping_mul(0x9E37_79B9) >> 7 & 0xFF).unwrap()
}

pub(super) fn bytes_of(range: ByteRange) -> Vec<u8> {
    (range.start()..range.end()).map(byte_at).collect()
}

/// The requested range.
pub(super) fn requested_range(seen: &ReceivedRequest) -> ByteRange {
    let (first, last) =
        header(&seen.head, "range").and_then(|v| v.strip_prefix("bytes=")?.split_once('-')).unwrap();
    ByteRange::new(first.parse().unwrap(), last.parse::<u64>().unwrap() + 1)
}

/// Head of the correct response for a range.
pub(super) fn head_for(range: ByteRange) -> String {
    format!(
        "HTTP/1.1 206 Partial Content\r\nContent-Length: {}\r\nContent-Range: bytes {}-{}/{SIZE}\r\n\
         ETag: {ETAG}\r\nx-oss-request-id: RID\r\nx-oss-hash-crc64ecma: 11051210869376104954\r\n\r\n",
        range.len(),
        range.start(),
        range.end() - 1
    )
}

/// The correct response for a range.
fn response_for(range: ByteRange) -> Vec<u8> {
    [head_for(range).into_bytes(), bytes_of(range)].concat()
}

fn serve_range(seen: &ReceivedRequest) -> MockResponse {
    MockResponse::Send(response_for(requested_range(seen)))
}

pub(super) fn connect(server: &MockServer) -> Connection {
    Client::new(config(&server.url, "models/")).unwrap().connection(None)
}

pub(super) async fn read_range(connection: &mut Connection, range: ByteRange) -> Result<Vec<u8>, Error> {
    let mut body = connection.get(&object(SIZE), range).await?;
    let mut all = Vec::new();
    while let Some(bytes) = body.next(usize::MAX).await? {
        all.extend_from_slice(bytes);
    }
    Ok(all)
}

#[tokio::test]
async fn ranged_gets_reuse_connection_and_signature() {
    let server = MockServer::start(serve_range);
    let mut connection = connect(&server);
    for range in [ByteRange::new(0, 10), ByteRange::new(100, SIZE), ByteRange::new(SIZE - 1, SIZE)] {
        assert_eq!(read_range(&mut connection, range).await.unwrap(), bytes_of(range), "{range}");
    }
    let seen = server.requests();
    assert!(seen.iter().all(|seen| seen.connection == 0), "one connection");
    let head = &seen[0].head;
    assert!(head.starts_with("GET /examplebucket/models/a%20b.gguf HTTP/1.1\r\n"), "{head}");
    assert_eq!(header(head, "range"), Some("bytes=0-9"));
    assert_eq!(header(head, "if-match"), Some(ETAG));
    assert_eq!(header(head, "x-oss-range-behavior"), Some("standard"));
    assert_eq!(header(head, "accept-encoding"), Some("identity"));
    let authorization = header(head, "authorization");
    assert!(authorization.is_some_and(|text| text.starts_with("OSS4-HMAC-SHA256 Credential=AK1/")));
    assert!(seen.iter().all(|seen| header(&seen.head, "authorization") == authorization));
}

#[tokio::test]
async fn ranged_get_signs_v1_without_region_and_not_when_anonymous() {
    // The server does not return the region either.
    let server = MockServer::start(|seen| match header(&seen.head, "range") {
        Some(_) => serve_range(seen),
        None => MockResponse::Send(error_reply(403, "AccessDenied", "Mon, 21 Dec 2026 00:00:00 GMT")),
    });
    let range = ByteRange::new(5, 9);
    let v1 = SourceConfig { region: None, ..config(&server.url, "") };
    let anonymous = SourceConfig { credentials: CredentialSource::Anonymous, ..config(&server.url, "") };
    for config in [v1, anonymous] {
        let mut connection = Client::new(config).unwrap().connection(None);
        assert_eq!(read_range(&mut connection, range).await.unwrap(), bytes_of(range));
    }
    let seen = server.requests();
    let ranged: Vec<_> = seen.iter().filter(|seen| header(&seen.head, "range").is_some()).collect();
    assert!(header(&ranged[0].head, "authorization").is_some_and(|text| text.starts_with("OSS AK1:")));
    assert_eq!(header(&ranged[1].head, "authorization"), None);
    assert_eq!(header(&ranged[1].head, "x-oss-date"), None);
}

#[tokio::test]
async fn body_returns_chunks_of_the_requested_size() {
    let server = MockServer::start(serve_range);
    let mut connection = connect(&server);
    let range = ByteRange::new(7, SIZE);
    let mut body = connection.get(&object(SIZE), range).await.unwrap();
    assert_eq!(body.object_digest().and_then(ossc_base::Digest::crc64), Some(11_051_210_869_376_104_954));
    let mut offset = range.start();
    for max in [1, 4096, 100_000, 1 << 20, 1 << 20, 1 << 20, 1 << 20] {
        let piece = body.next(max).await.unwrap().unwrap().to_vec();
        let end = offset + piece.len() as u64;
        assert!(piece.len() <= max && !piece.is_empty());
        assert_eq!(piece, bytes_of(ByteRange::new(offset, end)), "{offset}..{end}");
        offset = end;
        if offset == SIZE {
            break;
        }
    }
    assert_eq!(offset, SIZE);
    assert_eq!(body.next(1).await.unwrap(), None);
    assert_eq!(body.next(1).await.unwrap(), None);
}

#[tokio::test]
async fn body_fills_the_buffer_before_returning_it() {
    let server = MockServer::start(serve_range);
    let mut connection = connect(&server);
    let mut body = connection.get(&object(SIZE), ByteRange::new(0, SIZE)).await.unwrap();
    let mut sizes = Vec::new();
    while let Some(bytes) = body.next(16 << 20).await.unwrap() {
        sizes.push(bytes.len());
    }
    assert_eq!(sizes, [2 << 20, 1 << 20]);
}

#[tokio::test]
async fn an_object_that_the_store_unpacks_is_refused_for_good() {
    let server = MockServer::start(|_| {
        let headers = format!("X-Goog-Stored-Content-Encoding: gzip\r\nETag: {ETAG}");
        MockResponse::Send(format!("HTTP/1.1 200 OK\r\n{headers}\r\n\r\nwhole").into_bytes())
    });
    let error = connect(&server).get(&object(SIZE), ByteRange::new(0, 9)).await.unwrap_err();
    assert!(!error.is_retryable() && error.to_string().contains("without compression"), "{error}");
}

#[tokio::test]
async fn ranged_get_rejects_mismatched_responses() {
    let range = ByteRange::new(100, 200);
    let whole = format!("HTTP/1.1 200 OK\r\nContent-Length: 100\r\nETag: {ETAG}\r\n\r\n");
    let right = head_for(range);
    let cases = [
        ("whole object of another size", whole, "Content-Length"),
        ("other status", right.replace(" 206", " 203"), "status 203"),
        ("other start", right.replace("bytes 100-", "bytes 0-"), "Content-Range"),
        ("other end", right.replace("-199/", "-198/"), "Content-Range"),
        ("other total", right.replace(&format!("/{SIZE}"), "/300"), "Content-Range"),
        ("no range", right.replace("Content-Range", "X-Range"), "Content-Range 'none'"),
        ("other length", right.replace("Content-Length: 100", "Content-Length: 99"), "Content-Length"),
        ("two lengths", right.replace("ETag", "Content-Length: 7\r\nETag"), "two different"),
        (
            "signed length",
            right.replace("Content-Length: 100", "Content-Length: +100"),
            "invalid Content-Length",
        ),
        ("no etag", right.replace("ETag", "X-Tag"), "ETag"),
        ("two framings", right.replace("ETag", "Transfer-Encoding: chunked\r\nETag"), "Transfer-Encoding"),
        (
            "compressed",
            right.replace("Content-Length: 100", "Transfer-Encoding: gzip\r\nTransfer-Encoding: chunked"),
            "Transfer-Encoding 'gzip, chunked'",
        ),
        ("no http", "SSH-2.0-server\r\n\r\n".to_owned(), "not an HTTP response"),
        ("endless head", right.replace("\r\n\r\n", &format!("\r\nX: {}", "y".repeat(20_000))), "longer than"),
    ];
    for (name, head, reason) in cases {
        let response = [head.into_bytes(), bytes_of(range)].concat();
        let server = MockServer::start(move |_| MockResponse::Send(response.clone()));
        let mut connection = connect(&server);
        let error = connection.get(&object(SIZE), range).await.unwrap_err();
        assert!(matches!(error, Error::Protocol { .. }) && error.is_retryable(), "{name}: {error:?}");
        assert!(error.to_string().contains(reason), "{name}: {error}");
        assert!(error.to_string().contains("oss://examplebucket/models/a b.gguf"), "{name}: {error}");
        connection.get(&object(SIZE), range).await.unwrap_err();
        assert_eq!(server.requests()[1].connection, 1, "{name}: such a connection is not used again");
    }
}

#[tokio::test]
async fn symlink_crc64_is_ignored() {
    for (kind, crc64) in [("Normal", Some(7)), ("Symlink", None)] {
        let server = MockServer::start(move |seen| {
            let more = format!("x-oss-hash-crc64ecma: 7\r\nx-oss-object-type: {kind}\r\nETag");
            let text = head_for(requested_range(seen))
                .replace("x-oss-hash-crc64ecma", "x-old")
                .replace("ETag", &more);
            MockResponse::Send([text.into_bytes(), bytes_of(requested_range(seen))].concat())
        });
        let mut connection = connect(&server);
        let body = connection.get(&object(SIZE), ByteRange::new(0, 5)).await.unwrap();
        assert_eq!(body.object_digest().and_then(ossc_base::Digest::crc64), crc64, "{kind}");
    }
}

#[tokio::test]
async fn another_etag_is_reported_as_a_change() {
    let server = MockServer::start(|seen| {
        let text = head_for(requested_range(seen)).replace("5B3C", "FFFF");
        MockResponse::Send([text.into_bytes(), bytes_of(requested_range(seen))].concat())
    });
    let error = connect(&server).get(&object(SIZE), ByteRange::new(0, 5)).await.unwrap_err();
    assert!(error.is_changed() && !error.is_retryable(), "{error:?}");
}

#[tokio::test]
async fn ranged_get_rejects_excess_bytes() {
    let server = MockServer::start(|seen| {
        MockResponse::Send([response_for(requested_range(seen)), b"more".to_vec()].concat())
    });
    let mut connection = connect(&server);
    match read_range(&mut connection, ByteRange::new(0, 5)).await {
        Err(Error::Protocol { .. }) => {}
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn invalid_ranges_are_not_sent() {
    let server = MockServer::start(serve_range);
    let mut connection = connect(&server);
    for range in [ByteRange::new(5, 5), ByteRange::new(0, SIZE + 1)] {
        let error = connection.get(&object(SIZE), range).await.unwrap_err();
        assert!(matches!(error, Error::Range { .. }) && !error.is_retryable(), "{error:?}");
    }
    assert_eq!(server.requests().len(), 0);
}

#[tokio::test]
async fn short_body_fails_and_next_get_reconnects() {
    let server = MockServer::start(|seen| match seen.connection {
        0 => {
            let mut response = response_for(requested_range(seen));
            response.truncate(response.len() - 3);
            MockResponse::SendAndClose(response)
        }
        _ => serve_range(seen),
    });
    let mut connection = connect(&server);
    let range = ByteRange::new(0, SIZE);
    let mut body = connection.get(&object(SIZE), range).await.unwrap();
    assert_eq!(body.next(1 << 20).await.unwrap().unwrap(), bytes_of(ByteRange::new(0, 1 << 20)));
    body.next(1 << 20).await.unwrap();
    let error = body.next(1 << 20).await.unwrap_err();
    assert!(matches!(error, Error::ShortBody { missing: 3, .. }) && error.is_retryable(), "{error:?}");
    assert!(body.next(1).await.is_err(), "an error is final");
    assert_eq!(read_range(&mut connection, range).await.unwrap(), bytes_of(range));
}

#[tokio::test]
async fn dropping_an_unfinished_body_closes_the_connection() {
    let server = MockServer::start(serve_range);
    let mut connection = connect(&server);
    let mut body = connection.get(&object(SIZE), ByteRange::new(0, SIZE)).await.unwrap();
    body.next(10).await.unwrap();
    drop(body);
    let range = ByteRange::new(50, 60);
    assert_eq!(read_range(&mut connection, range).await.unwrap(), bytes_of(range));
    assert_eq!(server.requests()[1].connection, 1);
}

#[tokio::test]
async fn cancelled_body_read_loses_no_bytes() {
    let server = MockServer::start(|seen| {
        let response = response_for(requested_range(seen));
        let (first, second) = response.split_at(response.len() - 500_000);
        MockResponse::SendInParts(first.to_vec(), second.to_vec())
    });
    let mut connection = connect(&server);
    let range = ByteRange::new(0, 1_000_000);
    let mut body = connection.get(&object(SIZE), range).await.unwrap();
    assert_eq!(body.next(400_000).await.unwrap().unwrap(), bytes_of(ByteRange::new(0, 400_000)));
    // The server withholds the rest, so this wait continues until it is dropped.
    tokio::select! {
        biased;
        _ = body.next(600_000) => panic!("complete too early"),
        () = tokio::task::yield_now() => {}
    }
    server.allow_second_part();
    assert_eq!(body.next(600_000).await.unwrap().unwrap(), bytes_of(ByteRange::new(400_000, 1_000_000)));
}

#[tokio::test]
async fn closed_keep_alive_connection_is_reopened() {
    // Closed after the first response, and closed on receipt of the second request.
    let after = MockServer::start(|seen| match seen.connection {
        0 => MockResponse::SendAndClose(response_for(requested_range(seen))),
        _ => serve_range(seen),
    });
    let on_receipt = MockServer::start(|seen| match (seen.connection, seen.request_index) {
        (0, 1) => MockResponse::SendAndClose(Vec::new()),
        _ => serve_range(seen),
    });
    for server in [after, on_receipt] {
        let mut connection = connect(&server);
        for range in [ByteRange::new(0, 10), ByteRange::new(10, 20)] {
            assert_eq!(read_range(&mut connection, range).await.unwrap(), bytes_of(range));
        }
        assert_eq!(server.requests().last().unwrap().connection, 1);
    }
}

#[tokio::test]
async fn new_connection_closed_without_response_is_an_error() {
    let server = MockServer::start(|_| MockResponse::SendAndClose(Vec::new()));
    let error = connect(&server).get(&object(SIZE), ByteRange::new(0, 5)).await.unwrap_err();
    assert!(matches!(error, Error::Transport { .. }) && error.is_retryable(), "{error:?}");
    assert_eq!(server.requests().len(), 1);
}

#[tokio::test]
async fn connection_close_is_honoured_and_interim_responses_skipped() {
    let server = MockServer::start(|seen| {
        let closing = head_for(requested_range(seen)).replace("ETag", "Connection: close\r\nETag");
        let interim = b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: x\r\n\r\n".to_vec();
        MockResponse::Send([interim, closing.into_bytes(), bytes_of(requested_range(seen))].concat())
    });
    let mut connection = connect(&server);
    for range in [ByteRange::new(0, 10), ByteRange::new(10, 20)] {
        assert_eq!(read_range(&mut connection, range).await.unwrap(), bytes_of(range));
    }
    assert_eq!(server.requests()[1].connection, 1);
}

#[tokio::test]
async fn error_responses_are_parsed_and_keep_the_connection() {
    for (status, code, changed) in [
        (412, "PreconditionFailed", true),
        (404, "NoSuchKey", true),
        (403, "AccessDenied", false),
        (503, "DownloadTrafficRateLimitExceeded", false),
    ] {
        let server = MockServer::start(move |_| MockResponse::Send(error_reply(status, code, "")));
        let mut connection = connect(&server);
        for _ in 0..2 {
            let error = connection.get(&object(SIZE), ByteRange::new(0, 5)).await.unwrap_err();
            let service = error.service().unwrap();
            assert_eq!((service.status, service.code.as_str()), (status, code));
            assert_eq!((service.request_id.as_str(), service.ec.as_str()), ("RID", "0001"));
            assert_eq!(error.is_changed(), changed, "{error}");
            assert_eq!(error.is_throttled(), status == 503);
        }
        // Without the HEAD that asks for the current ETag.
        let gets: Vec<_> =
            server.requests().into_iter().filter(|seen| seen.head.starts_with("GET")).collect();
        assert_eq!(gets[1].connection, 0, "{code}: the connection is used again");
    }
}

#[tokio::test]
async fn replaced_object_error_names_both_etags() {
    let server = MockServer::start(|seen| {
        MockResponse::Send(if seen.head.starts_with("HEAD") {
            let headers =
                "ETag: \"NEW\"\r\nLast-Modified: Fri, 02 Jan 2026 03:04:05 GMT\r\nContent-Length: 5";
            format!("HTTP/1.1 200 OK\r\n{headers}\r\n\r\n").into_bytes()
        } else {
            error_reply(412, "PreconditionFailed", "")
        })
    });
    let error = connect(&server).get(&object(SIZE), ByteRange::new(0, 5)).await.unwrap_err();
    let text = error.to_string();
    assert!(error.is_changed() && text.contains(ETAG) && text.contains("\"NEW\""), "{text}");
}

#[tokio::test]
async fn clock_skew_is_corrected_for_all_connections() {
    let two_hours_ahead = httpdate::fmt_http_date(SystemTime::now() + Duration::from_secs(7200));
    let server = MockServer::start(move |seen| match (seen.connection, seen.request_index) {
        (0, 0) => MockResponse::Send(error_reply(403, "RequestTimeTooSkewed", &two_hours_ahead)),
        _ => serve_range(seen),
    });
    let client = Client::new(config(&server.url, "")).unwrap();
    for _ in 0..2 {
        let range = ByteRange::new(0, 10);
        assert_eq!(read_range(&mut client.connection(None), range).await.unwrap(), bytes_of(range));
    }
    let seen = server.requests();
    assert_eq!(seen.len(), 3);
    let dates: Vec<&str> = seen.iter().map(|seen| header(&seen.head, "x-oss-date").unwrap()).collect();
    assert!(dates[0] < dates[1] && dates[1] <= dates[2], "{dates:?}");
}

#[tokio::test]
async fn persistent_clock_skew_fails_after_one_correction() {
    let server = MockServer::start(|_| {
        MockResponse::Send(error_reply(
            403,
            "RequestTimeTooSkewed",
            &httpdate::fmt_http_date(SystemTime::now()),
        ))
    });
    let error = connect(&server).get(&object(SIZE), ByteRange::new(0, 5)).await.unwrap_err();
    assert!(error.is_retryable(), "{error}");
    assert_eq!(server.requests().len(), 2);
}

#[tokio::test]
async fn rejected_credentials_are_reloaded_once() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("credentials");
    let write = |path: &std::path::Path, id: &str| {
        std::fs::write(
            path,
            format!("{{\"AccessKeyId\":\"{id}\",\"AccessKeySecret\":\"s\",\"SecurityToken\":\"t\"}}"),
        )
    };
    write(&path, "OLD").unwrap();
    let server = MockServer::start({
        let path = path.clone();
        move |seen| match header(&seen.head, "authorization").is_some_and(|text| text.contains("=OLD/")) {
            true => {
                // New keys are in the file by now, except for the second object.
                write(&path, if seen.head.contains("never") { "OLD" } else { "NEW" }).unwrap();
                MockResponse::Send(error_reply(403, "SecurityTokenExpired", ""))
            }
            false => serve_range(seen),
        }
    });
    let config =
        SourceConfig { credentials: CredentialSource::File(path.clone()), ..config(&server.url, "") };
    let range = ByteRange::new(0, 5);
    let mut connection = Client::new(config.clone()).unwrap().connection(None);
    assert_eq!(read_range(&mut connection, range).await.unwrap(), bytes_of(range));
    assert_eq!(server.requests().len(), 2);
    assert_eq!(header(&server.requests()[1].head, "x-oss-security-token"), Some("t"));

    write(&path, "OLD").unwrap();
    let mut connection = Client::new(config).unwrap().connection(None);
    let never = Object { key: "never".to_owned(), ..object(SIZE) };
    let error = connection.get(&never, range).await.unwrap_err();
    assert!(error.is_expired_credentials(), "{error}");
    assert_eq!(server.requests().len(), 3, "the same keys are not tried twice");
}

#[tokio::test]
async fn connection_binds_to_the_source_address() {
    let server = MockServer::start(serve_range);
    let source: std::net::IpAddr = "127.0.0.9".parse().unwrap();
    let mut connection =
        Client::new(config(&server.url, "")).unwrap().connection(Some(ossc_base::Nic::Address(source)));
    read_range(&mut connection, ByteRange::new(0, 5)).await.unwrap();
    assert_eq!(server.requests()[0].peer, source);
}

#[test]
fn one_client_serves_threads_with_runtimes_of_their_own() {
    let server = MockServer::start(serve_range);
    let client = Client::new(config(&server.url, "")).unwrap();
    std::thread::scope(|scope| {
        for thread in 0..4 {
            let client = client.clone();
            scope.spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
                let mut connection = client.connection(None);
                let range = ByteRange::new(thread, SIZE - thread);
                assert_eq!(runtime.block_on(read_range(&mut connection, range)).unwrap(), bytes_of(range));
            });
        }
    });
}

#[tokio::test]
async fn silent_server_causes_a_stall_error() {
    let server = MockServer::start(|seen| {
        let mut response = response_for(requested_range(seen));
        response.truncate(2 << 20);
        MockResponse::SendInParts(response, Vec::new())
    });
    let mut connection = connect(&server);
    let mut body = connection.get(&object(SIZE), ByteRange::new(0, SIZE)).await.unwrap();
    body.next(1 << 20).await.unwrap();
    // Paused time advances only when there is nothing else to wait for.
    tokio::time::pause();
    let error = body.next(1 << 20).await.unwrap_err();
    assert!(matches!(error, Error::Stalled { .. }) && error.is_retryable(), "{error:?}");
}
