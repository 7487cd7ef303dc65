//! Tests of precedence, defaults and errors of the configuration.

mod connector;
mod node_file;
mod reference;
mod s3;

use std::path::Path;

use super::*;
use ossc_origin::{CredentialSource, SettingError};

fn base_env() -> [(&'static str, &'static str); 3] {
    [("OSS_PATH", "oss://models/r1/"), ("OSS_ENDPOINT", "oss-cn-hangzhou.aliyuncs.com"), ("MODEL_DIR", "/m")]
}

fn with_file(json: &str, mut flags: Flags, env: &Environment) -> Result<Config, Error> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("config.json");
    std::fs::write(&path, json).unwrap();
    flags.config = Some(path);
    resolve(&flags, env)
}

fn parse(words: &[&str]) -> Flags {
    let command = <Flags as clap::Args>::augment_args(clap::Command::new("x"));
    let matches = command.try_get_matches_from([&["x"], words].concat()).unwrap();
    <Flags as clap::FromArgMatches>::from_arg_matches(&matches).unwrap()
}

/// The defaults in the help texts, given as flags, change nothing.
/// Stands in for the crate `engines`. The word `a/b` names a hub's model, which `--cache-dir` puts out of reach, and
/// `-hf` shows an engine with a client of its own.
pub(crate) fn reading(flags: &Flags, env: &Environment) -> crate::CommandReading {
    let has = |word: &str| flags.command.contains(&word.into());
    let mut reading = crate::CommandReading::without_program(env);
    reading.program.has_own_client = has("-hf");

    if has("--cache-dir") {
        reading.models = Err(crate::NoModel { is_hub_model: true, ..Default::default() });
    } else if has("a/b") {
        let url = "hf://a/b".to_owned();
        let weights = crate::Weights::Indexed;
        reading.models =
            Ok(vec![crate::NamedModel { argument: url.clone(), url, weights, local_copy: None }]);
    }
    reading
}

#[test]
fn described_defaults_are_those_that_count() {
    let command = <Flags as clap::Args>::augment_args(clap::Command::new("x"));
    let default = |flag: &clap::Arg| {
        let help = flag.get_help()?.to_string();
        let (_, default) = help.strip_suffix(']')?.rsplit_once(" [default: ")?;
        // Several words say where the value comes from.
        (!default.contains(' ')).then(|| format!("--{}={default}", flag.get_long().unwrap()))
    };
    let defaults: Vec<_> = command.get_arguments().filter_map(default).collect();
    assert!(defaults.contains(&"--takeover-deadline=120".to_owned()), "{defaults:?}");
    let env = Environment::from(base_env());
    let sharing = ["--peers-listen=127.0.0.1:1", "--insecure-peers"];
    let config = |words: &[&str]| with_file("{}", parse(&[&sharing, words].concat()), &env).unwrap();
    let given = config(&defaults.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!(format!("{given:#?}"), format!("{:#?}", config(&[])));
}

#[test]
fn a_replaced_setting_need_not_be_valid() {
    // An object is valid for no setting that is a value.
    for (json, variable, words) in [
        (r#"{"logLevel": {}}"#, None, vec!["--log-level", "warn"]),
        (r#"{"requestTimeoutSec": {}}"#, None, vec!["--request-timeout", "5"]),
        (r#"{"expireTimeSec": {}}"#, None, vec!["--expire-time", "5"]),
        (r#"{"prefetch": {"vcpus": {}}}"#, None, vec!["--threads", "2"]),
        (r#"{"prefetch": {"workers": {}}}"#, None, vec!["--connections", "2"]),
        (r#"{"warm": {}}"#, None, vec!["--no-warm"]),
        (r#"{"warm": {}}"#, Some(("OSSC_WARM", "off")), vec![]),
        ("{}", Some(("OSSC_WARM", "maybe")), vec!["--no-warm"]),
        ("{}", Some(("OSSC_IN_MEMORY", "auto")), vec!["--in-memory"]),
        (r#"{"httpHost": {}}"#, Some(("OSSC_HTTP_HOST", "a")), vec![]),
        (r#"{"httpHost": {}}"#, None, vec!["--http-host", "a"]),
        (r#"{"endpoint": {}}"#, Some(("OSS_ENDPOINT", "h")), vec![]),
        (r#"{"from": {}}"#, Some(("OSS_PATH", "oss://models/")), vec![]),
        (
            r#"{"peers": {"listen": {}, "insecure": true}}"#,
            Some(("OSSC_PEERS_LISTEN", "127.0.0.1:1")),
            vec![],
        ),
        (
            r#"{"peers": {"lingerSec": {}}}"#,
            None,
            vec!["--peers-listen", "127.0.0.1:1", "--insecure-peers", "--peers-linger", "1"],
        ),
        // Without an address, blocks are not shared.
        (r#"{"peers": {"gbps": "fast", "listen": ""}}"#, Some(("OSSC_PEERS_ADVERTISE", "here")), vec![]),
    ] {
        let mut env = Environment::from(base_env());
        env = variable.iter().fold(env, |env, (name, value)| env.with(name, value));
        let replaced = with_file(json, parse(&words), &env);
        assert!(replaced.is_ok(), "{json} {variable:?} {words:?}: {}", replaced.unwrap_err());
    }
    let env = Environment::from(base_env()).with("OSSC_IN_MEMORY", "auto");
    let invalid = |json, words: &[&str]| with_file(json, parse(words), &env).unwrap_err().to_string();
    assert!(invalid("{}", &[]).contains("OSSC_IN_MEMORY"));
    let error = invalid(r#"{"logLevel": "warning"}"#, &["--in-memory"]);
    assert!(error.contains("logLevel") && !error.contains("OSSC_IN_MEMORY"), "{error}");
    let listen = ["--in-memory", "--peers-listen", "127.0.0.1:1", "--insecure-peers"];
    assert!(invalid(r#"{"peers": {"gbps": "fast"}}"#, &listen).contains("gbps"));
}

#[test]
fn directories_are_found_beside_invalid_settings() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), r#"{"stateDir": "/s", "modelDir": "'/m'", "blockSize": "x"}"#).unwrap();
    let flags = Flags { config: Some(file.path().to_owned()), ..Flags::default() };
    let env = Environment::default();
    assert_eq!(state_dir(&flags, &env).unwrap(), Path::new("/s"));
    assert_eq!(model_dir(&flags, &env).unwrap(), Path::new("/m"));
}

#[test]
fn flags_beat_environment_beats_file() {
    let json =
        r#"{"ossPath": "oss://file/x/", "endpoint": "file.example", "modelDir": "/file", "region": "file"}"#;
    let from_file = with_file(json, Flags::default(), &Environment::default()).unwrap();
    assert_eq!((from_file.sources[0].bucket.as_str(), from_file.sources[0].prefix.as_str()), ("file", "x/"));
    let env = Environment::from([("OSS_PATH", "oss://env/"), ("OSS_REGION", "env"), ("MODEL_DIR", "/env")]);
    let from_env = with_file(json, Flags::default(), &env).unwrap();
    assert_eq!(from_env.sources[0].bucket, "env");
    assert_eq!(from_env.sources[0].endpoint, "file.example");
    let flags = Flags { from: vec!["oss://flag/".into()], region: Some("flag".into()), ..Flags::default() };
    let from_flags = with_file(json, flags, &env).unwrap();
    assert_eq!(from_flags.sources[0].bucket, "flag");
    assert_eq!(from_flags.sources[0].region.as_deref(), Some("flag"));
    assert_eq!(from_flags.files.model_dir, std::path::PathBuf::from("/env"));
}

#[test]
fn values_are_normalized_alike_in_file_and_environment() {
    let typed = [
        ("OSS_PATH", "'oss:///models/r1/'"),
        ("MODEL_DIR", "\"~/m\""),
        ("HOME", "/home/u"),
        ("OSS_REGION", "cn-beijing"),
        ("OSS_ENDPOINT", "'http://127.0.0.1:9'"),
    ];
    let json = r#"{"ossPath": " oss:///models/r1/ ", "modelDir": "~/m", "region": "'cn-beijing'", "endpoint": "http://127.0.0.1:9 ", "requestPayer": "Requester",
        "pathStyle": "on", "include": "*.{json,txt},a", "warm": "no", }"#;
    let from_env = resolve(&Flags::default(), &Environment::from(typed)).unwrap();
    let from_file = with_file(json, Flags::default(), &Environment::from([("HOME", "/home/u")])).unwrap();
    for config in [&from_env, &from_file] {
        assert_eq!((config.sources[0].bucket.as_str(), config.sources[0].prefix.as_str()), ("models", "r1/"));
        assert_eq!(
            (config.sources[0].endpoint.as_str(), config.sources[0].region.as_deref()),
            ("http://127.0.0.1:9", Some("cn-beijing"))
        );
        assert_eq!(config.files.model_dir, Path::new("/home/u/m"));
    }
    assert!(
        from_file.sources[0].request_payer
            && from_file.sources[0].addressing == Some(ossc_origin::AddressingStyle::Path)
            && !from_file.agent.warm_page_cache
            && from_env.agent.warm_page_cache
    );
    assert_eq!(from_file.sources[0].include, ["*.{json,txt}", "a"]);
    let address =
        Flags { from: vec!["https://models.oss-cn-beijing.aliyuncs.com/r1/".into()], ..Flags::default() };
    let config = resolve(&address, &Environment::from([("MODEL_DIR", "/m")])).unwrap();
    assert_eq!(
        (config.sources[0].endpoint.as_str(), config.sources[0].prefix.as_str()),
        ("https://oss-cn-beijing.aliyuncs.com", "r1/")
    );
}

#[test]
fn region_without_endpoint_is_an_error() {
    let env =
        Environment::from([("OSS_PATH", "oss://models/"), ("MODEL_DIR", "/m"), ("OSS_REGION", "cn-beijing")]);
    std::assert_matches!(
        resolve(&Flags::default(), &env),
        Err(Error::Setting(SettingError::Missing { env: "OSS_ENDPOINT", .. }))
    );
}

#[test]
fn proxy_password_is_rejected_on_the_command_line() {
    let address = "http://u:hush@proxy.example:3128";
    let env = Environment::from(base_env());
    let file = format!("{{\"originProxy\": \"{address}\"}}");
    for (json, env) in [(file.as_str(), env.clone()), ("{}", env.clone().with("OSSC_ORIGIN_PROXY", address))]
    {
        let config = with_file(json, Flags::default(), &env).unwrap();
        assert_eq!(config.sources[0].proxy, Some(ossc_origin::Secret::new(address)));
        assert!(!format!("{config:?}").contains("hush"));
    }
    let flag = |text: &str| Flags { origin_proxy: Some(text.to_owned()), ..Flags::default() };
    let error = with_file("{}", flag(address), &env).unwrap_err().to_string();
    assert!(error.contains("OSSC_ORIGIN_PROXY") && !error.contains("hush"), "{error}");
    let config = with_file(&file, flag("proxy.example:1"), &env).unwrap();
    assert_eq!(config.sources[0].proxy, Some(ossc_origin::Secret::new("proxy.example:1")));
}

#[test]
fn otlp_endpoint_must_be_plain_http() {
    let otlp = |json: &str, flag: Option<&str>| {
        let flags = Flags { otlp: flag.map(str::to_owned), ..Flags::default() };
        let config = with_file(json, flags, &Environment::from(base_env()));
        config.map(|config| config.otlp_endpoint.map(|uri| uri.to_string()))
    };
    assert_eq!(otlp("{}", None).unwrap(), None);
    let json = r#"{"otlp": "http://a:4318/v1/traces"}"#;
    assert_eq!(otlp(json, None).unwrap().as_deref(), Some("http://a:4318/v1/traces"));
    assert_eq!(otlp(json, Some("http://b")).unwrap().as_deref(), Some("http://b/"));
    for refused in ["https://a:4318", "a:4318", "/", "", "http://u:HUSH@a:4318"] {
        let error = otlp("{}", Some(refused)).unwrap_err().to_string();
        assert!(error.contains("otlp") && error.contains("http://127.0.0.1:4318"), "{error}");
        assert!(!error.contains("HUSH"), "{error}");
    }
}

#[test]
fn status_address_must_be_loopback_unless_http_remote() {
    let http = |json: &str, env: &str| {
        let env = Environment::from(base_env()).with("OSSC_HTTP", env);
        with_file(json, Flags::default(), &env).map(|config| config.status_address)
    };
    assert_eq!(http("{}", "").unwrap(), None);
    assert_eq!(http(r#"{"http": "[::1]:7"}"#, "").unwrap(), Some("[::1]:7".parse().unwrap()));
    assert_eq!(http(r#"{"http": "[::1]:7"}"#, "127.0.0.2:8").unwrap(), Some("127.0.0.2:8".parse().unwrap()));
    for refused in ["0.0.0.0:7", "10.0.0.1:7", "[::]:7"] {
        assert!(http("{}", refused).unwrap_err().to_string().contains("--http-remote"), "{refused}");
        assert!(http(r#"{"httpRemote": true}"#, refused).unwrap().is_some(), "{refused}");
    }
    for (typed, address) in
        [("9464", "127.0.0.1:9464"), (":9464", "127.0.0.1:9464"), ("localhost:7", "127.0.0.1:7")]
    {
        assert_eq!(http("{}", typed).unwrap(), Some(address.parse().unwrap()), "{typed}");
    }
    assert_eq!(
        http(r#"{"http": 9464, "httpRemote": true}"#, "").unwrap(),
        Some("0.0.0.0:9464".parse().unwrap())
    );
    for refused in ["localhost", "99999", "127.0.0.1"] {
        let error = http("{}", refused).unwrap_err().to_string();
        assert!(error.contains(refused) && error.contains("127.0.0.1:9464"), "{error}");
    }
}

#[test]
fn tries_alone_limit_the_wait_of_readers_too() {
    let timeout = |json| {
        with_file(json, Flags::default(), &Environment::from(base_env())).unwrap().fetch.reader_timeout
    };
    assert_eq!(timeout("{}"), ossc_fetch::FetchConfig::default().reader_timeout);
    assert_eq!(timeout(r#"{"requestTries": 3}"#), None);
    assert_eq!(
        timeout(r#"{"requestTries": 3, "readerTimeoutSec": 60}"#),
        Some(std::time::Duration::from_secs(60))
    );
}

#[test]
fn a_dash_is_the_standard_stream_of_a_log() {
    let flags = Flags { log_path: Some("-".into()), audit_path: Some("-".into()), ..Flags::default() };
    let config = with_file("{}", flags, &Environment::from(base_env())).unwrap();
    assert_eq!((config.log.path, config.audit_path), (None, Some("/dev/stdout".into())));
}

#[test]
fn settings_that_sudo_has_removed_are_named() {
    let env = |sudo: &str| Environment::from([("MODEL_DIR", "/m"), (sudo, "/usr/bin/ossc-agent")]);
    let error = |sudo| crate::resolve(&Flags::default(), &env(sudo)).unwrap_err().to_string();
    assert!(error("SUDO_COMMAND").contains("OSS_PATH") && error("SUDO_COMMAND").contains("sudo removes"));
    assert!(!error("OTHER").contains("sudo"));
    let flags = || Flags {
        from: vec!["oss://models/x/".into()],
        endpoint: Some("cn-beijing".into()),
        ..Flags::default()
    };
    let warnings = |sudo| with_file("{}", flags(), &env(sudo)).unwrap().warnings.join("\n");
    assert!(warnings("SUDO_COMMAND").contains("omit sudo") && !warnings("OTHER").contains("sudo"));
}

#[test]
fn invalid_value_error_names_the_setting() {
    let env = Environment::from(base_env());
    for (json, flags, words) in [
        ("{", Flags::default(), "not valid"),
        (r#"{"logLevel": 9}"#, Flags::default(), "logLevel"),
        (r#"{"prefetch": {"vcpus": 0}}"#, Flags::default(), "threads"),
        (r#"{"memoryBudget": "much"}"#, Flags::default(), "memoryBudget"),
        (r#"{"blockSize": "3M"}"#, Flags::default(), "block size"),
        (r#"{"credentials": "magic"}"#, Flags::default(), "credentials"),
        (r#"{"prefetch": {"vcpus": "8"}}"#, Flags::default(), "prefetch.vcpus: invalid type: string"),
        (r#"{"prefetch": 8}"#, Flags::default(), "expected an object in braces"),
        (r#"{"exclude": [1]}"#, Flags::default(), "exclude: write a string, or a list of strings"),
        (r#"{"exclude": "“*.bin”"}"#, Flags::default(), "curly quotes"),
        (r#"["oss://models/"]"#, Flags::default(), "no JSON object"),
        ("{}", Flags { from: vec!["s3://x".into()], ..Flags::default() }, "oss://"),
    ] {
        let error = with_file(json, flags, &env).unwrap_err().to_string();
        assert!(error.contains(words), "{json}: {error}");
    }
    for (variable, value, words) in [
        ("OSSC_KEEP_EDITED", "maybe", "OSSC_KEEP_EDITED = 'maybe': write true or false"),
        (
            "HTTP_SOURCE_IP",
            "10.0.0.256",
            "HTTP_SOURCE_IP = '10.0.0.256': '10.0.0.256' is neither an IP address",
        ),
        ("OSSC_PEERS_LISTEN", "here", "OSSC_PEERS_LISTEN = 'here': "),
    ] {
        let error =
            with_file("{}", Flags::default(), &env.clone().with(variable, value)).unwrap_err().to_string();
        assert!(error.starts_with(words), "{error}");
    }
    let error = resolve(&Flags::default(), &Environment::default()).unwrap_err().to_string();
    assert!(error.contains("--oss-path") && error.contains("OSS_PATH"), "{error}");
}

#[test]
fn a_setting_in_another_spelling_is_refused_instead_of_dropped() {
    let env = Environment::from(base_env());
    for (json, advice) in [
        (r#"{"origin_proxy": "http://u:HUSH@proxy:1"}"#, r#"write "originProxy""#),
        (r#"{"CAFILE": "/ca"}"#, r#"write "caFile""#),
        (r#"{"peers": {"psk-file": "/k"}}"#, r#"write "peers.pskFile""#),
        (r#"{"prefetch.vcpus": 8}"#, r#"write "prefetch": {"vcpus": ...}"#),
        (r#"{"sources": ["eth1"]}"#, r#"write "nics""#),
    ] {
        let error = with_file(json, Flags::default(), &env).unwrap_err().to_string();
        assert!(error.ends_with(advice) && !error.contains("HUSH"), "{json}: {error}");
    }
}

#[test]
fn each_switch_takes_the_documented_words() {
    let command = <Flags as clap::Args>::augment_args(clap::Command::new("x"));
    let switches = command.get_arguments().filter(|flag| !flag.get_action().takes_values());
    let keys: Vec<_> = switches.filter_map(|flag| keys::of_field(flag.get_id().as_str())).collect();
    assert!(keys.contains(&"warm") && keys.contains(&"inMemory"), "{keys:?}");

    for key in keys {
        let parsed = |value| serde_json::from_value::<Flags>(serde_json::json!({key: value})).unwrap();
        let [word, boolean] = [serde_json::json!("on"), serde_json::json!(true)].map(parsed);
        assert_eq!(format!("{word:?}"), format!("{boolean:?}"), "{key}");
    }
}

#[test]
fn a_warning_about_a_url_leaves_out_its_signature() {
    let env = Environment::from(base_env()).with("OSS_PATH", "az://models/m/?sig=HUSH # ours");
    let flags = Flags { from: vec!["oss://models/m/".into()], ..Flags::default() };
    let warnings = with_file("{}", flags, &env).unwrap().warnings.concat();
    assert!(warnings.contains("OSS_PATH") && !warnings.contains("HUSH"), "{warnings}");
}

#[test]
fn auto_credentials_follow_the_environment() {
    let with = |pairs: &[(&'static str, &'static str)]| {
        let mut all: Vec<_> = base_env().to_vec();
        all.extend_from_slice(pairs);
        let env = all.into_iter().fold(Environment::default(), |env, (k, v)| env.with(k, v));
        resolve(&Flags::default(), &env).map(|config| config.sources[0].credentials.clone())
    };
    std::assert_matches!(with(&[]), Ok(CredentialSource::Anonymous));
    std::assert_matches!(
        with(&[("OSS_ACCESS_KEY_ID", ""), ("OSS_ACCESS_KEY_SECRET", "")]),
        Ok(CredentialSource::Anonymous)
    );
    std::assert_matches!(
        with(&[("OSS_ACCESS_KEY_ID", "id"), ("OSS_ACCESS_KEY_SECRET", "secret")]),
        Ok(CredentialSource::Static(..))
    );
    std::assert_matches!(
        with(&[("OSS_ACCESS_KEY_ID", "id")]),
        Err(Error::Setting(SettingError::IncompleteKeyPair { .. }))
    );
    std::assert_matches!(
        with(&[("ALIBABA_CLOUD_ECS_METADATA", "role")]),
        Ok(CredentialSource::InstanceRole(_))
    );
    std::assert_matches!(
        with(&[
            ("ALIBABA_CLOUD_ROLE_ARN", "a"),
            ("ALIBABA_CLOUD_OIDC_PROVIDER_ARN", "b"),
            ("ALIBABA_CLOUD_OIDC_TOKEN_FILE", "/c")
        ]),
        Ok(CredentialSource::Oidc(_))
    );
}

#[test]
fn credentials_file_precedence() {
    let dir = tempfile::tempdir().unwrap();
    let of_unit = dir.path().join("ossc");
    std::fs::write(&of_unit, "").unwrap();
    let unit = Environment::from(base_env()).with("CREDENTIALS_DIRECTORY", dir.path().to_str().unwrap());
    let both = unit.clone().with("ALIBABA_CLOUD_CREDENTIALS_FILE", "/env");
    let json = r#"{"credentialsFile": "/json"}"#;
    let flag = Flags { credentials_file: Some("/flag".into()), ..Flags::default() };
    for (json, flags, env, wanted) in [
        (json, flag, &both, Path::new("/flag")),
        (json, Flags::default(), &both, Path::new("/env")),
        (json, Flags::default(), &unit, Path::new("/json")),
        ("{}", Flags::default(), &unit, &of_unit),
        (r#"{"credentials": "file"}"#, Flags::default(), &unit, &of_unit),
    ] {
        match with_file(json, flags, env).unwrap().load.sources.remove(0).credentials {
            CredentialSource::File(path) => assert_eq!(path, wanted),
            other => panic!("{wanted:?}: {other:?}"),
        }
    }
    // A unit without a credential of this name must not end the search.
    let empty = tempfile::tempdir().unwrap();
    let env = Environment::from(base_env()).with("CREDENTIALS_DIRECTORY", empty.path().to_str().unwrap());
    let config = with_file(r#"{"ecsRole": "json"}"#, Flags::default(), &env).unwrap();
    std::assert_matches!(config.sources[0].clone().credentials, CredentialSource::InstanceRole(role) if role.role.as_deref() == Some("json"));
    let env = env.with("ALIBABA_CLOUD_ECS_METADATA", "env");
    let config = with_file(r#"{"ecsRole": "json"}"#, Flags::default(), &env).unwrap();
    std::assert_matches!(config.sources[0].clone().credentials, CredentialSource::InstanceRole(role) if role.role.as_deref() == Some("env"));
}

#[test]
fn log_level_accepts_connector_numbers_and_words() {
    let env = Environment::from(base_env());
    let level = |json: &str| {
        with_file(&format!(r#"{{"logLevel": {json}}}"#), Flags::default(), &env)
            .map(|config| config.log.level)
    };
    let levels = [LogLevel::Debug, LogLevel::Info, LogLevel::Warn, LogLevel::Error];
    for (number, wanted) in levels.into_iter().enumerate() {
        assert_eq!(level(&number.to_string()).unwrap(), wanted);
    }
    for (word, wanted) in [("debug", LogLevel::Debug), ("INFO", LogLevel::Info), ("trace", LogLevel::Trace)] {
        assert_eq!(level(&format!("\"{word}\"")).unwrap(), wanted);
    }
    for wrong in ["4", "-1", "1.5", "\"loud\"", "[]"] {
        assert!(level(wrong).is_err(), "{wrong}");
    }
    let flags = Flags { log_level: Some(LogLevel::Error), ..Flags::default() };
    assert_eq!(with_file(r#"{"logLevel": 0}"#, flags, &env).unwrap().log.level, LogLevel::Error);
}

#[test]
fn source_addresses_are_read_from_http_source_ip() {
    let env = Environment::from(base_env()).with("HTTP_SOURCE_IP", "10.0.0.1, 10.0.0.2");
    assert_eq!(resolve(&Flags::default(), &env).unwrap().fetch.nics.len(), 2);
    let env = Environment::from(base_env()).with("HTTP_SOURCE_IP", "10.0.0.1,eth7");
    assert_eq!(
        resolve(&Flags::default(), &env).unwrap().fetch.nics[1],
        ossc_base::Nic::Interface("eth7".into())
    );
    let env = Environment::from(base_env()).with("HTTP_SOURCE_IP", "10.0.0.1,10.0.0.256");
    assert!(resolve(&Flags::default(), &env).unwrap_err().to_string().contains("10.0.0.256"));
}

#[test]
fn nics_are_read_from_the_file_and_both_variables() {
    let nics = |json, env: &Environment| {
        let config = with_file(json, Flags::default(), env).unwrap();
        assert!(config.warnings.iter().all(|warning| !warning.contains("unknown")), "{:?}", config.warnings);
        config.load.fetch.nics
    };
    let only = |name: &str| [ossc_base::Nic::Interface(name.into())];

    let env = Environment::from(base_env());
    assert_eq!(nics(r#"{"nics": ["eth1"]}"#, &env), only("eth1"));
    assert_eq!(nics(r#"{"nics": "eth1,"}"#, &env), only("eth1"));

    let env = env.with("HTTP_SOURCE_IP", "eth2");
    assert_eq!(nics(r#"{"nics": ["eth1"]}"#, &env), only("eth2"));
    assert_eq!(nics("{}", &env.with("OSSC_NIC", "eth3")), only("eth3"));
}

#[test]
fn config_file_writable_by_others_is_rejected() {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("config.json");
    std::fs::write(&path, "{}").unwrap();
    let flags = Flags { config: Some(path.clone()), ..Flags::default() };
    let outcome = || resolve(&flags, &Environment::from(base_env()));
    outcome().unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o666)).unwrap();
    std::assert_matches!(outcome(), Err(Error::Untrusted { .. }), "writable by everybody");
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
    std::os::unix::fs::chown(&path, Some(65534), None).unwrap();
    std::assert_matches!(outcome(), Err(Error::Untrusted { .. }), "of another user");
}

#[test]
fn peers_need_a_listen_address_and_security() {
    let env = Environment::from(base_env());
    let of = |json: &str| with_file(json, Flags::default(), &env);
    assert!(of("{}").unwrap().peers.is_none());
    let listen = r#""listen": "10.0.0.1:7600""#;
    let error = of(&format!(r#"{{"peers": {{{listen}}}}}"#)).unwrap_err();
    std::assert_matches!(error, Error::InsecurePeers { .. }, "{error}");
    let psk =
        of(&format!(r#"{{"peers": {{{listen}, "pskFile": "/k", "seeds": ["n:1"], "odd": 1}}}}"#)).unwrap();
    let peers = psk.load.peers.unwrap();
    std::assert_matches!(peers.security, ossc_peer::Security::Psk(file) if file == Path::new("/k"));
    assert_eq!((peers.seeds, peers.cluster.as_str()), (vec!["n:1".to_owned()], "ossc"));
    assert!(psk.warnings.iter().any(|remark| remark.contains("'peers.odd'")), "{:?}", psk.warnings);
    for wrong in [
        r#""pskFile": "/k", "insecure": true"#,
        r#""ca": "/c", "cert": "/d""#,
        r#""ca": "/c", "cert": "/d", "key": "/e", "pskFile": "/k""#,
        r#""insecure": true, "seeds": ["n:x"]"#,
        r#""insecure": true, "cluster": "blue team""#,
        r#""insecure": true, "gbps": 0"#,
        r#""insecure": true, "serveRate": "fast""#,
    ] {
        assert!(of(&format!(r#"{{"peers": {{{listen}, {wrong}}}}}"#)).is_err(), "{wrong}");
    }
}

#[test]
fn a_node_may_have_the_name_of_its_host() {
    let env = Environment::from(base_env())
        .with("OSSC_PEERS_LISTEN", "0.0.0.0:7600")
        .with("OSSC_PEERS_PSK_FILE", "/psk")
        .with("OSSC_PEERS_NODE", "cn-hangzhou.10.0.0.1");
    let peers = resolve(&Flags::default(), &env).unwrap().load.peers.unwrap();
    assert_eq!(peers.node.unwrap().as_str(), "cn-hangzhou-10-0-0-1");
}
