//! Amazon S3 as a kind of source, with all stores that speak its protocol.

mod assumed_role;
pub(crate) mod bucket;
mod checksums;
pub(crate) mod container;
pub(crate) mod endpoint;
mod google;
mod ini;
mod parts;
mod process;
pub(crate) mod profile;
mod settings;
mod sso;
mod stores;
mod url;

use super::bucket::advice;
use crate::config::Kind;
use crate::source::Source;

/// `s3://BUCKET/PREFIX/` and `gs://BUCKET/PREFIX/`.
pub static S3: Kind = Kind {
    scheme: "s3",
    noun: "the store",
    url_noun: "an S3 path",
    variables: &[
        ("AWS_ENDPOINT_URL", "endpoint"),
        ("AWS_ENDPOINT_URL_S3", "endpoint"),
        ("AWS_DEFAULT_REGION", "region"),
        ("AWS_REGION", "region"),
        ("AWS_CA_BUNDLE", "caFile"),
        ("AWS_SHARED_CREDENTIALS_FILE", "credentialsFile"),
        ("AWS_DEFAULT_PROFILE", "profile"),
        ("AWS_PROFILE", "profile"),
    ],
    ignores: settings::ignores,
    secret_variables: &[c"AWS_SECRET_ACCESS_KEY", c"AWS_SESSION_TOKEN", c"AWS_CONTAINER_AUTHORIZATION_TOKEN"],
    key_variables: &["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"],
    endpoint_variables: &["AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "AWS_REGION", "AWS_DEFAULT_REGION"],
    has_global_keys: false,
    hub: None,
    configure: settings::configure,
    advice: |error, config, is_listing| {
        let permission = if is_listing { "s3:ListBucket" } else { "s3:GetObject" };
        advice(error, config, permission, "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or --profile")
    },
    parse_url: url::parse,
    provider: |endpoint| &stores::Store::at(endpoint).provider,
    open: |config, observer| bucket::open(config, observer).map(Source::Http),
};
