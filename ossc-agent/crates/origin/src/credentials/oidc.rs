//! Temporary keys of a role that is assumed with an OIDC token.
//!
//! Pods of ACK (RRSA) and EKS (IRSA) have such tokens. The token file is read again at each refresh because Kubernetes
//! rotates it. The request to STS is not signed, since the token is the proof. Protocols: help.aliyun.com
//! "AssumeRoleWithOIDC", credentials-go `providers/oidc.go`; docs.aws.amazon.com "AssumeRoleWithWebIdentity".

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use hyper::Method;
use jiff::Timestamp;
use serde::Deserialize;
use zeroize::Zeroizing;

use super::file::read_token;
use super::{Credentials, CredentialsDocument};
use crate::aws_domains::aws_domain;
use crate::clock::ServerClock;
use crate::error::{CredentialsError, sanitize_for_log};
use crate::sign::Header;
use ossc_base::text;
use ossc_http::authority::Authority;
use ossc_http::dial::Dialer;
use ossc_http::exchange::{self, Limits};
use ossc_http::request_observer::{Operation, RequestInfo};
use ossc_http::uri;

/// Global address of STS; each region and VPC has its own, `sts[-vpc].<region>.aliyuncs.com`.
const STS_URL: &str = "https://sts.aliyuncs.com";
/// Requested lifetime of the keys, seconds: the default maximum of a role's session.
pub(crate) const DURATION_SECONDS: &str = "3600";
const LIMITS: Limits = Limits { timeout: Duration::from_secs(10), max_body_bytes: 64 << 10 };

/// A role to assume with an OIDC token.
#[derive(Debug, Clone)]
pub struct Oidc {
    /// The STS is that of AWS, or compatible with it; else that of Alibaba Cloud.
    pub is_aws: bool,
    /// `acs:ram::<account>:role/<name>`, or `arn:aws:iam::...`.
    pub role_arn: String,
    /// `acs:ram::<account>:oidc-provider/<name>`; AWS needs none.
    pub provider_arn: String,
    /// File with the token.
    pub token_file: PathBuf,
    /// Name of the session in audit logs.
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

/// Response of AWS's STS, in XML. Either part has some of the fields of [`StsResponse`].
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
    /// AWS's STS in this region; without one, the global address.
    #[must_use]
    pub fn aws_sts_url(region: Option<&str>) -> String {
        match region {
            Some(region) => format!("https://sts.{region}{}", aws_domain(region)),
            None => "https://sts.amazonaws.com".to_owned(),
        }
    }

    pub(crate) fn name(&self) -> String {
        format!("OIDC role {}", self.role_arn)
    }

    pub(crate) async fn fetch(
        &self,
        dialer: &Dialer,
        clock: &ServerClock,
    ) -> Result<Credentials, CredentialsError> {
        let token = read_token(&self.token_file)
            .await
            .map_err(|reason| CredentialsError::transient(self.name(), reason))?;
        let token = Zeroizing::new(text::unquote(&token).to_owned());
        let (action, version, token_name) = match self.is_aws {
            false => ("AssumeRoleWithOIDC", "2015-04-01", "OIDCToken"),
            true => ("AssumeRoleWithWebIdentity", "2011-06-15", "WebIdentityToken"),
        };
        let build = |_: &Authority, path: &str, now: SystemTime| {
            let now = Timestamp::try_from(now).map_err(|error| error.to_string())?;
            let timestamp = now.strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
            let mut query = vec![("Action", action), ("Version", version)];
            let mut form = vec![
                ("RoleArn", self.role_arn.as_str()),
                (token_name, &token),
                ("RoleSessionName", &self.session_name),
                ("DurationSeconds", DURATION_SECONDS),
            ];
            match self.is_aws {
                false => {
                    query.extend([("Format", "JSON"), ("Timestamp", &timestamp)]);
                    form.push(("OIDCProviderArn", &self.provider_arn));
                }
                // The protocol has all parameters in the body.
                true => form.append(&mut query),
            }
            let form_type = Zeroizing::new("application/x-www-form-urlencoded".to_owned());
            Ok(StsRequest {
                method: Method::POST,
                target: if query.is_empty() {
                    path.to_owned()
                } else {
                    format!("{path}?{}", uri::query(&query))
                },
                headers: vec![("content-type", form_type)],
                body: Bytes::from(uri::query(&form)),
            })
        };
        let sts = Sts { name: &self.name(), url: &self.sts_url, action };
        sts.request_keys(dialer, clock, build).await
    }
}

/// The service that issues temporary keys.
pub(crate) struct Sts<'a> {
    /// Name of the credential source, for messages.
    pub(crate) name: &'a str,
    pub(crate) url: &'a str,
    pub(crate) action: &'static str,
}

/// A request to STS, whose time is part of it.
pub(crate) struct StsRequest {
    pub(crate) method: Method,
    /// Path and query.
    pub(crate) target: String,
    pub(crate) headers: Vec<Header>,
    pub(crate) body: Bytes,
}

impl Sts<'_> {
    /// Sends the request that `build` makes for this server, path and time, and returns the keys in the response. If the clock may
    /// be the reason of a refusal, sends it once more with the time of the server.
    pub(crate) async fn request_keys(
        &self,
        dialer: &Dialer,
        clock: &ServerClock,
        build: impl Fn(&Authority, &str, SystemTime) -> Result<StsRequest, String>,
    ) -> Result<Credentials, CredentialsError> {
        let permanent = |reason| CredentialsError::permanent(self.name.to_owned(), reason);
        let transient = |reason| CredentialsError::transient(self.name.to_owned(), reason);
        let (server, base) = uri::split_address(self.url);
        let authority =
            dialer.proxies.apply(Authority::parse(server).map_err(|reason| permanent(reason.to_owned()))?);
        let path = if base.is_empty() { "/" } else { base };
        let mut attempt = 1;
        let response = loop {
            let request = build(&authority, path, clock.now()).map_err(permanent)?;
            let headers: Vec<(&str, &str)> =
                request.headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
            let request = exchange::Request {
                method: request.method,
                authority: &authority,
                target: &request.target,
                headers: &headers,
                body: request.body,
                info: RequestInfo::control(Operation::Credentials, self.action, attempt),
            };
            let response = exchange::send(dialer, request, LIMITS)
                .await
                .map_err(|error| transient(format!("STS at {} does not answer: {error}", self.url)))?;
            let date =
                response.header("date").filter(|_| attempt == 1 && (400..500).contains(&response.status));
            if !date.is_some_and(|date| clock.is_skewed_from(date) && clock.sync_to_date_header(date)) {
                break response;
            }
            attempt += 1;
        };
        parse_credentials(self.name, response.status, &response.body)
    }
}

/// The keys in an STS response.
pub(crate) fn parse_credentials(
    name: &str,
    status: u16,
    body: &[u8],
) -> Result<Credentials, CredentialsError> {
    let transient = |reason| CredentialsError::transient(name.to_owned(), reason);
    let response = if body.trim_ascii_start().starts_with(b"<") {
        let text = Zeroizing::new(String::from_utf8_lossy(body).into_owned());
        quick_xml::de::from_str(&text).ok().map(|response: AwsStsResponse| response.content)
    } else {
        serde_json::from_slice::<StsResponse>(body).ok()
    };
    let response =
        response.ok_or_else(|| transient(format!("STS answered {status} without keys or an error")))?;
    match response.credentials {
        Some(document) if status == 200 => {
            document.into_credentials().map_err(|reason| transient(reason.to_owned()))
        }
        _ => {
            let (code, message) = (sanitize_for_log(&response.code), sanitize_for_log(&response.message));
            let reason = format!("STS answered {status} {code}: {message}");
            // These codes come with status 400: `Throttling`, `Throttling.User`, `Throttling.Api`.
            Err(if status == 429 || response.code.starts_with("Throttling") {
                CredentialsError::throttled(name.to_owned(), reason)
            } else if status >= 500 {
                transient(reason)
            } else {
                CredentialsError::permanent(name.to_owned(), reason)
            })
        }
    }
}
