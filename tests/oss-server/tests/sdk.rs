//! Tests the server with the official SDKs for Python. This shows that real clients accept its responses.
//!
//! The test runs `sdk/check.py` with the interpreter in `OSSC_TEST_PYTHON`, or else with `python3`. The test fails if
//! the SDKs are not installed.

use std::collections::BTreeMap;
use std::env;
use std::process::Command;
use std::time::Duration;

use oss_server::{
    ACCESS_KEY_ID, ACCESS_KEY_SECRET, Authorization, Config, Dialect, Object, ReplyState, Server, synthetic,
};

const PYTHON: &str = "OSSC_TEST_PYTHON";
const STS: [&str; 3] = ["STS.sdk", "sts-secret", "CAISsdk/token+value=="];

#[test]
fn the_official_sdks_of_oss_work_slow() -> anyhow::Result<()> {
    // 2 SDKs x 2 signature versions x 2 types of keys x 2 addressing styles x 5 checks.
    check(Dialect::Oss, &[], 80, &[Authorization::V4Header, Authorization::V1Header])
}

#[test]
fn the_official_sdk_of_s3_works_slow() -> anyhow::Result<()> {
    // 2 types of keys x 2 addressing styles x 5 checks.
    check(Dialect::S3, &["--s3"], 20, &[Authorization::Aws])
}

#[test]
fn the_official_client_of_hugging_face_works() -> anyhow::Result<()> {
    const SCRIPT: &str = "import sys, huggingface_hub\n\
        huggingface_hub.snapshot_download('org/name', local_dir=sys.argv[1], token=sys.argv[2])";
    let (bucket, page_limit) = ("org/name".to_owned(), Some(1));
    let server =
        Server::start(Config { dialect: Dialect::HuggingFace, bucket, page_limit, ..Config::default() })?;
    let mut large = vec![0; 3 << 20];
    synthetic::fill(1, 0, &mut large);
    let files = [("model.safetensors", large), ("sub/a b+c.json", b"small".to_vec())];
    for (key, bytes) in &files {
        server.put(key, Object::bytes(bytes.as_slice()));
    }
    let home = tempfile::tempdir()?;
    let model = home.path().join("model");
    let output = python()
        .args(["-c", SCRIPT])
        .args([model.as_os_str(), ACCESS_KEY_SECRET.as_ref()])
        .env("HF_ENDPOINT", server.endpoint())
        .env("HF_HOME", home.path())
        .envs([("HF_HUB_DISABLE_XET", "1"), ("HF_HUB_DISABLE_TELEMETRY", "1"), ("NO_PROXY", "*")])
        .output()?;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    for (key, bytes) in files {
        assert!(std::fs::read(model.join(key))? == bytes, "{key}");
    }
    Ok(())
}

/// The interpreter that has the SDKs.
fn python() -> Command {
    Command::new(env::var(PYTHON).unwrap_or_else(|_| "python3".to_owned()))
}

/// Runs the checks, and expects that this many pass and that all these types of signatures are used.
fn check(
    dialect: Dialect,
    arguments: &[&str],
    count: u32,
    signatures: &[Authorization],
) -> anyhow::Result<()> {
    let server = Server::start(Config { dialect, ..Config::default() })?;
    server.keys().add_temporary(STS[0], STS[1], STS[2], None);
    let mut objects = BTreeMap::new();
    for key in ["sdk/empty.bin", "sdk/one.bin", "sdk/dir a/模型+v1 (q4_k_m)~!*'&%.bin", "sdk/dir b/c/d.bin"]
    {
        objects.insert(key.to_owned(), objects.len() * 3001 * objects.len());
    }
    for number in 0..20 {
        objects.insert(format!("sdk/page/{number:02}"), 10);
    }
    let mut command = python();
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/sdk/check.py")).args(arguments);
    for (key, size) in &objects {
        server.put(key, Object::synthetic(synthetic::seed_of(key), u64::try_from(*size)?));
        command.args(["--object", &format!("{key}={size}")]);
    }
    let port = server.address().port().to_string();
    let output = command
        .args(["--port", &port, "--bucket", server.bucket(), "--region", "cn-hangzhou", "--prefix", "sdk/"])
        .args(["--ak", ACCESS_KEY_ID, "--sk", ACCESS_KEY_SECRET])
        .args(["--sts-ak", STS[0], "--sts-sk", STS[1], "--sts-token", STS[2]])
        .output()
        .unwrap_or_else(|error| panic!("cannot run {PYTHON}; run `cargo xtask setup`: {error}"));
    let text = String::from_utf8_lossy(&output.stdout);
    let problem = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "the SDK checks failed; if packages are missing, run `cargo xtask setup` and set {PYTHON}\n{text}{problem}"
    );
    assert!(text.trim_end().ends_with(&format!("{count} passed, 0 failed")), "{text}");

    assert!(server.log().wait_idle(Duration::from_secs(20)));
    for form in signatures {
        assert!(server.log().count(|entry| entry.authorization == *form) > 0, "{form:?} was not used");
    }
    assert_eq!(server.log().count(|entry| entry.authorization == Authorization::Anonymous), 0);
    assert_eq!(server.log().count(|entry| entry.state != ReplyState::Complete), 0);
    Ok(())
}
