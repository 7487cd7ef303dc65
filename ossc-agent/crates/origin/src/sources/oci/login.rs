//! Gets the authorization that a registry asks for.
//!
//! Protocol: "Token Authentication Specification" and "Oauth2 Token Authentication" at distribution.github.io.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use hyper::Method;
use zeroize::Zeroizing;

use super::keys::{self, Keys};
use super::manifest::MEDIA_TYPES;
use crate::clock::ServerClock;
use crate::credentials::Credentials;
use crate::credentials::oauth::TokenClient;
use crate::credentials::source::{CredentialProvider, CredentialSource, Fetched};
use crate::credentials::user_shell::UserShell;
use crate::error::{CredentialsError, Error};
use crate::session::Signer;
use crate::sign::{Header, Request};
use ossc_http::authority::Authority;
use ossc_http::dial::Dialer;
use ossc_http::exchange::{self, Limits};
use ossc_http::request_observer::{Operation, RequestInfo};
use ossc_http::{BoxFuture, uri};

/// The id of credentials that are a user and a password.
const BASIC: &str = "Basic";

/// The source of the authorization for one repository.
#[derive(Debug)]
pub(super) struct Login {
    /// The place of Docker's configuration.
    pub(super) keys: CredentialSource,
    pub(super) server: Authority,
    /// Name of the repository.
    pub(super) name: String,
    /// Path of its manifest.
    pub(super) manifest: String,
    pub(super) timeout: Duration,
    pub(super) shell: UserShell,
}

/// Sends what [`Login`] has got.
#[derive(Debug)]
pub(super) struct Authorization;

impl Signer for Authorization {
    fn sign(
        &self,
        _: &Request<'_>,
        _: Option<&str>,
        keys: &Credentials,
        _: SystemTime,
    ) -> Result<Vec<Header>, Error> {
        let scheme = if keys.access_key_id == BASIC { BASIC } else { "Bearer" };
        Ok(vec![("authorization", Zeroizing::new(format!("{scheme} {}", keys.access_key_secret.expose())))])
    }
}

impl CredentialProvider for Login {
    fn name(&self) -> String {
        self.keys.name()
    }

    fn fetch<'a>(&'a self, dialer: &'a Dialer, clock: &'a ServerClock) -> BoxFuture<'a, Fetched> {
        let advice = "; check the keys with `docker login` or `oras login`";
        Box::pin(self.log_in(TokenClient { advice, ..TokenClient::new(self, dialer, clock) }))
    }

    fn is_bearer(&self) -> bool {
        true
    }
}

impl Login {
    /// Asks for the manifest without keys, and answers the challenge. A HEAD does not count as a pull at Docker Hub.
    async fn log_in(&self, client: TokenClient<'_>) -> Fetched {
        let host = self.server.host_header();
        let request = exchange::Request {
            method: Method::HEAD,
            authority: &self.server,
            target: &self.manifest,
            headers: &[("accept", MEDIA_TYPES)],
            body: Bytes::new(),
            info: RequestInfo::control(Operation::Credentials, "challenge", 1),
        };
        let response =
            exchange::send(client.dialer, request, Limits { timeout: self.timeout, max_body_bytes: 0 }).await;
        let fail = |reason| CredentialsError::transient(self.server.origin(), reason);
        let hint = if self.server.tls { "; a registry without TLS needs --endpoint http://HOST" } else { "" };
        let response = response.map_err(|error| fail(format!("it does not answer: {error}{hint}")))?;
        let challenge = match response.status {
            401 => response.header("www-authenticate").unwrap_or_default(),
            status @ (429 | 500..) => return Err(fail(format!("it answered {status}"))),
            _ => return Ok(None),
        };
        let keys =
            keys::find(&self.keys, &host, &self.shell).await.map_err(|reason| client.refuse(reason))?;
        let parameter = |name: &str| challenge.split_once(&format!("{name}=\""))?.1.split('"').next();
        let is_bearer = challenge.to_ascii_lowercase().starts_with("bearer");
        let (Some(realm), true) = (parameter("realm"), is_bearer) else {
            let Some(Keys::Basic(secret)) = keys else { return Ok(None) };
            return Ok(Some(Credentials {
                access_key_id: BASIC.to_owned(),
                ..Credentials::bearer(secret, None)
            }));
        };
        if self.server.tls && !realm.starts_with("https://") {
            return Err(client.refuse(format!("{host} names a token service without TLS")));
        }
        let scope = format!("repository:{}:pull", self.name);
        let mut form = vec![("scope", scope.as_str())];
        form.extend(parameter("service").map(|service| ("service", service)));
        let basic = match &keys {
            Some(Keys::Identity(token)) => {
                form.extend([
                    ("grant_type", "refresh_token"),
                    ("refresh_token", token.expose()),
                    ("client_id", "ossc"),
                ]);
                return client.post_form(realm, None, &form).await.map(Some);
            }
            Some(Keys::Basic(secret)) => Some(Zeroizing::new(format!("{BASIC} {}", secret.expose()))),
            None => None,
        };
        let header = basic.as_ref().map(|value| ("authorization", value.as_str()));
        let url = format!("{realm}{}{}", if realm.contains('?') { '&' } else { '?' }, uri::query(&form));
        client.token(&client.send(&url, header.as_slice(), String::new()).await?).map(Some)
    }
}
