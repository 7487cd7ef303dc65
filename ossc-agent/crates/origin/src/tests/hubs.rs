//! Tests of model hubs against the test server, which plays Hugging Face and ModelScope.

use std::time::Duration;

use oss_server::{ACCESS_KEY_SECRET, Dialect as Store, Entry, Fault, HubConfig, Operation, Rule, Server};

use super::server::{MockResponse, MockServer};
use super::*;
use ossc_base::ByteRange;

const SMALL: &str = "onnx/a b+c.json";
pub(super) const LARGE: &str = "model.safetensors";
const SIZE: u64 = 3 << 20;

pub(super) fn start(store: Store, hub: HubConfig) -> (Server, SourceConfig) {
    let bucket = "org/model-1.5".to_owned();
    let server = oss_server::Config {
        dialect: store,
        bucket: bucket.clone(),
        page_limit: Some(1),
        public: true,
        hub,
        ..oss_server::Config::default()
    };
    let server = Server::start(server).unwrap();
    server.put(SMALL, oss_server::Object::bytes("123456789"));
    server.put(LARGE, oss_server::Object::synthetic(1, SIZE));
    server.put("pytorch_model.bin", oss_server::Object::synthetic(2, SIZE));
    let config = SourceConfig {
        kind: if store == Store::ModelScope { &MODELSCOPE } else { &HUGGING_FACE },
        bucket,
        include: vec!["*.json".to_owned(), "*.safetensors".to_owned()],
        region: None,
        credentials: CredentialSource::Token(Secret::new(ACCESS_KEY_SECRET), "TOKEN"),
        ..config(&server.endpoint(), "")
    };
    (server, config)
}

pub(super) async fn read(
    connection: &mut Connection,
    object: &Object,
    range: ByteRange,
) -> Result<Vec<u8>, Error> {
    let mut body = connection.get(object, range).await?;
    let mut all = Vec::new();
    while let Some(bytes) = body.next(usize::MAX).await? {
        all.extend_from_slice(bytes);
    }
    Ok(all)
}

/// How often the hub was asked where a large file is.
fn questions(server: &Server) -> usize {
    server.log().count(|entry: &Entry| entry.operation == Operation::Head && entry.key == LARGE)
}

#[tokio::test]
async fn files_of_hubs_are_read_from_their_storage() {
    for (store, is_mirror) in
        [(Store::HuggingFace, false), (Store::HuggingFace, true), (Store::ModelScope, false)]
    {
        let (server, config) = start(store, HubConfig { mirror: is_mirror, ..HubConfig::default() });
        let client = Client::new(config).unwrap();
        let objects = client.list().await.unwrap();
        let found: Vec<_> = objects.iter().map(|object| (object.name.as_str(), object.size)).collect();
        assert_eq!(found, [(LARGE, SIZE), (SMALL, 9)]);
        assert_eq!(client.commit().await.unwrap().is_some(), store == Store::HuggingFace);
        // SHA-256 in quotes, or SHA-1 for the small files of Hugging Face.
        let ids: Vec<_> = objects.iter().map(|object| object.etag.as_str().len()).collect();
        assert_eq!(ids, [66, if store == Store::ModelScope { 66 } else { 42 }]);
        let mut expected = vec![0; 4000];
        oss_server::synthetic::fill(1, 1_000_000, &mut expected);
        for _ in 0..3 {
            let mut connection = client.connection(None);
            assert!(
                read(&mut connection, &objects[0], ByteRange::new(1_000_000, 1_004_000)).await.unwrap()
                    == expected
            );
            for range in [ByteRange::new(0, 9), ByteRange::new(3, 6)] {
                let bytes = read(&mut connection, &objects[1], range).await.unwrap();
                assert_eq!(
                    bytes.as_slice(),
                    &b"123456789"[usize::try_from(range.start()).unwrap()..][..bytes.len()]
                );
                assert_eq!(bytes.len() as u64, range.len());
            }
            let digest = connection.object_digest(&objects[0]).await.unwrap().unwrap();
            assert_eq!(digest.algorithm(), ossc_base::Algorithm::Sha256);
        }
        assert_eq!(questions(&server), 1, "{store:?}");
    }
}

#[tokio::test]
async fn a_small_file_that_was_replaced_after_the_listing_is_refused() {
    let (server, config) = start(Store::ModelScope, HubConfig::default());
    let client = Client::new(config).unwrap();
    let object = client.list().await.unwrap().remove(1);
    server.put(SMALL, oss_server::Object::bytes("987654321"));
    let error = read(&mut client.connection(None), &object, ByteRange::new(0, 9)).await.unwrap_err();
    std::assert_matches!(error, Error::Changed { .. }, "{error}");
}

#[tokio::test]
async fn modelscope_is_told_the_region_of_this_machine() {
    let server = MockServer::start(|request| {
        let body = match request.head.split(' ').nth(1).unwrap_or_default() {
            "/latest/api/token" => "TOK",
            "/latest/meta-data/region-id" => "cn-beijing",
            _ => r#"{"Data":{"Files":[{"Type":"blob","Path":"a","Size":1,"Sha256":"10c6"}]}}"#,
        };
        let length = body.len();
        MockResponse::Send(format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{body}").into_bytes())
    });
    let service = InstanceRole {
        base_url: server.url.clone(),
        ..InstanceRole::new(&credentials::instance_role::ALIBABA_CLOUD)
    };
    let config = SourceConfig {
        kind: &MODELSCOPE,
        bucket: "org/name".to_owned(),
        region: None,
        metadata_service: Some(service),
        credentials: CredentialSource::Anonymous,
        ..config(&server.url, "")
    };
    Client::new(config).unwrap().list().await.unwrap();
    let asked = server.requests().pop().unwrap().head;
    assert!(asked.contains("/repo/files") && asked.contains("x-aliyun-region-id: cn-beijing\r\n"), "{asked}");
}

#[tokio::test]
async fn an_address_that_has_ended_is_renewed_once() {
    let (server, config) = start(Store::HuggingFace, HubConfig::default());
    let client = Client::new(config).unwrap();
    let object = client.list().await.unwrap().remove(0);
    let mut connection = client.connection(None);
    let range = ByteRange::new(0, 10);
    read(&mut connection, &object, range).await.unwrap();
    server.set_clock_offset(7200);
    read(&mut connection, &object, range).await.unwrap();
    read(&mut client.connection(None), &object, range).await.unwrap();
    assert_eq!(questions(&server), 2);
    server.faults().add(Rule::new(Fault::Replaced).operation(Operation::Get));
    let error = read(&mut connection, &object, range).await.unwrap_err();
    assert!(error.is_changed(), "{error}");

    // A branch of ModelScope may have another version by then.
    let (server, config) = start(Store::ModelScope, HubConfig::default());
    let client = Client::new(config).unwrap();
    let object = client.list().await.unwrap().remove(0);
    read(&mut client.connection(None), &object, range).await.unwrap();
    server.set_clock_offset(7200);
    server.faults().add(Rule::new(Fault::Replaced).operation(Operation::Get));
    let error = read(&mut client.connection(None), &object, range).await.unwrap_err();
    assert!(error.is_changed(), "{error}");

    let (server, config) = start(Store::HuggingFace, HubConfig { lifetime: -1, ..HubConfig::default() });
    let client = Client::new(config).unwrap();
    let object = client.list().await.unwrap().remove(0);
    let error = read(&mut client.connection(None), &object, range).await.unwrap_err();
    assert!(error.is_retryable(), "an outage of the hub's storage");
    let error = error.to_string();
    assert!(
        error.contains("403 AccessDenied: Request has expired: ***") && !error.contains("token"),
        "{error}"
    );
    assert_eq!(questions(&server), 2);

    // The storage refuses a very large file for good.
    let (server, config) = start(Store::HuggingFace, HubConfig::default());
    let client = Client::new(config).unwrap();
    let object = client.list().await.unwrap().remove(0);
    // The client compares the size only when it asks for the address.
    read(&mut client.connection(None), &object, range).await.unwrap();
    let object = ossc_base::Object { size: 500_000_000_000, ..object };
    let refusal = Fault::Error { status: 400, code: "BadRequest".into() };
    server.faults().add(Rule::new(refusal).operation(Operation::Get));
    let error = read(&mut client.connection(None), &object, range).await.unwrap_err();
    assert!(!error.is_retryable() && error.to_string().contains("HF_HUB_DISABLE_XET"), "{error}");
}

#[tokio::test]
async fn a_listing_with_hidden_ids_is_that_of_a_gated_model() {
    let server = MockServer::start(|seen| {
        let files =
            format!(r#"[{{"type":"file","path":"a.bin","size":9,"lfs":{{"oid":"{}"}}}}]"#, "*".repeat(64));
        let body = if seen.head.contains("/tree/") { &files } else { r#"{"sha":"c0"}"# };
        MockResponse::Send(
            format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len()).into_bytes(),
        )
    });
    let credentials = CredentialSource::Anonymous;
    let config = SourceConfig {
        kind: &HUGGING_FACE,
        bucket: "a/b".to_owned(),
        credentials,
        ..config(&server.url, "")
    };
    let error = Client::new(config).unwrap().list().await.unwrap_err();
    assert!(error.to_string().contains("HF_TOKEN") && !error.is_retryable(), "{error}");
    assert!(error.service().is_some_and(|service| matches!(service.status, 401 | 403)), "{error:?}");
}

#[tokio::test]
async fn a_hub_is_asked_again_when_its_limit_has_ended() {
    let (server, config) = start(Store::HuggingFace, HubConfig::default());
    let throttled = Fault::Error { status: 429, code: "TooManyRequests".to_owned() };
    let limit = Fault::Header { name: "RateLimit".to_owned(), value: "\"api\";r=0;t=0".to_owned() };
    server.faults().add(Rule::new(throttled).times(2));
    server.faults().add(Rule::new(limit));
    assert_eq!(Client::new(config).unwrap().list().await.unwrap().len(), 2);
}

#[tokio::test]
async fn no_request_is_sent_before_the_limit_of_a_hub_has_ended() {
    let (server, config) = start(Store::HuggingFace, HubConfig::default());
    let client = Client::new(config).unwrap();
    let objects = client.list().await.unwrap();
    let range = ByteRange::new(0, 9);
    let mut at_storage = client.connection(None);
    read(&mut at_storage, &objects[0], range).await.unwrap();
    client.sources[0].session().unwrap().pause.begin(Duration::from_secs(600));
    assert!(server.log().wait_idle(Duration::from_secs(60)));
    server.log().clear();
    for object in &objects[1..] {
        let mut connection = client.connection(None);
        let waiting = read(&mut connection, object, range);
        assert!(tokio::time::timeout(Duration::from_millis(100), waiting).await.is_err());
    }
    assert!(server.log().entries().is_empty());
    // The storage has no part in it.
    read(&mut at_storage, &objects[0], range).await.unwrap();
}

#[tokio::test]
async fn a_slow_hub_is_asked_once_even_if_the_request_is_given_up() {
    let sha256 = "ab".repeat(32);
    let etag = format!("\"{sha256}\"");
    let server = MockServer::start({
        let etag = etag.clone();
        move |request| {
            if request.head.starts_with("HEAD") {
                let head = format!("HTTP/1.1 200 OK\r\netag: {etag}\r\ncontent-length: {SIZE}\r\n\r\n");
                return MockResponse::SendInParts(Vec::new(), head.into_bytes());
            }
            let (status, range, body) = if request.head.contains("/resolve/") {
                ("206 Partial Content", format!("content-range: bytes 0-3/{SIZE}\r\n"), "GGUF")
            } else {
                ("200 OK", String::new(), "{\"sha\":\"607a\"}")
            };
            let length = body.len();
            let head = format!("HTTP/1.1 {status}\r\n{range}content-length: {length}\r\n\r\n{body}");
            MockResponse::Send(head.into_bytes())
        }
    });
    let config = SourceConfig {
        kind: &HUGGING_FACE,
        bucket: "org/name".to_owned(),
        region: None,
        credentials: CredentialSource::Anonymous,
        ..config(&server.url, "")
    };
    let client = Client::new(config).unwrap();
    let object = Object { etag: ETag::new(&etag), ..object(SIZE) };
    let questions = || server.requests().iter().filter(|request| request.head.starts_with("HEAD")).count();
    let is_asked = async {
        while questions() == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let (mut first, mut second) = (client.connection(None), client.connection(None));
    tokio::select! {
        _ = read(&mut first, &object, ByteRange::new(0, 4)) => panic!("the hub has not answered yet"),
        () = is_asked => {}
    }
    server.allow_second_part();
    assert_eq!(read(&mut second, &object, ByteRange::new(0, 4)).await.unwrap(), b"GGUF");
    assert_eq!(questions(), 1);
}

#[tokio::test]
async fn the_address_in_a_redirect_is_in_no_message() {
    let server = MockServer::start(|request| {
        let (status, body) = match request.head.contains("/resolve/") {
            true => ("302 Found\r\nlocation: /org/name/resolve/607a/x?Signature=SIG", "See /x?Signature=SIG"),
            false => ("200 OK", "{\"sha\":\"607a\"}"),
        };
        let length = body.len();
        MockResponse::Send(
            format!("HTTP/1.1 {status}\r\ncontent-length: {length}\r\n\r\n{body}").into_bytes(),
        )
    });
    let config = SourceConfig {
        kind: &HUGGING_FACE,
        bucket: "org/name".to_owned(),
        region: None,
        credentials: CredentialSource::Anonymous,
        ..config(&server.url, "")
    };
    let client = Client::new(config).unwrap();
    let error = read(&mut client.connection(None), &object(9), ByteRange::new(0, 9)).await.unwrap_err();
    assert!(error.to_string().contains("302") && !error.to_string().contains("SIG"), "{error}");
}

#[tokio::test]
async fn refusals_of_a_hub_say_what_to_do() {
    let gated = HubConfig { gated: true, ..HubConfig::default() };
    let (_server, config) = start(Store::HuggingFace, gated);
    let anonymous = SourceConfig { credentials: CredentialSource::Anonymous, ..config.clone() };
    let client = Client::new(anonymous.clone()).unwrap();
    let object = client.list().await.unwrap().remove(0);
    let error = read(&mut client.connection(None), &object, ByteRange::new(0, 1)).await.unwrap_err();
    assert!(
        error.to_string().contains("GatedRepo (request id") && error.to_string().contains("HF_TOKEN"),
        "{error}"
    );
    assert!(!error.is_retryable());
    let revision = Some("refs/pr/1".to_owned());
    let token = |text| CredentialSource::Token(Secret::new(text), "TOKEN");
    for (config, part) in [
        (
            SourceConfig { bucket: "org/other".to_owned(), ..anonymous.clone() },
            "hf://org/other/: Hugging Face answered 401 RepoNotFound",
        ),
        (
            SourceConfig { bucket: "org/other".to_owned(), ..config.clone() },
            "404 RepoNotFound: Repository not found (request id none)",
        ),
        (SourceConfig { bucket: "org/other".to_owned(), ..config.clone() }, "check the name"),
        (
            SourceConfig { revision, ..anonymous },
            "hf://org/model-1.5@refs/pr/1/: Hugging Face answered 404 RevisionNotFound",
        ),
        (SourceConfig { credentials: token("wrong"), ..config.clone() }, "the token is not valid"),
        (
            SourceConfig { prefix: "none/".to_owned(), ..config.clone() },
            "hf://org/model-1.5/none/ matches no object",
        ),
    ] {
        let error = Client::new(config).unwrap().list().await.unwrap_err();
        assert!(error.to_string().contains(part) && !error.is_retryable(), "{error}");
    }
    assert!(Client::new(SourceConfig { bucket: "org/../x".to_owned(), ..config }).is_err());
}

#[tokio::test]
async fn the_name_of_a_repository_may_have_another_letter_case() {
    let (server, config) = start(Store::HuggingFace, HubConfig::default());
    let client = Client::new(SourceConfig { bucket: "Org/Model-1.5".to_owned(), ..config }).unwrap();
    let objects = client.list().await.unwrap();
    assert_eq!(objects.len(), 2);
    let small = read(&mut client.connection(None), &objects[1], ByteRange::new(0, 9)).await.unwrap();
    assert_eq!(small, b"123456789");
    assert_eq!(server.log().count(|entry: &Entry| entry.status == 307), 1);
}

#[tokio::test]
async fn a_path_in_a_repository_is_a_file_or_a_folder() {
    let (_server, config) = start(Store::HuggingFace, HubConfig::default());
    for (prefix, name) in
        [("onnx/", "a b+c.json"), ("onnx", "a b+c.json"), (SMALL, "a b+c.json"), (LARGE, LARGE)]
    {
        let config = SourceConfig { prefix: prefix.to_owned(), include: Vec::new(), ..config.clone() };
        let objects = Client::new(config).unwrap().list().await.unwrap();
        assert_eq!(objects.iter().map(|object| object.name.as_str()).collect::<Vec<_>>(), [name], "{prefix}");
    }
    let default = SourceConfig { include: Vec::new(), ..config };
    let listing = Client::new(default).unwrap().list_with_archived().await.unwrap();
    assert_eq!((listing.objects.len(), listing.excluded.len()), (1, 2), "one format of the weights");
}
