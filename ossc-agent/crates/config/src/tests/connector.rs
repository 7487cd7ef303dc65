//! Compatibility tests for the settings of Alibaba's OSS Connector. Each setting that docs/guides/migrating.md names is honoured,
//! or differs as described there.

use std::collections::BTreeSet;

use super::reference::column;
use super::*;
use ossc_base::Nic;
use ossc_origin::{Credentials, Secret};

const MOVING: &str = include_str!("../../../../../docs/guides/migrating.md");
/// Settings that the tests below cover.
const SETTINGS: [&str; 24] = [
    "OSS_ACCESS_KEY_ID",
    "OSS_ACCESS_KEY_SECRET",
    "OSS_SESSION_TOKEN",
    "OSS_AUTHORIZATION_FILE_PATH",
    "OSS_ENDPOINT",
    "OSS_REGION",
    "OSS_PATH",
    "MODEL_DIR",
    "HTTP_SOURCE_IP",
    "LD_PRELOAD",
    "ENABLE_CONNECTOR",
    "CONNECTOR_CONFIG_PATH",
    "CONNECTOR_UDS_PATH",
    "logLevel",
    "logPath",
    "auditPath",
    "expireTimeSec",
    "prefetch.vcpus",
    "prefetch.workers",
    "fastList.*",
    "datasetConfig",
    "checkpointConfig",
    "/etc/oss-connector/config.json",
    "~/.alibabacloud/credentials",
];

/// The warnings about a file with this content.
fn warnings(json: &str, env: &Environment) -> Vec<String> {
    with_file(json, Flags::default(), env).unwrap().warnings
}

#[test]
fn connector_settings_table_matches_the_tests() {
    assert_eq!(
        column(MOVING, "OSS Connector"),
        SETTINGS.map(str::to_owned).into_iter().collect::<BTreeSet<_>>()
    );
    assert_eq!(DEFAULT_CONFIG_PATH, "/etc/oss-connector/config.json");
}

#[test]
fn connector_environment_variables_are_honoured() {
    let env = Environment::from([
        ("OSS_ACCESS_KEY_ID", "id"),
        ("OSS_ACCESS_KEY_SECRET", "secret"),
        ("OSS_SESSION_TOKEN", "token"),
        ("OSS_ENDPOINT", "oss-cn-beijing-internal.aliyuncs.com"),
        ("OSS_REGION", "cn-beijing"),
        ("OSS_PATH", "oss://models/qwen/"),
        ("MODEL_DIR", "/models/qwen"),
        ("HTTP_SOURCE_IP", "10.0.0.1,10.0.0.2"),
        ("CONNECTOR_UDS_PATH", "/run/connector.sock"),
    ]);
    let config = with_file("{}", Flags::default(), &env).unwrap();
    assert!(!format!("{config:?}").contains("connector.sock"), "the Connector's socket is not ignored");
    match &config.sources[0].credentials {
        CredentialSource::Static(keys, _) => {
            let (access_key_secret, token) = (Secret::new("secret"), Some(Secret::new("token")));
            let access_key_id = "id".to_owned();
            let wanted =
                Credentials { access_key_id, access_key_secret, security_token: token, expiration: None };
            assert_eq!(*keys, wanted);
        }
        other => panic!("{other:?}"),
    }
    // `oss/endpoint.rs` tests which scheme an endpoint without one gets.
    assert_eq!(config.sources[0].endpoint, "oss-cn-beijing-internal.aliyuncs.com");
    assert_eq!(config.sources[0].region.as_deref(), Some("cn-beijing"));
    assert_eq!((config.sources[0].bucket.as_str(), config.sources[0].prefix.as_str()), ("models", "qwen/"));
    assert_eq!(config.files.model_dir, Path::new("/models/qwen"));
    let nics: Vec<Nic> = ["10.0.0.1", "10.0.0.2"].map(|nic| nic.parse().unwrap()).into();
    assert_eq!(config.fetch.nics, nics);
    assert_eq!(config.warnings, [""; 0]);
}

#[test]
fn connector_config_file_is_honoured() {
    let json = r#"{"logLevel": 2, "logPath": "/var/log/c.log", "auditPath": "/var/log/a.log", "expireTimeSec": 120,
        "prefetch": {"vcpus": 4, "workers": 32}}"#;
    let config = with_file(json, Flags::default(), &Environment::from(base_env())).unwrap();
    assert_eq!(config.log.level, LogLevel::Warn);
    assert_eq!(config.log.path, Some("/var/log/c.log".into()));
    assert_eq!(config.audit_path, Some("/var/log/a.log".into()));
    assert_eq!(
        config.agent.eviction,
        EvictionLimits { idle_timeout: Some(std::time::Duration::from_secs(120)), memory_budget: None }
    );
    assert_eq!((config.fetch.threads.get(), config.fetch.connections_per_thread.get()), (4, 32));
    assert_eq!(config.warnings, [""; 0]);
}

#[test]
fn empty_connector_settings_are_unset() {
    let env = Environment::from(base_env()).with("HTTP_SOURCE_IP", "").with("OSS_REGION", "");
    for json in ["{}", r#"{"logPath": "", "auditPath": "", "expireTimeSec": 0}"#] {
        let config = with_file(json, Flags::default(), &env).unwrap();
        assert_eq!((config.log.path, config.audit_path), (None, None), "{json}");
        assert_eq!(
            (config.log.level, config.agent.eviction),
            (LogLevel::Info, EvictionLimits::default()),
            "{json}"
        );
        assert_eq!(
            (config.load.sources[0].region.clone(), config.load.fetch.nics),
            (None, Vec::new()),
            "{json}"
        );
    }
}

#[test]
fn a_missing_setting_names_the_key_that_may_be_its_misspelling() {
    let env = Environment::from(base_env()).with("MODEL_DIR", "");
    let error = with_file(r#"{"modleDir": "/srv/model"}"#, Flags::default(), &env).unwrap_err();

    assert!(error.is_missing());
    assert!(error.to_string().contains("unknown key 'modleDir', and no model directory"), "{error}");
}

#[test]
fn an_unknown_key_does_not_hide_that_sudo_may_have_removed_the_source() {
    let env = Environment::from([("MODEL_DIR", "/m"), ("SUDO_COMMAND", "/usr/bin/ossc-agent")]);
    let error = with_file(r#"{"note": 1}"#, Flags::default(), &env).unwrap_err();

    assert!(error.is_source_missing() && error.is_missing_under_sudo(), "{error}");
}

#[test]
fn ineffective_connector_settings_cause_warnings() {
    let env = Environment::from(base_env());
    for (json, word) in [
        (r#"{"fastList": {"vcpus": 1, "workers": 16}}"#, "fastList"),
        (r#"{"broadcast": {"enableBroadcast": true}}"#, "broadcast has no effect"),
        (r#"{"datasetConfig": {"prefetchConcurrency": 24}}"#, "'datasetConfig'"),
        (r#"{"checkpointConfig": {}}"#, "'checkpointConfig'"),
        (r#"{"prefetch": {"novel": 1}}"#, "'prefetch.novel'"),
    ] {
        let remarks = warnings(json, &env);
        assert!(remarks.len() == 1 && remarks[0].contains(word), "{json}: {remarks:?}");
    }
    for (name, value) in [("ENABLE_CONNECTOR", "1"), ("LD_PRELOAD", "/usr/local/lib/libossc_preload.so")] {
        let remarks = warnings("{}", &env.clone().with(name, value));
        assert!(remarks.len() == 1 && remarks[0].contains(name), "{name}: {remarks:?}");
    }
    assert_eq!(warnings("{}", &env.with("LD_PRELOAD", "/usr/lib/libjemalloc.so")), [""; 0]);
}

#[test]
fn credentials_file_of_the_connector_variable_is_used() {
    let env = Environment::from(base_env()).with("OSS_AUTHORIZATION_FILE_PATH", "/run/secrets/oss");
    match resolve(&Flags::default(), &env).unwrap().load.sources.remove(0).credentials {
        CredentialSource::File(path) => assert_eq!(path, Path::new("/run/secrets/oss")),
        other => panic!("{other:?}"),
    }
}

#[test]
fn credentials_file_in_home_is_used() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join(".alibabacloud/credentials");
    std::fs::create_dir(path.parent().unwrap()).unwrap();
    std::fs::write(&path, "").unwrap();
    let env = Environment::from(base_env()).with("HOME", home.path().to_str().unwrap());
    match resolve(&Flags::default(), &env).unwrap().load.sources.remove(0).credentials {
        CredentialSource::File(found) => assert_eq!(found, path),
        other => panic!("{other:?}"),
    }
}
