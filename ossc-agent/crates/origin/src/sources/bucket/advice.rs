//! Says what to do about an error of a bucket, for the doctor. Pure.

use crate::config::Config;
use crate::credentials::source::CredentialSource;
use crate::error::Error;

/// `permission` is the one that the request needs, and `keys` says how to give keys.
pub(crate) fn advice(error: &Error, source: &Config, permission: &str, keys: &str) -> Option<String> {
    let service = error.service();
    Some(match service.map(|service| service.status) {
        _ if service.is_some_and(|service| service.is_about_keys()) => {
            "check the access key id and its secret, and that they belong to this store".to_owned()
        }
        _ if service.is_some_and(|service| service.is_wrong_region()) => {
            "the bucket is in another region: correct --region and --endpoint".to_owned()
        }
        _ if error.is_foreign() => {
            "the server does not speak the protocol of the store: check host and port of the endpoint"
                .to_owned()
        }
        Some(401 | 403) if matches!(source.credentials, CredentialSource::Anonymous) => {
            format!("the request was anonymous, and the bucket is not public: set {keys}")
        }
        Some(403) => format!("check that the policy of the credentials grants {permission}"),
        Some(404) => "check bucket and prefix of the model, and the endpoint".to_owned(),
        _ => return None,
    })
}
