//! Temporary keys of a container's role on ECS or EKS.
//!
//! An agent of the platform has them: that of ECS, or EKS Pod Identity. The platform sets its address, and a token that
//! must come with each request. Protocol: docs.aws.amazon.com
//! "Container credential provider".

use std::path::PathBuf;

use zeroize::Zeroizing;

use crate::clock::ServerClock;
use crate::credentials::file::read_token;
use crate::credentials::source::{CredentialProvider, Fetched};
use crate::credentials::{Credentials, instance_role};
use crate::error::CredentialsError;
use ossc_http::authority::Authority;
use ossc_http::dial::Dialer;
use ossc_http::secret::Secret;
use ossc_http::{BoxFuture, exchange, uri};

/// Address of the agent on ECS, for `AWS_CONTAINER_CREDENTIALS_RELATIVE_URI`.
pub(crate) const ECS_URL: &str = "http://169.254.170.2";
/// Hosts that may get the token without TLS: the agents of ECS and EKS (SDK reference, "Container credential provider").
const PLAIN_HOSTS: [&str; 6] =
    ["169.254.170.2", "169.254.170.23", "fd00:ec2::23", "127.0.0.1", "::1", "localhost"];

/// The role of this container.
#[derive(Debug, Clone)]
pub(crate) struct ContainerRole {
    /// Address with path.
    pub(crate) url: String,
    /// Value of the `Authorization` header.
    pub(crate) token: Option<Secret>,
    /// File with this value, which Kubernetes rotates.
    pub(crate) token_file: Option<PathBuf>,
}

impl CredentialProvider for ContainerRole {
    fn name(&self) -> String {
        "the container's role".to_owned()
    }

    fn fetch<'a>(&'a self, dialer: &'a Dialer, _: &'a ServerClock) -> BoxFuture<'a, Fetched> {
        Box::pin(async { self.request_keys(dialer, self.name()).await.map(Some) })
    }
}

impl ContainerRole {
    async fn request_keys(&self, dialer: &Dialer, name: String) -> Result<Credentials, CredentialsError> {
        let (server, path) = uri::split_address(&self.url);
        let agent = Authority::parse(server)
            .map_err(|reason| CredentialsError::permanent(name.clone(), format!("{server}: {reason}")))?;
        if !agent.tls && !PLAIN_HOSTS.contains(&agent.host.as_str()) {
            let reason =
                format!("{server} could be any server: AWS_CONTAINER_CREDENTIALS_FULL_URI needs https");
            return Err(CredentialsError::permanent(name, reason));
        }
        let transient = |reason: String| CredentialsError::transient(name.clone(), reason);
        let token = match &self.token_file {
            Some(path) => Some(Zeroizing::new(read_token(path).await.map_err(transient)?.trim().to_owned())),
            None => self.token.as_ref().map(|token| Zeroizing::new(token.expose().to_owned())),
        };
        let headers: Vec<(&str, &str)> =
            token.iter().map(|token| ("authorization", token.as_str())).collect();
        let response =
            exchange::get_credentials(dialer, &agent, if path.is_empty() { "/" } else { path }, &headers)
                .await
                .map_err(|error| transient(format!("{server} does not answer: {error}")))?;
        match response.status {
            200 => instance_role::parse_credentials(&response.body).map_err(transient),
            status => Err(transient(format!("{server} answered {status}"))),
        }
    }
}
