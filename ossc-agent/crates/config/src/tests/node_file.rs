//! Tests of the default configuration file beside the loads of other models.

use std::path::Path;

use super::reading;
use crate::{Config, Environment, Error, Flags, Subcommand, config_file, merge, resolve};

const EXAMPLE: &str = include_str!("../../../../../packaging/examples/config.json");
const OF_SERVICE: &str = r#"{"from": "s3://node/x/", "endpoint": "http://minio", "modelDir": "/srv/x", "http": 9464,
    "include": ["*.bin"], "caFile": "/etc/ca.pem"}"#;

/// The configuration with this default file.
fn resolved(file: &str, is_run: bool, command: &str, from: &str) -> Result<Config, Error> {
    let subcommand = if is_run { Subcommand::Run } else { Subcommand::Service };
    let flags = Flags {
        subcommand,
        command: command.split_whitespace().map(Into::into).collect(),
        ..Flags::default()
    };
    let env = Environment::from([("HOME", "/home/u"), ("OSSC_FROM", from), ("OSS_ENDPOINT", "http://oss")]);
    let merged = merge::merge(
        &flags,
        &env,
        reading(&flags, &env),
        config_file::parse(file).unwrap(),
        Path::new("config.json"),
    )?;
    resolve::check(&flags, &merged, &env)
}

#[test]
fn the_placeholders_of_the_example_are_ignored() {
    for (command, from) in [("vllm serve a/b", ""), ("", "hf://a/b")] {
        let config = resolved(EXAMPLE, false, command, from).unwrap();
        assert!(config.url() == "hf://a/b/" && config.hub_cache.is_some(), "{config:?}");
    }
    assert!(resolved(EXAMPLE, false, "cat", "").unwrap_err().is_no_model());
    let model_dir = |file: &str, from| resolved(file, false, "", from).unwrap().load.files.model_dir;
    assert_eq!(model_dir(EXAMPLE, "oss://models/"), Path::new("/srv/model"));
    assert_eq!(model_dir(&EXAMPLE.replace("/srv/model", "/edited"), "hf://a/b"), Path::new("/edited"));
}

#[test]
fn run_retries_soon_for_a_hub_unless_a_setting_says_otherwise() {
    let retries = |subcommand, request_tries, retry_pause_sec| {
        let command = ["vllm", "serve", "a/b"].map(Into::into).into();
        let flags = Flags { subcommand, command, request_tries, retry_pause_sec, ..Flags::default() };
        let env = Environment::from([("HOME", "/home/u")]);
        let fetch = resolve::resolve_for(&flags, &env, reading(&flags, &env)).unwrap().load.fetch;
        (fetch.tries.get(), fetch.retry_pause.as_secs())
    };
    assert_eq!(retries(Subcommand::Service, None, None), (8, 30));
    assert_eq!(retries(Subcommand::Run, None, None), (32, 4));
    assert_eq!(retries(Subcommand::Run, Some(8), Some(30)), (8, 30));
}

#[test]
fn under_run_a_model_of_a_hub_replaces_that_of_the_node() {
    for (command, from) in [("vllm serve a/b", ""), ("python x.py", "hf://a/b")] {
        let config = resolved(OF_SERVICE, true, command, from).unwrap();
        assert!(config.url() == "hf://a/b/" && config.hub_cache.is_some(), "{config:?}");
        assert!(config.status_address.is_none() && config.weights.is_some(), "{config:?}");
        assert_eq!(config.sources[0].ca_file.as_deref(), Some(Path::new("/etc/ca.pem")));
    }
    let error = resolved(OF_SERVICE, true, "hf download a/b --cache-dir /d", "").unwrap_err();
    assert!(error.is_no_model() && error.to_string().contains("--from"), "{error}");
    for (is_run, command) in [(false, "vllm serve a/b"), (true, "vllm serve /srv/x"), (true, "python x.py")] {
        assert_eq!(resolved(OF_SERVICE, is_run, command, "").unwrap().url(), "s3://node/x/", "{command}");
    }
}

#[test]
fn a_download_of_another_model_leaves_the_service_its_port() {
    let has_port = |flags: Flags, url: &str| {
        let flags = Flags { from: vec![url.to_owned()], ..flags };
        let env = Environment::from([("HOME", "/home/u")]);
        let file = config_file::parse(OF_SERVICE).unwrap();
        merge::merge(&flags, &env, reading(&flags, &env), file, Path::new("config.json"))
            .unwrap()
            .settings
            .http
            .is_some()
    };
    let download = Flags { subcommand: Subcommand::Download, ..Flags::default() };
    let run = Flags { subcommand: Subcommand::Run, ..Flags::default() };

    assert!(!has_port(download.clone(), "s3://node/y/"));
    assert!(!has_port(run.clone(), "s3://node/y/"));

    assert!(has_port(download.clone(), "s3://node/x"));
    assert!(has_port(Flags { config: Some("config.json".into()), ..download }, "s3://node/y/"));
    assert!(has_port(Flags::default(), "s3://node/y/"));

    // The agent of `run` takes the port.
    let flags = Flags { from: vec!["s3://node/y/".to_owned()], ..run };
    let file = config_file::parse(OF_SERVICE).unwrap();
    let env = Environment::default();
    let merged = merge::merge(&flags, &env, reading(&flags, &env), file, Path::new("config.json")).unwrap();
    assert!(merged.service_http.is_some());
}
