//! Requests OAuth 2.0 access tokens, and signs the JWTs that buy them.
//!
//! Google and Azure choose the addresses and parameters. Protocols: RFC 6749 and RFC 7523. No redirect is followed, and no error
//! quotes a request.

use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hyper::Method;
use rustls::SignatureScheme;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::Value;

use super::Credentials;
use super::source::CredentialProvider;
use crate::clock::ServerClock;
use crate::error::{CredentialsError, sanitize_for_log};
use ossc_http::authority::Authority;
use ossc_http::dial::Dialer;
use ossc_http::exchange::{self, Limits, Response};
use ossc_http::proxy_variables::ProxyVariables;
use ossc_http::request_observer::{Operation, RequestInfo};
use ossc_http::secret::Secret;
use ossc_http::uri;

const LIMITS: Limits = Limits { timeout: Duration::from_secs(10), max_body_bytes: 64 << 10 };
/// Lifetime of a token whose end is not told, seconds. `az` before 2.54 tells it only in local time, and renews a token 5 minutes
/// before its end.
const DEFAULT_LIFETIME_SECONDS: u64 = 300;

/// Requests the tokens of one source of credentials.
#[derive(Clone)]
pub(crate) struct TokenClient<'a> {
    /// Name of the source, for messages.
    pub(crate) name: String,
    /// The end of the message about a refusal.
    pub(crate) advice: &'static str,
    pub(crate) dialer: &'a Dialer,
    pub(crate) clock: &'a ServerClock,
}

impl<'a> TokenClient<'a> {
    pub(crate) fn new(source: &dyn CredentialProvider, dialer: &'a Dialer, clock: &'a ServerClock) -> Self {
        Self { name: source.name(), advice: "", dialer, clock }
    }

    /// A failure that only a person can fix.
    pub(crate) fn refuse(&self, reason: impl Into<String>) -> CredentialsError {
        CredentialsError::permanent(self.name.clone(), reason.into() + self.advice)
    }

    /// A failure that may be temporary.
    pub(crate) fn fail(&self, reason: String) -> CredentialsError {
        CredentialsError::transient(self.name.clone(), reason)
    }

    /// Sends a POST, or a GET if the body is empty.
    pub(crate) async fn send(
        &self,
        url: &str,
        headers: &[(&str, &str)],
        body: String,
    ) -> Result<Response, CredentialsError> {
        self.exchange(&self.dialer.proxies, url, headers, body).await
    }

    /// Sends a GET to the metadata service of this machine, which no proxy can reach.
    pub(crate) async fn get_from_machine(
        &self,
        url: &str,
        header: (&str, &str),
    ) -> Result<Response, CredentialsError> {
        self.exchange(&ProxyVariables::default(), url, &[header], String::new()).await
    }

    async fn exchange(
        &self,
        proxies: &ProxyVariables,
        url: &str,
        headers: &[(&str, &str)],
        body: String,
    ) -> Result<Response, CredentialsError> {
        let (server, target) = uri::split_address(url);
        let server =
            Authority::parse(server).map_err(|reason| self.refuse(format!("its address: {reason}")))?;
        let request = exchange::Request {
            method: if body.is_empty() { Method::GET } else { Method::POST },
            authority: &proxies.apply(server),
            target: if target.is_empty() { "/" } else { target },
            headers,
            body: body.into(),
            info: RequestInfo::control(Operation::Credentials, "token", 1),
        };
        let server = request.authority.origin();
        let response = exchange::send(self.dialer, request, LIMITS).await;
        response.map_err(|error| self.fail(format!("{server} does not answer: {error}")))
    }

    /// The token that a service gives for a form.
    pub(crate) async fn post_form(
        &self,
        url: &str,
        authorization: Option<&str>,
        form: &[(&str, &str)],
    ) -> Result<Credentials, CredentialsError> {
        let mut headers = vec![("content-type", "application/x-www-form-urlencoded")];
        headers.extend(authorization.map(|value| ("authorization", value)));
        self.token(&self.send(url, &headers, uri::query(form)).await?)
    }

    /// The token in a response.
    pub(crate) fn token(&self, response: &Response) -> Result<Credentials, CredentialsError> {
        parse_token(&response.body, self.clock.now()).map_err(|text| {
            let reason = format!("the token service answered {}: {text}", response.status);
            match response.status {
                429 => CredentialsError::throttled(self.name.clone(), reason),
                // Azure's metadata service answers 404 and 410 during its updates ("How to use managed identities", "Error handling").
                400..=403 => self.refuse(reason),
                _ => self.fail(reason),
            }
        })
    }

    /// A JWT with these claims, signed with the RSA key in a PEM text. It is valid for 10 minutes, the most that Entra ID advises.
    pub(crate) fn sign_jwt(
        &self,
        mut header: Value,
        mut claims: Value,
        pem: &str,
    ) -> Result<String, CredentialsError> {
        let now = self.clock.now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        (header["alg"], header["typ"]) = ("RS256".into(), "JWT".into());
        (claims["iat"], claims["exp"]) = (now.into(), (now + 600).into());
        let text = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        let sign = || {
            let key = PrivateKeyDer::from_pem_slice(pem.as_bytes()).ok()?;
            let key = rustls::crypto::ring::sign::any_supported_type(&key).ok()?;
            key.choose_scheme(&[SignatureScheme::RSA_PKCS1_SHA256])?.sign(text.as_bytes()).ok()
        };
        let signature = sign().ok_or_else(|| {
            self.refuse("it has no RSA key of 2048 to 4096 bits in PEM format without a password")
        })?;
        Ok(format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }
}

/// The token in a JSON document, or the error that it describes. Beside the names of RFC 6749, those of `az`, Google's IAM and registries count.
pub(crate) fn parse_token(body: &[u8], now: SystemTime) -> Result<Credentials, String> {
    let document: Value = serde_json::from_slice(body).unwrap_or_default();
    let text = |paths: &[&str]| paths.iter().find_map(|path| document.pointer(path)?.as_str());
    let Some(token) = text(&["/access_token", "/accessToken", "/token"]) else {
        let error =
            text(&["/error_description", "/error/message", "/error", "/message", "/errors/0/message"]);
        return Err(sanitize_for_log(error.unwrap_or("the response has no token")));
    };
    // Azure writes some numbers as strings.
    let seconds =
        |name: &str| document[name].to_string().trim_matches('"').parse::<u32>().ok().map(u64::from);
    let end = seconds("expires_on").map(|end| SystemTime::UNIX_EPOCH + Duration::from_secs(end));
    let end = end.or_else(|| Some(text(&["/expireTime"])?.parse::<jiff::Timestamp>().ok()?.into()));
    let lifetime = Duration::from_secs(seconds("expires_in").unwrap_or(DEFAULT_LIFETIME_SECONDS));
    Ok(Credentials::bearer(Secret::new(token), end.or(now.checked_add(lifetime))))
}
