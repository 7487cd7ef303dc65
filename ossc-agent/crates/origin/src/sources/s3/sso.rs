//! Fetches temporary keys for a role of AWS's IAM Identity Center, after `aws sso login`.
//!
//! IAM Identity Center is AWS's single sign-on (SSO) service. A user who logs in that way needs no permanent keys for
//! S3. The login leaves an access token in `~/.aws/sso/cache`, and this module exchanges that token for keys.
//!
//! Sources: the page `GetRoleCredentials` of docs.aws.amazon.com, and `SSOTokenLoader` of botocore.

use std::path::Path;
use std::time::{Duration, SystemTime};

use serde::Deserialize;
use sha1::{Digest as _, Sha1};

use crate::clock::parse_time;
use crate::credentials::Credentials;
use crate::credentials::file::read_text;
use crate::credentials::token_client::TokenClient;
use crate::error::CredentialsError;
use ossc_http::secret::Secret;
use ossc_http::uri;

/// A role that a login gives access to.
#[derive(Debug)]
pub(super) struct SsoRole {
    /// The name of the SSO session, or the `sso_start_url` of a profile without a session.
    ///
    /// The file with the cached token is named after the SHA-1 of this text.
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
    /// Reads the access token from the cache in the home directory `home`.
    ///
    /// Returns `None` if the token is missing, unreadable or expired.
    pub(super) async fn cached_token(&self, home: &Path, now: SystemTime) -> Option<Secret> {
        let path =
            home.join(".aws/sso/cache").join(format!("{}.json", hex::encode(Sha1::digest(&self.login))));
        let json = read_text(&path, ossc_sys::user_path::open).await.ok()?;
        let cached: CachedToken = serde_json::from_str(&json).ok()?;

        // Old versions of the `aws` command write `UTC` instead of `Z`.
        let expires_at = parse_time(&cached.expires_at.replace("UTC", "Z"))?;
        if expires_at > now { Some(cached.access_token) } else { None }
    }

    /// Exchanges the access token for keys.
    pub(super) async fn fetch(
        &self,
        token: &Secret,
        client: TokenClient<'_>,
    ) -> Result<Credentials, CredentialsError> {
        let portal = self.portal_url.trim_end_matches('/');
        let query = uri::query(&[("account_id", &self.account_id), ("role_name", &self.role_name)]);
        let url = format!("{portal}/federation/credentials?{query}");
        let response = client.get(&url, &[("x-amz-sso_bearer_token", token.expose())]).await?;

        let Reply { role_credentials: keys } = serde_json::from_slice(&response.body).map_err(|_| {
            format!(
                "{portal} answered {}; hint: run `aws sso login`, and check the account and role",
                response.status
            )
        })?;
        Ok(Credentials {
            access_key_id: keys.access_key_id,
            access_key_secret: keys.secret_access_key,
            security_token: Some(keys.session_token),
            expiration: SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(keys.expiration)),
        })
    }
}
