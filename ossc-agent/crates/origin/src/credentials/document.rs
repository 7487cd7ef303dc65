//! Document in which Alibaba Cloud and AWS issue temporary keys.
//!
//! The metadata service, the STS response, the connector's credentials file and the programs of `credential_process`
//! have the same four fields. The error names the field that is wrong and never quotes its value, which may be a secret.

use jiff::Timestamp;
use serde::Deserialize;
use std::time::SystemTime;

use super::keys::Credentials;
use ossc_http::secret::Secret;

/// `{"AccessKeyId", "AccessKeySecret", "SecurityToken", "Expiration"}`, or with AWS's names for the secret and the token.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct CredentialsDocument {
    #[serde(default)]
    access_key_id: String,
    #[serde(default, alias = "SecretAccessKey")]
    access_key_secret: Option<Secret>,
    #[serde(default, alias = "SessionToken", alias = "Token")]
    security_token: Option<Secret>,
    #[serde(default)]
    expiration: Option<String>,
    /// Only in responses of the metadata service: `Success` or a reason.
    #[serde(default)]
    pub(crate) code: Option<String>,
}

impl CredentialsDocument {
    /// The credentials, or which field is wrong.
    pub(crate) fn into_credentials(self) -> Result<Credentials, &'static str> {
        let access_key_secret = self.access_key_secret.ok_or("AccessKeySecret is missing")?;
        let expiration = match self.expiration.as_deref() {
            None | Some("") => None,
            Some(text) => {
                let time: Timestamp =
                    text.parse().map_err(|_| "Expiration is not a time like 2026-01-02T09:04:05Z")?;
                Some(SystemTime::from(time))
            }
        };
        let security_token = self.security_token.filter(|token| !token.expose().is_empty());
        Ok(Credentials { access_key_id: self.access_key_id, access_key_secret, security_token, expiration })
    }
}
