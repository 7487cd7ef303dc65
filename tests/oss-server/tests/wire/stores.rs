//! Tests where S3 and the stores that speak it differ from OSS.

use oss_server::{
    ACCESS_KEY_SECRET, Algorithm, Config, Dialect, Fault, MetadataConfig, Object, Rule, Server,
};

use crate::client::Client;

const TARGET: &str = "/test-bucket/k";
const MODE: [(&str, &str); 1] = [("x-amz-checksum-mode", "ENABLED")];

fn server(dialect: Dialect) -> Server {
    let server = Server::start(Config { dialect, public: true, ..Config::default() }).unwrap();
    server.put("k", Object::bytes("123456789").content_encoding("gzip"));
    server
}

#[test]
fn each_store_has_its_own_headers_and_checksum() {
    // The check values of both CRCs are in the catalogue of parametrised CRC algorithms.
    let (xz, nvme) = (Some("11051210869376104954"), Some("rosUhgp5mIg="));
    for (dialect, id, checksum, value) in [
        (Dialect::Oss, "x-oss-request-id", "x-oss-hash-crc64ecma", xz),
        (Dialect::S3, "x-amz-request-id", "x-amz-checksum-crc64nvme", nvme),
        (Dialect::R2, "x-amz-request-id", "x-amz-checksum-crc64nvme", nvme),
        (Dialect::Ceph, "x-amz-request-id", "x-amz-checksum-crc64nvme", None),
        (Dialect::Google, "x-guploader-uploadid", "x-amz-checksum-crc64nvme", None),
        (Dialect::Cos, "x-cos-request-id", "x-cos-hash-crc64ecma", xz),
    ] {
        let server = server(dialect);
        let mut client = Client::connect(&server);
        let reply = client.request("HEAD", TARGET, &MODE);
        assert_eq!((reply.status(), reply.head.header(checksum)), (200, value), "{dialect:?}");
        assert!(reply.head.header(id).is_some(), "{dialect:?}");
        let of_oss = |(name, _): &&(String, String)| name.starts_with("x-oss-");
        assert_eq!(reply.head.headers.iter().any(|header| of_oss(&header)), dialect == Dialect::Oss);
        assert_eq!(client.request("GET", TARGET, &MODE).head.header(checksum), value, "{dialect:?}");
        let of_range = client.request("GET", TARGET, &[MODE[0], ("Range", "bytes=0-8")]);
        assert_eq!(of_range.head.header(checksum), value.filter(|_| value == xz), "{dialect:?}");
    }
    let server = server(Dialect::B2);
    let mut client = Client::connect(&server);
    assert_eq!(client.request("HEAD", TARGET, &MODE).status(), 400);
    assert_eq!(client.request("HEAD", TARGET, &[]).status(), 200);
}

#[test]
fn a_composite_checksum_names_its_parts() {
    let server = server(Dialect::S3);
    server.put("k", Object::bytes("123456789").checksum(Algorithm::Crc32, &[4]).unwrap());
    let mut client = Client::connect(&server);
    // Values of Python's zlib.
    for (query, status, length, checksum) in [
        ("", 200, "9", "+vEo6Q==-3"),
        ("?partNumber=1", 206, "4", "m+Pgow=="),
        ("?partNumber=3", 206, "1", "jQdnhQ=="),
    ] {
        let reply = client.request("HEAD", &format!("{TARGET}{query}"), &MODE);
        let found = ["content-length", "x-amz-checksum-crc32", "x-amz-checksum-type"]
            .map(|name| reply.head.header(name));
        assert_eq!((reply.status(), found), (status, [length, checksum, "COMPOSITE"].map(Some)), "{query}");
    }
    assert_eq!(client.request("HEAD", &format!("{TARGET}?partNumber=4"), &MODE).status(), 416);
}

#[test]
fn google_sends_compressed_objects_whole_unless_gzip_is_accepted() {
    let server = server(Dialect::Google);
    let mut client = Client::connect(&server);
    let range = ("Range", "bytes=1-2");
    assert_eq!(client.request("GET", TARGET, &[range]).status(), 200);
    assert_eq!(client.request("GET", TARGET, &[range, ("Accept-Encoding", "gzip")]).status(), 206);
}

#[test]
fn errors_have_the_codes_of_s3_and_name_the_region() {
    let server = server(Dialect::S3);
    let mut client = Client::connect(&server);
    let throttled = Fault::Error { status: 503, code: "QpsLimitExceeded".to_owned() };
    server.faults().add(Rule::new(throttled).nth(1));
    let reply = client.get(TARGET);
    assert_eq!((reply.status(), reply.code().as_str()), (503, "SlowDown"));
    assert!(!reply.text().contains("<EC>"));
    let moved = Fault::Error { status: 301, code: "PermanentRedirect".to_owned() };
    let moved = server.faults().add(Rule::new(moved));
    for method in ["GET", "HEAD"] {
        let reply = client.request(method, TARGET, &[]);
        assert_eq!((reply.status(), reply.head.header("x-amz-bucket-region")), (301, Some("cn-hangzhou")));
        assert_eq!(reply.body.is_empty(), method == "HEAD");
    }
    moved.remove();
    let bucket = client.request("HEAD", "/test-bucket", &[]);
    assert_eq!((bucket.status(), bucket.head.header("x-amz-bucket-region")), (200, Some("cn-hangzhou")));
}

#[test]
fn aws_issues_credentials_for_instances_and_roles() {
    let metadata = Some(MetadataConfig { require_token: true, ..MetadataConfig::default() });
    let server = Server::start(Config { dialect: Dialect::S3, metadata, ..Config::default() }).unwrap();
    let mut client = Client::connect(&server);
    let role = "/latest/meta-data/iam/security-credentials/test-role";
    assert_eq!(client.get(role).status(), 403);
    let life = [("X-aws-ec2-metadata-token-ttl-seconds", "21600")];
    let token = client.request("PUT", "/latest/api/token", &life);
    for header in [("X-aws-ec2-metadata-token", token.text()), ("Authorization", "test-oidc-token")] {
        let reply = client.request("GET", role, &[header]);
        assert!(reply.text().contains("\"SecretAccessKey\""), "{}", reply.text());
    }
    let form = "Action=AssumeRoleWithWebIdentity&Version=2011-06-15&RoleSessionName=s\
        &RoleArn=acs%3Aram%3A%3A1000%3Arole%2Ftest-role&WebIdentityToken=test-oidc-token";
    let reply = client.exchange("POST", "/", &[], form);
    assert!(reply.text().contains("<SessionToken>"), "{}", reply.text());
    assert_eq!(client.exchange("POST", "/", &[], &form.replace("test-oidc", "other")).status(), 400);
}

#[test]
fn the_storage_of_a_hub_takes_signed_addresses_and_no_token() {
    for (dialect, target) in [
        (Dialect::HuggingFace, "/org/name/resolve/main/a%20b"),
        (Dialect::ModelScope, "/api/v1/models/org/name/repo?Revision=master&FilePath=a+b"),
    ] {
        let server =
            Server::start(Config { dialect, bucket: "org/name".to_owned(), ..Config::default() }).unwrap();
        server.put("a b", Object::synthetic(1, 2 << 20));
        let token = format!("Bearer {ACCESS_KEY_SECRET}");
        let token = [("Authorization", token.as_str())];
        let mut client = Client::connect(&server);
        assert_eq!(client.request("HEAD", target, &[]).status(), 401);
        let reply = client.request("HEAD", target, &token);
        let location = reply.head.header("location").unwrap().to_owned();
        let port = server.address().port();
        let signed = location.strip_prefix(&format!("http://2130706433:{port}")).unwrap();
        assert_eq!(client.request("HEAD", signed, &[]).status(), 200);
        assert_eq!(client.request("HEAD", signed, &token).status(), 400);
        assert_eq!(client.request("HEAD", signed.split_once('?').unwrap().0, &[]).status(), 403);
        server.set_clock_offset(7200);
        assert_eq!(client.request("HEAD", signed, &[]).status(), 403);
    }
}
