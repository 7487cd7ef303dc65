//! What each kind of source must do. A kind without a test server here fails.

use std::any::Any;
use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use oss_server::{ACCESS_KEY_ID, ACCESS_KEY_SECRET, Algorithm, Dialect, Fault, Operation, Rule, Server};
use sha2::{Digest as _, Sha256};

use super::*;
use ossc_base::ByteRange;

/// In key order.
const NAMES: [&str; 3] = ["100% a+b&c.json", "large.safetensors", "sub/模型.txt"];
const LARGE: u64 = 5 << 20;

/// A server of this kind with a model, and the settings that a user's URL and variables give for it.
fn start(kind: &'static Kind, secret: &str) -> (Server, SourceConfig) {
    let (dialect, bucket, prefix, [id, key]) = match kind.scheme {
        "oss" => (Dialect::Oss, "models", "m/", ["OSS_ACCESS_KEY_ID", "OSS_ACCESS_KEY_SECRET"]),
        "s3" => (Dialect::S3, "models", "m/", ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"]),
        "az" => (Dialect::Azure, "models@devstoreaccount1", "m/", ["", "AZURE_STORAGE_KEY"]),
        "hf" => (Dialect::HuggingFace, "org/model", "", ["", "HF_TOKEN"]),
        "ms" => (Dialect::ModelScope, "org/model", "", ["", "MODELSCOPE_API_TOKEN"]),
        "oci" => (Dialect::Registry, "org/model", "", ["", "DOCKER_AUTH_CONFIG"]),
        other => panic!("the test server cannot play {other}"),
    };
    let secret = &if *kind == AZURE { BASE64_STANDARD.encode(secret) } else { secret.to_owned() };
    let own_name = bucket.split('@').next().unwrap().to_owned();
    let settings =
        oss_server::Config { dialect, bucket: own_name, page_limit: Some(2), ..Default::default() };
    let server = Server::start(settings).unwrap();
    for name in NAMES {
        let object = oss_server::Object::bytes(contents(name));
        let object = if *kind == AZURE { object.checksum(Algorithm::Md5, &[]).unwrap() } else { object };
        server.put(&format!("{prefix}{name}"), object);
    }
    let (found, location) = parse_url(&format!("{}://{bucket}/{prefix}", kind.scheme)).unwrap();
    let Location { bucket, prefix, revision, .. } = location.unwrap();
    let mut config =
        SourceConfig { kind: found, bucket, revision, region: None, ..config(&server.endpoint(), &prefix) };
    let of_docker =
        serde_json::json!({"auths": {server.endpoint(): {"username": ACCESS_KEY_ID, "password": secret}}});
    let secret = &if dialect == Dialect::Registry { of_docker.to_string() } else { secret.clone() };
    let env = vec![(id, ACCESS_KEY_ID), (key, secret), ("INTRA_CLOUD_ACCELERATION", "false")];
    (kind.configure)(&mut config, &mut Settings::new(&env)).unwrap();
    assert!(found == kind && kind.secret_variables.iter().any(|name| name.to_str() == Ok(key)), "{kind:?}");
    (server, config)
}

/// The kinds that have a server.
fn servers() -> impl Iterator<Item = &'static Kind> {
    KINDS.iter().copied().filter(|kind| **kind != DIRECTORY)
}

/// A source of any kind, and its server or folder. That is a snapshot of a hub's cache, whose links tell the digests.
fn start_any(kind: &'static Kind) -> (Box<dyn Any>, SourceConfig) {
    if *kind != DIRECTORY {
        let (server, config) = start(kind, ACCESS_KEY_SECRET);
        return (Box::new(server), config);
    }
    let cache = tempfile::tempdir().unwrap();
    for folder in ["blobs", "m/sub"] {
        fs::create_dir_all(cache.path().join(folder)).unwrap();
    }
    for name in NAMES {
        let hash = hex::encode(Sha256::digest(contents(name)));
        let blob = cache.path().join("blobs").join(hash);
        fs::write(&blob, contents(name)).unwrap();
        std::os::unix::fs::symlink(blob, cache.path().join("m").join(name)).unwrap();
    }
    let Location { bucket, prefix, .. } =
        parse_url(&format!("file://{}/m/", cache.path().display())).unwrap().1.unwrap();
    (Box::new(cache), SourceConfig { kind, bucket, ..config("", &prefix) })
}

fn contents(name: &str) -> Vec<u8> {
    if name == NAMES[1] {
        (0..LARGE).map(|at| at.to_le_bytes()[1]).collect()
    } else {
        name.as_bytes().to_vec()
    }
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
        let (_source, config) = start_any(kind);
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
    for kind in servers() {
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
    for kind in servers() {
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
            std::assert_matches!(
                connection.get(&objects[1], range).await,
                Err(Error::NoRanges { .. }),
                "{kind:?}"
            );
        }
        assert_eq!(read(&client, &objects[0], 5, 8).await.unwrap(), b"a+b", "{kind:?}");
    }
}

#[tokio::test]
async fn a_wrong_secret_is_named_by_its_variable_and_never_shown() {
    for kind in servers() {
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
        let (_source, config) = start_any(kind);
        let listed = Client::new(SourceConfig { prefix: "other".to_owned(), ..config }).unwrap().list().await;
        let is_right = match &listed {
            Err(Error::File { source, .. }) => {
                **kind == DIRECTORY && source.kind() == std::io::ErrorKind::NotFound
            }
            listed => **kind != DIRECTORY && matches!(listed, Err(Error::NoObject { .. })),
        };
        assert!(is_right, "{kind:?}: {listed:?}");
    }
}

#[tokio::test]
async fn a_file_that_changes_within_a_range_gives_no_new_byte() {
    /// Writes until the clock of the file system has advanced.
    fn write(path: &std::path::Path, keeps_time: bool) {
        let (file, before) =
            (fs::File::options().write(true).open(path).unwrap(), fs::metadata(path).unwrap());
        while file.metadata().map(|now| (now.ctime(), now.ctime_nsec())).unwrap()
            == (before.ctime(), before.ctime_nsec())
        {
            file.write_all_at(b"new", LARGE - 3).unwrap();
            if keeps_time {
                file.set_modified(before.modified().unwrap()).unwrap();
            }
        }
    }
    type Change = fn(&std::path::Path);
    // Each with the nanoseconds of the listed time of modification.
    let changes: [(Change, u32); 4] = [
        (|path| write(path, false), 1),
        // As `cp -p` does with the files of an archive.
        (|path| write(path, true), 0),
        (|path| fs::write(path, "short").unwrap(), 1),
        (|path| fs::remove_file(path).unwrap(), 1),
    ];
    for (change, nanoseconds) in changes {
        let (_source, config) = start_any(&DIRECTORY);
        let (path, client) = (config.path().unwrap().join(NAMES[1]), Client::new(config).unwrap());
        let modified = std::time::UNIX_EPOCH + std::time::Duration::new(1_750_000_000, nanoseconds);
        fs::File::open(&path).unwrap().set_modified(modified).unwrap();
        let (large, mut connection) = (&client.list().await.unwrap()[1], client.connection(None));
        let mut body = connection.get(large, ByteRange::new(0, LARGE)).await.unwrap();
        body.next(usize::MAX).await.unwrap();
        change(&path);
        // An open file stays whole without its link.
        assert!(!path.exists() || body.next(usize::MAX).await.unwrap_err().is_changed());
        assert!(read(&client, large, 0, 1).await.unwrap_err().is_changed());
    }
}
