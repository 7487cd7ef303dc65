//! Obtains the authorization that a container registry asks for.
//!
//! A registry answers an unauthorized request with status 401 and a *challenge*, a header that says how to
//! authenticate. The client then either sends its user name and password directly, or exchanges them for a token at a
//! token service.
//!
//! Protocol: the pages `Token Authentication Specification` and `Oauth2 Token Authentication` at
//! distribution.github.io.

use async_trait::async_trait;
use hyper::Method;

use super::keys::{self, Keys, REFRESH_TOKEN};
use super::manifest::MEDIA_TYPES;
use crate::credentials::Credentials;
use crate::credentials::source::{CredentialProvider, CredentialSource, Fetched};
use crate::credentials::token_client::TokenClient;
use crate::credentials::user_shell::UserShell;
use crate::error::CredentialsError;
use ossc_http::authority::Authority;
use ossc_http::uri;

/// Provides the authorization for one repository.
#[derive(Debug)]
pub(super) struct Login {
    /// Where to look for the user's keys. The source is a file or an environment variable with Docker's configuration.
    pub(super) keys: CredentialSource,
    pub(super) server: Authority,
    /// Name of the repository.
    pub(super) name: String,
    /// URL of the repository's manifest.
    pub(super) manifest: String,

    pub(super) shell: UserShell,
}

#[async_trait]
impl CredentialProvider for Login {
    fn name(&self) -> String {
        self.keys.name()
    }

    async fn fetch(&self, client: TokenClient<'_>) -> Fetched {
        let advice = "check the keys with `docker login` or `oras login`; a public model loads with --credentials anonymous";
        // A permanent failure gets the advice. A temporary failure is reported as an outage of the registry, because
        // the keys are not at fault.
        self.log_in(client)
            .await
            .map_err(|error| error.with_advice(advice).blame_store(self.server.host_header()))
    }
}

impl Login {
    /// Requests the manifest without credentials, and answers the registry's authentication challenge. The request is a
    /// HEAD, because a HEAD does not count toward Docker Hub's limit on pulls.
    async fn log_in(&self, client: TokenClient<'_>) -> Fetched {
        let host = self.server.host_header();
        let response = client.send(Method::HEAD, &self.manifest, &[("accept", MEDIA_TYPES)], "").await;
        let hint =
            if self.server.tls { "; hint: a registry without TLS needs --endpoint http://HOST" } else { "" };
        let response = response.map_err(|error| format!("{}{hint}", error.reason))?;

        let challenge = match response.status {
            401 => response.header("www-authenticate").unwrap_or_default(),
            status @ (429 | 500..) => {
                return Err(format!("the registry answered {status}; hint: try again later").into());
            }
            // The registry does not ask for authorization.
            _ => return Ok(None),
        };

        let repository = format!("{host}/{}", self.name);
        let keys =
            keys::find(&self.keys, &repository, &self.shell).await.map_err(CredentialsError::permanent)?;

        match keys {
            Keys::None => self.answer(client, challenge, None).await,
            Keys::Own(keys) => self.answer(client, challenge, Some(keys)).await,
            // The keys are stored for another path on this host, such as `HOST/team-a` when the repository is
            // `HOST/team-b/model`. They may have expired, so use them only if anonymous access does not work.
            Keys::OtherNamespace(keys) => match self.anonymous_token(client, challenge).await? {
                Some(token) => Ok(Some(token)),
                None => self.answer(client, challenge, Some(keys)).await,
            },
        }
    }

    /// Requests a token without credentials, and returns the token if it gives access to the repository.
    ///
    /// The token must be tested, because registries also issue anonymous tokens for private repositories.
    async fn anonymous_token(&self, client: TokenClient<'_>, challenge: &str) -> Fetched {
        let token = match self.answer(client, challenge, None).await {
            Ok(Some(token)) => token,
            Err(error) if error.is_retryable() => return Err(error),
            Ok(None) | Err(_) => return Ok(None),
        };

        let (name, value) = token.authorization();
        let headers = [("accept", MEDIA_TYPES), (name, value.as_str())];
        let response = client.send(Method::HEAD, &self.manifest, &headers, "").await?;
        match response.status {
            // Some registries respond with 404 for a private repository, to hide that it exists.
            401 | 403 | 404 => Ok(None),
            status @ (429 | 500..) => {
                Err(format!("the registry answered {status}; hint: try again later").into())
            }
            _ => Ok(Some(token)),
        }
    }

    /// Returns the authorization that answers a challenge.
    ///
    /// For the scheme `Bearer`, the result is a token that the token service issues for `keys`. For the scheme `Basic`,
    /// the result is `keys` itself.
    ///
    /// `access_key_id` holds the user name. The special name `REFRESH_TOKEN` means that the password is an OAuth 2.0
    /// refresh token.
    async fn answer(&self, client: TokenClient<'_>, challenge: &str, keys: Option<Credentials>) -> Fetched {
        let host = self.server.host_header();
        // A challenge looks like `Bearer realm="URL",service="NAME"`. The realm is the URL of the token service.
        let parameter = |name: &str| challenge.split_once(&format!("{name}=\""))?.1.split('"').next();
        let is_bearer = challenge.to_ascii_lowercase().starts_with("bearer");
        let realm = match parameter("realm") {
            Some(realm) if is_bearer => realm,
            // There is no token service, so send the keys themselves. A refresh token is of no use without such a
            // service.
            _ => return Ok(keys.filter(|keys| keys.access_key_id != REFRESH_TOKEN)),
        };

        if self.server.tls && !realm.starts_with("https://") {
            return Err(CredentialsError::permanent(format!("{host} names a token service without TLS")));
        }

        // The registry chose the URL of the token service. Tell the client so, because a remote registry must not
        // direct requests to this machine.
        let client = TokenClient { named_by: Some(&self.server), ..client };
        let scope = format!("repository:{}:pull", self.name);
        let mut form = vec![("scope", scope.as_str())];
        if let Some(service) = parameter("service") {
            form.push(("service", service));
        }

        if let Some(keys) = &keys
            && keys.access_key_id == REFRESH_TOKEN
        {
            let token = keys.access_key_secret.expose();
            form.extend([("grant_type", "refresh_token"), ("refresh_token", token), ("client_id", "ossc")]);
            return client.post_form(realm, &form).await.map(Some);
        }

        // Ask for a token with the user name and password, or anonymously if there are no keys.
        let basic = keys.as_ref().map(|keys| keys.authorization());
        let header = basic.as_ref().map(|(name, value)| (*name, value.as_str()));
        let url = format!("{realm}{}{}", if realm.contains('?') { '&' } else { '?' }, uri::query(&form));
        let response = client.get(&url, header.as_slice()).await?;
        client.token(&response).map(Some)
    }
}
