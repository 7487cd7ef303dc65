//! Temporary keys of the role of a cloud instance, from the metadata service.
//!
//! Version 2 of the service needs a session token. If the service returns none, version 1 is used without a token,
//! unless that is forbidden. The address is link-local: without a response, this is not an instance of the cloud, or the
//! service is off. Protocols: help.aliyun.com "instance metadata", credentials-go `providers/ecs_ram_role.go`;
//! docs.aws.amazon.com "Use the Instance Metadata Service".

use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use zeroize::Zeroizing;

use super::{Credentials, CredentialsDocument};
use crate::error::{CredentialsError, sanitize_for_log};
use ossc_http::authority::Authority;
use ossc_http::dial::Dialer;
use ossc_http::exchange::{self, Limits, Response};
use ossc_http::request_observer::{Operation, RequestInfo};
use ossc_http::uri;

/// The metadata service of a cloud.
#[derive(Debug, PartialEq, Eq)]
pub struct MetadataService {
    /// What the cloud calls the role, for messages.
    role: &'static str,
    /// The same on all instances.
    url: &'static str,
    roles_path: &'static str,
    token_header: &'static str,
}

/// The service of ECS instances of Alibaba Cloud.
pub(crate) static ALIBABA_CLOUD: MetadataService = MetadataService {
    role: "ECS RAM role",
    url: "http://100.100.100.200",
    roles_path: "/latest/meta-data/ram/security-credentials/",
    token_header: "x-aliyun-ecs-metadata-token",
};
/// The service of EC2 instances of AWS.
pub(crate) static AWS: MetadataService = MetadataService {
    role: "EC2 instance role",
    url: "http://169.254.169.254",
    roles_path: "/latest/meta-data/iam/security-credentials/",
    token_header: "x-aws-ec2-metadata-token",
};
/// Path of the region on Alibaba Cloud.
const REGION_PATH: &str = "/latest/meta-data/region-id";
const TOKEN_PATH: &str = "/latest/api/token";
const TOKEN_TTL_SECONDS: &str = "21600";
/// The service is on the same host and answers in milliseconds; outside of ECS, nothing answers.
const LIMITS: Limits = Limits { timeout: Duration::from_secs(3), max_body_bytes: 64 << 10 };

/// The role of this instance.
#[derive(Debug, Clone)]
pub struct InstanceRole {
    /// The cloud's service.
    pub service: &'static MetadataService,
    /// Address of the service; only tests and private networks change it.
    pub base_url: String,
    /// Name of the role; None = requested from the service.
    pub role: Option<String>,
    /// Whether version 1 of the service may be used if version 2 returns no token.
    pub allow_v1: bool,
}

impl InstanceRole {
    /// The role that the service returns first.
    #[must_use]
    pub fn new(service: &'static MetadataService) -> Self {
        Self { service, base_url: service.url.to_owned(), role: None, allow_v1: true }
    }

    pub(crate) fn name(&self) -> String {
        match &self.role {
            Some(role) => format!("{} {role}", self.service.role),
            None => self.service.role.to_owned(),
        }
    }

    pub(crate) async fn fetch(&self, dialer: &Dialer) -> Result<Credentials, CredentialsError> {
        let (service, token) = self.connect(dialer).await?;
        let MetadataService { roles_path, token_header, .. } = self.service;
        let headers: Vec<(&str, &str)> = token.iter().map(|token| (*token_header, token.as_str())).collect();
        let role = match &self.role {
            Some(role) => role.clone(),
            None => {
                let response = self.request(dialer, &service, Method::GET, roles_path, &headers).await?;
                body_text(&response).lines().next().unwrap_or_default().to_owned()
            }
        };
        if role.is_empty() {
            return Err(CredentialsError::permanent(self.name(), "the instance has no role; bind one to it"));
        }
        let path = format!("{roles_path}{}", uri::component(&role));
        let response = self.request(dialer, &service, Method::GET, &path, &headers).await?;
        parse_credentials(&response.body).map_err(|reason| CredentialsError::transient(self.name(), reason))
    }

    /// The region of this instance.
    pub(crate) async fn region(&self, dialer: &Dialer) -> Result<String, CredentialsError> {
        let (service, token) = self.connect(dialer).await?;
        let header = token.as_ref().map(|token| (self.service.token_header, token.as_str()));
        let response = self.request(dialer, &service, Method::GET, REGION_PATH, header.as_slice()).await?;
        Ok(body_text(&response).to_string())
    }

    /// The address of the service, and the session token that version 2 returns.
    async fn connect(
        &self,
        dialer: &Dialer,
    ) -> Result<(Authority, Option<Zeroizing<String>>), CredentialsError> {
        let service = Authority::parse(&self.base_url)
            .map_err(|reason| CredentialsError::permanent(self.name(), reason))?;
        let ttl_header = format!("{}-ttl-seconds", self.service.token_header);
        let ttl = [(ttl_header.as_str(), TOKEN_TTL_SECONDS)];
        match self.request(dialer, &service, Method::PUT, TOKEN_PATH, &ttl).await {
            Ok(response) => Ok((service, Some(body_text(&response)))),
            Err(error) if self.allow_v1 => {
                tracing::debug!(
                    event = "metadata_token_refused",
                    %error,
                    "the metadata service returned no session token; using version 1, which needs none"
                );
                Ok((service, None))
            }
            Err(error) => Err(error),
        }
    }

    async fn request(
        &self,
        dialer: &Dialer,
        service: &Authority,
        method: Method,
        target: &str,
        headers: &[(&str, &str)],
    ) -> Result<Response, CredentialsError> {
        let info = RequestInfo::control(Operation::Credentials, target, 1);
        let request =
            exchange::Request { method, authority: service, target, headers, body: Bytes::new(), info };
        let response = exchange::send(dialer, request, LIMITS).await.map_err(|error| {
            let reason = format!("metadata service {} does not answer: {error}", self.base_url);
            CredentialsError::transient(self.name(), reason)
        })?;
        match response.status {
            200 => Ok(response),
            404 => Err(CredentialsError::permanent(
                self.name(),
                "the metadata service knows no such role; bind the role to the instance",
            )),
            status => {
                Err(CredentialsError::transient(self.name(), format!("metadata service answered {status}")))
            }
        }
    }
}

/// The keys in the service's response, or why there are none.
pub(crate) fn parse_credentials(body: &[u8]) -> Result<Credentials, String> {
    let document: CredentialsDocument =
        serde_json::from_slice(body).map_err(|_| "the response of the metadata service is not JSON")?;
    match document.code.as_deref() {
        None | Some("Success") => Ok(document.into_credentials()?),
        Some(code) => Err(format!("metadata service answered {}", sanitize_for_log(code))),
    }
}

/// A response that is one short text.
fn body_text(response: &Response) -> Zeroizing<String> {
    Zeroizing::new(String::from_utf8_lossy(&response.body).trim().to_owned())
}
