//! Access keys, and the sources that they come from. `config` chooses the source (it reads the environment, this part
//! does not), and `cache` keeps its keys fresh for all connections of a client. An error names the source and what to
//! check. Secrets are wiped on drop and never printed.

mod assumed_role;
mod aws_profile;
mod cache;
mod container;
mod document;
mod file;
#[cfg(any(test, fuzzing))]
#[path = "../../../../tests/fuzz/targets/credentials.rs"]
pub(crate) mod fuzzing;
pub mod instance_role;
mod oidc;

#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::time::SystemTime;

pub use self::aws_profile::AwsProfile;
pub(super) use self::cache::CredentialCache;
pub use self::container::{ContainerRole, ECS_URL};
pub use self::instance_role::InstanceRole;
pub use self::oidc::Oidc;
use super::clock::ServerClock;
use super::dial::Dialer;
use super::error::CredentialsError;
use super::secret::Secret;

/// An access key, permanent or temporary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Credentials {
    /// Public key id.
    pub access_key_id: String,
    /// Signing key.
    pub access_key_secret: Secret,
    /// Token of temporary (STS) keys.
    pub security_token: Option<Secret>,
    /// Time at which a temporary key expires.
    pub expiration: Option<SystemTime>,
}

impl Credentials {
    /// The access token of a hub.
    fn from_token(token: Secret) -> Self {
        let access_key_id = "token".to_owned();
        Self { access_key_id, access_key_secret: token, security_token: None, expiration: None }
    }

    /// Refuses keys that cannot be sent in a header, so that no key can add lines to a request.
    fn check(&self) -> Result<(), &'static str> {
        let printable = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_graphic());
        let token = self.security_token.as_ref().is_none_or(|token| printable(token.expose()));
        if printable(&self.access_key_id) && printable(self.access_key_secret.expose()) && token {
            Ok(())
        } else {
            Err("the access key id, secret or token is empty or has spaces or control characters")
        }
    }
}

/// Source of access keys.
#[derive(Debug, Clone)]
pub enum CredentialSource {
    /// Requests are not signed; for public buckets.
    Anonymous,
    /// Keys from the environment or the settings.
    Static(Credentials),
    /// A file that another program keeps up to date: the connector's JSON, or an ini file with an access key.
    File(PathBuf),
    /// Access token of a hub.
    Token(Secret),
    /// A file with such a token; if there is none in it, or no file, requests are anonymous.
    TokenFile(PathBuf),
    /// A profile in the shared files of the AWS command line.
    AwsProfile(AwsProfile),
    /// The role of the ECS or EC2 instance.
    InstanceRole(InstanceRole),
    /// The role of the container on ECS of AWS, or of the pod on EKS.
    ContainerRole(ContainerRole),
    /// A role assumed with an OIDC token (RRSA in ACK pods, IRSA in EKS pods).
    Oidc(Oidc),
}

impl CredentialSource {
    /// Gets keys from the source. None = anonymous.
    async fn fetch(
        &self,
        dialer: &Dialer,
        clock: &ServerClock,
    ) -> Result<Option<Credentials>, CredentialsError> {
        let credentials = match self {
            Self::Anonymous => return Ok(None),
            Self::Static(credentials) => credentials.clone(),
            Self::File(path) => file::read(path).await?,
            Self::Token(token) => Credentials::from_token(token.clone()),
            Self::TokenFile(path) => match file::read_text(path, ossc_sys::user_path::open).await {
                // As its clients do.
                Ok(token) if token.trim().is_empty() => return Ok(None),
                Ok(token) => Credentials::from_token(Secret::new(token.trim())),
                Err(_) if !path.exists() => return Ok(None),
                Err(error) => return Err(error),
            },
            Self::AwsProfile(profile) => profile.fetch(dialer, clock, self.name()).await?,
            Self::InstanceRole(role) => role.fetch(dialer).await?,
            Self::ContainerRole(role) => role.fetch(dialer, self.name()).await?,
            Self::Oidc(oidc) => oidc.fetch(dialer, clock).await?,
        };
        credentials.check().map_err(|reason| CredentialsError::permanent(self.name(), reason))?;
        Ok(Some(credentials))
    }

    /// Name of the source, for messages.
    fn name(&self) -> String {
        match self {
            Self::Anonymous => "anonymous".to_owned(),
            Self::Static(_) | Self::Token(_) => "settings or environment".to_owned(),
            Self::File(path) | Self::TokenFile(path) => format!("file {}", path.display()),
            Self::AwsProfile(profile) => format!("AWS profile {}", profile.name),
            Self::InstanceRole(role) => role.name(),
            Self::ContainerRole(_) => "the container's role".to_owned(),
            Self::Oidc(oidc) => oidc.name(),
        }
    }

    /// Whether the source may have an https address, so that TLS must be set up.
    pub(super) fn needs_tls(&self) -> bool {
        matches!(self, Self::Oidc(_) | Self::AwsProfile(_) | Self::ContainerRole(_))
    }
}
