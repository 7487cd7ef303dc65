//! Reports this node's copies of models to Kubernetes, and finds peers on other nodes.
//!
//! The driver describes its [copies](crate::model_copy) in labels and annotations of its Node object.
//!
//! Agents that download the same version on different nodes are peers. A new agent needs the addresses of a few peers
//! as seeds, and learns of further peers from them. So the driver *announces* each agent's address in an annotation,
//! and then reads the annotations of the other nodes. Because of this order, at least one of two nodes that start
//! together finds the other.
//!
//! In a large cluster, a node that finds enough seeds postpones its own announcement, to limit the load on the API
//! server (see `pacing`). If the API server is down, downloads run without peers.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant, SystemTime};

use serde_json::{Map, Value, json};
use tokio::sync::Mutex;

use super::Error;
use super::error::with_pod_remedies;
use super::model_copy::Record;
use super::pacing::Pacing;
use super::settings::Settings;
use ossc_csi::{Api, ApiError, Metadata, PublishRequest};

/// The first port on which agents listen for peers. It is also the agent's documented default port.
const FIRST_PORT: u16 = 7600;
/// How long the node's labels are cached before they are read again.
const LABELS_MAX_AGE: Duration = Duration::from_secs(10);
/// How long the number of nodes is cached before it is read again.
const NODE_COUNT_MAX_AGE: Duration = Duration::from_secs(60);
/// Pause between two attempts to remove the startup taints.
const TAINT_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Longest pause between two removals of the startup taints (see `Keys::taints`).
///
/// The pause doubles each time (2 s, 4 s, 8 s and so on), so the last removal happens after about four minutes.
const MAX_TAINT_PAUSE: Duration = Duration::from_secs(256);
/// A new agent has enough seeds if it finds peers on this many other nodes. More than one is needed, because some of
/// the listed peers may have exited.
const MIN_SEEDS: usize = 3;
/// Longest name of a label (kubernetes.io/docs/concepts/overview/working-with-objects/labels).
const MAX_NAME: usize = 63;
/// The prefix by which the cluster autoscaler recognizes a taint as temporary.
///
/// The autoscaler adds no nodes to a pool whose nodes have any other taint (`StartupTaintPrefix` in
/// cluster-autoscaler/utils/taints/taints.go).
const AUTOSCALER_TAINTS: &str = "startup-taint.cluster-autoscaler.kubernetes.io/";
/// Maximum length of a failure's reason in the annotation, in characters.
const MAX_REASON: usize = 300;

/// The state of one copy, as it is reported.
pub(super) struct CopyStatus {
    pub(super) record: Record,
    pub(super) pods: usize,
    pub(super) has_agent: bool,
    pub(super) failure: Option<String>,
}

/// The value of a model's label.
///
/// If a node has several versions of the model, the label shows the greatest of their states, in the order below.
/// `Loading` is the greatest, because a new pod mounts the version that is still downloading.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    /// The copy is complete, but contains only the files that a volume's patterns select.
    Partial,
    Complete,
    Loading,
}

impl State {
    fn as_str(self) -> &'static str {
        match self {
            Self::Partial => "partial",
            Self::Complete => "complete",
            Self::Loading => "loading",
        }
    }
}

/// The names of a driver's labels and annotations.
pub(super) struct Keys {
    label_prefix: String,
    /// The annotation that describes all copies on the node, for people to read. Every node with a driver has this
    /// annotation.
    pub(super) models: String,
    /// The annotation that lists the node's agents as JSON. Each entry is a pair: the name of the agent's group of
    /// peers, and the agent's address.
    peers: String,
    /// Taints that keep pods off a new node until the driver is registered. Without the taints, the first mounts would
    /// fail, and the kubelet would back off for minutes.
    taints: [String; 2],
}

impl Keys {
    pub(super) fn of(settings: &Settings) -> Self {
        let name = &settings.name;
        Self {
            label_prefix: format!("model.{name}/"),
            models: format!("{name}/models"),
            peers: format!("{name}/peers"),
            taints: [format!("{name}/agent-not-ready"), format!("{AUTOSCALER_TAINTS}{name}")],
        }
    }

    /// Returns the merge patch that sets these labels and annotations on a node, and removes the driver's other labels
    /// and annotations.
    pub(super) fn patch(&self, node: &Metadata, labels: &Labels, annotations: &Labels) -> Value {
        // Lists the entries that differ. An entry of the driver that is no longer wanted becomes `null`, which deletes
        // it in a merge patch.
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

    /// Returns the labels of a node with these copies. A copy gets no label if it has failed, or if it is incomplete
    /// and has no agent.
    fn labels_of(&self, copies: &[CopyStatus]) -> Labels {
        let mut states = BTreeMap::new();
        for CopyStatus { record, has_agent, failure, .. } in copies {
            let state = match record.percent {
                _ if failure.is_some() => continue,
                // A model that the Helm chart configures counts as complete even if patterns select its files.
                100 if record.is_of_chart || !record.content.has_patterns() => State::Complete,
                100 => State::Partial,
                _ if *has_agent => State::Loading,
                _ => continue,
            };
            // The copy gets a label for its URL, and one for each model of the chart that it belongs to. If several
            // copies share a label, the greatest `State` wins.
            for name in record.models.iter().chain([&record.url]) {
                let shown = states.entry(self.label(name)).or_insert(state);
                *shown = state.max(*shown);
            }
        }
        states.into_iter().map(|(label, state)| (label, state.as_str().to_owned())).collect()
    }

    /// Returns the label for a source's URL or a model's name.
    ///
    /// For example, `hf://Qwen/Qwen3-8B` gives a label that ends in `/Qwen.Qwen3-8B`. If the name is too long, only its
    /// end is kept.
    fn label(&self, url: &str) -> String {
        let path = url.split_once("://").map_or(url, |(_, path)| path);
        let replace_invalid = |c: char| if c.is_ascii_alphanumeric() || "-_".contains(c) { c } else { '.' };
        let name: String = path.trim_end_matches('/').chars().map(replace_invalid).collect();
        let name = name.get(name.len().saturating_sub(MAX_NAME)..).unwrap_or_default();
        let name = name.trim_matches(|c: char| !c.is_ascii_alphanumeric());
        format!("{}{}", self.label_prefix, if name.is_empty() { "model" } else { name })
    }
}

pub(super) type Labels = BTreeMap<String, String>;

/// An agent that peers can reach.
#[derive(Clone)]
struct Announcement {
    /// The label of the model, by which other nodes find this node.
    label: String,
    /// The name of the group of peers that download this version. It has nothing to do with the Kubernetes cluster.
    cluster: String,
    address: SocketAddr,
}

/// When a patch of the Node object is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Timing {
    /// Only if the pacing allows this node to write.
    Paced,
    /// At once.
    Forced,
}

/// The driver's access to the Kubernetes object of this node.
pub(super) struct NodeStatus {
    pub(super) api: Api,
    keys: Keys,
    name: String,
    /// IP address of the driver's pod.
    address: IpAddr,
    /// The namespace and the name of the driver's `DaemonSet`, which has one pod on each node with a driver.
    daemon_set: (String, String),
    /// The node's metadata from the last response, and the time of that response. The lock is held during a patch, so
    /// that an older patch cannot overtake a newer one.
    known: Mutex<Option<(Metadata, Instant)>>,
    /// The labels, and the text of the annotation `Keys::models`, from the last call of `report`.
    reported: RefCell<Option<(Labels, String)>>,
    /// The announced agents, by the ids of their copies.
    announced: RefCell<BTreeMap<String, Announcement>>,
    /// Whether the last request to the API server failed.
    is_failing: Cell<bool>,
    /// Decides when this node may write to the API server.
    pacing: RefCell<Pacing>,
    /// When the number of nodes in the cluster was last read.
    counted: Cell<Option<Instant>>,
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
        let api = Api::in_cluster()?;
        let name = node_name()?;

        Ok(Self {
            api,
            keys: Keys::of(settings),
            pacing: Pacing::new(&name).into(),
            name,
            address,
            daemon_set: settings.daemon_set.clone(),
            known: Mutex::default(),
            reported: RefCell::default(),
            announced: RefCell::default(),
            is_failing: Cell::default(),
            counted: Cell::default(),
        })
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn address(&self) -> IpAddr {
        self.address
    }

    /// Returns the labels of the node, or `None` if the API server has never answered. Also refreshes the cached
    /// metadata of the node and the number of nodes, if they are out of date.
    pub(super) async fn labels(&self) -> Option<Labels> {
        let mut known = self.known.lock().await;
        let is_node_count_stale = self.counted.get().is_none_or(|time| time.elapsed() >= NODE_COUNT_MAX_AGE);
        // `resourceVersion=0` lets the API server answer from its cache.
        if is_node_count_stale
            && let Ok(Some(nodes)) = self.api.daemon_set_size(&self.daemon_set, "?resourceVersion=0").await
        {
            self.pacing.borrow_mut().set_nodes(nodes);
            self.counted.set(Some(Instant::now()));
        }

        let are_labels_stale = known.as_ref().is_none_or(|(_, time)| time.elapsed() >= LABELS_MAX_AGE);
        if are_labels_stale && let Some(node) = self.ok_or_log(self.api.node(&self.name).await) {
            *known = Some((node, Instant::now()));
        }
        known.as_ref().map(|(node, _)| node.labels.clone())
    }

    /// Removes the startup taints, and retries until that succeeds.
    ///
    /// After that, it repeats the removal several times. The tool that provisions the node may put the taints back
    /// while it registers the node.
    pub(super) async fn admit_pods(&self) {
        let mut pause = TAINT_RETRY_INTERVAL;
        while pause <= MAX_TAINT_PAUSE {
            let is_removed =
                self.ok_or_log(self.api.remove_taints(&self.name, &self.keys.taints).await).is_some();
            if is_removed {
                tokio::time::sleep(pause).await;
                pause *= 2;
            } else {
                tokio::time::sleep(TAINT_RETRY_INTERVAL).await;
            }
        }
    }

    /// Whether the Helm chart is uninstalled. A refused request also counts as uninstalled, because uninstalling
    /// deletes the driver's permissions.
    pub(super) async fn is_uninstalled(&self) -> bool {
        match self.api.daemon_set_size(&self.daemon_set, "").await {
            Ok(size) => size.is_none(),
            Err(error) => matches!(error.status, Some(401 | 403)),
        }
    }

    /// Reports the copies. `failures` has the URL and the error of each model that has no copy.
    pub(super) async fn report(&self, copies: &[CopyStatus], failures: &[(String, String)]) {
        self.reported.replace(Some((self.keys.labels_of(copies), text_of(copies, failures))));
        self.synchronize(Timing::Paced).await;
    }

    /// Adds an event to the pod of a volume.
    pub(super) async fn add_event(&self, request: PublishRequest, kind: &str, reason: &str, message: String) {
        let [name, namespace, uid] = ["pod.name", "pod.namespace", "pod.uid"]
            .map(|key| request.kubelet_attribute(key).unwrap_or_default());
        // The precision `.0` omits the fractions of a second.
        let now = format!("{:.0}", jiff::Timestamp::now());
        let event = json!({
            "metadata": {"generateName": "ossc-"},
            "involvedObject": {"apiVersion": "v1", "kind": "Pod", "name": name, "namespace": namespace, "uid": uid},
            "type": kind, "reason": reason, "message": message, "count": 1,
            "source": {"component": "ossc", "host": self.name}, "firstTimestamp": now, "lastTimestamp": now,
        });

        if let Err(error) = self.api.create_event(namespace, event).await {
            tracing::warn!(event = "pod_event_failed", %error, "cannot add an event to the pod of a volume");
        }
    }

    /// Assigns a port to the agent of a copy, and announces the agent to the other nodes.
    ///
    /// Returns the value of `peers` for the agent's configuration. The seeds in it are the addresses of the agents
    /// that download the same version.
    pub(super) async fn announce(&self, id: &str, record: &Record) -> Value {
        self.withdraw(id);
        let is_free =
            |port: &u16| self.announced.borrow().values().all(|other| other.address.port() != *port);
        let port = (FIRST_PORT..u16::MAX).find(is_free).unwrap_or(FIRST_PORT);
        let address = SocketAddr::new(self.address, port);

        // Agents are peers only if both their source and their version are the same.
        let cluster = short_hash(&[&record.content.origin.0, &record.content.version]);
        let own = Announcement { label: self.keys.label(&record.url), cluster, address };
        self.announced.borrow_mut().insert(id.to_owned(), own.clone());

        // Called for its side effect: it refreshes the node's metadata and the number of nodes, which `join` needs.
        self.labels().await;
        let seeds = self.join(&own).await;

        // A peer's name must fit into one DNS label, so shorten the node's name.
        let node: String = self.name.chars().take(MAX_NAME / 2).collect();
        let node = format!("{node}-{}", short_hash(&[&self.name, id]));
        json!({"listen": address, "seeds": seeds, "cluster": own.cluster, "node": node})
    }

    /// Frees the port of an agent that exited. The next report tells the other nodes.
    pub(super) fn withdraw(&self, id: &str) {
        self.announced.borrow_mut().remove(id);
    }

    /// Returns the addresses of the agents that download the same version as `own`. The second value says whether at
    /// least `MIN_SEEDS` other nodes have such an agent.
    async fn seeds(&self, own: &Announcement) -> (Vec<SocketAddr>, bool) {
        let mut seeds = Vec::new();
        let mut other_nodes = 0;
        for node in self.ok_or_log(self.api.nodes_with(&own.label).await).unwrap_or_default() {
            let list = node.metadata.annotations.get(&self.keys.peers).map_or("", String::as_str);
            let mut peers = serde_json::from_str::<Vec<(String, SocketAddr)>>(list).unwrap_or_default();
            peers.retain(|(cluster, _)| *cluster == own.cluster);
            if !peers.is_empty() && node.metadata.name != self.name {
                other_nodes += 1;
            }
            seeds.extend(peers.into_iter().map(|(_, address)| address));
        }
        (seeds, other_nodes >= MIN_SEEDS)
    }

    /// Returns the seeds of a new agent. The agent is announced at once, unless the cluster is large and enough other
    /// agents are already announced.
    async fn join(&self, own: &Announcement) -> Vec<SocketAddr> {
        let delay = self.pacing.borrow().announcement_delay();
        // In a large cluster, look for seeds twice before announcing: at once, and after the delay.
        if let Some(delay) = delay {
            for pause in [Duration::ZERO, delay] {
                tokio::time::sleep(pause).await;
                let (seeds, are_enough) = self.seeds(own).await;
                if are_enough {
                    return seeds;
                }
            }
        }

        self.synchronize(Timing::Forced).await;
        let (seeds, _are_enough) = self.seeds(own).await;
        seeds
    }

    /// Patches the Node object if it differs from the last report and the announcements.
    async fn synchronize(&self, timing: Timing) {
        let mut known = self.known.lock().await;
        // A patch is computed from the node's metadata, so nothing can be sent before the API server has answered once.
        let Some((node, _)) = &*known else { return };

        // Until this driver's first report, keep the labels and the text that the previous driver process on this
        // node reported.
        let (mut labels, text) = self.reported.borrow().clone().unwrap_or_else(|| {
            (node.labels.clone(), node.annotations.get(&self.keys.models).cloned().unwrap_or_default())
        });
        // Other nodes search by label. So each announced agent needs its label, even before its copy is reported.
        let announced: Vec<_> = self.announced.borrow().values().cloned().collect();
        for agent in &announced {
            labels.entry(agent.label.clone()).or_insert(State::Loading.as_str().to_owned());
        }

        let peers = json!(announced.iter().map(|agent| (&agent.cluster, agent.address)).collect::<Vec<_>>());
        let annotations = [(self.keys.models.clone(), text), (self.keys.peers.clone(), peers.to_string())];
        let patch = self.keys.patch(node, &labels, &annotations.into());

        // A change of the labels or of the peers is urgent. A change of the descriptive text alone is not.
        let is_urgent = patch["labels"] != json!({}) || patch["annotations"].get(&self.keys.peers).is_some();
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        // `allows` remembers when it was last called, so it is called even for a forced patch.
        let is_allowed = self.pacing.borrow_mut().allows(now, is_urgent) || timing == Timing::Forced;
        let has_changes = is_urgent || patch["annotations"] != json!({});
        if is_allowed
            && has_changes
            && let Some(node) = self.ok_or_log(self.api.patch_node(&self.name, patch).await)
        {
            *known = Some((node, Instant::now()));
        }
    }

    /// Converts the result of an API request to an `Option`. Of several failures in a row, only the first is logged.
    fn ok_or_log<T>(&self, result: Result<T, ApiError>) -> Option<T> {
        let was_failing = self.is_failing.replace(result.is_err());
        if !was_failing && let Err(error) = &result {
            tracing::warn!(event = "api_request_failed", %error, "the node's labels may be out of date, and new loads find no peers");
        }
        result.ok()
    }
}

/// Returns the text of the annotation, which describes these copies and the failed models that have no copy.
fn text_of(copies: &[CopyStatus], failures: &[(String, String)]) -> String {
    let failed = |url: &str, reason: &str| {
        format!("{url} failed: {}", with_pod_remedies(reason).chars().take(MAX_REASON).collect::<String>())
    };
    let describe_copy = |CopyStatus { record, pods, failure, .. }: &CopyStatus| match failure {
        Some(reason) => (failed(&record.url, reason), *pods),
        None => (
            format!("{} {}% of version {}", record.url, record.percent, record.content.version_name()),
            *pods,
        ),
    };

    let texts =
        copies.iter().map(describe_copy).chain(failures.iter().map(|(url, reason)| (failed(url, reason), 0)));

    // `reports_pods` searches the text for suffixes such as ` (2 pods)`. A pod chooses its own URL, and could fake such
    // a suffix there. So escape any lookalike before appending the real suffix.
    let with_pods = |(text, pods): (String, usize)| {
        text.replace(" pod)", "%20pod)").replace(" pods)", "%20pods)") + &pods_text(pods)
    };
    let texts: Vec<_> = texts.map(with_pods).collect();
    if texts.is_empty() { "none".to_owned() } else { texts.join(", ") }
}

/// Returns the suffix that says how many pods use a copy.
fn pods_text(pods: usize) -> String {
    match pods {
        0 => String::new(),
        1 => " (1 pod)".to_owned(),
        _ => format!(" ({pods} pods)"),
    }
}

/// Whether a node's annotation says that pods use one of its copies.
pub(super) fn reports_pods(text: &str) -> bool {
    text.contains(" pod)") || text.contains(" pods)")
}

/// Returns a hash of all parts, as 16 hexadecimal digits.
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

    fn copy(url: &str, percent: u64, has_agent: bool, include: &[&str]) -> CopyStatus {
        let mut record = Record { url: url.to_owned(), percent, ..Record::default() };
        record.content.selection = json!([[null, include, []]]).to_string();
        CopyStatus { record, pods: 0, has_agent, failure: None }
    }

    #[test]
    fn a_label_says_what_a_new_pod_would_find() {
        let url = "s3://b/m/";
        let (whole, part) = (|| copy(url, 100, false, &[]), || copy(url, 100, true, &["*.json"]));
        for (copies, state) in [
            (vec![part()], Some("partial")),
            (vec![whole(), part()], Some("complete")),
            (vec![copy(url, 5, true, &[]), whole()], Some("loading")),
            (vec![copy(url, 0, false, &[])], None),
        ] {
            assert_eq!(keys().labels_of(&copies).get("model.ossc/b.m").map(String::as_str), state);
        }
    }

    #[test]
    fn a_url_is_no_report_of_pods() {
        let unused = || copy("s3://b/m (2 pods)/", 100, false, &[]);
        assert!(!reports_pods(&text_of(&[unused()], &[("s3://b/ (1 pod)".to_owned(), "denied".to_owned())])));
        assert!(reports_pods(&text_of(&[CopyStatus { pods: 1, ..unused() }], &[])));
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
