//! Alibaba Cloud OSS as a kind of source.

pub(crate) mod bucket;
pub(crate) mod codes;
pub(crate) mod domain;
pub(crate) mod endpoint;
mod settings;

use self::domain::AliyunEndpoint;
use self::endpoint::check_bucket;
use super::bucket::{advice, after_scheme, checked};
use crate::config::Kind;
use crate::location::{Location, Parsed, WebAddress};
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
    key_variables: &[
        "OSS_ACCESS_KEY_ID",
        "OSS_ACCESS_KEY_SECRET",
        "OSS_SESSION_TOKEN",
        "ALIBABA_CLOUD_ACCESS_KEY_ID",
        "ALIBABA_CLOUD_ACCESS_KEY_SECRET",
        "ALIBABA_CLOUD_SECURITY_TOKEN",
    ],
    endpoint_variables: &["OSS_ENDPOINT", "OSS_REGION"],
    has_global_keys: true,
    hub: None,
    configure: settings::configure,
    advice: |error, config, is_listing| {
        let permission = if is_listing { "oss:ListObjects" } else { "oss:GetObject" };
        advice(error, config, permission, "OSS_ACCESS_KEY_ID and OSS_ACCESS_KEY_SECRET")
    },
    parse_url: parse,
    provider: |_| &codes::PROVIDER,
    open: |config, observer| bucket::open(config, observer).map(Source::Http),
};

/// None if the URL is not one of OSS.
fn parse(text: &str) -> Option<Parsed> {
    let location = match (WebAddress::parse(text), text.split_once(':')?) {
        (Some(address), _) => in_domain(&address, AliyunEndpoint::parse(&address.host)?),
        (None, (scheme, rest)) if scheme.eq_ignore_ascii_case("oss") && rest.starts_with("//") => {
            after_scheme(rest)
        }
        _ => return None,
    };
    Some(checked(location, check_bucket))
}

fn in_domain(address: &WebAddress<'_>, domain: AliyunEndpoint) -> Parsed {
    let bucket = domain.bucket.ok_or("the URL names no bucket: it has the form https://BUCKET.ENDPOINT/")?;
    let endpoint = Some(format!("{}://{}{}", address.scheme, domain.endpoint, address.port));
    Ok(Location { bucket, prefix: address.object_path()?, endpoint, ..Location::default() })
}
