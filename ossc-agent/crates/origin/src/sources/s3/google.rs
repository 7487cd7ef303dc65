//! Access token of the service account of a machine or pod in Google Cloud.
//!
//! Protocol: cloud.google.com "Authenticate workloads to Google Cloud APIs using service accounts".

use std::time::Duration;

use serde::Deserialize;

use crate::clock::ServerClock;
use crate::credentials::Credentials;
use crate::credentials::source::{CredentialProvider, Fetched};
use crate::error::CredentialsError;
use ossc_http::authority::Authority;
use ossc_http::dial::Dialer;
use ossc_http::secret::Secret;
use ossc_http::{BoxFuture, exchange};

const TOKEN_PATH: &str = "/computeMetadata/v1/instance/service-accounts/default/token";

/// The service account that the metadata server at this host has.
#[derive(Debug)]
pub(super) struct ServiceAccount(pub(super) String);

#[derive(Deserialize)]
struct Token {
    access_token: Secret,
    /// Seconds.
    expires_in: u32,
}

impl CredentialProvider for ServiceAccount {
    fn name(&self) -> String {
        "the service account of this machine".to_owned()
    }

    fn is_bearer(&self) -> bool {
        true
    }

    fn fetch<'a>(&'a self, dialer: &'a Dialer, clock: &'a ServerClock) -> BoxFuture<'a, Fetched> {
        Box::pin(async {
            let fail = |reason: String| {
                CredentialsError::transient(self.name(), format!("metadata server {}: {reason}", self.0))
            };
            let server =
                Authority::parse(&format!("http://{}", self.0)).map_err(|reason| fail(reason.to_owned()))?;
            let response =
                exchange::get_credentials(dialer, &server, TOKEN_PATH, &[("metadata-flavor", "Google")])
                    .await;
            let response = response.map_err(|error| fail(error.to_string()))?;
            match (response.status, serde_json::from_slice(&response.body)) {
                (200, Ok(Token { access_token, expires_in })) => Ok(Some(Credentials::bearer(
                    access_token,
                    Some(clock.now() + Duration::from_secs(expires_in.into())),
                ))),
                // The machine has no service account, and can still read public buckets.
                (404, _) => Ok(None),
                (status, _) => Err(fail(format!("it answered {status} without a token"))),
            }
        })
    }
}
