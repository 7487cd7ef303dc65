//! Fetches the keys or the token with which requests to a store are authenticated.
//!
//! The settings select one `CredentialSource` for a store, such as environment variables or a file. This module handles
//! the sources that several clouds have in common. A source that is specific to one cloud lives in that cloud's module,
//! and implements [`CredentialProvider`].

use std::fmt::Debug;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;

use super::instance_role::InstanceRole;
use super::oidc::Oidc;
use super::token_client::TokenClient;
use super::{Credentials, file, ini};
use crate::error::CredentialsError;
use ossc_http::secret::Secret;

/// The result of a fetch: the keys to sign with, or `None` if requests are anonymous.
pub(crate) type Fetched = Result<Option<Credentials>, CredentialsError>;

/// A source of credentials that is specific to one kind of store.
#[async_trait]
pub(crate) trait CredentialProvider: Debug + Send + Sync {
    /// Returns the name of this source, for messages.
    fn name(&self) -> String;

    /// Fetches the keys.
    async fn fetch(&self, client: TokenClient<'_>) -> Fetched;
}

/// A `CredentialProvider` that can be cloned. The wrapper also keeps the trait out of the crate's public interface.
#[derive(Debug, Clone)]
pub struct SharedProvider(Arc<dyn CredentialProvider>);

/// Source of access keys.
#[derive(Debug, Clone)]
pub enum CredentialSource {
    /// No credentials. Requests are not signed, which works for public buckets.
    Anonymous,
    /// Keys from the environment, with the names of the variables that hold the key's id and its secret.
    Static(Credentials, [&'static str; 2]),
    /// A file with an access key, which another program keeps up to date. The format is ini, or the JSON of the OSS
    /// Connector (another model loader).
    File(PathBuf),
    /// An access token for a model hub, with the name of the environment variable that holds it.
    Token(Secret, &'static str),
    /// A file with an access token for a model hub. If the file is empty or missing, requests are anonymous.
    TokenFile(PathBuf),
    /// A named login (a *profile*) of Hugging Face's client. The client keeps the tokens of its profiles in the file
    /// `stored_tokens`.
    HubProfile {
        /// The path of `stored_tokens`.
        path: PathBuf,
        /// The value of `HF_PROFILE`.
        name: String,
    },
    /// The role of this virtual machine in Alibaba Cloud (ECS) or AWS (EC2).
    InstanceRole(InstanceRole),
    /// A role that a Kubernetes pod assumes with its OpenID Connect (OIDC) token. Alibaba Cloud calls this feature
    /// RRSA, and AWS calls it IRSA.
    Oidc(Oidc),
    /// A source that is specific to one kind of store.
    Provider(SharedProvider),
}

impl CredentialSource {
    pub(crate) fn provider(provider: impl CredentialProvider + 'static) -> Self {
        Self::Provider(SharedProvider(Arc::new(provider)))
    }

    /// Fetches keys from the source.
    pub(crate) async fn fetch(&self, client: TokenClient<'_>) -> Fetched {
        let fetch = async {
            let credentials = match self {
                Self::Anonymous => return Ok(None),
                Self::Static(credentials, _) => credentials.clone(),
                Self::File(path) => file::parse(&file::read_text(path, |path| File::open(path)).await?)?,
                Self::Token(token, _) => Credentials::bearer(token.expose()),
                Self::TokenFile(path) => match file::read_text(path, ossc_sys::user_path::open).await {
                    // Like the hub's clients, treat an empty or missing file as no token.
                    Ok(token) if token.trim().is_empty() => return Ok(None),
                    Err(_) if !path.exists() => return Ok(None),
                    token => Credentials::bearer(token?.trim()),
                },
                Self::HubProfile { path, name } => profile_token(path, name).await?,
                Self::InstanceRole(role) => role.fetch(client).await?,
                Self::Oidc(oidc) => oidc.fetch(client).await?,
                Self::Provider(provider) => return provider.0.fetch(client).await,
            };
            Ok(Some(credentials))
        };

        // `with_origin` adds the name of this source to an error, so that the user knows which setting to correct.
        let credentials = fetch.await.map_err(|error| error.with_origin(self.name()))?;
        if let Some(credentials) = &credentials {
            credentials
                .check()
                .map_err(|reason| CredentialsError::permanent(reason).with_origin(self.name()))?;
        }
        Ok(credentials)
    }

    /// Name of the source, for messages.
    #[must_use]
    pub fn name(&self) -> String {
        match self {
            Self::Anonymous => "anonymous".to_owned(),
            Self::Static(_, [id, secret]) => format!("{id} and {secret}"),
            Self::Token(_, variable) => (*variable).to_owned(),
            Self::File(path) | Self::TokenFile(path) => format!("file {}", path.display()),
            Self::HubProfile { path, name } => format!("profile {name} in {}", path.display()),
            Self::InstanceRole(role) => role.name(),
            Self::Oidc(oidc) => format!("OIDC role {}", oidc.role_arn),
            Self::Provider(provider) => provider.0.name(),
        }
    }

    /// Whether fetching the keys may require an https request, so that TLS must be set up.
    pub(crate) fn needs_tls(&self) -> bool {
        matches!(self, Self::Oidc(_) | Self::Provider(_))
    }
}

/// Reads the token of a Hugging Face profile.
///
/// The lookup follows `_get_token_from_profile` of `huggingface_hub` 2.9.
async fn profile_token(path: &Path, name: &str) -> Result<Credentials, CredentialsError> {
    let advice = "correct or unset HF_PROFILE, or run `hf auth login`";
    let read = file::read_text(path, ossc_sys::user_path::open).await;
    let text = read.map_err(|reason| CredentialsError::permanent(reason).with_advice(advice))?;

    match ini::find(&text, &[&format!("oauth-{name}")], "hf_token") {
        Some(token) => Ok(Credentials::bearer(&token)),
        None => Err(CredentialsError::permanent("there is no such profile").with_advice(advice)),
    }
}
