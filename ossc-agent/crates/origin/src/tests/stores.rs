//! Tests against the test server, which behaves like each of the stores.

use std::sync::Arc;

use oss_server::{ACCESS_KEY_ID, ACCESS_KEY_SECRET, Dialect as Store, Fault, Rule, Server};

use super::*;
use crate::sources::s3::endpoint::resolve;
use ossc_base::{ByteRange, Polynomial};
use ossc_http::request_observer::RequestObserver;

/// Keys that a store could encode wrongly, in order.
const KEYS: [&str; 6] = ["m/100%.bin", "m/a b+c.gguf", "m/a%20b", "m/a&amp;b", "m/sub/'x'", "m/模型.gguf"];

fn start(store: Store) -> (Server, SourceConfig) {
    let server = Server::start(oss_server::Config {
        dialect: store,
        page_limit: Some(2),
        requester_pays: true,
        ..oss_server::Config::default()
    })
    .unwrap();
    KEYS.iter().for_each(|key| server.put(key, oss_server::Object::bytes(key.as_bytes())));
    let credentials = Credentials {
        access_key_id: ACCESS_KEY_ID.to_owned(),
        access_key_secret: Secret::new(ACCESS_KEY_SECRET),
        security_token: None,
        expiration: None,
    };
    let config = SourceConfig {
        kind: if store.is_s3() { &S3 } else { &OSS },
        bucket: "test-bucket".to_owned(),
        region: None,
        request_payer: true,
        query: Vec::from_iter((store == Store::Google).then(|| ("userProject", "payer".to_owned()))),
        credentials: CredentialSource::Static(credentials, ["ID", "KEY"]),
        ..config(&server.endpoint(), "m/")
    };
    (server, config)
}

/// A client that takes the server for the one at this host.
fn client(config: SourceConfig, host: Option<&str>) -> Client {
    let Some(host) = host.filter(|host| !host.is_empty()) else { return Client::new(config).unwrap() };
    let mut endpoint = resolve(&config.endpoint, &config.bucket, None, None).unwrap();
    endpoint.provider = (S3.provider)(host);
    let source =
        crate::sources::s3::bucket::at(endpoint, &config, RequestObserver::new(Observers::default(), &[]));
    let mut client = Client::new(config).unwrap();
    Arc::get_mut(&mut Arc::get_mut(&mut client.sources).unwrap()[0]).unwrap().source = source.unwrap();
    client
}

#[tokio::test]
async fn every_store_is_listed_read_and_verified_as_far_as_it_can_be() {
    for (store, host, polynomial) in [
        (Store::Oss, None, Some(Polynomial::Xz)),
        (Store::S3, Some(""), Some(Polynomial::Nvme)),
        (Store::Ceph, Some("ceph.example"), None),
        (Store::Google, Some("storage.googleapis.com"), None),
        (Store::R2, Some("0a.r2.cloudflarestorage.com"), Some(Polynomial::Nvme)),
        (Store::Cos, Some("cos.ap-beijing.myqcloud.com"), Some(Polynomial::Xz)),
        (Store::Tos, Some("tos-s3-cn-beijing.volces.com"), None),
        (Store::Obs, Some("obs.cn-north-4.myhuaweicloud.com"), None),
        (Store::B2, Some("s3.us-west-004.backblazeb2.com"), None),
    ] {
        let (_server, config) = start(store);
        let client = client(config, host);
        let objects = client.list().await.unwrap();
        assert_eq!(objects.iter().map(|object| object.key.as_str()).collect::<Vec<_>>(), KEYS, "{store:?}");
        let mut connection = client.connection(None);
        for object in &objects {
            let mut body = connection.get(object, ByteRange::new(2, object.size)).await.unwrap();
            assert_eq!(body.next(1000).await.unwrap(), Some(&object.key.as_bytes()[2..]), "{store:?}");
            drop(body);
            let expected = polynomial.map(|polynomial| {
                assert_eq!(object.polynomial, polynomial, "{store:?}");
                let mut crc64 = ossc_sys::crc64::Crc64::new(polynomial);
                crc64.update(object.key.as_bytes());
                object.digest_of(crc64.value())
            });
            assert_eq!(
                connection.object_digest(object).await.unwrap().filter(|digest| digest.crc64().is_some()),
                expected,
                "{store:?}"
            );
        }
    }
}

#[tokio::test]
async fn faults_of_s3_are_corrected_as_those_of_oss() {
    for store in [Store::Oss, Store::S3] {
        let (server, config) = start(store);
        server.set_clock_offset(3600);
        let client = Client::new(SourceConfig { region: Some("eu-west-1".to_owned()), ..config }).unwrap();
        if store == Store::Oss {
            assert!(client.list().await.is_err(), "OSS does not say which region is right");
            continue;
        }
        let objects = client.list().await.unwrap();
        server.put(KEYS[0], oss_server::Object::bytes("new"));
        let mut connection = client.connection(None);
        let error = connection.get(&objects[0], ByteRange::new(0, 3)).await.map(drop).unwrap_err();
        assert!(error.is_changed(), "{error}");
        let throttled = Fault::Error { status: 503, code: "QpsLimitExceeded".to_owned() };
        server.faults().add(Rule::new(throttled).nth(1));
        let error = connection.get(&objects[1], ByteRange::new(0, 3)).await.map(drop).unwrap_err();
        assert!(error.is_throttled() && error.is_retryable(), "{error}");
        connection.get(&objects[1], ByteRange::new(0, 3)).await.unwrap();
    }
}

#[tokio::test]
async fn archived_objects_are_readable_after_a_restore() {
    for store in [Store::Oss, Store::S3] {
        let (server, config) = start(store);
        let archived =
            |is_restored| oss_server::Object::bytes("x").storage_class("Archive").restored(is_restored);
        server.put("m/archived", archived(false));
        server.put("m/restored", archived(true));
        let found = Client::new(config).unwrap().list_with_archived().await.unwrap().archived;
        assert_eq!(
            found.iter().map(|object| object.name.as_str()).collect::<Vec<_>>(),
            ["archived"],
            "{store:?}"
        );
    }
}

#[tokio::test]
async fn objects_of_several_stores_are_one_model() {
    let ((oss, first), (s3, second)) = (start(Store::Oss), start(Store::S3));
    s3.put("m/a.bin", oss_server::Object::bytes("of S3"));
    let all = |second| Client::for_sources([&first, &second], Observers::default()).unwrap();
    // The patterns of one store do not apply to the other.
    let client = all(SourceConfig { include: vec!["a.bin".to_owned()], ..second.clone() });
    let objects = client.list().await.unwrap();
    assert_eq!(
        objects.iter().map(|object| object.name.as_str()).collect::<Vec<_>>(),
        ["100%.bin", "a b+c.gguf", "a%20b", "a&amp;b", "a.bin", "sub/'x'", "模型.gguf"]
    );
    let mut connection = client.connection(None);
    for object in objects.iter().chain(&objects) {
        let mut body = connection.get(object, ByteRange::new(0, object.size)).await.unwrap();
        let expected = if object.name == "a.bin" { b"of S3" } else { object.key.as_bytes() };
        assert_eq!(body.next(1000).await.unwrap(), Some(expected));
        drop(body);
        assert!(connection.object_digest(object).await.unwrap().is_some());
        assert_eq!(client.head(object).await.unwrap().source, object.source);
    }
    let error = all(second.clone()).list().await.unwrap_err().to_string();
    assert!(
        error.contains("oss://test-bucket/m/100%.bin") && error.contains("s3://test-bucket/m/100%.bin"),
        "{error}"
    );
    drop(oss);
}
