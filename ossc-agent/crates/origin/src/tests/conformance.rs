//! What each kind of source must do. A kind without a test server here fails.

use oss_server::{ACCESS_KEY_ID, ACCESS_KEY_SECRET, Dialect, Fault, Operation, Rule, Server};

use super::*;
use ossc_base::ByteRange;

/// In key order.
const NAMES: [&str; 3] = ["100% a+b&c.json", "large.safetensors", "sub/模型.txt"];
const LARGE: u64 = 5 << 20;

/// A server of this kind with a model, and the settings that a user's URL and variables give for it.
fn start(kind: &'static Kind, secret: &str) -> (Server, Config) {
    let (dialect, bucket, prefix, [id, key]) = match kind.scheme {
        "oss" => (Dialect::Oss, "models", "m/", ["OSS_ACCESS_KEY_ID", "OSS_ACCESS_KEY_SECRET"]),
        "s3" => (Dialect::S3, "models", "m/", ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"]),
        "hf" => (Dialect::HuggingFace, "org/model", "", ["", "HF_TOKEN"]),
        "ms" => (Dialect::ModelScope, "org/model", "", ["", "MODELSCOPE_API_TOKEN"]),
        other => panic!("the test server cannot play {other}"),
    };
    let settings =
        oss_server::Config { dialect, bucket: bucket.to_owned(), page_limit: Some(2), ..Default::default() };
    let server = Server::start(settings).unwrap();
    for name in NAMES {
        let bytes = if name == NAMES[1] {
            (0..LARGE).map(|at| at.to_le_bytes()[1]).collect()
        } else {
            name.as_bytes().to_vec()
        };
        server.put(&format!("{prefix}{name}"), oss_server::Object::bytes(bytes));
    }
    let (found, location) = parse_url(&format!("{}://{bucket}/{prefix}", kind.scheme)).unwrap();
    let Location { bucket, prefix, .. } = location.unwrap();
    let mut config = Config { kind: found, bucket, region: None, ..config(&server.endpoint(), &prefix) };
    let env = vec![(id, ACCESS_KEY_ID), (key, secret), ("INTRA_CLOUD_ACCELERATION", "false")];
    (kind.configure)(&mut config, &mut Settings::new(&env)).unwrap();
    assert!(found == kind && kind.secret_variables.iter().any(|name| name.to_str() == Ok(key)), "{kind:?}");
    (server, config)
}

async fn read(client: &Client, object: &Object, start: u64, end: u64) -> Result<Vec<u8>, Error> {
    let (mut connection, mut all) = (client.connection(None), Vec::new());
    let mut body = connection.get(object, ByteRange::new(start, end)).await?;
    while let Some(bytes) = body.next(usize::MAX).await? {
        all.extend_from_slice(bytes);
    }
    Ok(all)
}

#[tokio::test]
async fn objects_are_listed_over_pages_read_by_range_and_have_a_digest() {
    for kind in KINDS {
        let (_server, config) = start(kind, ACCESS_KEY_SECRET);
        let client = Client::new(config).unwrap();
        let objects = client.list().await.unwrap();
        assert_eq!(objects.iter().map(|object| object.name.as_str()).collect::<Vec<_>>(), NAMES, "{kind:?}");
        assert_eq!(read(&client, &objects[1], 511, 513).await.unwrap(), [1, 2], "{kind:?}");
        for object in [&objects[0], &objects[2]] {
            assert_eq!(
                read(&client, object, 0, object.size).await.unwrap(),
                object.name.as_bytes(),
                "{kind:?}"
            );
        }
        for object in &objects {
            let digest = client.connection(None).object_digest(object).await.unwrap();
            assert!(
                digest.is_some() && digest == client.head(object).await.unwrap().digest,
                "{kind:?} {object:?}"
            );
        }
    }
}

#[tokio::test]
async fn faults_are_classified() {
    let error = |status, code: &str| Fault::Error { status, code: code.to_owned() };
    for kind in KINDS {
        let (server, config) = start(kind, ACCESS_KEY_SECRET);
        let client = Client::new(config).unwrap();
        let large = &client.list().await.unwrap()[1];
        read(&client, large, 0, 1).await.unwrap();
        // Retryable, throttled, changed.
        for (fault, wanted) in [
            (error(500, "InternalError"), (true, false, false)),
            (error(503, "QpsLimitExceeded"), (true, true, false)),
            (Fault::Short { after: 1 }, (true, false, false)),
            (Fault::WrongRange { shift: 1 }, (true, false, false)),
            (Fault::Replaced, (false, false, true)),
        ] {
            server.faults().add(Rule::new(fault.clone()).operation(Operation::Get).times(1));
            let error = read(&client, large, 8, 1000).await.unwrap_err();
            assert_eq!(
                (error.is_retryable(), error.is_throttled(), error.is_changed()),
                wanted,
                "{kind:?} {fault:?}: {error}"
            );
        }
    }
}

#[tokio::test]
async fn a_server_without_ranges_gives_the_rest_of_an_object() {
    for kind in KINDS {
        let (server, config) = start(kind, ACCESS_KEY_SECRET);
        let client = Client::new(config).unwrap();
        let objects = client.list().await.unwrap();
        read(&client, &objects[0], 0, 1).await.unwrap();
        server.faults().add(Rule::new(Fault::FullBody).operation(Operation::Get));
        let (mut connection, rest) = (client.connection(None), ByteRange::new(LARGE - 257, LARGE));
        connection.accept_whole_object();
        let mut body = connection.get(&objects[1], rest).await.unwrap();
        assert_eq!(body.next(1).await.unwrap().unwrap(), [254], "{kind:?}");
        drop(body);
        for range in [rest, ByteRange::new(8, 1000)] {
            assert!(
                matches!(connection.get(&objects[1], range).await, Err(Error::NoRanges { .. })),
                "{kind:?}"
            );
        }
        assert_eq!(read(&client, &objects[0], 5, 8).await.unwrap(), b"a+b", "{kind:?}");
    }
}

#[tokio::test]
async fn a_wrong_secret_is_named_by_its_variable_and_never_shown() {
    for kind in KINDS {
        let (_server, config) = start(kind, "HUSH");
        let error = Client::new(config.clone()).unwrap().list().await.unwrap_err();
        let (text, variable) = (error.to_string(), kind.secret_variables[0].to_str().unwrap());
        assert!(
            text.contains(variable) && !format!("{text} {config:?}").contains("HUSH"),
            "{kind:?}: {text}"
        );
        assert!((kind.advice)(&error, &config, true).is_some(), "{kind:?}: {text}");
    }
}

#[tokio::test]
async fn a_prefix_without_objects_is_an_error() {
    for kind in KINDS {
        let (_server, config) = start(kind, ACCESS_KEY_SECRET);
        let listed = Client::new(Config { prefix: "other".to_owned(), ..config }).unwrap().list().await;
        assert!(matches!(listed, Err(Error::NoObject { .. })), "{kind:?}: {listed:?}");
    }
}
