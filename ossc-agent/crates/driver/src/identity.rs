//! Lets a pod's volume read its bucket as the pod's service account, without stored keys.
//!
//! A pod mounts a model through ossc's Kubernetes volume driver. With the attribute `identity: pod`, access works like
//! this:
//!
//! 1. The kubelet passes a token of the pod's service account to the driver. It repeats the call after the volume is
//!    mounted, so the driver keeps receiving fresh tokens (kubernetes-csi.github.io/docs/token-requests.html).
//! 2. The driver stores the token in a file in memory.
//! 3. The agent exchanges the token for temporary credentials. It reads the file again for each renewal.
//!
//! The account's annotations name the cloud role to assume, just as they do for an ordinary pod. The cloud decides
//! whether the account may assume that role.

use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use super::Error;
use super::agent_spec::AgentSpec;
use super::model_copy::write_json;
use super::node_status::Labels;
use super::settings::{Federation, Settings};
use ossc_csi::PublishRequest;
use ossc_origin::{Kind, parse_url};

/// Age at which the token files of a service account are deleted. The token itself expires much earlier.
const MAX_FILE_AGE: Duration = Duration::from_secs(24 * 3600);

/// The service account of a volume with `identity: pod`.
pub(super) struct Identity {
    pub(super) namespace: String,
    pub(super) name: String,
    /// The kind of store that the volume reads with this identity.
    kind: &'static Kind,
    /// The name of the cloud, as a key of the Helm value `volumes.podIdentity`.
    cloud: &'static str,
    /// The cloud's identifier for this cluster's tokens, from the Helm values:
    ///
    /// - Alibaba: the ARN of the OIDC provider.
    /// - Azure: the default tenant.
    /// - Google: the audience.
    provider: String,
    token: String,
}

impl Identity {
    /// Returns the pod's identity for the cloud of the first bucket in `from`, which is the volume's list of URLs.
    pub(super) fn of(from: &str, request: &PublishRequest, settings: &Settings) -> Result<Self, Error> {
        let (kind, cloud) = from.split([',', ' ', '\n']).find_map(cloud_of).ok_or_else(|| {
            Error::Volume(
                "the identity of a pod is for s3://, oss://, gs:// and az://; hint: remove the attribute identity"
                    .to_owned(),
            )
        })?;

        let read_identity = || {
            let Federation { audience, provider } = settings.federations.get(cloud)?.clone();
            let attribute = |name| request.kubelet_attribute(name).map(str::to_owned);
            let tokens: Value = serde_json::from_str(&attribute("serviceAccount.tokens")?).ok()?;
            // The kubelet sends one token for each audience (intended recipient). Take the one for this cloud.
            let token = tokens[audience]["token"].as_str()?.to_owned();
            Some(Self {
                namespace: attribute("pod.namespace")?,
                name: attribute("serviceAccount.name")?,
                kind,
                cloud,
                provider,
                token,
            })
        };

        read_identity().ok_or_else(|| {
            Error::Forbidden(format!(
                "the driver receives no pod token for this store; hint: an administrator can set \
                 volumes.podIdentity.{cloud} in the chart's values"
            ))
        })
    }

    /// Writes the token to a file in `folder`, and changes the agent's settings in `source` so that the agent uses it.
    ///
    /// `annotations` are those of the service account, and name the role to assume. Returns a string that identifies
    /// the account and the role.
    pub(super) fn apply(
        &self,
        annotations: &Labels,
        folder: &Path,
        source: &mut AgentSpec,
    ) -> Result<String, Error> {
        let Self { namespace, name, cloud, provider, .. } = self;
        let annotation = |key| {
            annotations.get(key).cloned().ok_or_else(|| {
                Error::Volume(format!(
                    "the service account {namespace}/{name} names no role; hint: give it the annotation {key}"
                ))
            })
        };
        let path_for = |role: &str| {
            let hash = blake3::hash(format!("{cloud}/{namespace}/{name}/{role}").as_bytes());
            format!("{}/{hash}", folder.display())
        };

        // All roles of the account share one token file, so its name includes no role.
        let token_file = path_for("");
        store(folder, token_file.as_ref(), &self.token).map_err(Error::io("write", &token_file))?;
        source.set_for(self.kind, "credentials", "oidc");

        let variables = match *cloud {
            "aws" => vec![
                ("AWS_ROLE_ARN", annotation("eks.amazonaws.com/role-arn")?),
                ("AWS_WEB_IDENTITY_TOKEN_FILE", token_file),
            ],
            "alibaba" => {
                // The ARNs of the provider and of the role are the same up to the last colon.
                let (account, _) = provider.rsplit_once(':').unwrap_or_default();
                let role = annotation("pod-identity.alibabacloud.com/role-name")?;
                vec![
                    ("ALIBABA_CLOUD_ROLE_ARN", format!("{account}:role/{role}")),
                    ("ALIBABA_CLOUD_OIDC_PROVIDER_ARN", provider.clone()),
                    ("ALIBABA_CLOUD_OIDC_TOKEN_FILE", token_file),
                ]
            }
            "azure" => vec![
                ("AZURE_CLIENT_ID", annotation("azure.workload.identity/client-id")?),
                (
                    "AZURE_TENANT_ID",
                    annotation("azure.workload.identity/tenant-id").unwrap_or(provider.clone()),
                ),
                ("AZURE_FEDERATED_TOKEN_FILE", token_file),
            ],
            // The remaining cloud is Google.
            _ => {
                let key = google_external_account(provider, annotations, &token_file);
                let key_file = path_for(&key.to_string());
                write_json(key_file.as_ref(), &key)?;
                // ossc reads Google's store through its S3-compatible API, so the key file is passed in S3's variable.
                source.set_for(self.kind, "credentials", "file");
                vec![("AWS_SHARED_CREDENTIALS_FILE", key_file)]
            }
        };

        // The variables identify the account too, because the name of its token file or key file is a hash of it.
        let account_and_role = json!(variables).to_string();
        source.env.extend(variables.into_iter().map(|(name, value)| (name.to_owned(), value)));
        Ok(account_and_role)
    }
}

/// Returns the contents of a key file for a Google external account (google.aip.dev/auth/4117). The key file tells
/// the agent to exchange the token in `token_file` for Google credentials.
///
/// The account uses its own roles, unless an annotation names a Google service account to impersonate.
fn google_external_account(provider: &str, annotations: &Labels, token_file: &str) -> Value {
    let impersonation_url = annotations.get("iam.gke.io/gcp-service-account").map(|email| {
        format!(
            "https://iamcredentials.googleapis.com/v1/projects/-/serviceAccounts/{email}:generateAccessToken"
        )
    });

    json!({
        "type": "external_account",
        "audience": provider,
        "token_url": "https://sts.googleapis.com/v1/token",
        "subject_token_type": "urn:ietf:params:oauth:token-type:jwt",
        "credential_source": {"file": token_file},
        "service_account_impersonation_url": impersonation_url,
    })
}

/// Returns the kind of store and the name of the cloud for a bucket's URL, or `None` for any other URL.
fn cloud_of(url: &str) -> Option<(&'static Kind, &'static str)> {
    let (kind, location) = parse_url(url)?;
    let cloud = match (kind.scheme, location.unwrap_or_default().endpoint.as_deref()) {
        ("s3", Some("https://storage.googleapis.com")) => "google",
        ("s3", _) => "aws",
        ("oss", _) => "alibaba",
        ("az", _) => "azure",
        _ => return None,
    };
    Some((kind, cloud))
}

/// Replaces the token of an account, and deletes the files of accounts that no pod has used for a long time.
fn store(folder: &Path, file: &Path, token: &str) -> std::io::Result<()> {
    fs::create_dir_all(folder)?;
    for entry in fs::read_dir(folder)?.flatten() {
        let modified = entry.metadata()?.modified()?;
        if modified.elapsed().is_ok_and(|age| age > MAX_FILE_AGE) {
            fs::remove_file(entry.path())?;
        }
    }

    ossc_sys::file::replace(file, |new| fs::write(new, token))
}

#[cfg(test)]
mod tests {
    use ossc_base::error_chain;
    use ossc_origin::CredentialSource;

    use super::*;
    use crate::attributes::{Inline, Volume};

    const ROLES: [(&str, &str); 4] = [
        ("eks.amazonaws.com/role-arn", "arn:aws:iam::1:role/reader"),
        ("pod-identity.alibabacloud.com/role-name", "reader"),
        ("azure.workload.identity/client-id", "reader"),
        ("iam.gke.io/gcp-service-account", "reader@p.iam.gserviceaccount.com"),
    ];
    const S3: &str = "s3://bucket/m/";

    /// A volume in a namespace that may also have the driver's identity. Its token is for the audience of this cloud.
    fn open(
        folder: &Path,
        [namespace, from, cloud, token]: [&str; 4],
        roles: &[(&str, &str)],
    ) -> Result<Inline, String> {
        let settings = json!({
            "endpoint": "https://oss-cn-hangzhou.aliyuncs.com", "identityNamespaces": [namespace],
            "env": {"AWS_ACCESS_KEY_ID": "driver", "AWS_SECRET_ACCESS_KEY": "driver", "OSSC_CREDENTIALS_FILE": "/driver"},
            "federations": {cloud: {"audience": "audience", "provider": "acs:ram::1:oidc-provider/cluster"}},
        });
        let context = json!({
            "from": from, "identity": "pod",
            "csi.storage.k8s.io/pod.namespace": namespace, "csi.storage.k8s.io/serviceAccount.name": "engine",
            "csi.storage.k8s.io/serviceAccount.tokens": json!({"audience": {"token": token}, "a": {"token": "other"}}).to_string(),
        });
        let request = PublishRequest {
            volume_context: serde_json::from_value(context).unwrap(),
            ..PublishRequest::default()
        };
        let volume = Volume::parse(&request, &serde_json::from_value(settings).unwrap());
        let Volume::Inline(mut inline) = volume.map_err(|error| error_chain(&error))? else {
            panic!("a claim")
        };
        let roles = roles.iter().map(|(key, role)| ((*key).to_owned(), (*role).to_owned())).collect();
        let role = inline.identity.as_ref().unwrap().apply(&roles, folder, &mut inline.source);
        inline.role = Some(role.map_err(|error| error_chain(&error))?);
        Ok(*inline)
    }

    fn credentials(inline: &Inline) -> CredentialSource {
        inline.source.connect().unwrap().config.load.sources.pop().unwrap().credentials
    }

    #[test]
    fn each_cloud_gets_the_role_and_the_token_of_the_pod() {
        let folder = tempfile::tempdir().unwrap();
        let open = |from, cloud| open(folder.path(), ["a", from, cloud, cloud], &ROLES).unwrap();
        for (from, cloud, role) in [
            (S3, "aws", ROLES[0].1),
            ("hf://org/m s3://bucket/m/", "aws", ROLES[0].1),
            ("oss://bucket/m/", "alibaba", "acs:ram::1:role/reader"),
        ] {
            let inline = open(from, cloud);
            assert!(!inline.source.has_identity);
            let CredentialSource::Oidc(oidc) = credentials(&inline) else { panic!("{from}") };
            assert_eq!([oidc.role_arn, fs::read_to_string(oidc.token_file).unwrap()], [role, cloud]);
        }
        let azure = open("az://models@one/m/", "azure");
        assert!(credentials(&azure).name().contains("AZURE_FEDERATED_TOKEN_FILE"));
        assert_eq!(fs::read_to_string(&azure.source.env["AZURE_FEDERATED_TOKEN_FILE"]).unwrap(), "azure");
        let google = credentials(&open("gs://bucket/m/", "google")).name();
        let key: Value =
            serde_json::from_slice(&fs::read(google.strip_prefix("file ").unwrap()).unwrap()).unwrap();
        assert_eq!(fs::read_to_string(key["credential_source"]["file"].as_str().unwrap()).unwrap(), "google");
        assert!(key["service_account_impersonation_url"].as_str().unwrap().contains(ROLES[3].1));
    }

    #[test]
    fn a_new_token_reaches_the_load_of_its_own_account_only() {
        let folder = tempfile::tempdir().unwrap();
        let [first, renewed, other] = [("a", "old"), ("a", "new"), ("b", "of b")]
            .map(|(namespace, token)| open(folder.path(), [namespace, S3, "aws", token], &ROLES).unwrap());
        assert_eq!(fs::read_to_string(&first.source.env["AWS_WEB_IDENTITY_TOKEN_FILE"]).unwrap(), "new");
        assert!(first.source == renewed.source && first.keys() == renewed.keys());
        assert!(first.keys().is_some() && first.keys() != other.keys());
    }

    #[test]
    fn a_missing_role_or_cloud_is_named() {
        let folder = tempfile::tempdir().unwrap();
        for (from, cause) in [
            (S3, ROLES[0].0),
            ("gs://bucket/m/", "volumes.podIdentity.google"),
            ("hf://org/m", "remove the attribute"),
        ] {
            let error = open(folder.path(), ["a", from, "aws", "token"], &[]).map(drop).unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
    }
}
