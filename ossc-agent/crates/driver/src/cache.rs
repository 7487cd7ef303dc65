//! Manages the models that the CSI driver stores on a Kubernetes node.
//!
//! When a pod needs a model as a volume, the kubelet calls the driver, and names the target path at which to mount the
//! volume. The driver mounts a [copy](crate::model_copy) there. The copy's agent downloads the files and serves them to
//! other nodes. The Helm chart that installs the driver can also list models to download in advance.
//!
//! This file chooses the copy for each volume. `entry` knows who uses a copy, `agents` runs its agent, and `room`
//! evicts it.
//!
//! A copy in use has an agent, and is neither changed nor evicted. A copy is in use in three cases:
//!
//! - A pod mounts it, or mounted it before a reboot.
//! - A call from the kubelet is waiting to mount it ([`Lease`]).
//! - It is the current version of a model that the chart wants on this node.

mod agents;
mod entry;
mod room;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use prometheus_client::metrics::counter::Counter;
use tokio::sync::Mutex;

use self::entry::Entry;
pub(super) use self::entry::{Lease, refusal};
use super::Error;
use super::agent_spec::{AgentSpec, Content};
use super::model_copy::{COPIES, ModelCopy, Record};
use super::node_status::{NodeStatus, short_hash};
use super::settings::{Model, Settings};

/// How long the agent of an unused copy keeps running ("lingers"). During that time, the agent still downloads and
/// serves other nodes. `--peers-linger` has the same default.
const LINGER: Duration = Duration::from_secs(600);

/// The version of a model that a volume or the chart needs, and where to store it.
pub(super) struct Wanted {
    pub(super) url: String,
    pub(super) content: Content,
    /// The settings and credentials with which an agent can download this version.
    pub(super) source: AgentSpec,
    pub(super) in_memory: bool,
    /// The chart's model, or `None` for a volume that names its source itself.
    pub(super) model: Option<Model>,
}

/// Whether the driver may start agents.
#[derive(Debug, PartialEq, Eq)]
enum Phase {
    Serving,
    ShuttingDown,
}

/// All copies of the driver on this node.
pub(super) struct Cache {
    settings: &'static Settings,
    node: &'static NodeStatus,
    entries: RefCell<Vec<Rc<Entry>>>,
    /// The lock that a task must hold to add, change or remove a copy or an agent. Its value says whether agents may
    /// still be started.
    changes: Mutex<Phase>,
    /// Names of the models that the chart wants on this node.
    wanted_models: RefCell<BTreeSet<String>>,
    evictions: Counter,
}

impl Cache {
    pub(super) fn open(settings: &'static Settings, node: &'static NodeStatus) -> Result<Self, Error> {
        // Skip copies whose folder is missing. The driver's pod does not mount the folders of models that the chart no
        // longer lists.
        let copies = ModelCopy::open_all(settings)?.into_iter().filter(|copy| copy.record().folder.exists());

        // The chart selects the nodes for a model by their labels. Until this node's labels are known, assume that it
        // needs all of the chart's models, so that none of them is evicted.
        let wanted_models = RefCell::new(settings.models.iter().map(|model| model.name.clone()).collect());

        Ok(Self {
            settings,
            node,
            entries: RefCell::new(copies.map(Entry::new).collect()),
            changes: Phase::Serving.into(),
            wanted_models,
            evictions: Counter::default(),
        })
    }

    pub(super) fn copies(&self) -> Vec<Rc<ModelCopy>> {
        self.entries().iter().map(|entry| Rc::clone(&entry.copy)).collect()
    }

    pub(super) fn records(&self) -> impl Iterator<Item = Record> {
        self.entries().into_iter().map(|entry| entry.copy.record())
    }

    pub(super) fn set_wanted_models(&self, names: BTreeSet<String>) {
        self.wanted_models.replace(names);
    }

    /// Registers an existing model directory as a copy. Does nothing if the directory is already registered.
    pub(super) fn adopt(&self, record: Record, source: &AgentSpec) -> Result<(), Error> {
        if self.records().any(|other| other.dir == record.dir) {
            return Ok(());
        }

        let id = short_hash(&[&record.dir.to_string_lossy()]);
        let entry = self.add(&id, record)?;
        entry.copy.set_source(source)
    }

    /// Returns a lease on the copy of the wanted version, and makes sure that the copy's agent runs.
    ///
    /// If the node has no such copy, an unused copy of another version is updated, which saves downloading the
    /// unchanged files. If there is no such copy either, a new copy is created.
    ///
    /// Each Kubernetes namespace can have a budget of bytes. `charged_volume` is the volume's target path, and the
    /// namespace to charge. It is `None` if the volume counts towards no budget.
    pub(super) async fn acquire(
        &'static self,
        wanted: Wanted,
        charged_volume: Option<(PathBuf, String)>,
    ) -> Result<Lease, Error> {
        // Work in a separate task, so that the change is completed even if the kubelet cancels its call.
        let task = tokio::task::spawn_local(async move {
            let phase = self.changes.lock().await;
            if *phase == Phase::ShuttingDown {
                return Err(Error::Load { url: wanted.url, reason: "the driver is restarting".to_owned() });
            }

            self.count_users()?;
            if let Some((target, namespace)) = &charged_volume {
                self.check_budget(&wanted, target, namespace)?;
            }

            let lease = self.choose(&wanted).await?;
            // Ignore a failed write, because a full disk must not keep pods from mounting a cached model.
            lease.entry.copy.update(|record| record.namespaces.extend(charged_volume)).ok();
            if let Some(model) = &wanted.model {
                self.assign(&lease.entry, model)?;
            }
            // For a model of the chart, `wanted.source` contains the latest settings and credentials.
            let is_renewal = wanted.model.is_some();
            self.ensure_agent(&lease.entry, wanted.source, is_renewal).await?;
            Ok(lease)
        });

        task.await.map_err(|error| Error::io("choose", "a copy")(error.into()))?
    }

    /// Returns the record of the copy to which the volume at `target` is pinned. A volume is pinned to the copy that
    /// it had mounted before the node rebooted.
    pub(super) fn pinned(&self, target: &Path) -> Option<Record> {
        self.records().find(|record| record.volumes.contains(target))
    }

    /// Finds, reuses or creates the copy for a version, and makes room for it.
    async fn choose(&self, wanted: &Wanted) -> Result<Lease, Error> {
        if let Some(entry) = self.find(wanted) {
            let lease = Lease::new(&entry);
            // If the copy's files do not exist and no agent is creating them, the copy still needs its space.
            if entry.agent().is_none() && !entry.copy.record().is_laid_out() {
                self.make_room(wanted, Some(&entry)).await?;
            }
            return Ok(lease);
        }

        // Take the lease before making room, so that the copy that will be updated is not evicted.
        let replaceable = self.find_replaceable(wanted);
        let lease = replaceable.as_ref().map(Lease::new);
        self.make_room(wanted, replaceable.as_deref()).await?;

        let Some(lease) = lease else { return self.create(wanted) };
        lease.entry.stop_agent().await;
        lease.entry.copy.update(|record| {
            record.url.clone_from(&wanted.url);
            record.content = wanted.content.clone();
            record.percent = 0;
        })?;
        Ok(lease)
    }

    /// Returns the most recently used idle copy of another version that can be updated to the wanted version.
    fn find_replaceable(&self, wanted: &Wanted) -> Option<Rc<Entry>> {
        let is_replaceable = |entry: &Rc<Entry>| {
            let record = entry.copy.record();
            // A copy qualifies if it belongs to the wanted model of the chart and to no other model. It also
            // qualifies if it has the same source and patterns, and the chart does not want it. Such a copy must be in
            // the private folder, because the files may come with a pod's keys.
            let is_only_for_this_model = wanted
                .model
                .as_ref()
                .is_some_and(|model| record.models.len() == 1 && record.models.contains(&model.name));
            let has_same_source = record.content.origin == wanted.content.origin
                && record.content.selection == wanted.content.selection;
            let is_private = record.subfolder().is_some();
            self.is_in_wanted_place(wanted, &record)
                && entry.is_idle()
                && (is_only_for_this_model || (has_same_source && is_private && !self.is_wanted(entry)))
        };
        self.entries().into_iter().filter(is_replaceable).max_by_key(|entry| entry.copy.last_use())
    }

    /// Creates an empty copy for a version.
    fn create(&self, wanted: &Wanted) -> Result<Lease, Error> {
        let url = wanted.url.clone();
        let content = wanted.content.clone();
        let id = short_hash(&[&self.settings.name, &content.version, &format!("{:?}", SystemTime::now())]);
        let folder = self.folder_of(wanted);
        let record = Record {
            url,
            content,
            dir: folder.join(COPIES).join(&id),
            folder,
            in_memory: wanted.in_memory,
            ..Record::default()
        };
        tracing::info!(event = "copy_created", from = record.url, model_dir = %record.dir.display(), "creating a new copy of a model");
        Ok(Lease::new(&self.add(&id, record)?))
    }

    /// Makes a copy the current version of a model of the chart.
    fn assign(&self, entry: &Entry, model: &Model) -> Result<(), Error> {
        for other in self.entries().iter().filter(|other| other.copy.id != entry.copy.id) {
            other.copy.update(|record| record.models.retain(|name| *name != model.name))?;
        }

        entry.copy.update(|record| {
            record.models.insert(model.name.clone());
            record.is_of_chart = true;
            // `model.copy` asks for a second set of the files on disk, for a model that is kept in memory.
            if model.copy && record.disk_dir.is_none() {
                record.disk_dir = Some(record.folder.join(COPIES).join(format!("{}.disk", entry.copy.id)));
            }
        })?;
        // Point the model's fixed path at this copy, by a symbolic link.
        entry.copy.link(&model.path())
    }

    fn entries(&self) -> Vec<Rc<Entry>> {
        self.entries.borrow().clone()
    }

    fn add(&self, id: &str, record: Record) -> Result<Rc<Entry>, Error> {
        let entry = Entry::new(ModelCopy::create(self.settings, id, record)?);
        self.entries.borrow_mut().push(Rc::clone(&entry));
        Ok(entry)
    }

    /// Returns the copy that has exactly the wanted version.
    fn find(&self, wanted: &Wanted) -> Option<Rc<Entry>> {
        let fits = |record: &Record| {
            record.content.is_same(&wanted.content) && self.is_in_wanted_place(wanted, record)
        };
        self.entries().into_iter().find(|entry| fits(&entry.copy.record()))
    }

    /// Whether a copy is stored where it is wanted. A volume accepts a copy in any folder, but a model of the chart
    /// needs a copy in the model's own folder.
    fn is_in_wanted_place(&self, wanted: &Wanted, record: &Record) -> bool {
        record.in_memory == wanted.in_memory
            && (wanted.model.is_none() || record.folder == self.folder_of(wanted))
    }

    fn folder_of(&self, wanted: &Wanted) -> PathBuf {
        wanted.model.as_ref().map_or(&self.settings.folder, |model| &model.folder).clone()
    }

    /// Whether the copy is the current version of a model that the chart wants on this node.
    fn is_wanted(&self, entry: &Entry) -> bool {
        !entry.copy.record().models.is_disjoint(&self.wanted_models.borrow())
    }
}
