//! Tests of what S3 does in another way than OSS: region, listing, throttling, checksums.

use super::server::{MockResponse, MockServer, ReceivedRequest};
use super::*;
use ossc_base::{ByteRange, Polynomial};

const NO_REGION: &str = "HTTP/1.1 403 X\r\nContent-Length: 0\r\n\r\n";

fn s3(server: &MockServer) -> SourceConfig {
    SourceConfig { kind: &S3, ..config(&server.url, "m/") }
}

fn reply(status: u16, headers: &str, body: &str) -> MockResponse {
    let text = format!(
        "HTTP/1.1 {status} X\r\nx-amz-request-id: RID\r\n{headers}Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    MockResponse::Send(text.into_bytes())
}

fn error(status: u16, code: &str, rest: &str) -> MockResponse {
    reply(status, "", &format!("<Error><Code>{code}</Code><Message>m</Message>{rest}</Error>"))
}

/// A page with these keys; `next` is the XML that tells how the listing continues.
fn page(keys: &[&str], next: &str) -> MockResponse {
    let entry = |key: &&str| {
        format!(
            "<Contents><Key>{key}</Key><LastModified>2026-01-02T03:04:05.000Z</LastModified>\
             <ETag>&quot;ab&quot;</ETag><Size>7</Size><StorageClass>STANDARD</StorageClass></Contents>"
        )
    };
    let contents: String = keys.iter().map(entry).collect();
    let truncated = !next.is_empty();
    reply(
        200,
        "",
        &format!(
            "<ListBucketResult><IsTruncated>{truncated}</IsTruncated>{next}{contents}</ListBucketResult>"
        ),
    )
}

fn has(seen: &ReceivedRequest, text: &str) -> bool {
    seen.head.lines().next().is_some_and(|line| line.contains(text))
}

/// The region that each request was signed for.
fn signed_regions(server: &MockServer) -> Vec<String> {
    let region = |seen: ReceivedRequest| {
        header(&seen.head, "authorization").and_then(|text| text.split('/').nth(2).map(str::to_owned))
    };
    server.requests().into_iter().map(|seen| region(seen).unwrap_or_default()).collect()
}

#[tokio::test]
async fn keys_of_all_kinds_are_listed_as_they_are() {
    let server = MockServer::start(|seen| {
        if has(seen, "continuation-token=100%25%2B") {
            page(&["m/b+c d.gguf", "m/模型%20.gguf"], "")
        } else {
            page(&["m/a%b"], "<NextContinuationToken>100%+</NextContinuationToken>")
        }
    });
    let objects = Client::new(s3(&server)).unwrap().list().await.unwrap();
    let names: Vec<&str> = objects.iter().map(|object| object.name.as_str()).collect();
    assert_eq!(names, ["a%b", "b+c d.gguf", "模型%20.gguf"]);
    assert!(objects.iter().all(|object| object.polynomial == Polynomial::Nvme));
    assert!(server.requests().iter().all(|seen| !has(seen, "encoding-type")));
}

#[tokio::test]
async fn a_listing_that_goes_in_circles_continues_with_version_1() {
    let server = MockServer::start(|seen| {
        if has(seen, "marker=m%2Fb") {
            page(&["m/c"], "")
        } else {
            let next = format!("<NextContinuationToken>{}</NextContinuationToken>", seen.request_index);
            page(&["m/a", "m/b"], &next)
        }
    });
    assert_eq!(Client::new(s3(&server)).unwrap().list().await.unwrap().len(), 3);
    assert_eq!(server.requests().len(), 3);

    let endless = MockServer::start(|_| page(&["m/a"], "<NextMarker>m/a</NextMarker>"));
    let error = Client::new(s3(&endless)).unwrap().list().await.unwrap_err();
    assert!(
        error.to_string().contains("s3://examplebucket/m/: the store returned the same page twice"),
        "{error}"
    );
}

#[tokio::test]
async fn the_region_comes_from_an_unsigned_request_or_from_an_error() {
    let server = MockServer::start(|seen| match header(&seen.head, "authorization") {
        None => reply(403, "x-amz-bucket-region: eu-west-1\r\n", ""),
        Some(text) if text.contains("/eu-west-1/") => page(&["m/a"], ""),
        Some(_) => error(400, "AuthorizationHeaderMalformed", "<Region>eu-west-1</Region>"),
    });
    for (region, expected) in
        [(None, &["", "eu-west-1"][..]), (Some("us-east-2"), &["", "eu-west-1", "us-east-2", "eu-west-1"])]
    {
        let config = SourceConfig { region: region.map(str::to_owned), ..s3(&server) };
        Client::new(config).unwrap().list().await.unwrap();
        assert_eq!(signed_regions(&server), expected);
    }
}

#[tokio::test]
async fn a_wrong_region_is_corrected_once() {
    let server = MockServer::start(|seen| match (seen.connection, seen.request_index) {
        (0, 0) => MockResponse::Send(NO_REGION.as_bytes().to_vec()),
        _ => error(400, "AuthorizationHeaderMalformed", "<Region>elsewhere</Region>"),
    });
    let error = Client::new(SourceConfig { region: None, ..s3(&server) }).unwrap().list().await.unwrap_err();
    assert!(!error.is_retryable(), "{error}");
    assert_eq!(signed_regions(&server), ["", "us-east-1", "elsewhere"]);
}

#[tokio::test]
async fn a_head_without_a_reason_is_explained_by_a_listing() {
    let server = MockServer::start(|seen| {
        let is_right = header(&seen.head, "authorization").is_some_and(|text| text.contains("/eu-west-1/"));
        match (seen.head.starts_with("HEAD"), is_right) {
            (true, true) => {
                reply(200, "ETag: \"ab\"\r\nLast-Modified: Fri, 02 Jan 2026 03:04:05 GMT\r\n", "")
            }
            (true, false) => reply(400, "", ""),
            (false, _) => error(400, "AuthorizationHeaderMalformed", "<Region>eu-west-1</Region>"),
        }
    });
    let prefix = "m/model.gguf".to_owned();
    let config = SourceConfig { prefix, region: Some("us-east-1".to_owned()), ..s3(&server) };
    // The object is found, and is an empty file in this response.
    let error = Client::new(config).unwrap().list().await.unwrap_err();
    assert!(error.to_string().contains("AuthorizationHeaderMalformed"), "{error}");
    assert!(signed_regions(&server).contains(&"eu-west-1".to_owned()));
}

#[tokio::test]
async fn a_head_refused_for_its_time_is_signed_again() {
    let server = MockServer::start(|seen| match header(&seen.head, "x-amz-date") {
        Some(date) if date.starts_with("2020") => {
            reply(200, "ETag: \"ab\"\r\nLast-Modified: Fri, 02 Jan 2026 03:04:05 GMT\r\n", "")
        }
        _ => reply(403, "Date: Wed, 01 Jan 2020 00:00:00 GMT\r\n", ""),
    });
    Client::new(s3(&server)).unwrap().head(&Object { key: "a".to_owned(), ..object(0) }).await.unwrap();
    assert_eq!(server.requests().len(), 2);
}

#[tokio::test]
async fn a_read_pins_the_version_and_corrects_the_region() {
    let server = MockServer::start(|seen| {
        if header(&seen.head, "authorization").is_some_and(|text| text.contains("/eu-west-1/")) {
            let headers =
                format!("Content-Range: bytes 0-6/7\r\nETag: {ETAG}\r\nx-oss-hash-crc64ecma: 1\r\n");
            reply(206, &headers, "1234567")
        } else {
            reply(301, "x-amz-bucket-region: eu-west-1\r\n", "<Error><Code>PermanentRedirect</Code></Error>")
        }
    });
    let client = Client::new(s3(&server)).unwrap();
    let object = Object { polynomial: Polynomial::Nvme, ..object(7) };
    let mut connection = client.connection(None);
    let mut body = connection.get(&object, ByteRange::new(0, 7)).await.unwrap();
    assert_eq!(body.object_digest(), None, "it has another polynomial");
    assert_eq!(body.next(7).await.unwrap(), Some(&b"1234567"[..]));
    let head = &server.requests()[1].head;
    assert_eq!(header(head, "if-match"), Some(ETAG));
    assert!(!head.contains("x-oss-"), "{head}");

    let newer = Object { etag: ETag::new("other"), ..object };
    let error = connection.get(&newer, ByteRange::new(0, 7)).await.map(drop).unwrap_err();
    assert!(error.is_changed(), "{error}");
}

#[tokio::test]
async fn a_head_asks_for_the_checksum_unless_the_store_refuses_that() {
    const OBJECT: &str = "ETag: \"ab\"\r\nLast-Modified: Fri, 02 Jan 2026 03:04:05 GMT\r\n";
    let server = MockServer::start(|seen| match header(&seen.head, "x-amz-checksum-mode") {
        Some(_) if has(seen, "/plain") => reply(400, "", ""),
        Some("ENABLED") if has(seen, "/whole") => {
            let sum = "x-amz-checksum-crc64nvme: rosUhgp5mIg=\r\nx-amz-checksum-type: FULL_OBJECT\r\n";
            reply(200, &format!("{OBJECT}{sum}"), "")
        }
        _ => reply(200, &format!("{OBJECT}x-amz-checksum-crc64nvme: rosUhgp5mIg=-2\r\n"), ""),
    });
    let client = Client::new(s3(&server)).unwrap();
    // The check value of CRC-64/NVME, <https://reveng.sourceforge.io/crc-catalogue/17plus.htm>.
    assert_eq!(
        client.head(&Object { key: "whole".to_owned(), ..object(0) }).await.unwrap().crc64(),
        Some(0xAE8B_1486_0A79_9888)
    );
    assert_eq!(client.head(&Object { key: "parts".to_owned(), ..object(0) }).await.unwrap().crc64(), None);
    for _ in 0..2 {
        assert_eq!(
            client.head(&Object { key: "plain".to_owned(), ..object(0) }).await.unwrap().crc64(),
            None
        );
    }
    assert_eq!(server.requests().len(), 5, "the second time it does not ask");
}

#[tokio::test]
async fn errors_name_the_store_and_what_to_do() {
    for (status, code, throttled, words) in [
        (503, "SlowDown", true, "S3 answered 503 SlowDown"),
        (403, "AccessDenied", false, "s3:ListBucket"),
        (404, "NoSuchBucket", false, "check the name of the bucket"),
    ] {
        // AWS sends its errors in chunks.
        let body = format!("<Error><Code>{code}</Code></Error>");
        let text = format!(
            "HTTP/1.1 {status} X\r\nx-amz-request-id: RID\r\nTransfer-Encoding: chunked\r\n\r\n{:x}\r\n{body}\r\n0\r\n\r\n",
            body.len()
        );
        let server = MockServer::start(move |_| MockResponse::Send(text.clone().into_bytes()));
        let client = Client::new(s3(&server)).unwrap();
        let object = Object { polynomial: Polynomial::Nvme, ..object(7) };
        let error = client.connection(None).get(&object, ByteRange::new(0, 7)).await.map(drop).unwrap_err();
        assert_eq!(error.is_throttled(), throttled, "{error}");
        assert!(
            error.to_string().contains(words) && error.to_string().contains("s3://examplebucket/"),
            "{error}"
        );
    }
}

#[tokio::test]
async fn a_composite_checksum_gets_the_sizes_of_its_parts() {
    // Offsets of the parts for a load and with all requests, and the number of requests for a load.
    let (equal, none) = (Some(vec![0, 7, 14, 21]), None);
    for (sizes, for_load, exact, requests) in [
        ([7, 7, 7, 3], &equal, &equal, 3),
        ([7, 5, 9, 3], &equal, &Some(vec![0, 7, 12, 21]), 3),
        ([5, 6, 6, 7], &Some(vec![0, 5, 11, 17]), &Some(vec![0, 5, 11, 17]), 5),
        ([5, 6, 6, 6], &none, &none, 5),
        ([24; 4], &none, &none, 3),
    ] {
        let server = MockServer::start(move |seen| {
            let part = (1..).zip(sizes).find(|(number, _)| has(seen, &format!("partNumber={number} ")));
            let (status, size) = part.map_or((200, 24), |(_, size)| (206, size));
            let object = format!(
                "ETag: {ETAG}\r\nLast-Modified: Fri, 02 Jan 2026 03:04:05 GMT\r\nx-amz-checksum-crc32: y/Q5Jg==-4"
            );
            MockResponse::Send(
                format!("HTTP/1.1 {status} X\r\n{object}\r\nContent-Length: {size}\r\n\r\n").into_bytes(),
            )
        });
        let client = Client::new(s3(&server)).unwrap();
        let starts = |digest: Option<ossc_base::Digest>| digest.map(|digest| digest.part_starts(24));
        let digest = client.connection(None).object_digest(&object(24)).await.unwrap();
        assert_eq!((&starts(digest), server.request_lines().len()), (for_load, requests), "{sizes:?}");
        assert_eq!(&starts(client.head(&object(24)).await.unwrap().digest), exact, "{sizes:?}");
    }
}

#[tokio::test]
async fn a_range_with_status_200_from_an_endpoint_with_a_path_is_taken() {
    let server =
        MockServer::start(|_| reply(200, &format!("ETag: {ETAG}\r\nContent-Range: bytes 2-4/9\r\n"), "345"));
    let client = Client::new(SourceConfig { endpoint: format!("{}/s3", server.url), ..s3(&server) }).unwrap();
    let mut connection = client.connection(None);
    let mut body = connection.get(&object(9), ossc_base::ByteRange::new(2, 5)).await.unwrap();
    assert_eq!(body.next(9).await.unwrap(), Some(&b"345"[..]));
    assert_eq!(server.request_lines(), ["GET /s3/examplebucket/models/a%20b.gguf HTTP/1.1"]);
}

#[tokio::test]
async fn a_region_that_was_opened_later_is_followed() {
    let server = MockServer::start(|seen| match seen.head.contains("/af-south-1/") {
        true => page(&["m/a"], ""),
        false => reply(
            400,
            "x-amz-bucket-region: af-south-1\r\n",
            "<Error><Code>IllegalLocationConstraintException</Code></Error>",
        ),
    });
    assert_eq!(Client::new(s3(&server)).unwrap().list().await.unwrap().len(), 1);
}

#[tokio::test]
async fn google_gets_the_token_of_the_machine() {
    let server = MockServer::start(|seen| match header(&seen.head, "metadata-flavor") {
        Some("Google") if has(seen, "/default/token") => {
            reply(200, "", r#"{"access_token": "TOK", "expires_in": 3599}"#)
        }
        _ if header(&seen.head, "authorization") == Some("Bearer TOK") => page(&["m/a"], ""),
        _ => error(403, "AccessDenied", ""),
    });
    let mut config = SourceConfig { endpoint: "https://storage.googleapis.com".to_owned(), ..s3(&server) };
    let env = vec![("GCE_METADATA_HOST", server.url.trim_start_matches("http://"))];
    (S3.configure)(&mut config, &mut Settings { has_endpoint_in_url: true, ..Settings::new(&env) }).unwrap();
    let client = Client::new(SourceConfig { endpoint: server.url.clone(), ..config }).unwrap();
    assert_eq!(client.list().await.unwrap().len(), 1);
}

#[tokio::test]
async fn the_proxy_of_the_environment_gets_the_requests() {
    let proxy = MockServer::start(|_| page(&["m/a"], ""));
    let mut config = SourceConfig { endpoint: "http://store.invalid".to_owned(), ..s3(&proxy) };
    config.proxy_variables = Settings::new(&vec![("http_proxy", proxy.url.as_str())]).proxy_variables();
    assert_eq!(Client::new(config).unwrap().list().await.unwrap().len(), 1);
    assert!(proxy.request_lines()[0].starts_with("GET http://store.invalid/examplebucket/?"));
}
