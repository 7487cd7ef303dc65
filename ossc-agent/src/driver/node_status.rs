//! Reports the copies on the node's object, and finds peers on those of other nodes.
//!
//! A node announces the address of an agent before it asks for the others. Of two nodes that start at once, at least one
//! therefore finds the other, and gossip does the rest. Without the API server, loads run without peers.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use serde_json::{Map, Value, json};
use tokio::sync::Mutex;

use super::Error;
use super::model_copy::Record;
use super::settings::Settings;
use ossc_csi::{Api, ApiError, Metadata};

/// The first port of the agents' peers, which is also their default in the manual.
const FIRST_PORT: u16 = 7600;
/// Age at which the node's labels are read again.
const LABELS_MAX_AGE: Duration = Duration::from_secs(10);
/// Least time between two reports that differ only in their progress. Each one wakes all watchers of nodes.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Longest name of a label (kubernetes.io/docs/concepts/overview/working-with-objects/labels).
const MAX_NAME: usize = 63;
/// Longest reason of a failure in the annotation, in characters.
const MAX_REASON: usize = 300;

/// A copy in a report.
pub(super) struct CopyStatus {
    pub(super) record: Record,
    pub(super) pods: usize,
    pub(super) failure: Option<String>,
}

/// The names of a driver's labels and annotations.
pub(super) struct Keys {
    label_prefix: String,
    /// Annotation with a text about all copies, which each node with a driver has.
    pub(super) models: String,
    /// Annotation with pairs of a cluster of peers and an address, as JSON.
    peers: String,
    /// Taint with which a new node keeps pods away until the driver is registered. The kubelet would back off for minutes.
    taint: String,
}

impl Keys {
    pub(super) fn of(settings: &Settings) -> Self {
        let name = &settings.name;
        Self {
            label_prefix: format!("model.{name}/"),
            models: format!("{name}/models"),
            peers: format!("{name}/peers"),
            taint: format!("{name}/agent-not-ready"),
        }
    }

    /// The merge patch that gives a node these of the driver's labels and annotations, and no others.
    pub(super) fn patch(&self, node: &Metadata, labels: &Labels, annotations: &Labels) -> Value {
        let changes =
            |present: &Labels, wanted: &Labels, is_own: &dyn Fn(&String) -> bool| -> Map<String, Value> {
                let names = present.keys().filter(|name| is_own(name)).chain(wanted.keys());
                names
                    .filter(|name| present.get(*name) != wanted.get(*name))
                    .map(|name| (name.clone(), json!(wanted.get(name))))
                    .collect()
            };
        json!({
            "labels": changes(&node.labels, labels, &|name| name.starts_with(&self.label_prefix)),
            "annotations": changes(&node.annotations, annotations, &|name| [&self.models, &self.peers].contains(&name)),
        })
    }

    /// The label of a source or of a model's name: `hf://Qwen/Qwen3-8B` is `Qwen.Qwen3-8B`. A long one keeps its end.
    fn label(&self, url: &str) -> String {
        let path = url.split_once("://").map_or(url, |(_, path)| path);
        let valid = |c: char| if c.is_ascii_alphanumeric() || "-_".contains(c) { c } else { '.' };
        let name: String = path.trim_end_matches('/').chars().map(valid).collect();
        let name = name.get(name.len().saturating_sub(MAX_NAME)..).unwrap_or_default();
        let name = name.trim_matches(|c: char| !c.is_ascii_alphanumeric());
        format!("{}{}", self.label_prefix, if name.is_empty() { "model" } else { name })
    }
}

pub(super) type Labels = BTreeMap<String, String>;

/// An agent that peers can reach.
#[derive(Clone)]
struct Announcement {
    label: String,
    cluster: String,
    address: SocketAddr,
}

/// The object of this node.
pub(super) struct NodeStatus {
    api: Api,
    keys: Keys,
    name: String,
    /// Of the driver's pod.
    address: IpAddr,
    daemon_set: (String, String),
    /// The metadata from the last response, and its time. The lock keeps patches in order.
    known: Mutex<Option<(Metadata, Instant)>>,
    /// The labels and the text of the last report.
    reported: RefCell<Option<(Labels, String)>>,
    /// By the ids of their copies.
    announced: RefCell<BTreeMap<String, Announcement>>,
    is_failing: Cell<bool>,
}

/// The name of the node that runs this pod.
pub(super) fn node_name() -> Result<String, Error> {
    std::env::var("NODE_NAME").map_err(|_| Error::Variable("NODE_NAME"))
}

impl NodeStatus {
    pub(super) fn new(settings: &Settings) -> Result<Self, Error> {
        let address = std::env::var("POD_IP")
            .ok()
            .and_then(|text| text.parse().ok())
            .ok_or(Error::Variable("POD_IP"))?;
        let (api, keys, daemon_set) = (Api::in_cluster()?, Keys::of(settings), settings.daemon_set.clone());
        let (known, reported, announced, is_failing) = Default::default();
        Ok(Self {
            api,
            keys,
            name: node_name()?,
            address,
            daemon_set,
            known,
            reported,
            announced,
            is_failing,
        })
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn address(&self) -> IpAddr {
        self.address
    }

    /// The labels of the node; None until the API server has answered once.
    pub(super) async fn labels(&self) -> Option<Labels> {
        let mut known = self.known.lock().await;
        if known.as_ref().is_none_or(|(_, time)| time.elapsed() >= LABELS_MAX_AGE)
            && let Some(node) = self.check(self.api.node(&self.name).await)
        {
            *known = Some((node, Instant::now()));
        }
        known.as_ref().map(|(node, _)| node.labels.clone())
    }

    /// Removes the startup taint, with as many tries as that takes.
    pub(super) async fn admit_pods(&self) {
        while self.check(self.api.remove_taint(&self.name, &self.keys.taint).await).is_none() {
            tokio::time::sleep(super::TICK).await;
        }
    }

    pub(super) async fn is_uninstalled(&self) -> bool {
        self.api.is_daemon_set_deleted(&self.daemon_set.0, &self.daemon_set.1).await
    }

    /// Reports the copies, and the URLs and errors of models that have none.
    pub(super) async fn report(&self, copies: &[CopyStatus], failures: &[(String, String)]) {
        let failed = |url: &str, reason: &str| {
            format!("{url} failed: {}", reason.chars().take(MAX_REASON).collect::<String>())
        };
        let (mut labels, mut texts) = (Labels::new(), Vec::new());
        for CopyStatus { record, pods, failure } in copies {
            let state = if record.percent == 100 { "complete" } else { "loading" };
            for name in record.models.iter().chain([&record.url]).filter(|_| failure.is_none()) {
                // Of two versions, the one that still loads is the one that a new pod gets.
                labels
                    .entry(self.keys.label(name))
                    .and_modify(|old| *old = state.max(old).to_owned())
                    .or_insert(state.to_owned());
            }
            let text = failure.as_ref().map_or_else(
                || format!("{} {}%", record.url, record.percent),
                |why| failed(&record.url, why),
            );
            texts.push(text + &pods_text(*pods));
        }
        texts.extend(failures.iter().map(|(url, reason)| failed(url, reason)));
        let text = if texts.is_empty() { "none".to_owned() } else { texts.join(", ") };
        self.reported.replace(Some((labels, text)));
        self.synchronize().await;
    }

    /// Gives the agent of a copy a port and tells the other nodes. Returns its settings for peers, with those that have the
    /// same version as seeds.
    pub(super) async fn announce(&self, id: &str, record: &Record) -> Map<String, Value> {
        self.withdraw(id);
        let is_free =
            |port: &u16| self.announced.borrow().values().all(|other| other.address.port() != *port);
        let address =
            SocketAddr::new(self.address, (FIRST_PORT..u16::MAX).find(is_free).unwrap_or(FIRST_PORT));
        let cluster = short_hash(&[&record.content.origin, &record.content.version]);
        let own = Announcement { label: self.keys.label(&record.url), cluster, address };
        self.announced.borrow_mut().insert(id.to_owned(), own.clone());
        self.labels().await;
        self.synchronize().await;
        let nodes = self.check(self.api.nodes_with(&own.label).await).unwrap_or_default();
        let lists = nodes.iter().filter_map(|node| node.metadata.annotations.get(&self.keys.peers));
        let peers = lists
            .flat_map(|list| serde_json::from_str::<Vec<(String, SocketAddr)>>(list).unwrap_or_default());
        let seeds: Vec<_> =
            peers.filter(|(cluster, _)| *cluster == own.cluster).map(|(_, address)| address).collect();
        // A name of a peer is one DNS label.
        let node: String = self.name.chars().take(MAX_NAME / 2).collect();
        let node = format!("{node}-{}", short_hash(&[&self.name, id]));
        let settings = [
            ("listen", json!(address)),
            ("seeds", json!(seeds)),
            ("cluster", json!(own.cluster)),
            ("node", json!(node)),
        ];
        settings.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
    }

    /// Frees the port of an agent that has ended. The next report tells the other nodes.
    pub(super) fn withdraw(&self, id: &str) {
        self.announced.borrow_mut().remove(id);
    }

    /// Patches the node if it differs from the last report and the announcements.
    async fn synchronize(&self) {
        let mut known = self.known.lock().await;
        let Some((node, time)) = &*known else { return };
        // Before the first report, the node keeps that of the earlier driver.
        let (mut labels, text) = self.reported.borrow().clone().unwrap_or_else(|| {
            (node.labels.clone(), node.annotations.get(&self.keys.models).cloned().unwrap_or_default())
        });
        let announced: Vec<_> = self.announced.borrow().values().cloned().collect();
        for agent in &announced {
            labels.entry(agent.label.clone()).or_insert("loading".to_owned());
        }
        let peers = json!(announced.iter().map(|agent| (&agent.cluster, agent.address)).collect::<Vec<_>>());
        let annotations = [(self.keys.models.clone(), text), (self.keys.peers.clone(), peers.to_string())];
        let patch = self.keys.patch(node, &labels, &annotations.into());
        let is_urgent = patch["labels"] != json!({}) || patch["annotations"].get(&self.keys.peers).is_some();
        if (is_urgent || patch["annotations"] != json!({}) && time.elapsed() >= PROGRESS_INTERVAL)
            && let Some(node) = self.check(self.api.patch_node(&self.name, patch).await)
        {
            *known = Some((node, Instant::now()));
        }
    }

    /// Logs the first failure of a series.
    fn check<T>(&self, result: Result<T, ApiError>) -> Option<T> {
        if let (false, Err(error)) = (self.is_failing.replace(result.is_err()), &result) {
            tracing::warn!(event = "api_request_failed", %error, "the node's labels may be out of date, and new loads find no peers");
        }
        result.ok()
    }
}

/// The end of the text of a copy that pods use.
fn pods_text(pods: usize) -> String {
    match pods {
        0 => String::new(),
        1 => " (1 pod)".to_owned(),
        _ => format!(" ({pods} pods)"),
    }
}

/// Whether the annotation of a node reports pods.
pub(super) fn reports_pods(text: &str) -> bool {
    text.contains(" pod)") || text.contains(" pods)")
}

/// 16 hexadecimal digits that depend on all parts.
pub(super) fn short_hash(parts: &[&str]) -> String {
    blake3::hash(json!(parts).to_string().as_bytes()).to_hex().chars().take(16).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys() -> Keys {
        Keys::of(&Settings { name: "ossc".to_owned(), ..Settings::default() })
    }

    #[test]
    fn every_url_has_a_valid_label() {
        let long = format!("s3://b/{}/{}/", "x".repeat(80), "y".repeat(62));
        for (url, name) in [
            ("hf://Qwen/Qwen3-8B/", "Qwen.Qwen3-8B"),
            ("oss://b/模型/", "b"),
            ("qwen3", "qwen3"),
            (&long, &"y".repeat(62)),
        ] {
            assert_eq!(keys().label(url), format!("model.ossc/{name}"));
        }
    }

    #[test]
    fn a_patch_changes_only_the_drivers_own_entries() {
        let node = json!({
            "labels": {"pool": "a", "model.ossc/old": "complete", "model.ossc/same": "loading", "model.other/x": "loading"},
            "annotations": {"ossc/peers": "[]", "note": "kept"},
        });
        let labels = [("model.ossc/same", "loading"), ("model.ossc/new", "complete")];
        let labels = labels.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        assert_eq!(
            keys().patch(&serde_json::from_value(node).unwrap(), &labels, &Labels::new()),
            json!({"labels": {"model.ossc/old": null, "model.ossc/new": "complete"}, "annotations": {"ossc/peers": null}})
        );
    }
}
