//! Sources of credentials. Those of a single cloud are in its folder, behind [`CredentialProvider`].

use std::fmt::Debug;
use std::path::PathBuf;
use std::sync::Arc;

use super::instance_role::InstanceRole;
use super::oidc::Oidc;
use super::{Credentials, file};
use crate::clock::ServerClock;
use crate::error::CredentialsError;
use ossc_http::BoxFuture;
use ossc_http::dial::Dialer;
use ossc_http::secret::Secret;

/// Keys to sign with; None = requests are anonymous.
pub(crate) type Fetched = Result<Option<Credentials>, CredentialsError>;

/// A source of credentials that only one kind of store has.
pub(crate) trait CredentialProvider: Debug + Send + Sync {
    /// Name in messages.
    fn name(&self) -> String;

    /// Gets the keys.
    fn fetch<'a>(&'a self, dialer: &'a Dialer, clock: &'a ServerClock) -> BoxFuture<'a, Fetched>;

    /// Whether it issues bearer tokens instead of access keys.
    fn is_bearer(&self) -> bool {
        false
    }
}

/// A shared `CredentialProvider`.
#[derive(Debug, Clone)]
pub struct SharedProvider(Arc<dyn CredentialProvider>);

/// Source of access keys.
#[derive(Debug, Clone)]
pub enum CredentialSource {
    /// Requests are not signed; for public buckets.
    Anonymous,
    /// Keys from the environment, and the variables of their id and their secret.
    Static(Credentials, [&'static str; 2]),
    /// A file that another program keeps up to date: the connector's JSON, or an ini file with an access key.
    File(PathBuf),
    /// Access token of a hub, and its variable.
    Token(Secret, &'static str),
    /// A file with such a token; if there is none in it, or no file, requests are anonymous.
    TokenFile(PathBuf),
    /// The role of the ECS or EC2 instance.
    InstanceRole(InstanceRole),
    /// A role assumed with an OIDC token (RRSA in ACK pods, IRSA in EKS pods).
    Oidc(Oidc),
    /// Any other.
    Provider(SharedProvider),
}

impl CredentialSource {
    pub(crate) fn provider(provider: impl CredentialProvider + 'static) -> Self {
        Self::Provider(SharedProvider(Arc::new(provider)))
    }

    /// Gets keys from the source.
    pub(crate) async fn fetch(&self, dialer: &Dialer, clock: &ServerClock) -> Fetched {
        let (credentials, is_bearer) = match self {
            Self::Anonymous => (None, false),
            Self::Static(credentials, _) => (Some(credentials.clone()), false),
            Self::File(path) => (Some(file::read(path).await?), false),
            Self::Token(token, _) => (Some(Credentials::bearer(token.clone(), None)), true),
            Self::TokenFile(path) => match file::read_text(path, ossc_sys::user_path::open).await {
                // As its clients do.
                Ok(token) if token.trim().is_empty() => (None, true),
                Ok(token) => (Some(Credentials::bearer(Secret::new(token.trim()), None)), true),
                Err(_) if !path.exists() => (None, true),
                Err(error) => return Err(error),
            },
            Self::InstanceRole(role) => (Some(role.fetch(dialer).await?), false),
            Self::Oidc(oidc) => (Some(oidc.fetch(dialer, clock).await?), false),
            Self::Provider(SharedProvider(provider)) => {
                (provider.fetch(dialer, clock).await?, provider.is_bearer())
            }
        };
        let checked = credentials.iter().try_for_each(|credentials| credentials.check(is_bearer));
        checked.map_err(|reason| CredentialsError::permanent(self.name(), reason))?;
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
            Self::InstanceRole(role) => role.name(),
            Self::Oidc(oidc) => oidc.name(),
            Self::Provider(provider) => provider.0.name(),
        }
    }

    /// Whether the source may have an https address, so that TLS must be set up.
    pub(crate) fn needs_tls(&self) -> bool {
        matches!(self, Self::Oidc(_) | Self::Provider(_))
    }
}
