//! An access key or a bearer token.

use std::time::SystemTime;

use ossc_http::secret::Secret;

/// An access key, permanent or temporary, or a bearer token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Credentials {
    /// Public key id; empty for a bearer token, which is sent as it is.
    pub access_key_id: String,
    /// Signing key, or the bearer token.
    pub access_key_secret: Secret,
    /// Token of temporary (STS) keys.
    pub security_token: Option<Secret>,
    /// Time at which a temporary key expires.
    pub expiration: Option<SystemTime>,
}

impl Credentials {
    /// A bearer token.
    pub(crate) fn bearer(token: Secret, expiration: Option<SystemTime>) -> Self {
        Self { access_key_id: String::new(), access_key_secret: token, security_token: None, expiration }
    }

    /// The bearer token, unless this is an access key.
    pub(crate) fn bearer_token(&self) -> Option<&str> {
        self.access_key_id.is_empty().then(|| self.access_key_secret.expose())
    }

    /// Refuses keys that cannot be sent in a header, so that no key can add lines to a request.
    pub(super) fn check(&self, is_bearer: bool) -> Result<(), &'static str> {
        let printable = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_graphic());
        let token = self.security_token.as_ref().is_none_or(|token| printable(token.expose()));
        if (is_bearer || printable(&self.access_key_id))
            && printable(self.access_key_secret.expose())
            && token
        {
            Ok(())
        } else {
            Err("the access key id, secret or token is empty or has spaces or control characters")
        }
    }
}
