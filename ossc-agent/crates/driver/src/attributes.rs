//! Reads what a pod's volume asks for, and applies the administrator's limits.
//!
//! A pod requests a model with a CSI volume, such as `volumeAttributes: {from: hf://ORG/NAME}`. The volume may name a
//! secret with the [keys](crate::agent_spec) for the store. The CSI driver turns both into the settings of an agent.
//!
//! Anyone who can create a pod can choose the attributes and the secret. The administrator configures the driver
//! through the values of its Helm chart. Unless these values allow more, a volume is limited in three ways:
//!
//! - It can use only the keys of its own secret or pod.
//! - It cannot use any of the driver's files.
//! - It can read only from the public servers of known providers, such as Amazon S3 or Hugging Face.

use super::Error;
use super::agent_spec::{AgentSpec, Connected, IDENTITY_KEYS};
use super::hub_layout::HubLayout;
use super::identity::Identity;
use super::settings::{Settings, Variables};
use ossc_base::env_vars;
use ossc_base::text::{escape_control, parse_bool};
use ossc_csi::PublishRequest;
use ossc_origin::{KINDS, Kind, OSS, S3, origin_of};

/// The volume attributes that are passed to the agent, each with the environment variable that carries it.
const ATTRIBUTES: [(&str, &str); 5] = [
    ("from", env_vars::OSSC_FROM),
    ("endpoint", env_vars::OSSC_ENDPOINT),
    ("region", env_vars::OSSC_REGION),
    ("include", env_vars::OSSC_INCLUDE),
    ("exclude", env_vars::OSSC_EXCLUDE),
];
/// The settings in the chart's `config` that apply only to the models that the chart itself lists. A volume with its
/// own URL does not inherit them.
const MODEL_KEYS: [&str; 3] = ["include", "exclude", "offline"];
/// The names under which a secret may state the S3 endpoint for its keys, in order of priority. The first two are the
/// names that AWS's own clients use.
const S3_ENDPOINTS: [&str; 6] = [
    "AWS_ENDPOINT_URL_S3",
    "AWS_ENDPOINT_URL",
    "AWS_S3_ENDPOINT",
    "AWS_ENDPOINT",
    "S3_ENDPOINT_URL",
    "S3_ENDPOINT",
];
/// Public servers with a fixed name, from which every pod may read. [`is_public`] recognizes further ones by pattern.
const PUBLIC_SERVERS: &[&str] = &[
    "https://registry-1.docker.io",
    "https://ghcr.io",
    "https://quay.io",
    "https://registry.ollama.ai",
    "https://huggingface.co",
    "https://www.modelscope.cn",
    "https://www.modelscope.ai",
    "https://storage.googleapis.com",
];

/// What a volume asks for.
pub(super) enum Volume {
    /// A model that the chart lists, by name. Only a PersistentVolume can name such a model, and an administrator
    /// creates those. A pod then mounts the model through a claim.
    Claim(String),
    Inline(Box<Inline>),
}

/// A volume that states the URL of its model in the attribute `from`.
pub(super) struct Inline {
    pub(super) source: AgentSpec,
    pub(super) in_memory: bool,
    /// Whether the volume is mounted only when the whole model is downloaded.
    pub(super) awaits_complete: bool,
    /// Set if the volume should look like a Hugging Face cache instead of a plain model directory.
    pub(super) layout: Option<HubLayout>,
    /// Set if the volume reads from the store as its pod's service account.
    pub(super) identity: Option<Identity>,
    /// Identifies the pod's service account and role, as returned by [`Identity::apply`].
    pub(super) role: Option<String>,
}

/// The attributes that the author of a volume wrote.
#[derive(Default)]
struct Attributes {
    /// The model of the chart that a PersistentVolume names.
    claim: Option<String>,
    in_memory: bool,
    awaits_complete: bool,
    is_hub_cache: bool,
    /// The environment variables that pass the attributes of [`ATTRIBUTES`] to the agent.
    variables: Variables,
}

impl Attributes {
    fn parse(request: &PublishRequest) -> Result<Self, Error> {
        let is_persistent = request.kubelet_attribute("ephemeral") == Some("false");

        let mut attributes = Self::default();
        for (name, value) in &request.volume_context {
            if name.starts_with(PublishRequest::KUBELET_PREFIX) {
                continue;
            }
            // A claim takes all its settings from the chart, so the remaining attributes do not matter.
            if name == "model" && is_persistent {
                attributes.claim = Some(value.trim().to_owned());
                break;
            }

            attributes.set(name, value.trim()).map_err(|advice| {
                let name = escape_control(name);
                let value = escape_control(value);
                Error::Volume(format!("volume attribute {name}: '{value}' is invalid; hint: {advice}"))
            })?;
        }
        Ok(attributes)
    }

    /// Stores one attribute. The error says what to write instead.
    fn set(&mut self, name: &str, value: &str) -> Result<(), &'static str> {
        match (name, value) {
            ("inMemory", _) => self.in_memory = parse_bool(value).ok_or("write true or false")?,
            ("ready", "visible" | "complete") => self.awaits_complete = value == "complete",
            ("ready", _) => return Err("write visible or complete"),
            ("layout", "files" | "hub-cache") => self.is_hub_cache = value == "hub-cache",
            ("layout", _) => return Err("write files or hub-cache"),
            // Nothing to store, because `Volume::parse` looks this attribute up in the request.
            ("identity", "pod") => {}
            ("identity", _) => return Err("write pod, or remove it"),
            _ => {
                let Some((_, variable)) = ATTRIBUTES.iter().find(|(known, _)| *known == name) else {
                    return Err(
                        "use only the attributes from, endpoint, region, include, exclude, identity, inMemory, layout \
                         and ready",
                    );
                };
                self.variables.insert((*variable).to_owned(), value.to_owned());
            }
        }
        Ok(())
    }
}

impl Volume {
    pub(super) fn parse(request: &PublishRequest, settings: &Settings) -> Result<Self, Error> {
        let namespace = request.kubelet_attribute("pod.namespace");
        let has_pod_identity = request.volume_context.contains_key("identity");
        // A volume without a secret can authenticate in two ways. With the attribute `identity`, it uses the service
        // account of its pod. Otherwise it may use the driver's own credentials, but only in the listed namespaces.
        let may_use_identity = !has_pod_identity
            && settings.identity_namespaces.iter().any(|listed| Some(listed.as_str()) == namespace);
        let mut source = agent_spec_for(&request.secrets, may_use_identity, settings)?;

        let attributes = Attributes::parse(request)?;
        if let Some(model) = attributes.claim {
            return Ok(Self::Claim(model));
        }
        if attributes.in_memory {
            check_memory_allowed(namespace, settings)?;
        }

        source.env.extend(attributes.variables);
        let Some(from) = source.env.remove(env_vars::OSSC_FROM).filter(|from| !from.is_empty()) else {
            return Err(Error::Volume(
                "the volume has no source; hint: add volumeAttributes: {from: hf://ORG/NAME}".to_owned(),
            ));
        };
        let layout = if attributes.is_hub_cache { Some(HubLayout::of(&from)?) } else { None };
        let identity = if has_pod_identity { Some(Identity::of(&from, request, settings)?) } else { None };

        apply_default_endpoint(&mut source, &from, &settings.endpoint);
        // Tell the agent which local directories it may use as a source.
        source.env.insert(env_vars::internal::OSSC_VOLUME_ROOTS.to_owned(), settings.directories.join("\n"));
        source.config.insert("from".to_owned(), from.into());

        Ok(Self::Inline(Box::new(Inline {
            source,
            in_memory: attributes.in_memory,
            awaits_complete: attributes.awaits_complete,
            layout,
            identity,
            role: None,
        })))
    }
}

/// Fails unless the pods of this namespace may keep models in memory.
fn check_memory_allowed(namespace: Option<&str>, settings: &Settings) -> Result<(), Error> {
    let Some(allowed) = &settings.memory_namespaces else { return Ok(()) };
    if allowed.iter().any(|listed| listed == "*" || Some(listed.as_str()) == namespace) {
        return Ok(());
    }

    Err(Error::Forbidden(
        "pods of this namespace may not keep models in memory; hint: remove the attribute inMemory, or ask \
                 an administrator to add the namespace to volumes.memoryNamespaces in the chart's values"
            .to_owned(),
    ))
}

/// Applies the chart's default endpoint to the bucket URLs in `from`, which may list several URLs.
///
/// The models that the chart lists get the default endpoint by the same rule.
fn apply_default_endpoint(source: &mut AgentSpec, from: &str, endpoint: &str) {
    if endpoint.is_empty() {
        return;
    }

    // An endpoint of Alibaba Cloud OSS applies only to `oss://` URLs. Any other endpoint also applies to `s3://` URLs.
    let is_oss_endpoint = origin_of(endpoint).is_some_and(|server| server.contains("://oss-"));
    let kinds: &[&Kind] = if is_oss_endpoint { &[&OSS] } else { &[&OSS, &S3] };
    for kind in kinds {
        match from.find(&format!("{}://", kind.scheme)) {
            // The first URL is of this kind, so the general setting applies to it.
            Some(0) => {
                source.config.insert("endpoint".to_owned(), endpoint.into());
            }
            // A later URL is of this kind, so set the endpoint for this kind of store only.
            Some(_) => source.set_for(kind, "endpoint", endpoint),
            None => {}
        }
    }
}

/// Returns the agent's settings and keys for a volume with this secret. The volume's attributes are added later.
///
/// If `may_use_identity` is set and the secret is empty, the agent gets the driver's own credentials. Otherwise, these
/// credentials are removed from the settings and from the environment.
fn agent_spec_for(
    secret: &Variables,
    may_use_identity: bool,
    settings: &Settings,
) -> Result<AgentSpec, Error> {
    let has_identity = may_use_identity && secret.is_empty();
    let mut config = settings.config.clone();
    let mut env = settings.env.clone();
    config.retain(|key, _| {
        let selects_files = MODEL_KEYS.contains(&key.as_str());
        let selects_credentials = IDENTITY_KEYS.contains(&key.as_str());
        !selects_files && (has_identity || !selects_credentials)
    });
    for (name, value) in settings.credentials() {
        // The proxy is stored with the driver's credentials, but every volume needs it to reach the store.
        if has_identity || name == env_vars::OSSC_ORIGIN_PROXY {
            env.insert(name, value);
        }
    }

    let has_store_key = secret.keys().any(|name| is_key(name));
    if !secret.is_empty() && !has_store_key {
        return Err(Error::Volume(
            "the volume's secret has no key for a store; hint: name its entries OSS_ACCESS_KEY_ID and \
             OSS_ACCESS_KEY_SECRET, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, GOOGLE_SERVICE_ACCOUNT_KEY, \
             AZURE_STORAGE_SAS_TOKEN, AZURE_STORAGE_KEY, HF_TOKEN, MODELSCOPE_API_TOKEN or .dockerconfigjson"
                .to_owned(),
        ));
    }

    env.retain(|name, _| has_identity || !is_key(name));
    // Pass the secret's S3 endpoint under the name with the highest priority, whichever name the secret uses.
    if let Some(url) = S3_ENDPOINTS.iter().find_map(|name| secret.get(*name)) {
        env.insert(S3_ENDPOINTS[0].to_owned(), url.clone());
    }
    // Take only keys and endpoints from the secret, which may have further entries for other programs.
    let is_endpoint = |name: &str| KINDS.iter().any(|kind| kind.endpoint_variables.contains(&name));
    env.extend(secret.clone().into_iter().filter(|(name, _)| is_key(name) || is_endpoint(name)));

    let mut source = AgentSpec { config, env, has_identity };
    if !has_identity {
        // Set the credentials for every kind of store, because the default `auto` would fall back to the node's cloud
        // role, which this pod must not use.
        for kind in KINDS {
            let has_keys = kind.key_variables.iter().any(|name| secret.contains_key(*name));
            source.set_for(kind, "credentials", if has_keys { "env" } else { "anonymous" });
        }
    }
    Ok(source)
}

/// Whether the environment variable `name` contains a credential for some kind of store.
fn is_key(name: &str) -> bool {
    KINDS.iter().any(|kind| kind.key_variables.contains(&name))
}

impl Inline {
    /// Returns a string that differs between volumes with different keys, or `None` if the volume has no keys.
    pub(super) fn keys(&self) -> Option<String> {
        let AgentSpec { env, has_identity, .. } = &self.source;
        // The pod's role counts as a key too. The other keys are pairs of a name and a value, so repeat the role to get
        // a pair.
        let role = self.role.as_ref().map(|role| (role, role));
        let keys: Vec<_> = env.iter().filter(|(name, _)| is_key(name)).chain(role).collect();
        let has_credentials = *has_identity || !keys.is_empty();
        has_credentials.then(|| serde_json::json!([has_identity, keys]).to_string())
    }

    /// Creates the client for the volume's source, which validates its settings. Fails if the client would contact a
    /// server that pods may not read from. Sends no request.
    pub(super) fn connect(&self, settings: &Settings) -> Result<Connected, Error> {
        let connected = self.source.connect()?;

        // Allow every endpoint that the administrator has configured anywhere in the chart's values.
        let variables = settings.env.clone().into_iter().chain(settings.credentials());
        let from_variables =
            variables.filter(|(name, _)| name.contains("_ENDPOINT")).map(|(_, endpoint)| endpoint);
        let endpoints = from_variables.chain(settings.endpoints.clone()).chain([settings.endpoint.clone()]);
        let allowed: Vec<_> = endpoints.filter_map(|endpoint| origin_of(&endpoint)).collect();

        let forbidden_server = connected.client.servers().into_iter().find(|server| {
            // Local directories were already checked against the allowed root directories.
            let is_local = server.starts_with("file:");
            let is_permitted = is_local || is_public(server) || allowed.contains(server);
            !is_permitted
        });
        match forbidden_server {
            Some(server) => Err(Error::Forbidden(format!(
                "pods may not read from {server}; hint: an administrator can add it to volumes.endpoints in the \
                 chart's values"
            ))),
            None => Ok(connected),
        }
    }
}

/// Whether this server is a public endpoint that the provider of a store runs.
///
/// It is not enough to check the domain. For example, customers' own machines also have names below `amazonaws.com`.
/// So the other parts of the host name must match too.
fn is_public(server: &str) -> bool {
    let host = server.split_once("://").map_or(server, |(_, host)| host);
    let is_in_china = host.ends_with(".cn");
    let labels: Vec<&str> = host.trim_suffix(".cn").split('.').collect();

    // The arms match Alibaba Cloud OSS, Amazon S3, Azure, and Azure in China. `_` stands for a region, an account or
    // a DNS zone.
    match labels[..] {
        [service, "aliyuncs", "com"] => service.starts_with("oss-") && !is_in_china,
        [service, "amazonaws", "com"]
        | [service, _, "amazonaws", "com"]
        | [service, "dualstack", _, "amazonaws", "com"] => {
            ["s3", "s3-fips", "s3-accelerate"].contains(&service)
        }
        [_, "blob", "core", "windows" | "usgovcloudapi", "net"]
        | [_, _, "blob", "storage", "azure", "net"] => !is_in_china,
        [_, "blob", "core", "chinacloudapi"] => is_in_china,
        _ => PUBLIC_SERVERS.contains(&server),
    }
}

#[cfg(test)]
mod tests {
    use ossc_base::error_chain;
    use ossc_origin::CredentialSource;

    use super::*;

    const KEY: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", "pod"), ("AWS_SECRET_ACCESS_KEY", "secret")];

    fn variables(pairs: &[(&str, &str)]) -> Variables {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    /// The source of a volume of a pod in this namespace, on a node whose administrator has keys.
    fn open(
        namespace: &str,
        attributes: &[(&str, &str)],
        secret: &[(&str, &str)],
    ) -> Result<(AgentSpec, Connected), String> {
        let credentials = tempfile::tempdir().unwrap();
        for (name, _) in KEY {
            std::fs::write(credentials.path().join(name), "administrator").unwrap();
        }
        let settings = Settings {
            endpoint: "http://default:9000".to_owned(),
            endpoints: vec!["http://Allowed:80/".to_owned()],
            directories: vec!["/shared".to_owned()],
            identity_namespaces: vec!["trusted".to_owned()],
            memory_namespaces: Some(vec!["large".to_owned()]),
            credentials_dir: credentials.path().to_owned(),
            ..Settings::default()
        };
        let facts =
            [("csi.storage.k8s.io/ephemeral", "true"), ("csi.storage.k8s.io/pod.namespace", namespace)];
        let volume_context = variables(&[attributes, &facts].concat());
        let request =
            PublishRequest { volume_context, secrets: variables(secret), ..PublishRequest::default() };
        let open = || match Volume::parse(&request, &settings)? {
            Volume::Inline(inline) => Ok::<_, Error>((inline.source.clone(), inline.connect(&settings)?)),
            Volume::Claim(name) => panic!("a pod got the model {name}"),
        };
        open().map_err(|error| error_chain(&error))
    }

    #[test]
    fn only_listed_namespaces_get_the_administrators_keys() {
        let key_of = |namespace, secret| {
            let (source, connected) = open(namespace, &[("from", "s3://bucket/m/")], secret).unwrap();
            let is_anonymous = matches!(connected.config.sources[0].credentials, CredentialSource::Anonymous);
            (source.environment().remove("AWS_ACCESS_KEY_ID"), is_anonymous)
        };
        assert_eq!(key_of("other", &[]), (None, true));
        assert_eq!(key_of("trusted", &[]), (Some("administrator".to_owned()), false));
        assert_eq!(key_of("trusted", &KEY), (Some("pod".to_owned()), false));
        let secret = [KEY[0], KEY[1], ("AWS_CONFIG_FILE", "/etc/ossc"), ("LD_PRELOAD", "x")];
        let mut env = open("other", &[("from", "s3://bucket/m/")], &secret).unwrap().0.env;
        env.retain(|name, _| !name.starts_with("OSSC_VOLUME_"));
        assert_eq!(env, variables(&KEY));
    }

    #[test]
    fn each_source_has_the_default_endpoint_and_only_the_keys_of_its_kind() {
        let (token, default) = ([("HF_TOKEN", "t")], "http://default:9000");
        for (from, secret, endpoint, has_keys) in [
            ("s3://bucket/m/", &token[..], default, false),
            ("s3://profile@bucket/m/", &[], default, false),
            ("hf://org/m s3://bucket/m/", &token, default, false),
            ("hf://org/m s3://bucket/m/", &KEY, default, true),
            ("hf://org/m https://bucket.s3.amazonaws.com/m/", &[], "", false),
            (
                "s3://bucket/m/",
                &[KEY[0], KEY[1], ("AWS_S3_ENDPOINT", "http://allowed")],
                "http://allowed",
                true,
            ),
        ] {
            let bucket =
                open("other", &[("from", from)], secret).unwrap().1.config.load.sources.pop().unwrap();
            let is_anonymous = matches!(bucket.credentials, CredentialSource::Anonymous);
            assert_eq!((bucket.endpoint.as_str(), !is_anonymous), (endpoint, has_keys), "{from}");
        }
    }

    #[test]
    fn the_secret_of_a_pod_gives_keys_but_no_file_or_server() {
        let keys_of = |from, secret: &[(&str, &str)]| {
            open("trusted", &[("from", from)], secret)
                .map(|(_, connected)| connected.config.sources[0].credentials.name())
        };
        let (azure, google, connection) =
            ("az://models@one/m/", "gs://models/m/", "AZURE_STORAGE_CONNECTION_STRING");
        let [tenant, client] = [("AZURE_TENANT_ID", "t"), ("AZURE_CLIENT_ID", "c")];
        for (from, secret) in [
            (azure, &[("AZURE_STORAGE_SAS_TOKEN", "sig=1")][..]),
            (azure, &[("AZURE_CLIENT_SECRET", "s"), tenant, client]),
            ("az://models/m/", &[("AZURE_STORAGE_KEY", "a2V5"), ("AZURE_STORAGE_ACCOUNT", "one")]),
            ("az://models/m/", &[(connection, "AccountName=one;AccountKey=a2V5")]),
            (google, &[("GOOGLE_SERVICE_ACCOUNT_KEY", r#"{"type": "service_account"}"#)]),
            ("oci://ghcr.io/org/m:1", &[(".dockerconfigjson", "{}"), ("REGISTRY_AUTH_FILE", "/etc/passwd")]),
        ] {
            assert!(keys_of(from, secret).unwrap().contains(secret[0].0), "{secret:?}");
        }
        for (from, secret, cause) in [
            (azure, &[tenant, client, ("AZURE_FEDERATED_TOKEN_FILE", "/token")][..], "no key for Azure"),
            (
                azure,
                &[(connection, "BlobEndpoint=http://inner/one;AccountKey=a2V5")],
                "may not read from http://inner",
            ),
            ("oci://inner:5000/m:1", &[(".dockerconfigjson", "{}")], "may not read from https://inner:5000"),
            ("oci://ghcr.io/org/m:1", &[("DOCKER_CONFIG", "/root")], "has no key for a store"),
            ("az://models@one/m/?sig=HUSH", &[], "AZURE_STORAGE_SAS_TOKEN"),
            (google, &[("GOOGLE_SERVICE_ACCOUNT_KEY", r#"{"type": "external_account"}"#)], "must be one of"),
            (google, &[("GOOGLE_APPLICATION_CREDENTIALS", "/key")], "has no key for a store"),
        ] {
            let error = keys_of(from, secret).unwrap_err();
            assert!(error.contains(cause) && !error.contains("HUSH"), "{error}");
        }
        let (_, of_other) = open("other", &[("from", azure)], &[]).unwrap();
        std::assert_matches!(of_other.config.sources[0].credentials, CredentialSource::Anonymous);
    }

    #[test]
    fn only_listed_namespaces_get_memory() {
        let open = |namespace, in_memory| {
            open(namespace, &[("from", "s3://bucket/m/"), ("inMemory", in_memory)], &KEY).map(drop)
        };
        assert_eq!((open("large", "true"), open("other", "false")), (Ok(()), Ok(())));
        assert!(open("other", "true").unwrap_err().contains("volumes.memoryNamespaces"));
    }

    #[test]
    fn mistakes_and_other_servers_are_refused_with_their_cause() {
        let from = ("from", "s3://bucket/m/");
        open("other", &[from, ("endpoint", "http://allowed")], &KEY).map(drop).unwrap();
        open("other", &[("from", "/shared/m")], &[]).map(drop).unwrap();
        let other_endpoint = [KEY[0], KEY[1], ("AWS_ENDPOINT_URL", "http://inner:81")];
        for (attributes, secret, cause) in [
            (&[from, ("endpoint", "http://inner")][..], &KEY[..], "may not read from http://inner"),
            (&[from], &other_endpoint, "may not read from http://inner:81"),
            (&[("from", "/shared/../etc")], &[], "volumes.directories"),
            (&[("from", "/shared-2/m")], &[], "volumes.directories"),
            (&[("from", "/etc")], &[], "volumes.directories"),
            (&[("from", "s3://bucket/m/ file:///etc")], &KEY, "volumes.directories"),
            (&[("model", "qwen3")], &[], "attribute model"),
            (&[from, ("inmemory", "true")], &[], "use only the attributes"),
            (&[from, ("ready", "soon")], &[], "write visible or complete"),
            (&[], &[], "has no source"),
            (&[from, ("layout", "hub")], &[], "write files or hub-cache"),
            (&[from, ("layout", "hub-cache")], &[], "one repository of Hugging Face"),
            (
                &[("from", "hf://org/m/folder"), ("layout", "hub-cache")],
                &[],
                "one repository of Hugging Face",
            ),
            (&[("from", "hf://org/m:0123abc")], &[], "write @"),
            (&[from], &[("password", "x")], "has no key for a store"),
        ] {
            let error = open("trusted", attributes, secret).map(drop).unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn customers_servers_in_a_providers_domain_are_not_public() {
        for host in [
            "s3.amazonaws.com",
            "s3.cn-north-1.amazonaws.com.cn",
            "oss-cn-beijing-internal.aliyuncs.com",
            "huggingface.co",
            "one.blob.core.windows.net",
            "one.blob.core.chinacloudapi.cn",
        ] {
            assert!(is_public(&format!("https://{host}")), "{host}");
        }
        for server in [
            "https://s3.elb.us-east-1.amazonaws.com",
            "https://ec2-1.compute-1.amazonaws.com",
            "https://s3.amazonaws.com:8443",
            "https://oss-x.fc.aliyuncs.com",
            "http://huggingface.co",
            "https://one.blob.core.windows.net.cn",
            "https://one.web.core.windows.net",
        ] {
            assert!(!is_public(server), "{server}");
        }
    }
}
