//! Access keys that the server accepts: permanent keys, and temporary keys with a token.

use std::collections::HashMap;
use std::fmt;
use std::sync::Mutex;
use std::time::{SystemTime, UNIX_EPOCH};

use crate::error::OssError;
use crate::sync::lock;

#[derive(Clone)]
struct Key {
    secret: String,
    token: Option<String>,
    /// Time of expiry, in seconds since 1970.
    expires: Option<i64>,
}

/// Secret of a key. Its debug output does not contain the secret.
pub(crate) struct Secret(String);

impl Secret {
    /// The secret, for calculating a signature.
    pub(crate) fn expose(&self) -> &[u8] {
        self.0.as_bytes()
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// Access keys that the server accepts. Tests can add, expire and remove keys at any time.
#[derive(Default)]
pub struct Keys {
    known: Mutex<HashMap<String, Key>>,
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keys").field("count", &lock(&self.known).len()).finish()
    }
}

impl Keys {
    /// Adds or replaces a permanent key.
    pub fn add(&self, id: &str, secret: &str) {
        let key = Key { secret: secret.to_owned(), token: None, expires: None };
        lock(&self.known).insert(id.to_owned(), key);
    }

    /// Adds or replaces a temporary key. Requests must contain the token. From `expires` on, they get
    /// `SecurityTokenExpired`. `None` never expires.
    pub fn add_temporary(&self, id: &str, secret: &str, token: &str, expires: Option<SystemTime>) {
        let expires = expires.map(|time| time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs());
        let expires = expires.map(|seconds| i64::try_from(seconds).unwrap_or(i64::MAX));
        self.add_issued(id, secret, token, expires);
    }

    /// Makes a temporary key expire now.
    pub fn expire(&self, id: &str) {
        if let Some(key) = lock(&self.known).get_mut(id) {
            key.expires = Some(i64::MIN);
        }
    }

    /// Removes a key. Requests with it get `InvalidAccessKeyId`.
    pub fn remove(&self, id: &str) {
        lock(&self.known).remove(id);
    }

    /// As [`Self::add_temporary`], with the expiry in seconds since 1970.
    pub(crate) fn add_issued(&self, id: &str, secret: &str, token: &str, expires: Option<i64>) {
        let key = Key { secret: secret.to_owned(), token: Some(token.to_owned()), expires };
        lock(&self.known).insert(id.to_owned(), key);
    }

    /// Whether the value of an `Authorization` header has a valid access token, which is a temporary key without secrets.
    pub(crate) fn accepts_bearer(&self, value: &str, now: i64) -> bool {
        value.strip_prefix("Bearer ").is_some_and(|token| self.find(token, Some(""), now).is_ok())
    }

    /// Returns the secret of the key `id`. Fails if the token does not match or has expired at `now`.
    pub(crate) fn find(&self, id: &str, token: Option<&str>, now: i64) -> Result<Secret, OssError> {
        let known = lock(&self.known);
        let key = known
            .get(id)
            .ok_or_else(|| OssError::of("InvalidAccessKeyId").with_detail("OSSAccessKeyId", id))?;
        let refusal = match (&key.token, token) {
            // Without a token, OSS searches only the permanent keys.
            (Some(_), None) => Some("InvalidAccessKeyId"),
            (None, Some(_)) => Some("AccessKeyIdAndSecurityTokenNotMatch"),
            (Some(own), Some(sent)) if own != sent => Some("InvalidSecurityToken"),
            _ if key.expires.is_some_and(|expires| expires <= now) => Some("SecurityTokenExpired"),
            _ => None,
        };
        match refusal {
            Some(code) => Err(OssError::of(code).with_detail("OSSAccessKeyId", id)),
            None => Ok(Secret(key.secret.clone())),
        }
    }
}
