//! Emulates the services of Google and Azure that issue access tokens.
//!
//! Sources: google.aip.dev/auth 4112 to 4117, and learn.microsoft.com "OAuth 2.0 client credentials flow" and "How to use managed
//! identities". The OIDC token of the configuration stands for each secret: of a client, of a login, and of another provider.

use aws_lc_rs::signature::{RSA_PKCS1_2048_8192_SHA256, UnparsedPublicKey};
use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use serde_json::{Value, json};

use crate::auth::Keys;
use crate::clock;
use crate::request::{Request, parse_query};
use crate::response::Response;

/// Id of the only client, and address of the only service account.
pub const OAUTH_CLIENT: &str = "test-client";
const AZURE_RESOURCE: &str = "https://storage.azure.com";
const AZURE_TOKEN_PATH: &str = "/test-tenant/oauth2/v2.0/token";
/// Paths of GET requests: the machines of Google and Azure, App Service, a provider of subject tokens, and Azure Machine Learning.
const PATHS: [&str; 5] = [
    "/computeMetadata/v1/instance/service-accounts/default/token",
    "/metadata/identity/oauth2/token",
    "/msi/token",
    "/subject",
    "/MSI/auth",
];

/// The services at one moment.
pub(crate) struct TokenService<'a> {
    pub(crate) keys: &'a Keys,
    pub(crate) secret: &'a str,
    /// RSA key of JWTs (PKCS #1, DER).
    pub(crate) public_key: &'a [u8],
    pub(crate) now: i64,
    /// Creates a token, and returns it with its end.
    pub(crate) issue: &'a dyn Fn() -> (String, i64),
}

/// Whether a request is for one of the services.
pub(crate) fn is_for_tokens(request: &Request) -> bool {
    request.method == "POST" || PATHS.contains(&request.path.as_str())
}

impl TokenService<'_> {
    pub(crate) fn answer(&self, request: &Request) -> Response {
        let json = |status, document: Value| Response::text(status, "application/json", document.to_string());
        if !self.is_valid(request) {
            return json(
                400,
                json!({"error": "invalid_grant", "error_description": "The request was refused."}),
            );
        }
        if request.path == PATHS[3] {
            return json(200, json!({"value": self.secret}));
        }
        let (token, end) = (self.issue)();
        json(
            200,
            if request.path.ends_with(":generateAccessToken") {
                json!({"accessToken": token, "expireTime": clock::credential_date(end)})
            } else if request.param("resource").is_some() {
                json!({"access_token": token, "expires_on": end.to_string(), "token_type": "Bearer"})
            } else {
                json!({"access_token": token, "expires_in": end - self.now, "token_type": "Bearer"})
            },
        )
    }

    fn is_valid(&self, request: &Request) -> bool {
        let is_for_storage = |version| {
            request.param("api-version") == Some(version)
                && request.param("resource") == Some(AZURE_RESOURCE)
                && request.param("client_id").is_none_or(|id| id == OAUTH_CLIENT)
        };
        match PATHS.iter().position(|path| *path == request.path) {
            Some(0) => request.header("metadata-flavor") == Some("Google"),
            Some(1) => request.header("metadata") == Some("true") && is_for_storage("2018-02-01"),
            Some(2) => {
                request.header("x-identity-header") == Some(self.secret) && is_for_storage("2019-08-01")
            }
            // A workspace has several identities here, and this version spells the parameter without `_`.
            Some(4) => {
                request.header("secret") == Some(self.secret)
                    && request.param("clientid") == Some(OAUTH_CLIENT)
                    && is_for_storage("2017-09-01")
            }
            Some(_) => request.header("metadata") == Some("true"),
            None if request.path.ends_with(":generateAccessToken") => {
                let body: Value = serde_json::from_slice(&request.body).unwrap_or_default();
                body["scope"][0].is_string()
                    && request
                        .header("authorization")
                        .is_some_and(|value| self.keys.accepts_bearer(value, self.now))
            }
            None => {
                request.header("content-type") == Some("application/x-www-form-urlencoded")
                    && self.is_valid_form(request)
            }
        }
    }

    fn is_valid_form(&self, request: &Request) -> bool {
        let form = parse_query(&String::from_utf8_lossy(&request.body));
        let field =
            |name: &str| form.iter().find(|(known, _)| known == name).map_or("", |(_, value)| value.as_str());
        let has_secret = field("client_id") == OAUTH_CLIENT && field("client_secret") == self.secret;
        let is_google_scope = |scope: &str| scope.starts_with("https://www.googleapis.com/auth/");
        match (request.path.as_str(), field("grant_type")) {
            (AZURE_TOKEN_PATH, "client_credentials") => {
                let assertion = field("client_assertion");
                let is_certified = self.claims(assertion, "x5t").is_some_and(|claims| {
                    claims["sub"] == OAUTH_CLIENT
                        && claims["aud"].as_str().is_some_and(|url| url.ends_with(AZURE_TOKEN_PATH))
                });
                let has_assertion = field("client_id") == OAUTH_CLIENT
                    && field("client_assertion_type")
                        == "urn:ietf:params:oauth:client-assertion-type:jwt-bearer"
                    && (assertion == self.secret || is_certified);
                field("scope") == format!("{AZURE_RESOURCE}/.default") && (has_secret || has_assertion)
            }
            ("/token", "urn:ietf:params:oauth:grant-type:jwt-bearer") => {
                self.claims(field("assertion"), "kid").is_some_and(|claims| {
                    claims["aud"] == "https://oauth2.googleapis.com/token"
                        && claims["scope"].as_str().is_some_and(is_google_scope)
                })
            }
            ("/token", "refresh_token") => field("refresh_token") == self.secret && has_secret,
            ("/v1/oauthtoken", "refresh_token") => {
                let basic =
                    format!("Basic {}", BASE64_STANDARD.encode(format!("{OAUTH_CLIENT}:{}", self.secret)));
                field("refresh_token") == self.secret && request.header("authorization") == Some(&basic)
            }
            ("/v1/token", "urn:ietf:params:oauth:grant-type:token-exchange") => {
                is_google_scope(field("scope"))
                    && field("requested_token_type") == "urn:ietf:params:oauth:token-type:access_token"
                    && field("subject_token") == self.secret
                    && !field("audience").is_empty()
            }
            _ => false,
        }
    }

    /// The claims of a valid JWT of the client, whose header names its key in `key_field`.
    fn claims(&self, jwt: &str, key_field: &str) -> Option<Value> {
        let (text, signature) = jwt.rsplit_once('.')?;
        let key = UnparsedPublicKey::new(&RSA_PKCS1_2048_8192_SHA256, self.public_key);
        key.verify(text.as_bytes(), &BASE64_URL_SAFE_NO_PAD.decode(signature).ok()?).ok()?;
        let parse = |part| serde_json::from_slice::<Value>(&BASE64_URL_SAFE_NO_PAD.decode(part).ok()?).ok();
        let (header, claims) = text.split_once('.')?;
        let (header, claims) = (parse(header)?, parse(claims)?);
        let is_current = claims["iat"].as_i64()? <= self.now && self.now < claims["exp"].as_i64()?;
        (header["alg"] == "RS256"
            && header[key_field].is_string()
            && claims["iss"] == OAUTH_CLIENT
            && is_current)
            .then_some(claims)
    }
}
