//! Settings of the driver, which the chart writes, and the paths of its state.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Map, Value};

use super::Error;
use super::shares::Share;
use ossc_base::ByteSize;

/// Folder that a reboot empties, with the links to visible models.
pub(super) const RUN_DIR: &str = "/run/ossc";
/// The state directory of agents.
pub(super) const STATE_DIR: &str = "/var/lib/ossc";
/// As in values.yaml, which `helm upgrade --reuse-values` does not read.
const KEY_GRACE_HOURS: u32 = 24;

/// Variables of an environment.
pub(super) type Variables = BTreeMap<String, String>;

/// The file `driver.json`. packaging/helm/ossc/values.yaml describes the values that it is made of.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Settings {
    /// Name of the driver.
    pub(super) name: String,
    /// Namespace and name of its DaemonSet.
    pub(super) daemon_set: (String, String),
    pub(super) kubelet_dir: PathBuf,
    /// Folder and default endpoint of buckets, for the volumes that pods name.
    pub(super) folder: PathBuf,
    pub(super) endpoint: String,
    /// Configuration of the agents of these volumes.
    pub config: Map<String, Value>,
    pub(super) disk_budget: Budget,
    pub(super) memory_budget: Budget,
    /// Maximum bytes on the disk that the volumes of a namespace use, by its name or else `*`.
    pub(super) namespace_budgets: BTreeMap<String, Budget>,
    /// Share of a disk of the kubelet that no copy may take.
    pub(super) disk_reserve: Option<Budget>,
    /// Namespaces whose pods may keep models in memory, or `*`; None = all.
    pub(super) memory_namespaces: Option<Vec<String>>,
    /// Further endpoints that pods may name.
    pub(super) endpoints: Vec<String>,
    /// Directories of the nodes below which pods may name their sources.
    pub(super) directories: Vec<String>,
    /// Those of them that the driver mounts itself.
    pub(super) shares: Vec<Share>,
    /// Namespaces whose pods use the driver's identity if they have no secret.
    pub(super) identity_namespaces: Vec<String>,
    /// The clouds at which volumes can have the identity of their pods.
    pub(super) federations: BTreeMap<String, Federation>,
    /// How long accepted keys may mount a complete copy during an outage.
    pub(super) key_grace_hours: Option<u32>,
    /// Certificates of further authorities, in PEM format.
    pub(super) ca_bundle: String,
    /// Variables of all agents.
    pub(super) env: Variables,
    /// Folder with a file for each variable of the chart's credentials.
    pub(super) credentials_dir: PathBuf,
    /// File with the key of the peers; None = nodes share no blocks.
    pub(super) psk_file: Option<PathBuf>,
    pub(super) metrics: bool,
    pub(super) models: Vec<Model>,
    /// The bytes of the file.
    #[serde(skip)]
    pub(super) text: Vec<u8>,
}

/// How a cloud knows this cluster.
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
    node_selector: BTreeMap<String, String>,
    pub(super) folder: PathBuf,
    pub(super) in_memory: bool,
    /// A model in memory has a copy on the disk.
    pub(super) copy: bool,
    /// Configuration of its agent, with `from`.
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

    /// The model of a claim.
    pub(super) fn model(&self, name: &str) -> Result<&Model, Error> {
        self.models.iter().find(|model| model.name == name).ok_or_else(|| {
            Error::Volume(format!(
                "the chart lists no model {name}; hint: add it to `models`, or delete its claim"
            ))
        })
    }

    /// The folders of all models, some of them repeated.
    pub(super) fn folders(&self) -> impl Iterator<Item = &Path> {
        self.models.iter().map(|model| model.folder.as_path()).chain([self.folder.as_path()])
    }

    pub(super) fn key_grace(&self) -> Duration {
        Duration::from_secs(3600) * self.key_grace_hours.unwrap_or(KEY_GRACE_HOURS)
    }

    /// Writes the certificates to a file, and names it in all configurations. An earlier driver's file is left
    /// unchanged.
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

    /// The chart's credentials at this moment. The kubelet replaces the files when their secret changes.
    pub(super) fn credentials(&self) -> Variables {
        let read = |entry: fs::DirEntry| {
            Some((entry.file_name().into_string().ok()?, fs::read_to_string(entry.path()).ok()?))
        };
        fs::read_dir(&self.credentials_dir).into_iter().flatten().flatten().filter_map(read).collect()
    }

    /// Folder with the record of each copy.
    pub(super) fn state_dir(&self) -> PathBuf {
        Path::new(STATE_DIR).join("csi").join(&self.name)
    }

    /// Folder in memory with the source and the keys of each copy.
    pub(super) fn run_dir(&self) -> PathBuf {
        Path::new(RUN_DIR).join(".csi").join(&self.name)
    }

    pub(super) fn socket(&self) -> PathBuf {
        self.kubelet_dir.join("plugins_registry").join(format!("{}.sock", self.name))
    }
}

impl Model {
    /// The path by which the chart's notes and claims with a host path name the files.
    pub(super) fn path(&self) -> PathBuf {
        self.folder.join(format!("{}{}", self.name, if self.in_memory { ".memory" } else { "" }))
    }

    /// Whether a node with these labels loads it.
    pub(super) fn is_for(&self, labels: &BTreeMap<String, String>) -> bool {
        self.node_selector.iter().all(|(name, value)| labels.get(name) == Some(value))
    }
}

/// Maximum size of all copies in one place.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub(super) enum Budget {
    Bytes(u64),
    /// Of the file system, or of the node's memory.
    Percent(u64),
}

impl Default for Budget {
    fn default() -> Self {
        Self::Percent(100)
    }
}

impl Budget {
    pub(super) fn of(self, total: u64) -> u64 {
        match self {
            Self::Bytes(bytes) => bytes,
            Self::Percent(percent) => total / 100 * percent,
        }
    }
}

impl TryFrom<String> for Budget {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let budget = match text.trim().strip_suffix('%') {
            Some(percent) => percent.trim().parse().ok().filter(|percent| *percent <= 100).map(Self::Percent),
            // Kubernetes writes `500Gi` and `1.5Ti`.
            None if text.contains('.') && !text.contains(char::is_alphabetic) => None,
            None => {
                text.trim().trim_end_matches('i').replacen('.', "", 1).parse().ok().map(|ByteSize(bytes)| {
                    let decimals = text.chars().skip_while(|it| *it != '.').filter(char::is_ascii_digit);
                    Self::Bytes(decimals.fold(bytes, |bytes, _| bytes / 10))
                })
            }
        };
        budget.ok_or_else(|| {
            format!("'{text}' is not a budget: write a size such as 500Gi, or a share such as 80%")
        })
    }
}
