//! Requests temporary keys and access tokens from the services that issue them.
//!
//! Before ossc can read a store, it often has to ask another service for credentials, such as a cloud's metadata
//! service. The code for each service chooses the addresses and parameters, and this client sends the requests. The
//! protocol is OAuth 2.0 (RFC 6749). Some services require a signed JSON Web Token (JWT) in the request (RFC 7523),
//! which this client creates too.
//!
//! Requests contain secrets. So the client follows no redirects, and its errors never quote a request.

use std::io;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hyper::Method;
use rustls::SignatureScheme;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::Value;

use super::Credentials;
use crate::clock::{ServerClock, parse_time};
use crate::error::{CredentialsError, sanitize_for_log};
use crate::provider::Reaction;
use ossc_http::authority::Authority;
use ossc_http::dial::Dialer;
use ossc_http::exchange::{self, Limits, Response};
use ossc_http::request_observer::{Operation, RequestInfo};
use ossc_http::uri;

/// The header that declares a request's body to be a form.
pub(crate) const FORM: (&str, &str) = ("content-type", "application/x-www-form-urlencoded");
const MAX_RESPONSE_BYTES: usize = 64 << 10;
/// The lifetime, in seconds, that is assumed for a token without a stated expiry.
///
/// Before version 2.54, Azure's `az` command states the expiry only in local time, which this module does not parse.
/// `az` renews a token 5 minutes before the token expires. So any token that `az` prints is valid for at least 5
/// minutes.
const DEFAULT_LIFETIME_SECONDS: u64 = 300;

/// Client of the services that issue keys and tokens.
#[derive(Clone, Copy)]
pub(crate) struct TokenClient<'a> {
    pub(crate) dialer: &'a Dialer,
    pub(crate) clock: &'a ServerClock,
    pub(crate) timeout: Duration,
    /// Whether the service can be reached only from this machine, like a metadata service. Requests then bypass
    /// proxies, because a proxy could not reach the service.
    pub(crate) is_local: bool,
    /// The container registry that directed the client to this token service, if any.
    pub(crate) named_by: Option<&'a Authority>,
    /// How the audit log describes a request. If this is `None`, the log shows the request's path.
    pub(crate) info: Option<RequestInfo<'a>>,
}

impl<'a> TokenClient<'a> {
    pub(crate) fn new(dialer: &'a Dialer, clock: &'a ServerClock) -> Self {
        Self { dialer, clock, timeout: Duration::from_secs(10), is_local: false, named_by: None, info: None }
    }

    /// Returns a client for a service that is local to this machine.
    pub(crate) fn local(self) -> Self {
        Self { is_local: true, ..self }
    }

    pub(crate) async fn get(self, url: &str, headers: &[(&str, &str)]) -> Result<Response, CredentialsError> {
        self.send(Method::GET, url, headers, "").await
    }

    pub(crate) async fn send(
        self,
        method: Method,
        url: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> Result<Response, CredentialsError> {
        let (server, target) = uri::split_target(url);
        let server = Authority::parse(server)
            .map_err(|reason| CredentialsError::permanent(format!("its address: {reason}")))?;

        let server = if self.is_local { Ok(server) } else { self.dialer.proxies.apply(server) };
        let server = server.map_err(|unusable| CredentialsError::permanent(unusable.to_string()))?;
        let authority = &server;
        let path = target.split('?').next().unwrap_or_default();
        // The last argument is the number of the attempt, for the audit log.
        let info = self.info.unwrap_or(RequestInfo::control(Operation::Credentials, path, 1));
        let request = exchange::Request {
            method,
            authority,
            hub: self.named_by,
            target: &target,
            headers,
            body: body.to_owned().into(),
            info,
        };

        let limits = Limits { timeout: self.timeout, max_body_bytes: MAX_RESPONSE_BYTES };
        exchange::send(self.dialer, request, limits).await.map_err(|error| {
            let server = authority.origin();
            // `FileTooLarge` means that the response exceeds `MAX_RESPONSE_BYTES`.
            if error.kind() == io::ErrorKind::FileTooLarge {
                CredentialsError::too_large(format!("{server} sent no usable token: {error}"))
            } else {
                // An error that is made from a plain text is temporary, so the request may be retried.
                format!("{server} does not answer: {error}").into()
            }
        })
    }

    /// Posts a form, and returns the token in the response.
    pub(crate) async fn post_form(
        self,
        url: &str,
        form: &[(&str, &str)],
    ) -> Result<Credentials, CredentialsError> {
        let response = self.send(Method::POST, url, &[FORM], &uri::query(form)).await?;
        self.token(&response)
    }

    /// Extracts the token from a response.
    pub(crate) fn token(&self, response: &Response) -> Result<Credentials, CredentialsError> {
        parse_token(&response.body, self.clock.now()).map_err(|text| {
            let reason = format!("the token service answered {}: {text}", response.status);
            match response.status {
                429 => CredentialsError::new(Reaction::SlowDown, reason),
                // Only the statuses 400 to 403 are permanent errors. Other statuses are retried, even 404 and 410.
                // Azure's metadata service responds with those two while it is being updated (Azure's page
                // `How to use managed identities`, section `Error handling`).
                400..=403 => CredentialsError::permanent(reason),
                _ => reason.into(),
            }
        })
    }

    /// Signs a JWT with the RSA key in `pem`. The JWT is valid for 10 minutes, which is the maximum that Microsoft
    /// Entra ID recommends.
    pub(crate) fn sign_jwt(
        &self,
        mut header: Value,
        mut claims: Value,
        pem: &str,
    ) -> Result<String, CredentialsError> {
        let now = self.clock.now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        header["alg"] = "RS256".into();
        header["typ"] = "JWT".into();
        // `iat` is the time at which the token is issued, and `exp` is the time at which it expires.
        claims["iat"] = now.into();
        claims["exp"] = (now + 600).into();

        let text = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        let sign = || {
            let key = PrivateKeyDer::from_pem_slice(pem.as_bytes()).ok()?;
            let key = rustls::crypto::aws_lc_rs::sign::any_supported_type(&key).ok()?;
            key.choose_scheme(&[SignatureScheme::RSA_PKCS1_SHA256])?.sign(text.as_bytes()).ok()
        };
        let signature = sign().ok_or_else(|| {
            CredentialsError::permanent(
                "it has no RSA key of 2048 to 4096 bits in PEM format without a password",
            )
        })?;
        Ok(format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }
}

/// Parses the token in a JSON response, or returns the error message that the response contains.
///
/// The field names differ among services. This function accepts the names of RFC 6749, of Azure's `az` command, of
/// Google's IAM and of container registries.
pub(crate) fn parse_token(body: &[u8], now: SystemTime) -> Result<Credentials, String> {
    let document: Value = serde_json::from_slice(body).unwrap_or_default();
    let text = |paths: &[&str]| paths.iter().find_map(|path| document.pointer(path)?.as_str());
    let Some(token) = text(&["/access_token", "/accessToken", "/token"]) else {
        let error =
            text(&["/error_description", "/error/message", "/error", "/message", "/errors/0/message"]);
        return Err(sanitize_for_log(error.unwrap_or("the response has no token")));
    };

    // Reads a field with a number of seconds. Azure writes some numbers as strings, so remove any quotes.
    let seconds =
        |name: &str| document[name].to_string().trim_matches('"').parse::<u32>().ok().map(u64::from);
    // Prefer a stated time of expiry: `expires_on` in seconds since 1970, or `expireTime` as a date. Otherwise add the
    // token's lifetime to the current time.
    let expires_on =
        seconds("expires_on").map(|since_epoch| SystemTime::UNIX_EPOCH + Duration::from_secs(since_epoch));
    let expires_at = expires_on.or_else(|| parse_time(text(&["/expireTime"])?));
    let lifetime = Duration::from_secs(seconds("expires_in").unwrap_or(DEFAULT_LIFETIME_SECONDS));
    Ok(Credentials { expiration: expires_at.or(now.checked_add(lifetime)), ..Credentials::bearer(token) })
}
