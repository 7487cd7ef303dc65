//! Emulates the services that issue credentials: instance metadata, and AssumeRoleWithOIDC or
//! AssumeRoleWithWebIdentity.
//!
//! They are those of Alibaba Cloud or of AWS, and use the port of the server. Every successful request issues a new
//! temporary key, which the server accepts until it expires. The metadata of a role also has all fields of a
//! "credentials URI" or of the credentials of a container, so tests can use its URL for both.

use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use serde_json::{Value, json};

use crate::auth::Keys;
use crate::clock;
use crate::config::MetadataConfig;
use crate::dialect::Dialect;
use crate::oauth::TokenService;
use crate::request::{Request, parse_query};
use crate::response::Response;
use crate::sync::lock;
use crate::xml::{self, Element};

/// Path of the session token (IMDSv2).
const TOKEN_PATH: &str = "/latest/api/token";
/// Names that differ between the clouds.
#[derive(Debug)]
struct Names {
    /// Path of the name of the role. The path of the credentials also contains the name.
    credentials_path: &'static str,
    /// Header with the session token.
    session: &'static str,
    /// Header with the validity of a new session token.
    session_life: &'static str,
    /// Another header with a token, which containers send.
    container: &'static str,
    /// Fields of the secret and of the token.
    secret: &'static str,
    token: &'static str,
}

const ALIBABA_CLOUD: Names = Names {
    credentials_path: "/latest/meta-data/ram/security-credentials/",
    session: "x-aliyun-ecs-metadata-token",
    session_life: "x-aliyun-ecs-metadata-token-ttl-seconds",
    container: "",
    secret: "AccessKeySecret",
    token: "SecurityToken",
};

/// "Use IMDS" in the user guide of EC2.
const AWS: Names = Names {
    credentials_path: "/latest/meta-data/iam/security-credentials/",
    session: "x-aws-ec2-metadata-token",
    session_life: "x-aws-ec2-metadata-token-ttl-seconds",
    container: "authorization",
    secret: "SecretAccessKey",
    token: "Token",
};

/// Maximum validity of a session token in seconds.
const MAX_TOKEN_LIFE: u64 = 21_600;

/// The services of a server that issue credentials.
#[derive(Debug)]
pub struct Metadata {
    config: MetadataConfig,
    names: &'static Names,
    oidc_token: Mutex<String>,
    lifetime: AtomicI64,
    issued: AtomicU64,
    sessions: Mutex<Vec<String>>,
}

impl Metadata {
    pub(crate) fn new(config: MetadataConfig, dialect: Dialect) -> Self {
        Self {
            names: if dialect.is_s3() { &AWS } else { &ALIBABA_CLOUD },
            oidc_token: Mutex::new(config.oidc_token.clone()),
            lifetime: AtomicI64::new(config.lifetime),
            issued: AtomicU64::new(0),
            sessions: Mutex::default(),
            config,
        }
    }

    /// Sets the validity of new credentials in seconds. With 0 or less, they have expired already.
    pub fn set_lifetime(&self, seconds: i64) {
        self.lifetime.store(seconds, Ordering::Relaxed);
    }

    /// Changes the valid OIDC token.
    pub fn set_oidc_token(&self, token: &str) {
        token.clone_into(&mut lock(&self.oidc_token));
    }

    /// Number of issued credentials. The `n`-th has the access key id `STS.issued<n>`.
    #[must_use]
    pub fn issued(&self) -> u64 {
        self.issued.load(Ordering::Relaxed)
    }

    /// Answers a request to a token service of Google or Azure. The `n`-th token is `issued-token-<n>`.
    pub(crate) fn answer_oauth(&self, request: &Request, keys: &Keys, now: i64) -> Response {
        let issue = || {
            let token = format!("issued-token-{}", self.issued.fetch_add(1, Ordering::Relaxed) + 1);
            let expires = now.saturating_add(self.lifetime.load(Ordering::Relaxed));
            keys.add_issued(&token, "", "", Some(expires));
            (token, expires)
        };
        let (secret, public_key) = (&lock(&self.oidc_token), &self.config.public_key);
        TokenService { keys, secret, public_key, now, issue: &issue }.answer(request)
    }

    /// Answers a request to one of the services.
    pub(crate) fn answer(&self, request: &Request, keys: &Keys, now: i64) -> Response {
        if request.method == "POST" {
            let is_aws = self.names.secret == AWS.secret;
            return if is_aws {
                self.assume_aws_role(request, keys, now)
            } else {
                self.assume_role(request, keys, now)
            };
        }
        let path = request.path.as_str();
        if path == TOKEN_PATH {
            return self.create_session(request);
        }
        let session = request.header(self.names.session).or_else(|| request.header(self.names.container));
        let is_known = |token: &str| {
            token == *lock(&self.oidc_token) || lock(&self.sessions).iter().any(|known| known == token)
        };
        let known = session.is_some_and(is_known);
        if (session.is_some() || self.config.require_token) && !known {
            return Response::text(403, "text/plain", "a valid metadata token is required");
        }
        match path.strip_prefix(self.names.credentials_path) {
            Some("") => Response::text(200, "text/plain", self.config.role.as_str()),
            Some(role) if role == self.config.role => {
                let mut fields = self.issue(keys, now);
                fields["LastUpdated"] = clock::credential_date(now).into();
                fields["Code"] = "Success".into();
                Response::text(200, "application/json", fields.to_string())
            }
            _ => Response::text(404, "text/plain", "no such metadata"),
        }
    }

    fn create_session(&self, request: &Request) -> Response {
        let life = request.header(self.names.session_life).and_then(|text| text.parse().ok());
        if request.method != "PUT" || !life.is_some_and(|life: u64| (1..=MAX_TOKEN_LIFE).contains(&life)) {
            return Response::text(400, "text/plain", "bad token request");
        }
        let mut sessions = lock(&self.sessions);
        let token = format!("session-token-{}", sessions.len() + 1);
        sessions.push(token.clone());
        Response::text(200, "text/plain", token)
    }

    fn assume_role(&self, request: &Request, keys: &Keys, now: i64) -> Response {
        let form = parse_query(&String::from_utf8_lossy(&request.body));
        let field =
            |name: &str| form.iter().find(|(known, _)| known == name).map_or("", |(_, value)| value.as_str());
        let duration = field("DurationSeconds");
        let checks = [
            (request.param("Action") == Some("AssumeRoleWithOIDC"), "InvalidAction.NotFound"),
            (request.param("Version") == Some("2015-04-01"), "InvalidVersion"),
            (request.param("Format") == Some("JSON"), "InvalidFormat"),
            (request.param("Timestamp").is_some(), "MissingTimestamp"),
            (field("RoleArn") == self.config.role_arn, "EntityNotExist.Role"),
            (field("OIDCProviderArn") == self.config.oidc_provider_arn, "EntityNotExist.OIDCProvider"),
            (field("OIDCToken") == lock(&self.oidc_token).as_str(), "AuthenticationFail.OIDCToken.Invalid"),
            (!field("RoleSessionName").is_empty(), "MissingRoleSessionName"),
            (duration.is_empty() || duration.parse::<u64>().is_ok(), "InvalidParameter.DurationSeconds"),
        ];
        if let Some((_, code)) = checks.into_iter().find(|(good, _)| !good) {
            let reply = json!({"Code": code, "Message": "The request was refused.", "RequestId": "0"});
            return Response::text(400, "application/json", reply.to_string());
        }
        let reply = json!({"RequestId": "0", "Credentials": self.issue(keys, now)});
        Response::text(200, "application/json", reply.to_string())
    }

    /// AssumeRoleWithWebIdentity of the AWS STS, whose parameters are in the body.
    fn assume_aws_role(&self, request: &Request, keys: &Keys, now: i64) -> Response {
        let form = parse_query(&String::from_utf8_lossy(&request.body));
        let field =
            |name: &str| form.iter().find(|(known, _)| known == name).map_or("", |(_, value)| value.as_str());
        let checks = [
            (field("Action") == "AssumeRoleWithWebIdentity", "InvalidAction"),
            (field("Version") == "2011-06-15", "InvalidAction"),
            (field("RoleArn") == self.config.role_arn, "AccessDenied"),
            (field("WebIdentityToken") == lock(&self.oidc_token).as_str(), "InvalidIdentityToken"),
            (!field("RoleSessionName").is_empty(), "ValidationError"),
        ];
        if let Some((_, code)) = checks.into_iter().find(|(good, _)| !good) {
            let error = Element::new("Error").text("Code", code).text("Message", "The request was refused.");
            return Response::text(
                400,
                "text/xml",
                xml::document(Element::new("ErrorResponse").child(&error)),
            );
        }
        let issued = self.issue(keys, now);
        let text = |name: &str| issued[name].as_str().unwrap_or_default().to_owned();
        let credentials = Element::new("Credentials")
            .text("AccessKeyId", &text("AccessKeyId"))
            .text("SecretAccessKey", &text(AWS.secret))
            .text("SessionToken", &text(AWS.token))
            .text("Expiration", &text("Expiration"));
        let result = Element::new("AssumeRoleWithWebIdentityResult").child(&credentials);
        let reply = Element::new("AssumeRoleWithWebIdentityResponse").child(&result);
        Response::text(200, "text/xml", xml::document(reply))
    }

    /// Issues a temporary key, which the server then accepts.
    fn issue(&self, keys: &Keys, now: i64) -> Value {
        let number = self.issued.fetch_add(1, Ordering::Relaxed) + 1;
        let expires = now.saturating_add(self.lifetime.load(Ordering::Relaxed));
        let (id, secret) = (format!("STS.issued{number}"), format!("issued-secret-{number}"));
        // The token contains characters that clients must encode.
        let token = format!("CAIS{number}/issued+token==");
        keys.add_issued(&id, &secret, &token, Some(expires));
        json!({
            "AccessKeyId": id,
            (self.names.secret): secret,
            (self.names.token): token,
            "Expiration": clock::credential_date(expires),
        })
    }
}
