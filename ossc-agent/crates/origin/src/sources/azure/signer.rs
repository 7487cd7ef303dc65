//! Authorizes requests to Azure with a token, a shared access signature, or an account key.
//!
//! If the credentials are an account key, the client uses that key to sign its own short-lived SAS for reading the
//! container. The client does not use Azure's Shared Key scheme, because that scheme signs the `Range` header, so each
//! range would need a new signature. One SAS is valid for all ranges of a blob.
//!
//! Protocol: learn.microsoft.com "Create a service SAS", and `_shared_access_signature.py` of the Python SDK.

use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hmac::Hmac;
use sha2::Sha256;
use zeroize::Zeroizing;

use super::url::is_sas;
use crate::clock::format_time;
use crate::credentials::Credentials;
use crate::error::{Error, Result};
use crate::session::{Headers, Signer};
use crate::sign::{Header, UnsignedRequest, mac};
use ossc_http::uri;

/// The protocol version that requests declare. It is the first version with the current SAS format.
const VERSION: &str = "2020-12-06";
/// How long a SAS is valid, both before and after the moment when it is signed.
///
/// Azure allows 15 minutes of clock skew for requests with a key. Another 5 minutes are added, because a connection
/// reuses a signature for that long.
const VALIDITY: Duration = Duration::from_secs(20 * 60);

/// Authorizes the requests to one container. The field is the container's name.
#[derive(Debug)]
pub(super) struct AzureSigner(pub(super) String);

impl AzureSigner {
    /// Signs a SAS with the account key. The SAS permits reading and listing (`rl`) of the container (`c`).
    fn create_sas(&self, keys: &Credentials, now: SystemTime) -> Result<String> {
        let key = STANDARD.decode(keys.access_key_secret.expose()).map(Zeroizing::new);
        let key = key.map_err(|_| Error::Signing {
            reason: "the storage account key is not base64; hint: copy it again",
        })?;

        let [start, end] = [now - VALIDITY, now + VALIDITY].map(format_time);
        let account = &keys.access_key_id;
        let container = &self.0;
        // The text to sign has one line for each field that a SAS can have. The empty lines are the unused fields.
        let text =
            format!("rl\n{start}\n{end}\n/blob/{account}/{container}\n\n\n\n{VERSION}\nc\n\n\n\n\n\n\n");
        let signature = STANDARD.encode(mac::<Hmac<Sha256>>(&key, text.as_bytes())?);

        let [start, end, signature] = [start, end, signature].map(|value| uri::component(&value));
        Ok(format!("sp=rl&st={start}&se={end}&sv={VERSION}&sr=c&sig={signature}"))
    }
}

impl Signer for AzureSigner {
    fn headers(&self) -> Headers {
        &[("x-ms-version", VERSION)]
    }

    /// Returns the `Authorization` header for a bearer token. Other credentials need no header, because `sign_target`
    /// puts them into the URL.
    fn sign(
        &self,
        _: &UnsignedRequest<'_>,
        _: Option<&str>,
        keys: &Credentials,
        _: SystemTime,
    ) -> Result<Vec<Header>> {
        match keys.bearer_token() {
            Some(token) if !is_sas(token) => Ok(vec![keys.authorization()]),
            _ => Ok(Vec::new()),
        }
    }

    /// Appends a SAS to the query of the URL `target`, unless the request is anonymous or has a bearer token.
    fn sign_target(&self, target: &str, keys: Option<&Credentials>, now: SystemTime) -> Result<String> {
        // The path of a container must not end in a slash.
        let target = target.replace("/?", "?");
        let Some(keys) = keys else { return Ok(target) };
        let sas = match keys.bearer_token() {
            // Credentials without a token are an account key.
            None => self.create_sas(keys, now)?,
            // A SAS from the user is stored in place of a token.
            Some(sas) if is_sas(sas) => sas.to_owned(),
            // `sign` sends a real token in a header.
            Some(_) => return Ok(target),
        };

        let separator = if target.contains('?') { '&' } else { '?' };
        Ok(format!("{target}{separator}{sas}"))
    }
}
