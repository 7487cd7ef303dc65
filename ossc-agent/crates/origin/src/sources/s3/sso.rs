//! Temporary keys of a role of IAM Identity Center, after `aws sso login`.
//!
//! The login leaves an access token in `~/.aws/sso/cache`. Protocol: docs.aws.amazon.com "GetRoleCredentials", and
//! `SSOTokenLoader` of botocore.

use std::path::Path;
use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use serde::Deserialize;
use sha1::{Digest as _, Sha1};

use crate::credentials::Credentials;
use crate::credentials::file::read_text;
use ossc_base::text::hex;
use ossc_http::authority::Authority;
use ossc_http::dial::Dialer;
use ossc_http::secret::Secret;
use ossc_http::{exchange, uri};

/// A role that a login gives access to.
#[derive(Debug)]
pub(super) struct SsoRole {
    /// Name of the session, or the start URL of a profile without one.
    pub(super) login: String,
    pub(super) portal_url: String,
    pub(super) account_id: String,
    pub(super) role_name: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CachedToken {
    access_token: Secret,
    expires_at: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Reply {
    role_credentials: RoleCredentials,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RoleCredentials {
    access_key_id: String,
    secret_access_key: Secret,
    session_token: Secret,
    /// Milliseconds since 1970.
    expiration: u64,
}

impl SsoRole {
    /// The access token in the cache below this home directory, unless it is missing or has expired.
    pub(super) async fn cached_token(&self, home: &Path, now: SystemTime) -> Option<Secret> {
        let path = home.join(".aws/sso/cache").join(format!("{}.json", hex(&Sha1::digest(&self.login))));
        let cached: CachedToken =
            serde_json::from_str(&read_text(&path, ossc_sys::user_path::open).await.ok()?).ok()?;
        // Old versions of the command write `UTC` for `Z`.
        let expires: Timestamp = cached.expires_at.replace("UTC", "Z").parse().ok()?;
        (SystemTime::from(expires) > now).then_some(cached.access_token)
    }

    /// Exchanges the access token for keys.
    pub(super) async fn fetch(&self, token: &Secret, dialer: &Dialer) -> Result<Credentials, String> {
        let portal = dialer.proxies.apply(Authority::parse(&self.portal_url)?);
        let query = uri::query(&[("account_id", &self.account_id), ("role_name", &self.role_name)]);
        let (target, headers) =
            (format!("/federation/credentials?{query}"), [("x-amz-sso_bearer_token", token.expose())]);
        let response = exchange::get_credentials(dialer, &portal, &target, &headers).await;
        let response = response.map_err(|error| format!("{} does not answer: {error}", self.portal_url))?;
        let Ok(Reply { role_credentials: keys }) = serde_json::from_slice(&response.body) else {
            return Err(format!(
                "{} answered {}: run `aws sso login`, and check account and role",
                self.portal_url, response.status
            ));
        };
        Ok(Credentials {
            access_key_id: keys.access_key_id,
            access_key_secret: keys.secret_access_key,
            security_token: Some(keys.session_token),
            expiration: SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(keys.expiration)),
        })
    }
}
