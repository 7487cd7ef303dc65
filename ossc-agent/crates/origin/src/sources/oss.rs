//! Alibaba Cloud OSS as a kind of source.

pub(crate) mod bucket;
pub(crate) mod codes;
pub(crate) mod domain;
pub(crate) mod endpoint;
mod settings;
mod url;

use super::bucket::advice::advice;
use crate::config::Kind;
use crate::source::Source;

/// `oss://BUCKET/PREFIX/`.
pub static OSS: Kind = Kind {
    scheme: "oss",
    noun: "OSS",
    url_noun: "an OSS path",
    variables: &[
        ("OSS_ENDPOINT", "endpoint"),
        ("OSS_REGION", "region"),
        ("OSS_AUTHORIZATION_FILE_PATH", "credentialsFile"),
        ("ALIBABA_CLOUD_CREDENTIALS_FILE", "credentialsFile"),
        ("ALIBABA_CLOUD_ECS_METADATA", "ecsRole"),
    ],
    ignores: |_, _, _| false,
    secret_variables: &[
        c"OSS_ACCESS_KEY_SECRET",
        c"OSS_SESSION_TOKEN",
        c"ALIBABA_CLOUD_ACCESS_KEY_SECRET",
        c"ALIBABA_CLOUD_SECURITY_TOKEN",
    ],
    key_variables: &["OSS_ACCESS_KEY_ID", "OSS_ACCESS_KEY_SECRET", "OSS_SESSION_TOKEN", "ALIBABA_CLOUD_ACCESS_KEY_ID", "ALIBABA_CLOUD_ACCESS_KEY_SECRET", "ALIBABA_CLOUD_SECURITY_TOKEN"],
    endpoint_variables: &["OSS_ENDPOINT", "OSS_REGION"],
    has_global_keys: true,
    hub: None,
    configure: settings::configure,
    advice: |error, config, is_listing| {
        let permission = if is_listing { "oss:ListObjects" } else { "oss:GetObject" };
        advice(error, config, permission, "OSS_ACCESS_KEY_ID and OSS_ACCESS_KEY_SECRET")
    },
    parse_url: url::parse,
    provider: |_| &codes::PROVIDER,
    open: |config, observer| bucket::open(config, observer).map(Source::Http),
};
