//! Code that the object stores Alibaba Cloud OSS, Amazon S3 and Azure Blob Storage share.
//!
//! All three keep a model below a prefix in a bucket, as in `s3://models/qwen/`. This file checks such locations, and
//! suggests remedies for failed requests. The submodules list the objects and query their metadata.

pub(crate) mod head;
pub(crate) mod listing;
pub(crate) mod page;

use crate::config::SourceConfig;
use crate::credentials::source::CredentialSource;
use crate::error::Error;
use crate::location::{Location, Parsed};
use crate::provider::Reaction;
use crate::unsupported::has_signature;

/// Suggests what the user can do about an error. Returns `None` if there is no advice.
///
/// `permission` names the permission that the request needs. `keys` names the settings that supply credentials.
pub(crate) fn advice(error: &Error, source: &SourceConfig, permission: &str, keys: &str) -> Option<String> {
    // `service` is the store's error response, if the store has answered at all.
    let service = error.service();
    if service.is_some_and(|service| service.is_about_keys()) {
        return Some("check the access key id and its secret, and that they belong to this store".to_owned());
    }
    if error.reaction() == Reaction::SetRegion {
        return Some("the bucket is in another region: correct --region and --endpoint".to_owned());
    }
    if error.is_foreign() {
        // The response does not look as if it came from an object store.
        return Some(
            "the server does not speak the protocol of the store: check host and port of the endpoint"
                .to_owned(),
        );
    }

    Some(match service.map(|service| service.status) {
        Some(401 | 403) if matches!(source.credentials, CredentialSource::Anonymous) => {
            format!("the request was anonymous, and the bucket is not public: set {keys}")
        }
        Some(403) => format!("check that the policy of the credentials grants {permission}"),
        Some(404) => "check bucket and prefix of the model, and the endpoint".to_owned(),
        _ => return None,
    })
}

/// The suffix of bucket names in S3 Express One Zone. ossc does not support these buckets.
///
/// Source: docs.aws.amazon.com, page `Directory bucket naming rules`.
const EXPRESS_SUFFIX: &str = "--x-s3";

/// A function that validates a bucket name. Its error states the rule that the name breaks.
pub(crate) type NameCheck = fn(&str) -> Result<(), &'static str>;

/// Checks the rules that apply to the bucket names of all stores.
pub(crate) fn check_name(name: &str) -> Result<(), &'static str> {
    if name.starts_with('-') || name.ends_with('-') {
        Err("the bucket name must not begin or end with '-'")
    } else if name.ends_with(EXPRESS_SUFFIX) {
        Err(
            "S3 Express directory buckets are not supported; hint: copy the model to a general purpose bucket",
        )
    } else {
        Ok(())
    }
}

/// Parses the part of a URL after the scheme's colon, such as `//BUCKET/PREFIX`.
///
/// Up to three slashes before the bucket are tolerated.
pub(crate) fn after_scheme(rest: &str) -> Parsed {
    if rest.starts_with("////") {
        return Err("there are too many slashes before the bucket");
    }
    Ok(Location::in_bucket(rest.trim_start_matches('/')))
}

/// Validates the bucket and the prefix of a parsed location. An error of the parser is passed through.
pub(crate) fn checked(location: Parsed, check_bucket: NameCheck) -> Parsed {
    let location = location?;
    if let Some((_, after_colon)) = location.bucket.split_once(':') {
        return Err(if after_colon.parse::<u16>().is_ok() {
            "a host and port are not supported here; hint: pass the server as --endpoint"
        } else {
            "a login is not supported here; hint: put the keys into the store's variables"
        });
    }
    check_bucket(&location.bucket)?;
    // As part of a key, the signature would appear in messages.
    if has_signature(&location.prefix) {
        return Err(
            "a query with a signature is not supported here; hint: put keys into the store's variables",
        );
    }
    if location.prefix.starts_with('/') {
        return Err("there is a second slash after the bucket");
    }
    if location.prefix.contains(char::is_control) {
        return Err("it contains a line break or another control character");
    }
    Ok(location)
}
