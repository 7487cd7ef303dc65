//! The settings and credentials (*keys*) with which an agent reads a model.
//!
//! When a pod mounts a model, the CSI driver starts an *agent*, a process that downloads the model from its *store* (a
//! bucket, a registry or a model hub). An `AgentSpec` holds the agent's settings. They come from the pod's volume, and
//! from the values of the Helm chart that installs the driver.
//!
//! The driver also uses these settings itself. It lists the model's files, and checks that the store accepts the keys.

use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tokio::task::JoinSet;

use super::Error;
use super::settings::{Model, Settings, Variables};
use ossc_base::{Json, Object, total_size, version_of};
use ossc_config::{Config, Environment, Volume};
use ossc_load::listing::{Preconnect, list_source};
use ossc_load::version::{self, Basis, Choice, Purpose};
use ossc_origin::{Client, Kind, Observers, matches_any};

/// Maximum number of concurrent requests while checking that the keys can read each file.
const MAX_PARALLEL: usize = 32;
/// Environment variables of the driver's pod that all agents inherit. They are safe to pass on, because they only
/// describe the network and grant no access to a store.
const NETWORK_VARIABLES: [&str; 6] =
    ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY", "SSL_CERT_FILE", "SSL_CERT_DIR"];
/// The settings in the chart's `config` that select the chart's own credentials.
pub(super) const IDENTITY_KEYS: [&str; 4] = ["credentials", "credentialsFile", "profile", "ecsRole"];
/// Sample URLs with which `check_settings` tests the settings. There is one URL for each kind of store, and none of
/// them needs an endpoint.
const SAMPLE_SOURCES: [&str; 3] =
    ["s3://bucket/model/", "hf://org/model", "https://bucket.oss-cn-hangzhou.aliyuncs.com/model/"];

/// The contents of an agent's configuration file, and its environment variables. The settings for its directories and
/// peers are not included, but are added when the agent is started.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct AgentSpec {
    pub(super) config: Map<String, Value>,
    pub(super) env: Variables,
    /// Whether the agent also inherits the driver's own environment, which includes the role of the driver's service
    /// account.
    pub(super) has_identity: bool,
}

/// Identifies a set of files in a store. It does not depend on the credentials with which the files were listed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Content {
    pub(super) origin: Origin,
    /// The requested revision and the `include` and `exclude` patterns of each source, as JSON. Unlike `version`, this
    /// value stays the same when the files in the store change.
    pub(super) selection: String,
    /// A hash of the listed files. See [`version_of`].
    pub(super) version: String,
    pub(super) bytes: u64,
    /// A URL that names the exact commit that was listed, and the endpoint for that URL. `None` if the store has no
    /// commits, or if there are several sources.
    pub(super) commit: Option<(String, String)>,
    /// The `include` patterns that matched no file.
    #[serde(skip)]
    pub(super) unmatched: Vec<String>,
}

/// Where a model comes from: its servers, buckets and prefixes, as JSON. The comparison ignores a trailing `/` of a
/// prefix.
#[derive(Debug, Clone, Default, Eq, Serialize, Deserialize)]
pub(super) struct Origin(pub(super) String);

impl PartialEq for Origin {
    fn eq(&self, other: &Self) -> bool {
        // The prefix is the last string of each JSON array, so its trailing slash stands directly before `"]`.
        let without_trailing_slashes = |json: &str| json.replace(r#"/"]"#, r#""]"#);
        without_trailing_slashes(&self.0) == without_trailing_slashes(&other.0)
    }
}

impl Content {
    /// The version as users see it: the first 12 characters of its commit id, or of its hash if it has no commit.
    pub(super) fn version_name(&self) -> String {
        format!("{:.12}", self.commit_id().unwrap_or(&self.version))
    }

    /// Whether both describe the same files of the same source.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.origin == other.origin && self.version == other.version
    }

    /// Extracts the commit id from the URL in `commit`, which has the form `REPOSITORY@COMMIT/PATH`.
    pub(super) fn commit_id(&self) -> Option<&str> {
        let (url, _endpoint) = self.commit.as_ref()?;
        let (_repository, commit_and_path) = url.split_once('@')?;
        commit_and_path.split('/').next()
    }

    /// Whether `include` or `exclude` patterns have selected the files.
    pub(super) fn has_patterns(&self) -> bool {
        let sources: Vec<(Value, Vec<String>, Vec<String>)> =
            serde_json::from_str(&self.selection).unwrap_or_default();
        sources.iter().any(|(_, include, exclude)| !include.is_empty() || !exclude.is_empty())
    }
}

/// A source whose settings are valid, with a client for its store.
pub(super) struct Connected {
    pub(super) config: Config,
    pub(super) client: Client,
}

impl AgentSpec {
    /// Returns the settings for a model that the chart lists, with the chart's credentials.
    pub(super) fn for_model(model: &Model, settings: &Settings) -> Self {
        let env = settings.env.clone().into_iter().chain(settings.credentials()).collect();
        Self { config: model.config.clone(), env, has_identity: true }
    }

    /// Sets the setting `key` only for the sources in one kind of store, such as S3. `key` is `credentials` or
    /// `endpoint`.
    pub(super) fn set_for(&mut self, kind: &Kind, key: &str, value: &str) {
        self.env.insert(Volume::store_variable(kind, key), value.to_owned());
    }

    /// Returns the agent's whole environment.
    pub(super) fn environment(&self) -> Variables {
        let driver_variables = std::env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
        let is_inherited =
            |name: &str| self.has_identity || NETWORK_VARIABLES.contains(&name.to_ascii_uppercase().as_str());
        driver_variables.filter(|(name, _)| is_inherited(name)).chain(self.env.clone()).collect()
    }

    /// Checks the settings in the same way as the agent will, and creates a client. Sends no request.
    pub(super) fn connect(&self) -> Result<Connected, Error> {
        let config = self.resolve()?;
        Ok(Connected { client: Client::for_sources(&config.sources, Observers::default())?, config })
    }

    /// Checks all settings except the keys.
    ///
    /// Wrong keys are no reason to fail, because the administrator can correct their secret while the driver runs.
    fn check(&self) -> Result<(), Error> {
        let mut anonymous = self.clone();
        anonymous.config.retain(|key, _| !IDENTITY_KEYS.contains(&key.as_str()));
        anonymous.config.insert("credentials".to_owned(), "anonymous".into());
        // If the settings are valid with anonymous access, only the keys were wrong.
        self.resolve().or_else(|_| anonymous.resolve()).map(drop)
    }

    /// Parses and validates the settings, and returns the configuration that the agent would use.
    fn resolve(&self) -> Result<Config, Error> {
        // Refuse a URL with a shared access signature (SAS) of Azure. Everybody who may list pods would see the
        // signature. Also, the driver would treat the model as public, because the volume has no secret.
        let has_sas = |from: &Value| from.to_string().split(['?', '&']).any(|pair| pair.starts_with("sig="));
        if self.config.get("from").is_some_and(has_sas) {
            let advice =
                "the URL contains a SAS; hint: put it into a secret, as the entry AZURE_STORAGE_SAS_TOKEN";
            return Err(Error::Volume(advice.to_owned()));
        }

        let mut file = self.config.clone();
        // Set a dummy model directory, because the real agent always has one. Without it, the settings for a hub's
        // model would be checked as if the model went into the hub client's cache.
        file.insert("modelDir".to_owned(), "/volume".into());
        let name = Path::new("the chart's config");
        let file = Json::parse(&Value::Object(file).to_string())
            .map_err(|source| Error::Settings(name.into(), source))?;

        let variables = self.environment();
        let env: Environment =
            variables.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        Ok(ossc_config::resolve_json(file, name, &env)?)
    }
}

/// Fails if no volume could be mounted with these settings.
///
/// The chart's models are not checked here, because a wrong model fails only the volumes that claim it.
pub(super) fn check_settings(settings: &Settings) -> Result<(), Error> {
    // Some settings are valid for only one kind of store. So fail only if the settings are invalid for all sample
    // sources, and then report the error of the first.
    let check_volume = |from: &str| {
        let mut config = settings.config.clone();
        config.insert("from".to_owned(), from.into());
        AgentSpec { config, env: settings.env.clone(), has_identity: false }.check()
    };
    let [first, others @ ..] = SAMPLE_SOURCES.map(check_volume);
    if others.iter().all(Result::is_err) {
        first.map_err(|error| Error::Value("defaults.config or volumes.env", Box::new(error)))?;
    }

    // Check the certificates in the bundle by creating a client that uses them.
    if !settings.ca_bundle.trim().is_empty() {
        let mut config: Map<String, Value> = Map::new();
        config.insert("from".to_owned(), SAMPLE_SOURCES[1].into());
        config.insert("caFile".to_owned(), settings.config.get("caFile").cloned().into());

        let source = AgentSpec { config, env: Variables::new(), has_identity: false };
        source.connect().map_err(|error| Error::Value("volumes.caBundle", Box::new(error)))?;
    }
    Ok(())
}

impl Connected {
    /// Builds the [`Content`] for this source from its listed `objects`.
    pub(super) fn content(&self, objects: &[Object]) -> Content {
        let sources = || self.config.sources.iter();
        let origins = sources().zip(self.client.servers());
        let origins = origins.map(|(source, server)| (server, source.bucket_id(), &source.prefix));
        let selections = sources().map(|source| (&source.revision, &source.include, &source.exclude));

        Content {
            origin: Origin(serde_json::json!(origins.collect::<Vec<_>>()).to_string()),
            selection: serde_json::json!(selections.collect::<Vec<_>>()).to_string(),
            version: version_of(objects),
            bytes: total_size(objects),
            ..Content::default()
        }
    }

    /// Lists the source, checks that it is a whole model, and reads one byte of its largest file to check that the keys
    /// allow reading.
    ///
    /// Returns the content, and all other files. The caller can pass these unchecked files to `check_files`.
    pub(super) async fn list(&self) -> Result<(Content, Vec<Object>), Error> {
        let listing = list_source(&self.config, &self.client, Preconnect::None).await?;
        ossc_load::update::check_first(&self.config, &self.client, &listing).await?;

        let mut objects = listing.objects;
        let mut content = self.content(&objects);
        // If there is a single source and it has commits, record a URL that names the current commit. The agent then
        // downloads exactly the version that was listed.
        if let ([source], Some(commit)) = (&self.config.sources[..], self.client.commit().await?) {
            let pinned = ossc_origin::SourceConfig { revision: Some(commit), ..source.clone() };
            content.commit = Some((pinned.url(), pinned.endpoint));
        }

        // Find the first source's `include` patterns that match nothing. Skip this if the listing contains packed
        // layers of a container image, because the names of the files inside are not known yet.
        let patterns = self.config.sources.iter().take(1).flat_map(|source| source.include.clone());
        if !objects.iter().any(Object::is_layer) {
            content.unmatched = patterns
                .filter(|pattern| !matches_any(pattern, objects.iter().map(|object| &*object.name)))
                .collect();
        }

        objects.sort_by_key(|object| object.size);
        if let Some(largest) = objects.pop() {
            self.client.check_readable(&largest).await?;
        }
        Ok((content, objects))
    }

    /// Chooses between the store's version, which `ask` requests, and a version on the node. See [`version::choose`].
    pub(super) async fn choose(
        &self,
        purpose: Purpose,
        ask: impl Future<Output = Result<Content, Error>>,
        find_copy: impl Fn(Basis) -> Option<Content>,
    ) -> Result<(Content, Basis), Error> {
        let silence = version::silence(&self.config, &self.client);
        let Choice { version: content, basis, cause } =
            version::choose(&self.config, purpose, ask, silence, |basis| Ok(find_copy(basis))).await?;

        if let Some(cause) = cause.filter(|_| basis != Basis::Pinned) {
            version::warn_about_copy(&cause);
        }
        Ok((content, basis))
    }

    /// The store's current version.
    pub(super) async fn current(&self) -> Result<Content, Error> {
        self.list().await.map(|(content, _)| content)
    }

    /// Checks that the keys can read these files, by reading one byte of each file.
    ///
    /// A hub is not checked, because it grants access to a repository as a whole, and limits the rate of requests.
    pub(super) async fn check_files(&self, objects: Vec<Object>) -> Result<(), Error> {
        if matches!(&self.config.sources[..], [source] if source.is_hub()) {
            return Ok(());
        }

        let mut objects = objects.into_iter();
        let mut requests = JoinSet::new();
        loop {
            // Start as many requests as are needed to have `MAX_PARALLEL` running, and then wait for one to end.
            for object in objects.by_ref().take(MAX_PARALLEL - requests.len()) {
                let client = self.client.clone();
                requests.spawn_local(async move { client.check_readable(&object).await });
            }
            let Some(joined) = requests.join_next().await else { return Ok(()) };
            let checked =
                joined.map_err(|error| Error::io("check the keys for", self.config.url())(error.into()))?;
            checked?;
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn check(config: &Value, model: &Value) -> Result<(), String> {
        let model = json!({"name": "qwen3", "nodeSelector": {}, "folder": "/m", "inMemory": false, "copy": false, "config": model});
        let settings = serde_json::from_value(json!({"config": config, "models": [model]})).unwrap();
        check_settings(&settings).map_err(|error| ossc_base::error_chain(&error))
    }

    #[test]
    fn a_slash_at_the_end_of_url_or_endpoint_names_the_same_copy() {
        let content = |from, endpoint| {
            let config = json!({"from": from, "endpoint": endpoint, "credentials": "anonymous"});
            let config = config.as_object().unwrap().clone();
            AgentSpec { config, env: Variables::new(), has_identity: false }.connect().unwrap().content(&[])
        };
        let plain = content("s3://bucket/m", "http://127.0.0.1:9");
        assert!(plain.is_same(&content("s3://bucket/m/", "http://127.0.0.1:9/")));
        assert!(!plain.is_same(&content("s3://bucket/m2", "http://127.0.0.1:9")));
        // The records of copies have this text.
        assert!(json!(plain)["origin"].is_string());
    }

    #[test]
    fn a_model_of_the_chart_gets_the_keys_and_the_server_of_its_own_store() {
        let credentials = tempfile::tempdir().unwrap();
        for (name, value) in [("AZURE_STORAGE_SAS_TOKEN", "sig=1"), (".dockerconfigjson", "{}")] {
            std::fs::write(credentials.path().join(name), value).unwrap();
        }
        for (from, endpoint, keys) in [
            ("az://models@one/m/", "https://one.blob.core.windows.net", "AZURE_STORAGE_SAS_TOKEN"),
            ("oci://ghcr.io/org/m:1", "https://ghcr.io", ".dockerconfigjson"),
            ("ollama://qwen2.5:0.5b", "https://registry.ollama.ai", ".dockerconfigjson"),
        ] {
            let model = json!({
                "name": "m", "nodeSelector": {}, "folder": "/m", "inMemory": false, "copy": false, "config": {"from": from},
            });
            let settings = json!({"endpoint": "http://minio:9000", "credentialsDir": credentials.path(), "models": [model]});
            let settings: Settings = serde_json::from_value(settings).unwrap();
            let source = AgentSpec::for_model(&settings.models[0], &settings)
                .resolve()
                .unwrap()
                .load
                .sources
                .remove(0);
            assert_eq!((&*source.endpoint, &*source.credentials.name()), (endpoint, keys));
        }
    }

    #[test]
    fn wrong_settings_are_refused_but_missing_keys_and_wrong_models_are_not() {
        let model = json!({"from": "oss://bucket/m/", "endpoint": "https://oss-cn-hangzhou.aliyuncs.com", "credentials": "env"});
        for config in [
            json!({}),
            json!({"credentials": "env"}),
            json!({"blockSize": "8M", "exclude": ["*.bin"]}),
            json!({"signatureVersion": "v1"}),
        ] {
            assert_eq!(check(&config, &model), Ok(()), "{config}");
        }
        let error = check(&json!({"blockSize": "much"}), &model).unwrap_err();
        assert!(error.contains("defaults.config") && error.contains("much"), "{error}");
        assert_eq!(check(&json!({}), &json!({"from": "hf://org/model:1"})), Ok(()));
    }
}
