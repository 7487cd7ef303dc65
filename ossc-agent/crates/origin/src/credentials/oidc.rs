//! Exchanges a pod's OIDC token for temporary access keys to a cloud's object store.
//!
//! An OIDC (OpenID Connect) token is a signed statement of a pod's identity. Pods receive such tokens in Alibaba
//! Cloud's Kubernetes service ACK (through the feature RRSA) and in AWS's EKS (through the feature IRSA). The cloud's
//! Security Token Service (STS) exchanges the token for the keys of a role. This is called *assuming* the role.
//!
//! The request to STS is not signed, because the token itself proves the identity. The token file is read again at each
//! renewal, because Kubernetes rotates the token.
//!
//! Protocols: help.aliyun.com "AssumeRoleWithOIDC", credentials-go `providers/oidc.go`; docs.aws.amazon.com
//! "AssumeRoleWithWebIdentity".

use std::path::PathBuf;
use std::time::SystemTime;

use hyper::Method;
use serde::Deserialize;

use super::file::read_token;
use super::token_client::{FORM, TokenClient};
use super::{Credentials, CredentialsDocument};
use crate::aws_domains::aws_domain;
use crate::clock::format_time;
use crate::error::{CredentialsError, sanitize_for_log};
use crate::provider::Reaction;
use crate::sign::Header;
use ossc_base::text;
use ossc_http::request_observer::{Operation, RequestInfo};
use ossc_http::uri;

/// Global address of Alibaba Cloud's STS. Each region also has its own addresses, `sts[-vpc].<region>.aliyuncs.com`.
const STS_URL: &str = "https://sts.aliyuncs.com";
/// The request parameter for the lifetime of the keys, in seconds. One hour is the longest session that a role allows
/// by default.
pub(crate) const DURATION: (&str, &str) = ("DurationSeconds", "3600");
/// The request parameter with the protocol version of AWS's STS.
pub(crate) const AWS_VERSION: (&str, &str) = ("Version", "2011-06-15");

/// A role to assume with an OIDC token.
#[derive(Debug, Clone)]
pub struct Oidc {
    /// Whether the STS speaks AWS's protocol. Otherwise it speaks Alibaba Cloud's protocol.
    pub is_aws: bool,
    /// The role's resource name (ARN): `acs:ram::<account>:role/<name>` at Alibaba Cloud, or `arn:aws:iam::...` at AWS.
    pub role_arn: String,
    /// The OIDC provider, as `acs:ram::<account>:oidc-provider/<name>`. AWS does not use it.
    pub provider_arn: String,
    /// The path of the file that contains the token.
    pub token_file: PathBuf,
    /// The name under which the session appears in the cloud's audit logs.
    pub session_name: String,
    /// Address of STS, e.g. `https://sts-vpc.cn-hangzhou.aliyuncs.com`.
    pub sts_url: String,
}

impl Default for Oidc {
    fn default() -> Self {
        Self {
            is_aws: false,
            role_arn: String::new(),
            provider_arn: String::new(),
            token_file: PathBuf::new(),
            session_name: "ossc-agent".to_owned(),
            sts_url: STS_URL.to_owned(),
        }
    }
}

/// The XML response of AWS's STS, which contains either a result or an error.
///
/// Both are parsed as a [`StsResponse`]. A result sets its `credentials`, and an error sets its `code` and `message`.
#[derive(Debug, Deserialize)]
struct AwsStsResponse {
    #[serde(rename = "AssumeRoleWithWebIdentityResult", alias = "AssumeRoleResult", alias = "Error")]
    content: StsResponse,
}

/// The STS response: keys, or `Code` and `Message`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct StsResponse {
    credentials: Option<CredentialsDocument>,
    #[serde(default)]
    code: String,
    #[serde(default)]
    message: String,
}

impl Oidc {
    /// Returns the address of AWS's STS in this region, or the global address if there is no region.
    #[must_use]
    pub fn aws_sts_url(region: Option<&str>) -> String {
        match region {
            Some(region) => format!("https://sts.{region}{}", aws_domain(region)),
            None => "https://sts.amazonaws.com".to_owned(),
        }
    }

    pub(crate) async fn fetch(&self, client: TokenClient<'_>) -> Result<Credentials, CredentialsError> {
        let token = read_token(&self.token_file).await?;
        let token = text::unquote(&token);

        let mut form = vec![("RoleArn", &*self.role_arn), ("RoleSessionName", &self.session_name), DURATION];
        if self.is_aws {
            let action = "AssumeRoleWithWebIdentity";
            form.extend([("Action", action), AWS_VERSION, ("WebIdentityToken", token)]);
            // AWS's request needs neither the current time nor additional headers.
            let build = |_| Ok((self.sts_url.clone(), Vec::new()));
            return request_keys(client, action, &uri::query(&form), build).await;
        }

        let action = "AssumeRoleWithOIDC";
        form.extend([("OIDCToken", token), ("OIDCProviderArn", &self.provider_arn)]);
        let (server, path) = uri::split_address(&self.sts_url);
        let build = |now| {
            let path = path.trim_start_matches('/');
            let time = uri::component(&format_time(now));
            let query = format!("Action={action}&Format=JSON&Timestamp={time}&Version=2015-04-01");
            Ok((format!("{server}/{path}?{query}"), Vec::new()))
        };
        request_keys(client, action, &uri::query(&form), build).await
    }
}

/// Posts a form to STS, and returns the keys in the response.
///
/// `build` creates the URL and the headers for a request at the given time. If STS rejects the request, and the
/// response shows that the local clock is wrong, this function retries once with the server's time.
pub(crate) async fn request_keys(
    client: TokenClient<'_>,
    action: &str,
    form: &str,
    build: impl Fn(SystemTime) -> Result<(String, Vec<Header>), String>,
) -> Result<Credentials, CredentialsError> {
    let clock = client.clock;
    let mut attempt = 1;
    loop {
        let (url, headers) = build(clock.now()).map_err(CredentialsError::permanent)?;
        // `FORM` is the `content-type` header for a form.
        let headers: Vec<_> =
            headers.iter().map(|(name, value)| (*name, value.as_str())).chain([FORM]).collect();
        let info = Some(RequestInfo::control(Operation::Credentials, action, attempt));
        let response = TokenClient { info, ..client }.send(Method::POST, &url, &headers, form).await?;

        // After a first rejection, compare the clock with the server's `Date` header, and adopt the server's time if
        // the two differ too much.
        let may_retry = attempt == 1 && (400..500).contains(&response.status);
        let is_clock_corrected = match response.header("date") {
            Some(date) if may_retry && clock.is_skewed_from(date) => clock.sync_to_date_header(date),
            _ => false,
        };
        if !is_clock_corrected {
            return parse_credentials(response.status, &response.body);
        }
        attempt += 1;
    }
}

/// Parses the keys in an STS response.
pub(crate) fn parse_credentials(status: u16, body: &[u8]) -> Result<Credentials, CredentialsError> {
    // AWS responds with XML, and Alibaba Cloud with JSON.
    let response = if body.trim_ascii_start().starts_with(b"<") {
        quick_xml::de::from_reader(body).ok().map(|response: AwsStsResponse| response.content)
    } else {
        serde_json::from_slice::<StsResponse>(body).ok()
    };
    let StsResponse { credentials, code, message } =
        response.ok_or(format!("STS answered {status} without keys or an error"))?;

    let reaction = match (status, credentials) {
        (200, Some(document)) => return Ok(document.into_credentials()?),
        // The codes `Throttling`, `Throttling.User` and `Throttling.Api` come with status 400 rather than 429.
        _ if status == 429 || code.starts_with("Throttling") => Reaction::SlowDown,
        (500.., _) => Reaction::Retry,
        _ => Reaction::Refuse,
    };
    Err(CredentialsError::new(
        reaction,
        sanitize_for_log(&format!("STS answered {status} {code}: {message}")),
    ))
}
