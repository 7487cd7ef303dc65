//! Settings and keys with which a model is read, and the check of those keys.

use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tokio::task::JoinSet;

use super::Error;
use super::error::STORE_TIMEOUT;
use super::settings::{Model, Settings, Variables};
use ossc_base::{Json, Object, total_size, version_of};
use ossc_config::{Config, Environment, Volume};
use ossc_load::listing::{Preconnect, list_source};
use ossc_load::version::silence_for;
use ossc_origin::{Client, Kind, Observers, matches_any};

/// Maximum number of concurrent requests of the check.
const MAX_PARALLEL: usize = 32;
/// Variables of the driver's pod that all agents inherit, because they describe the network and grant nothing.
const NETWORK_VARIABLES: [&str; 6] =
    ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY", "SSL_CERT_FILE", "SSL_CERT_DIR"];
/// Keys of the chart's `config` that choose its own credentials.
pub(super) const IDENTITY_KEYS: [&str; 4] = ["credentials", "credentialsFile", "profile", "ecsRole"];
/// A source of each kind that needs no endpoint, for the check of the settings.
const SAMPLE_SOURCES: [&str; 3] =
    ["s3://bucket/model/", "hf://org/model", "https://bucket.oss-cn-hangzhou.aliyuncs.com/model/"];

/// Configuration file and environment of an agent, without its directories and peers.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct AgentSpec {
    pub(super) config: Map<String, Value>,
    pub(super) env: Variables,
    /// The agent also inherits the driver's own environment, with the role of its service account.
    pub(super) has_identity: bool,
}

/// What a source contains, whoever reads it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Content {
    pub(super) origin: Origin,
    /// Revision and patterns. Versions of one model have the same.
    pub(super) selection: String,
    /// See [`version_of`].
    pub(super) version: String,
    pub(super) bytes: u64,
    /// URL and endpoint of the commit, if the source has commits.
    pub(super) commit: Option<(String, String)>,
    /// Patterns of `include` that matched no file.
    #[serde(skip)]
    pub(super) unmatched: Vec<String>,
}

/// Servers, buckets and prefixes, as JSON. A prefix is the same with a `/` at its end.
#[derive(Debug, Clone, Default, Eq, Serialize, Deserialize)]
pub(super) struct Origin(pub(super) String);

impl PartialEq for Origin {
    fn eq(&self, other: &Self) -> bool {
        self.0.replace(r#"/"]"#, r#""]"#) == other.0.replace(r#"/"]"#, r#""]"#)
    }
}

impl Content {
    /// The name of the version for people: the beginning of its commit, or else of its hash.
    pub(super) fn version_name(&self) -> String {
        format!("{:.12}", self.commit_id().unwrap_or(&self.version))
    }

    /// Whether both are the same files of the same source.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.origin == other.origin && self.version == other.version
    }

    pub(super) fn commit_id(&self) -> Option<&str> {
        self.commit.as_ref()?.0.split_once('@')?.1.split('/').next()
    }

    /// Whether `include` or `exclude` chose its files.
    pub(super) fn has_patterns(&self) -> bool {
        let sources: Vec<(Value, Vec<String>, Vec<String>)> =
            serde_json::from_str(&self.selection).unwrap_or_default();
        sources.iter().any(|(_, include, exclude)| !include.is_empty() || !exclude.is_empty())
    }
}

/// A source whose settings are checked.
pub(super) struct Connected {
    pub(super) config: Config,
    pub(super) client: Client,
}

impl AgentSpec {
    /// A model of the chart, with the chart's credentials.
    pub(super) fn for_model(model: &Model, settings: &Settings) -> Self {
        let env = settings.env.clone().into_iter().chain(settings.credentials()).collect();
        Self { config: model.config.clone(), env, has_identity: true }
    }

    /// Sets the `credentials` or the default `endpoint` of all its sources of one kind.
    pub(super) fn set_for(&mut self, kind: &Kind, key: &str, value: &str) {
        self.env.insert(Volume::store_variable(kind, key), value.to_owned());
    }

    /// The whole environment of its agent.
    pub(super) fn environment(&self) -> Variables {
        let own = std::env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
        let is_passed =
            |name: &str| self.has_identity || NETWORK_VARIABLES.contains(&&*name.to_ascii_uppercase());
        own.filter(|(name, _)| is_passed(name)).chain(self.env.clone()).collect()
    }

    /// Checks the settings as the agent will. Sends nothing.
    pub(super) fn connect(&self) -> Result<Connected, Error> {
        let config = self.resolve()?;
        Ok(Connected { client: Client::for_sources(&config.sources, Observers::default())?, config })
    }

    /// Checks all settings but the keys, whose secret may be corrected while the driver runs.
    fn check(&self) -> Result<(), Error> {
        let mut anonymous = self.clone();
        anonymous.config.retain(|key, _| !IDENTITY_KEYS.contains(&key.as_str()));
        anonymous.config.insert("credentials".to_owned(), "anonymous".into());
        self.resolve().or_else(|_| anonymous.resolve()).map(drop)
    }

    fn resolve(&self) -> Result<Config, Error> {
        // A source without a secret counts as public, and everybody who may list pods would see the SAS.
        let has_sas = |from: &Value| from.to_string().split(['?', '&']).any(|pair| pair.starts_with("sig="));
        if self.config.get("from").is_some_and(has_sas) {
            let advice =
                "the URL contains a SAS; hint: put it into a secret, as the entry AZURE_STORAGE_SAS_TOKEN";
            return Err(Error::Volume(advice.to_owned()));
        }

        let mut file = self.config.clone();
        // Without a directory, a model of a hub would be compared with the cache of the hub's clients.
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

/// Fails if no volume could be mounted with these settings. A wrong model of the chart fails only its own claims.
pub(super) fn check_settings(settings: &Settings) -> Result<(), Error> {
    let invalid = |value| move |source| Error::Value(value, Box::new(source));
    // Some settings fit only one kind of store.
    let check_volume = |from: &str| {
        let mut config = settings.config.clone();
        config.insert("from".to_owned(), from.into());
        AgentSpec { config, env: settings.env.clone(), has_identity: false }.check()
    };
    let [first, others @ ..] = SAMPLE_SOURCES.map(check_volume);
    if others.iter().all(Result::is_err) {
        first.map_err(invalid("defaults.config or volumes.env"))?;
    }

    if !settings.ca_bundle.trim().is_empty() {
        let config =
            [("from", SAMPLE_SOURCES[1].into()), ("caFile", settings.config.get("caFile").cloned().into())];
        let config = config.into_iter().map(|(key, value)| (key.to_owned(), value)).collect();
        let source = AgentSpec { config, env: Variables::new(), has_identity: false };
        source.connect().map_err(invalid("volumes.caBundle"))?;
    }
    Ok(())
}

impl Connected {
    /// The content, with these objects.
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

    /// Lists the source, and reads a byte of its largest file. Also returns the other files.
    pub(super) async fn list(&self) -> Result<(Content, Vec<Object>), Error> {
        let mut objects = list_source(&self.config, &self.client, Preconnect::None).await?.objects;
        let mut content = self.content(&objects);
        if let ([source], Some(commit)) = (&self.config.sources[..], self.client.commit().await?) {
            let pinned = ossc_origin::Config { revision: Some(commit), ..source.clone() };
            content.commit = Some((pinned.url(), pinned.endpoint));
        }

        let patterns = self.config.sources.iter().take(1).flat_map(|source| source.include.clone());
        if !objects.iter().any(Object::is_layer) {
            content.unmatched =
                patterns.filter(|it| !matches_any(it, objects.iter().map(|object| &*object.name))).collect();
        }

        objects.sort_by_key(|object| object.size);
        if let Some(largest) = objects.pop() {
            self.client.check_readable(&largest).await?;
        }
        Ok((content, objects))
    }

    /// Lists as [`Self::list`] does, but fails if the store is silent.
    pub(super) async fn list_in_time(&self) -> Result<(Content, Vec<Object>), Error> {
        tokio::select! {
            listed = self.list() => listed,
            _ = self.silence() => Err(Error::NoAnswer { url: self.config.urls() }),
        }
    }

    /// Returns when the store has been silent for [`STORE_TIMEOUT`].
    pub(super) async fn silence(&self) -> Duration {
        silence_for(&self.client, STORE_TIMEOUT).await
    }

    /// Reads a byte of each of these files of a bucket. A hub grants a repository as a whole, and limits requests.
    pub(super) async fn check_files(&self, objects: Vec<Object>) -> Result<(), Error> {
        if matches!(&self.config.sources[..], [source] if source.is_hub()) {
            return Ok(());
        }

        let mut objects = objects.into_iter();
        let mut requests = JoinSet::new();
        loop {
            for object in objects.by_ref().take(MAX_PARALLEL - requests.len()) {
                let client = self.client.clone();
                requests.spawn_local(async move { client.check_readable(&object).await });
            }
            let Some(result) = requests.join_next().await else { return Ok(()) };
            result.map_err(|error| Error::io("check the keys for", self.config.url())(error.into()))??;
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
