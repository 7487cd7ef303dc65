//! Exchanges the keys of one AWS identity for the temporary keys of a role.
//!
//! A profile in the user's AWS configuration names the role to assume in `role_arn`. In `source_profile`, it names a
//! second profile, whose keys sign the request to the Security Token Service (STS).
//!
//! Like the `aws` command, ossc sends the request as a POST with a form, because MinIO's STS accepts nothing else. The
//! protocol is described on docs.aws.amazon.com, page `AssumeRole`.

use sha2::{Digest as _, Sha256};

use super::stores::DEFAULT_REGION;
use crate::aws_domains::AWS_DOMAINS;
use crate::credentials::Credentials;
use crate::credentials::oidc::{AWS_VERSION, DURATION, request_keys};
use crate::credentials::token_client::{FORM, TokenClient};
use crate::error::CredentialsError;
use crate::sign::{self, v4};
use crate::sources::oss::domain::region_id;
use ossc_http::authority::Authority;
use ossc_http::uri;

const ACTION: &str = "AssumeRole";

/// A role to assume.
#[derive(Debug, Clone)]
pub(super) struct AssumedRole {
    /// The role's resource name: `arn:aws:iam::<account>:role/<name>`.
    pub(super) role_arn: String,
    /// Name of the session in audit logs.
    pub(super) session_name: String,
    /// An id that the role's owner requires from other accounts that assume the role, if any.
    pub(super) external_id: Option<String>,
    /// Region of STS.
    pub(super) region: Option<String>,
    /// Address of STS.
    pub(super) sts_url: String,
}

impl AssumedRole {
    /// Assumes the role with `keys`, and returns the role's temporary keys.
    pub(super) async fn fetch(
        &self,
        keys: &Credentials,
        client: TokenClient<'_>,
    ) -> Result<Credentials, CredentialsError> {
        let mut form = vec![
            ("Action", ACTION),
            AWS_VERSION,
            ("RoleArn", &self.role_arn),
            ("RoleSessionName", &self.session_name),
            DURATION,
        ];
        if let Some(id) = &self.external_id {
            form.push(("ExternalId", id));
        }
        let body = uri::query(&form);

        // Returns the URL and the signed headers for the time `now`. If STS shows that this machine's clock is wrong,
        // `request_keys` calls the closure again with the server's time.
        let build = |now| {
            let (server, path) = uri::split_address(&self.sts_url);
            let sts = Authority::parse(server)?;
            let path = if path.is_empty() { "/" } else { path };
            let host = &sts.host_header();
            let region = &self.signing_region(&sts.host);

            // The signer also serves requests for objects. A request to STS has no bucket and no object key.
            let request = sign::UnsignedRequest {
                method: "POST",
                bucket: "",
                key: "",
                host,
                path,
                query: &[],
                headers: &[FORM],
            };
            let body_hash = hex::encode(Sha256::digest(&body));
            let signed = v4::sign(&v4::sts(&body_hash), &request, region, keys, now);
            Ok((self.sts_url.clone(), signed.map_err(|error| error.to_string())?))
        };

        let role_keys = request_keys(client, ACTION, &body, build).await;
        role_keys.map_err(|error| error.with_origin(format!("role {}", self.role_arn)))
    }

    /// Returns the region for which the request is signed.
    ///
    /// AWS requires the region from the host name, such as `eu-west-1` in `sts.eu-west-1.amazonaws.com`. For other
    /// servers, the profile's region is used.
    fn signing_region(&self, host: &str) -> String {
        let is_aws = AWS_DOMAINS.iter().any(|domain| host.contains(domain));
        let region = if is_aws { host.split('.').find_map(region_id) } else { self.region.clone() };
        region.unwrap_or_else(|| DEFAULT_REGION.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_signed_for_the_region_of_the_address() {
        let role = AssumedRole {
            role_arn: "arn".to_owned(),
            session_name: "me".to_owned(),
            external_id: None,
            region: Some("eu-west-1".to_owned()),
            sts_url: String::new(),
        };
        for (host, region) in [
            ("sts.amazonaws.com", "us-east-1"),
            ("sts.cn-north-1.amazonaws.com.cn", "cn-north-1"),
            ("sts.eusc-de-east-1.amazonaws.eu", "eusc-de-east-1"),
            ("vpce-0a-1b.sts.us-east-2.vpce.amazonaws.com", "us-east-2"),
            ("my-sts.example", "eu-west-1"),
        ] {
            assert_eq!(role.signing_region(host), region, "{host}");
        }
    }
}
