//! Tests of the discovery of region and addressing style.

use super::server::{MockResponse, MockServer};
use super::*;
use ossc_base::ByteRange;

const LISTING: &str = "<ListBucketResult><IsTruncated>false</IsTruncated><Contents><Key>m/a</Key><LastModified>\
    2026-01-02T03:04:05.000Z</LastModified><ETag>\"AB\"</ETag><Size>7</Size></Contents></ListBucketResult>";

/// A server that answers GetBucketLocation with `location`, and a client without a region.
fn server_and_client_without_region(
    location: &'static str,
    change: fn(&mut SourceConfig),
) -> (MockServer, Client) {
    let server = MockServer::start(move |seen| {
        let body = if seen.head.contains("/?location ") { location } else { LISTING };
        let status = if body.contains("<Error>") { 403 } else { 200 };
        MockResponse::Send(
            format!("HTTP/1.1 {status} X\r\nContent-Length: {}\r\n\r\n{body}", body.len()).into_bytes(),
        )
    });
    let mut config = SourceConfig { region: None, ..config(&server.url, "m/") };
    change(&mut config);
    let client = Client::new(config).unwrap();
    (server, client)
}

/// The region that each request was signed for, or the beginning of a signature without one.
fn signed_regions(server: &MockServer) -> Vec<String> {
    let signature =
        |head: &str| header(head, "authorization").unwrap_or("none").split(':').next().map(str::to_owned);
    let signatures = server.requests().iter().filter_map(|seen| signature(&seen.head)).collect::<Vec<_>>();
    signatures.into_iter().map(|text| text.split('/').nth(2).unwrap_or(&text).to_owned()).collect()
}

/// Lists twice with these settings and returns the regions of the signatures.
async fn signed_regions_after_listing(location: &'static str, change: fn(&mut SourceConfig)) -> Vec<String> {
    let (server, client) = server_and_client_without_region(location, change);
    client.list().await.unwrap();
    client.list().await.unwrap();
    signed_regions(&server)
}

#[tokio::test]
async fn missing_region_is_discovered_once() {
    let beijing = "<?xml version=\"1.0\"?>\n<LocationConstraint xmlns=\"http://doc.oss\">oss-cn-beijing</LocationConstraint>";
    assert_eq!(signed_regions_after_listing(beijing, |_| ()).await, ["OSS AK1", "cn-beijing", "cn-beijing"]);
    assert_eq!(
        signed_regions_after_listing(beijing, |config| config.signature_v1 = true).await,
        ["OSS AK1"; 2]
    );
    assert_eq!(
        signed_regions_after_listing(beijing, |config| config.credentials = CredentialSource::Anonymous)
            .await,
        ["none"; 2]
    );
    let refused = "<Error><Code>AccessDenied</Code></Error>";
    assert_eq!(signed_regions_after_listing(refused, |_| ()).await, ["OSS AK1"; 3]);
}

#[tokio::test]
async fn region_is_discovered_before_the_first_read() {
    let (server, client) =
        server_and_client_without_region("<LocationConstraint>oss-cn-beijing</LocationConstraint>", |_| ());
    let mut connection = client.connection(None);
    for _ in 0..2 {
        connection.get(&object(7), ByteRange::new(0, 7)).await.map(drop).unwrap_err();
    }
    assert_eq!(signed_regions(&server), ["OSS AK1", "cn-beijing", "cn-beijing"]);
}

#[tokio::test]
async fn a_refused_signature_v1_is_named() {
    let server = MockServer::start(|_| MockResponse::Send(error_reply(403, "AccessDenied", "")));
    for signature_v1 in [false, true] {
        let error = Client::new(SourceConfig { signature_v1, ..config(&server.url, "") })
            .unwrap()
            .list()
            .await
            .unwrap_err();
        let is_named = ["signature V1", "OSS_REGION"].map(|words| error.to_string().contains(words));
        assert_eq!(is_named, [signature_v1; 2], "{error}");
    }
}
