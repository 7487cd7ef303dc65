//! The settings of ossc's Kubernetes volume driver, and the paths of its state.
//!
//! A model is either listed in the Helm chart, or named by an [inline volume](crate::publish). The chart writes all
//! settings into the file `driver.json`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Map, Value};

use super::Error;
use super::shares::Share;
use ossc_config::Budget;

/// The folder with the links to models whose files are visible. A reboot empties this folder.
pub(super) const RUN_DIR: &str = "/run/ossc";
/// The directory for the state of the agents and the driver. Unlike `RUN_DIR`, it survives a reboot.
pub(super) const STATE_DIR: &str = "/var/lib/ossc";
/// Default for `key_grace_hours`, as in values.yaml.
const KEY_GRACE_HOURS: u32 = 24;

/// Environment variables, by name.
pub(super) type Variables = BTreeMap<String, String>;

/// The content of the file `driver.json`. packaging/helm/ossc/values.yaml describes the values from which the chart
/// generates it.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Settings {
    /// Name of the driver.
    pub(super) name: String,
    /// Namespace and name of its DaemonSet.
    pub(super) daemon_set: (String, String),
    /// The kubelet's directory on the node, usually `/var/lib/kubelet`.
    pub(super) kubelet_dir: PathBuf,
    /// The folder in which the driver stores the models of inline volumes.
    pub(super) folder: PathBuf,
    /// The default endpoint for the buckets of inline volumes.
    pub(super) endpoint: String,
    /// The configuration for the agents of inline volumes.
    pub config: Map<String, Value>,
    /// How much of a disk the copies on this node may use.
    pub(super) disk_budget: Budget,
    /// How much of the node's memory the copies may use.
    pub(super) memory_budget: Budget,
    /// How much disk the volumes of a namespace may use, by the namespace's name. The entry `*` applies to all other
    /// namespaces.
    pub(super) namespace_budgets: BTreeMap<String, Budget>,
    /// The part of a disk that copies must leave free. It applies only to a disk of the kubelet, because the kubelet
    /// evicts pods when such a disk fills up.
    pub(super) disk_reserve: Option<Budget>,
    /// Namespaces whose pods may keep models in memory. `None` and the entry `*` both allow all namespaces.
    pub(super) memory_namespaces: Option<Vec<String>>,
    /// Endpoints of stores that pods may name, in addition to the public endpoints and the default `endpoint`.
    pub(super) endpoints: Vec<String>,
    /// Directories of the nodes below which pods may name their sources.
    pub(super) directories: Vec<String>,
    /// The entries of `directories` that the driver mounts into its container itself.
    pub(super) shares: Vec<Share>,
    /// Namespaces whose volumes read from the store with the driver's own credentials, unless they have a secret.
    pub(super) identity_namespaces: Vec<String>,
    /// The clouds in which a volume can use the identity of its pod, by name.
    pub(super) federations: BTreeMap<String, Federation>,
    /// How many hours a volume's credentials stay trusted after the store last accepted them. During an outage of the
    /// store, a volume with trusted credentials may still mount a complete copy.
    pub(super) key_grace_hours: Option<u32>,
    /// Additional CA certificates, in PEM format.
    pub(super) ca_bundle: String,
    /// Environment variables for all agents.
    pub(super) env: Variables,
    /// The folder with the chart's credentials. It has one file for each environment variable.
    pub(super) credentials_dir: PathBuf,
    /// The file with the key that peers share. If `None`, nodes do not share downloaded blocks.
    pub(super) psk_file: Option<PathBuf>,
    /// Whether the driver serves metrics.
    pub(super) metrics: bool,
    /// The models that the chart lists.
    pub(super) models: Vec<Model>,
    /// The unparsed content of `driver.json`. It is kept so that the driver can save it in [`Self::saved_file`].
    #[serde(skip)]
    pub(super) text: Vec<u8>,
}

/// The settings with which a cloud trusts the service account tokens of this cluster.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct Federation {
    /// Audience of the tokens that the cloud accepts.
    pub(super) audience: String,
    /// The OIDC provider at Alibaba Cloud or Google, or the tenant at Azure.
    pub(super) provider: String,
}

/// A model that the chart lists.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Model {
    pub(super) name: String,
    /// The labels that a node must have to download the model.
    node_selector: BTreeMap<String, String>,
    pub(super) folder: PathBuf,
    pub(super) in_memory: bool,
    /// Whether a model in memory is also saved on disk.
    pub(super) copy: bool,
    /// Configuration of the model's agent, including the source in `from`.
    pub(super) config: Map<String, Value>,
}

impl Settings {
    /// Reads the file at this path.
    pub fn read(path: &Path) -> Result<Self, Error> {
        let text = fs::read(path).map_err(Error::io("read", path))?;
        let settings =
            serde_json::from_slice(&text).map_err(|source| Error::Settings(path.to_owned(), source))?;
        Ok(Self { text, ..settings })
    }

    /// The file with the settings of the last driver that served this node.
    pub(super) fn saved_file(&self) -> PathBuf {
        self.state_dir().join("settings")
    }

    /// Returns the chart's model of this name.
    pub(super) fn model(&self, name: &str) -> Result<&Model, Error> {
        self.models.iter().find(|model| model.name == name).ok_or_else(|| {
            Error::Volume(format!(
                "the chart lists no model {name}; hint: add it to `models`, or delete its claim"
            ))
        })
    }

    /// Returns the folders of all models. A folder may appear more than once.
    pub(super) fn folders(&self) -> impl Iterator<Item = &Path> {
        self.models.iter().map(|model| model.folder.as_path()).chain([self.folder.as_path()])
    }

    pub(super) fn key_grace(&self) -> Duration {
        Duration::from_secs(3600) * self.key_grace_hours.unwrap_or(KEY_GRACE_HOURS)
    }

    /// Writes the CA certificates to a file, and sets that file in each agent configuration that has no `caFile` yet.
    ///
    /// The file's name contains a hash of its content, so that a driver with new certificates does not overwrite the
    /// file of the previous driver.
    pub(super) fn install_ca_bundle(&mut self) -> Result<(), Error> {
        if self.ca_bundle.trim().is_empty() {
            return Ok(());
        }

        let file =
            self.run_dir().join(format!("ca-{:.16}.crt", blake3::hash(self.ca_bundle.as_bytes()).to_hex()));
        ossc_sys::file::replace(&file, |new| fs::write(new, &self.ca_bundle))
            .map_err(Error::io("write", &file))?;

        for config in self.models.iter_mut().map(|model| &mut model.config).chain([&mut self.config]) {
            config.entry("caFile").or_insert_with(|| file.to_string_lossy().into());
        }
        Ok(())
    }

    /// Reads the chart's current credentials. They are not cached, because the kubelet replaces the files when their
    /// secret changes.
    pub(super) fn credentials(&self) -> Variables {
        let read_variable = |entry: fs::DirEntry| {
            let name = entry.file_name().into_string().ok()?;
            let value = fs::read_to_string(entry.path()).ok()?;
            Some((name, value))
        };

        let Ok(entries) = fs::read_dir(&self.credentials_dir) else { return Variables::new() };
        entries.filter_map(Result::ok).filter_map(read_variable).collect()
    }

    /// The folder in which the driver keeps its record of each copy.
    pub(super) fn state_dir(&self) -> PathBuf {
        Path::new(STATE_DIR).join("csi").join(&self.name)
    }

    /// The folder in memory with the agent's settings and credentials for each copy.
    pub(super) fn run_dir(&self) -> PathBuf {
        Path::new(RUN_DIR).join(".csi").join(&self.name)
    }

    /// The socket at which the kubelet finds the driver.
    pub(super) fn socket(&self) -> PathBuf {
        self.kubelet_dir.join("plugins_registry").join(format!("{}.sock", self.name))
    }
}

impl Model {
    /// The fixed path of the model's files on the node. The chart's notes show this path, and a volume claim may refer
    /// to it as a host path.
    pub(super) fn path(&self) -> PathBuf {
        self.folder.join(format!("{}{}", self.name, if self.in_memory { ".memory" } else { "" }))
    }

    /// Whether a node with these labels should download the model.
    pub(super) fn is_for(&self, labels: &BTreeMap<String, String>) -> bool {
        self.node_selector.iter().all(|(name, value)| labels.get(name) == Some(value))
    }
}
