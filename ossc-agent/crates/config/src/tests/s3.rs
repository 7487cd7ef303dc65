//! Tests of the settings for S3. The environment of an AWS user works as it is, and nothing of one store goes to another.
//!
//! Only settings are made here: no test sends a request.

use super::*;

fn env(pairs: &[(&str, &str)]) -> Environment {
    // No home directory, so that the files of whoever runs the tests do not matter.
    let all = [("MODEL_DIR", "/m"), ("OSSC_FROM", "s3://models/r1/"), ("HOME", "/nowhere")];
    all.iter().chain(pairs).copied().collect()
}

fn of(pairs: &[(&str, &str)]) -> ossc_origin::SourceConfig {
    with_file("{}", Flags::default(), &env(pairs)).unwrap().load.sources.remove(0)
}

/// Name of the source's variant.
fn source(pairs: &[(&str, &str)]) -> String {
    let shown = format!("{:?}", of(pairs).credentials);
    shown.trim_start_matches("Provider(SharedProvider(").split(['(', ' ']).next().unwrap().to_owned()
}

#[test]
fn environment_of_an_aws_user_is_honoured() {
    let config = of(&[
        ("AWS_ACCESS_KEY_ID", "id"),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
        ("AWS_DEFAULT_REGION", "us-east-1"),
        ("AWS_REGION", "eu-west-1"),
        ("AWS_ENDPOINT_URL", "http://other:1"),
        ("AWS_ENDPOINT_URL_S3", "http://minio:9000"),
        ("AWS_CA_BUNDLE", "/ca.pem"),
    ]);
    assert_eq!((config.kind, config.bucket.as_str()), (&ossc_origin::S3, "models"));
    assert_eq!(
        (config.endpoint.as_str(), config.region.as_deref()),
        ("http://minio:9000", Some("eu-west-1"))
    );
    assert_eq!(config.ca_file.as_deref(), Some(Path::new("/ca.pem")));
    std::assert_matches!(config.credentials, CredentialSource::Static(keys, _) if keys.access_key_id == "id");
    let ignored =
        of(&[("AWS_ENDPOINT_URL", "http://other:1"), ("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "true")]);
    assert_eq!(ignored.endpoint, "");
}

#[test]
fn settings_of_one_store_do_not_reach_another() {
    let aws = [
        ("AWS_ACCESS_KEY_ID", "id"),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
        ("AWS_ENDPOINT_URL", "http://aws:1"),
        ("AWS_REGION", "eu-west-1"),
    ];
    let alibaba = [
        ("OSS_ACCESS_KEY_ID", "id"),
        ("OSS_ACCESS_KEY_SECRET", "secret"),
        ("OSS_ENDPOINT", "http://oss:1"),
        ("OSS_REGION", "cn-beijing"),
        ("ALIBABA_CLOUD_ECS_METADATA", "role"),
        ("AWS_EC2_METADATA_DISABLED", "true"),
    ];
    let to_s3 = of(&alibaba);
    assert_eq!((to_s3.endpoint.as_str(), to_s3.region), ("", None));
    std::assert_matches!(to_s3.credentials, CredentialSource::Anonymous);
    let to_oss =
        of(&[&aws[..], &[("OSSC_FROM", "oss://models/"), ("OSS_ENDPOINT", "http://oss:1")]].concat());
    assert_eq!((to_oss.endpoint.as_str(), to_oss.region), ("http://oss:1", None));
    std::assert_matches!(to_oss.credentials, CredentialSource::Anonymous);
    let to_google = of(&[&aws[2..], &[("OSSC_FROM", "gs://models/")]].concat());
    assert_eq!((to_google.endpoint.as_str(), to_google.region), ("https://storage.googleapis.com", None));
    std::assert_matches!(to_google.credentials, CredentialSource::Anonymous);
    let minio = r#"{"from": "s3://file/", "endpoint": "http://minio:9000"}"#;
    let config = with_file(minio, Flags::default(), &env(&[("OSSC_FROM", "gs://models/")])).unwrap();
    assert_eq!(config.sources[0].endpoint, "https://storage.googleapis.com");
    let file = r#"{"ossPath": "oss://file/", "endpoint": "http://oss:1", "region": "cn-beijing", "credentialsFile": "/c"}"#;
    let off = [("AWS_EC2_METADATA_DISABLED", "true")];
    let config = with_file(file, Flags::default(), &env(&off)).unwrap().load.sources.remove(0);
    assert_eq!((config.bucket.as_str(), config.endpoint.as_str(), config.region), ("models", "", None));
    std::assert_matches!(config.credentials, CredentialSource::Anonymous);
}

#[test]
fn aws_sources_are_taken_in_the_order_of_its_clients() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("credentials");
    std::fs::write(&file, "[ml]\naws_access_key_id = a\naws_secret_access_key = b\nregion = eu-west-3\n")
        .unwrap();
    let file = file.to_str().unwrap();
    let mut pairs = vec![
        ("AWS_ACCESS_KEY_ID", "id"),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
        ("AWS_ROLE_ARN", "arn:aws:iam::1:role/r"),
        ("AWS_WEB_IDENTITY_TOKEN_FILE", "/token"),
        ("AWS_SHARED_CREDENTIALS_FILE", file),
        ("AWS_PROFILE", "ml"),
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "http://127.0.0.1:1/"),
        ("AWS_EC2_METADATA_SERVICE_ENDPOINT", "http://127.0.0.1:1"),
    ];
    assert_eq!(of(&pairs).region.as_deref(), Some("eu-west-3"));
    for (wanted, used) in
        [("Static", 2), ("Oidc", 2), ("AwsProfile", 2), ("ContainerRole", 1), ("InstanceRole", 1)]
    {
        assert_eq!(source(&pairs), wanted);
        pairs.drain(..used);
    }
    // Without an endpoint of AWS, nothing is sent to the instance's address.
    assert_eq!(source(&[("AWS_ENDPOINT_URL", "http://minio:9000")]), "Anonymous");
    assert_eq!(source(&[("AWS_EC2_METADATA_DISABLED", "true")]), "Anonymous");
    assert_eq!(source(&[("AWS_ACCESS_KEY_ID", "")]), "Anonymous");
}

#[test]
fn each_source_has_the_settings_of_its_own_store() {
    let pairs = [
        ("OSS_ENDPOINT", "http://oss:1"),
        ("OSS_ACCESS_KEY_ID", "of-oss"),
        ("OSS_ACCESS_KEY_SECRET", "secret"),
        ("AWS_ENDPOINT_URL", "http://minio:1"),
        ("AWS_REGION", "here"),
        ("AWS_ACCESS_KEY_ID", "of-minio"),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
    ];
    let load = |json: &str, flags, more: &[(&'static str, &'static str)]| {
        with_file(json, flags, &env(&[&pairs, more].concat())).unwrap()
    };
    let shown = |config: &Config| -> Vec<String> {
        let key = |source: &ossc_origin::SourceConfig| match &source.credentials {
            CredentialSource::Static(keys, _) => keys.access_key_id.clone(),
            found @ CredentialSource::Provider(_) => {
                found.name().split(' ').skip(1).take(2).collect::<Vec<_>>().join(" ")
            }
            _ => String::new(),
        };
        let show = |source| {
            let ossc_origin::SourceConfig { bucket, endpoint, region, .. }: &ossc_origin::SourceConfig =
                source;
            format!("{bucket} {endpoint} {} {}", region.as_deref().unwrap_or("-"), key(source))
        };
        config.sources.iter().map(show).collect()
    };
    let wanted = ["one http://minio:1 here of-minio", "two http://oss:1 - of-oss"];
    let flags = Flags { from: vec!["s3://one/a b, c/".into(), "oss://two/x/".into()], ..Flags::default() };
    let config = load("{}", flags, &[]);
    assert_eq!(shown(&config), wanted);
    assert_eq!(config.sources[0].prefix, "a b, c/");
    assert_eq!(shown(&load("{}", Flags::default(), &[("OSSC_FROM", "s3://one/, oss://two/")])), wanted);
    let list = r#"{"from": ["s3://one", "oss://two"]}"#;
    assert_eq!(shown(&load(list, Flags::default(), &[("OSSC_FROM", "")])), wanted);
    // What names no store is for the first source.
    let general =
        Flags { endpoint: Some("http://flag:1".into()), region: Some("there".into()), ..Flags::default() };
    let three = [("OSSC_FROM", "s3://one/ oss://two/ s3://three/")];
    assert_eq!(
        shown(&load("{}", general, &three)),
        ["one http://flag:1 there of-minio", wanted[1], "three http://flag:1 there of-minio"]
    );
    // An address has its own endpoint, and a profile its own keys.
    let others = [(
        "OSSC_FROM",
        "oss://one/ https://two.oss-cn-beijing.aliyuncs.com/x/ s3://three/ s3://ml@four/ gs://five/ gs://ml@six/",
    )];
    let config = load("{}", Flags::default(), &others);
    assert_eq!(
        shown(&config),
        [
            "one http://oss:1 - of-oss",
            "two https://oss-cn-beijing.aliyuncs.com - of-oss",
            "three http://minio:1 here of-minio",
            "four  - profile ml",
            "five https://storage.googleapis.com - ",
            "six https://storage.googleapis.com - profile ml",
        ]
    );
    assert!(
        config.warnings.iter().any(|text| text.contains("gs://five/ are anonymous")),
        "{:?}",
        config.warnings
    );
}

#[test]
fn old_and_new_names_of_a_setting_are_one() {
    let file = r#"{"ossPath": "oss://file/", "endpoint": "e"}"#;
    let bucket = |json, flags, pairs: &[(&str, &str)]| {
        let env = [("MODEL_DIR", "/m")].iter().chain(pairs).copied().collect();
        with_file(json, flags, &env).unwrap().load.sources.remove(0).bucket
    };
    assert_eq!(bucket(file, Flags::default(), &[]), "file");
    assert_eq!(bucket(file, Flags::default(), &[("OSS_PATH", "oss://old")]), "old");
    assert_eq!(
        bucket(file, Flags::default(), &[("OSS_PATH", "oss://old"), ("OSSC_FROM", "oss://new")]),
        "new"
    );
    let flags = Flags { from: vec!["oss://flag".into()], ..Flags::default() };
    assert_eq!(bucket(file, flags, &[("OSSC_FROM", "oss://new")]), "flag");
}

#[test]
fn the_endpoint_of_oss_in_a_file_is_for_no_other_store() {
    let file = r#"{"endpoint": "https://oss-cn-beijing-internal.aliyuncs.com", "modelDir": "/m"}"#;
    for (from, endpoint) in [
        ("oss://abc/", "https://oss-cn-beijing-internal.aliyuncs.com"),
        ("s3://abc/", ""),
        ("hf://a/b", "https://huggingface.co"),
        ("ms://a/b", "https://www.modelscope.cn"),
    ] {
        let env = [("OSSC_FROM", from), ("HOME", "/home/u")].into();
        assert_eq!(
            with_file(file, Flags::default(), &env).unwrap().load.sources.remove(0).endpoint,
            endpoint,
            "{from}"
        );
    }
}

#[test]
fn the_profile_has_more_than_keys() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("config");
    let text = "[profile \"a b\"]\n  Region: eu-west-1\n  use_fips_endpoint = true\n  ca_bundle = /ca.pem\n\
                [profile ml]\nendpoint_url = http://ml:1\naws_access_key_id = a\naws_secret_access_key = b\n";
    std::fs::write(&file, text).unwrap();
    let file = ("AWS_CONFIG_FILE", file.to_str().unwrap());
    let config = of(&[file, ("AWS_DEFAULT_PROFILE", "a b"), ("AWS_USE_DUALSTACK_ENDPOINT", "true")]);
    assert_eq!(config.endpoint, "s3-fips.dualstack.eu-west-1.amazonaws.com");
    assert_eq!(config.ca_file.as_deref(), Some(Path::new("/ca.pem")));
    // As for the `aws` command, keys in the environment count more than AWS_PROFILE, and less than the flag.
    let keys =
        [file, ("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret"), ("AWS_PROFILE", "ml")];
    assert_eq!(source(&keys), "Static");
    let config =
        with_file("{}", Flags { profile: Some("ml".to_owned()), ..Flags::default() }, &env(&keys)).unwrap();
    assert!(
        config.sources[0].endpoint == "http://ml:1"
            && config.sources[0].credentials.name().starts_with("AWS profile ml ")
    );
}

#[test]
fn settings_that_are_not_used_are_named() {
    let large = tempfile::NamedTempFile::new().unwrap();
    large.as_file().set_len(17 << 20).unwrap();
    let large = large.path().to_str().unwrap();
    for (variable, value, words) in [
        ("AWS_CONFIG_FILE", "/no/such", "/no/such is not used"),
        ("AWS_CONFIG_FILE", large, large),
        ("AWS_PROFILE", "default", "no profile 'default'"),
        (
            "OSSC_FROM",
            "https://m-1.s3.amazonaws.com/x?X-Amz-Signature=HUSH",
            "signature in the address of s3://m-1/x is not",
        ),
    ] {
        let warnings = with_file("{}", Flags::default(), &env(&[(variable, value)])).unwrap().warnings;
        std::assert_matches!(&warnings[..], [only] if only.contains(words) && !only.contains("HUSH"),
            "{warnings:?}"
        );
    }
    assert!(
        with_file("{}", Flags::default(), &env(&[("AWS_CONFIG_FILE", "/dev/null")]))
            .unwrap()
            .warnings
            .is_empty()
    );
}

#[test]
fn no_other_identity_stands_in_for_one_that_cannot_be_used() {
    let refusal =
        |flags, pairs: &[(&str, &str)]| with_file("{}", flags, &env(pairs)).err().unwrap().to_string();

    let keys_and_profile =
        [("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret"), ("AWS_PROFILE", "typo")];
    assert!(refusal(Flags::default(), &keys_and_profile).contains("no such profile"));

    let token_without_role = [("AWS_WEB_IDENTITY_TOKEN_FILE", "/token")];
    assert!(refusal(Flags::default(), &token_without_role).contains("AWS_ROLE_ARN is not"));

    let profile = Flags { profile: Some("ml".to_owned()), ..Flags::default() };
    assert!(refusal(profile, &[("OSSC_FROM", "hf://org/name")]).contains("--profile"));

    let alibaba_profile = [
        ("OSSC_FROM", "oss://models/"),
        ("OSS_ENDPOINT", "http://oss:1"),
        ("ALIBABA_CLOUD_CREDENTIALS_FILE", "/keys"),
        ("ALIBABA_CLOUD_PROFILE", "ml"),
    ];
    assert!(refusal(Flags::default(), &alibaba_profile).contains("only the default profile"));
}

#[test]
fn the_credential_of_a_unit_may_be_json() {
    let folder = tempfile::tempdir().unwrap();
    let unit = [("CREDENTIALS_DIRECTORY", folder.path().to_str().unwrap())];
    for (text, wanted) in [
        (r#"{"AccessKeyId": "a", "AccessKeySecret": "b"}"#, "File"),
        ("[default]\naws_access_key_id = a", "AwsProfile"),
    ] {
        std::fs::write(folder.path().join("ossc"), text).unwrap();
        assert_eq!(source(&unit), wanted);
    }
}
