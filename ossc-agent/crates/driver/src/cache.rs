//! Manages the models that the CSI driver stores on a Kubernetes node.
//!
//! When a pod needs a model as a volume, the kubelet calls the driver, and names the target path at which to mount the
//! volume. The driver mounts a [copy](crate::model_copy) there. The copy's agent downloads the files and serves them to
//! other nodes. The Helm chart that installs the driver can also list models to download in advance.
//!
//! This module chooses the copy for each volume, and starts and stops the agents. Copies are stored in a *place*, which
//! is a folder on a disk or the memory. If a place is full, the least recently used copies are evicted.
//!
//! A copy in use has an agent, and is neither changed nor evicted. A copy is in use in three cases:
//!
//! - A pod mounts it, or mounted it before a reboot.
//! - A call from the kubelet is waiting to mount it ([`Lease`]).
//! - It is the current version of a model that the chart wants on this node.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant, SystemTime};

use prometheus_client::metrics::counter::Counter;
use tokio::sync::Mutex;

use super::Error;
use super::agent_process::AgentProcess;
use super::agent_spec::{AgentSpec, Content};
use super::budget::{Space, sum};
use super::model_copy::{COPIES, ModelCopy, Record, has_pod, is_pod_on_node};
use super::node_status::{CopyStatus, NodeStatus, short_hash};
use super::settings::{Model, Settings};
use super::usage::{Usage, Users};
use ossc_base::{ByteSize, error_chain};
use ossc_status::snapshot::{LoadState, Snapshot};

/// How long the agent of an unused copy keeps running ("lingers"). During that time, the agent still downloads and
/// serves other nodes. `--peers-linger` has the same default.
const LINGER: Duration = Duration::from_secs(600);
/// Maximum number of unused copies whose agents linger. The chart requests enough memory for this many agents.
const MAX_LINGERING: usize = 4;
/// Minimum time before a failing agent is replaced by a new agent with the same settings.
const MIN_UPTIME: Duration = Duration::from_secs(30);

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

/// A copy, together with its agent and its users.
struct Entry {
    copy: Rc<ModelCopy>,
    agent: RefCell<Option<Rc<AgentProcess>>>,
    /// The number of [`Lease`]s on this copy.
    leases: Cell<usize>,
    waiting: WaitingPods,
    users: Cell<UserCount>,
}

/// The users of a copy at the last [`Cache::count_users`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct UserCount {
    /// Pods that mounted the copy.
    pods: usize,
    /// Whether a lease existed at the time of the count. The call that held the lease may have mounted the copy since
    /// then. So the copy counts as used until the next count.
    had_lease: bool,
}

/// Whether the driver may start agents.
#[derive(Debug, PartialEq, Eq)]
enum Phase {
    Serving,
    ShuttingDown,
}

/// Keeps a copy in use until the lease is dropped.
pub(super) struct Lease {
    entry: Rc<Entry>,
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

    /// Returns the incomplete copies whose agents fail, each with the agent's settings.
    pub(super) async fn failing_loads(&self) -> Vec<(Rc<ModelCopy>, AgentSpec)> {
        let mut loads = Vec::new();
        for entry in self.entries().iter().filter(|entry| entry.copy.record().percent < 100) {
            if let Some(agent) = entry.agent()
                && agent.is_failing().await
            {
                loads.push((Rc::clone(&entry.copy), agent.source().clone()));
            }
        }
        loads
    }

    /// Restarts the agent of a copy with the settings `new`, if the agent still uses the settings `old`. Returns
    /// whether the agent was restarted.
    pub(super) async fn replace_source(
        &self,
        copy: &ModelCopy,
        old: &AgentSpec,
        new: AgentSpec,
    ) -> Result<bool, Error> {
        let phase = self.changes.lock().await;
        if *phase == Phase::ShuttingDown {
            return Ok(false);
        }

        let uses_old_settings = |entry: &Rc<Entry>| {
            entry.copy.id == copy.id && entry.agent().is_some_and(|agent| agent.source() == old)
        };
        let Some(entry) = self.entries().into_iter().find(uses_old_settings) else {
            return Ok(false);
        };

        copy.set_source(&new)?;
        entry.stop_agent().await;
        self.start_agent(&entry, new);
        Ok(true)
    }

    /// Whether the current version of one of the chart's models has no agent, or a failing agent.
    pub(super) async fn is_failing(&self, model: &str) -> bool {
        let entry = self.entries().into_iter().find(|entry| entry.copy.record().models.contains(model));
        match entry.and_then(|entry| entry.agent()) {
            Some(agent) => agent.is_failing().await,
            None => true,
        }
    }

    /// Fails if the wanted copy would exceed the namespace's budget. A copy that several namespaces share counts fully
    /// for each of them.
    fn check_budget(&self, wanted: &Wanted, target: &Path, namespace: &str) -> Result<(), Error> {
        let budgets = &self.settings.namespace_budgets;
        // The entry `*` applies to all namespaces that have no entry of their own.
        let Some(budget) = budgets.get(namespace).or(budgets.get("*")) else { return Ok(()) };

        let mut room = budget.of(Space::on_disk(&self.settings.folder, self.settings)?.total);
        for copy in self.copies() {
            // An earlier call for this volume may have charged the namespace for another version. Remove that charge.
            // If the record cannot be written, the only effect is that the old charge remains.
            copy.update(|record| drop(record.namespaces.remove(target))).ok();
            let Record { content, volumes, namespaces, .. } = copy.record();
            let counts_for_namespace =
                volumes.contains(target) || namespaces.values().any(|other| other == namespace);
            if counts_for_namespace {
                // The namespace is already charged for this version, so the new volume costs nothing.
                if content.is_same(&wanted.content) {
                    return Ok(());
                }
                room = room.saturating_sub(content.bytes);
            }
        }

        if wanted.content.bytes > room {
            return Err(Error::OverBudget {
                url: wanted.url.clone(),
                needed: ByteSize(wanted.content.bytes),
                room: ByteSize(room),
            });
        }
        Ok(())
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

    /// Makes sure that the copy has an agent. A new agent is started with the settings `source`.
    ///
    /// `is_renewal` is true if `source` contains the current settings of one of the chart's models.
    ///
    /// A running agent is replaced in these cases:
    ///
    /// - The agent is failing, and `source` differs from its settings.
    /// - The agent is failing, and has run for `MIN_UPTIME`.
    /// - A renewal changes the configuration.
    /// - A renewal changes only the credentials, and the download is incomplete.
    async fn ensure_agent(&self, entry: &Entry, source: AgentSpec, is_renewal: bool) -> Result<(), Error> {
        if let Some(agent) = entry.agent() {
            let is_failing = agent.is_failing().await;
            let has_new_settings = source != *agent.source();
            let needs_new_settings =
                source.config != agent.source().config || entry.copy.record().percent < 100;

            let should_retry = is_failing && (has_new_settings || agent.uptime() >= MIN_UPTIME);
            let should_renew = is_renewal && has_new_settings && needs_new_settings;
            if !should_retry && !should_renew {
                return if is_renewal { entry.copy.set_source(&source) } else { Ok(()) };
            }
            entry.stop_agent().await;
        }

        entry.copy.set_source(&source)?;
        self.start_agent(entry, source);
        Ok(())
    }

    /// Starts the agent of a copy.
    ///
    /// The agent may take identical files from other copies of the same origin, instead of downloading them. This
    /// bypasses no access check, because the store has already accepted the credentials in `source` for these files.
    fn start_agent(&self, entry: &Entry, source: AgentSpec) {
        let own = entry.copy.record();
        let others =
            self.records().filter(|other| other.dir != own.dir && other.content.origin == own.content.origin);
        let other_directories = others.flat_map(Record::directories).collect();

        let psk_file = self.settings.psk_file.clone();
        let agent =
            AgentProcess::start(Rc::clone(&entry.copy), source, self.node, psk_file, other_directories);
        entry.agent.replace(Some(Rc::new(agent)));
    }

    /// Does the periodic maintenance. Starts missing agents for the copies in use, stops the agents that have
    /// lingered long enough, and evicts copies. Returns the state of each copy.
    pub(super) async fn maintain(&self) -> Result<Vec<CopyStatus>, Error> {
        let changes = self.changes.lock().await;
        self.count_users()?;

        // Visit the most recently used copies first, so that their agents are the ones that may linger.
        let mut entries = self.entries();
        let mut lingering = 0;
        entries.sort_by_cached_key(|entry| entry.copy.idle_time());
        for entry in entries {
            let is_used = !entry.is_idle() || self.is_wanted(&entry);
            if is_used {
                entry.copy.set_last_use(SystemTime::now());
            }
            if !is_used && entry.agent().is_some() {
                lingering += 1;
            }

            let should_stop = !is_used && (lingering > MAX_LINGERING || entry.copy.idle_time() >= LINGER);
            if should_stop {
                entry.stop_agent().await;
            } else if entry.agent().is_none()
                && !entry.is_idle()
                && let Some(source) = entry.copy.source()
            {
                self.start_agent(&entry, source);
            }
        }

        self.trim().await?;
        drop(changes);

        Ok(self.copy_statuses().await)
    }

    async fn copy_statuses(&self) -> Vec<CopyStatus> {
        let mut copies = Vec::new();
        for entry in self.entries() {
            let failure = match Lease::status_of(&entry).await {
                Ok(status) => status.as_ref().and_then(refusal),
                Err(Error::Load { reason, .. }) => Some(reason),
                Err(error) => Some(error_chain(&error)),
            };
            let pods = entry.users.get().pods;
            let has_agent = entry.agent().is_some();
            copies.push(CopyStatus { record: entry.copy.record(), pods, has_agent, failure });
        }
        copies
    }

    /// Stops all agents. If the driver is being uninstalled, also frees the unused copies in memory, because no later
    /// driver would free them.
    pub(super) async fn shut_down(&self, is_uninstalled: impl Future<Output = bool>) {
        let mut phase = self.changes.lock().await;
        *phase = Phase::ShuttingDown;

        // Signal all agents before waiting for any, so that they exit in parallel.
        for agent in self.entries().iter().filter_map(|entry| entry.agent()) {
            agent.request_stop();
        }
        for entry in self.entries() {
            entry.stop_agent().await;
        }

        if self.records().any(|record| record.in_memory)
            && is_uninstalled.await
            && let Err(error) = self.free_memory().await
        {
            tracing::warn!(
                event = "memory_not_freed",
                error = error_chain(&error),
                "cannot free the models in memory"
            );
        }
    }

    /// Reads the node's mount tables, and records which volumes use each copy.
    ///
    /// If the caller holds the lock `changes`, a copy that is found idle stays idle until the lock is released.
    pub(super) fn count_users(&self) -> Result<(), Error> {
        let volume_mounts = Usage::from_volume_mounts()?;
        let mut node_mounts = None;
        for entry in self.entries() {
            let record = entry.copy.record();
            let Users { mut pods, volumes: mut targets } = volume_mounts.users(&record.dir)?;
            // After a reboot, a volume's pod still exists but the volume is not mounted. Keep such a volume in the
            // record, so that it gets the same copy again.
            let is_pinned = |target: &PathBuf| has_pod(target) && !volume_mounts.is_mount_point(target);
            targets.extend(record.volumes.into_iter().filter(is_pinned));

            // Stop charging namespaces for volumes that no longer have a pod and are not waiting for this copy.
            let mut namespaces = record.namespaces;
            namespaces.retain(|target, _| has_pod(target) || entry.waiting.current().contains_key(target));
            // Ignore a failed write, because a full disk must not keep pods from mounting a cached model.
            entry
                .copy
                .update(|record| {
                    record.volumes = targets;
                    record.namespaces = namespaces;
                })
                .ok();

            if pods == 0 && record.is_of_chart {
                // A container may also mount one of the chart's models as a `hostPath` volume. Such a mount appears
                // only in the container's own mount table. So read the mount tables of all processes, and keep them
                // in `node_mounts` for the remaining copies.
                let usage = match node_mounts.take() {
                    Some(usage) => usage,
                    None => Usage::from_node_mounts()?,
                };
                pods = usage.users(&record.dir)?.pods;
                node_mounts = Some(usage);
            }
            entry.users.set(UserCount { pods, had_lease: entry.leases.get() > 0 });
        }
        Ok(())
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

    /// The number of evicted copies.
    pub(crate) fn evictions(&self) -> &Counter {
        &self.evictions
    }

    /// Returns the usage of each folder in the settings, and of the memory.
    pub(crate) fn places(&self) -> Vec<PlaceUsage> {
        let folders: BTreeSet<_> = self.settings.folders().collect();
        let disks =
            folders.into_iter().map(|folder| (folder.display().to_string(), Place::Disk(folder.to_owned())));
        let usage = |(name, place)| {
            let Occupancy { space, used_bytes, unused_sizes, .. } = self.occupancy(&place).ok()?;
            Some(PlaceUsage { name, used: used_bytes, unused: sum(&unused_sizes), budget: space.budget })
        };
        disks.chain([("memory".to_owned(), Place::Memory)]).filter_map(usage).collect()
    }

    /// Evicts unused copies until there is room for the wanted copy. The space of `replaced` counts as free, because
    /// the wanted copy will overwrite it. If evicting cannot make enough room, evicts nothing and fails.
    ///
    /// The chart's models count towards the budget, but may exceed it. They are refused only if the disk or the memory
    /// has too little free space.
    async fn make_room(&self, wanted: &Wanted, replaced: Option<&Entry>) -> Result<(), Error> {
        let place = if wanted.in_memory { Place::Memory } else { Place::Disk(self.folder_of(wanted)) };
        let Occupancy { space, used_bytes, unused, unused_sizes } =
            self.expected_occupancy(&place, replaced)?;

        let needed = wanted.content.bytes;
        let budget_applies = wanted.model.is_none();
        let room = space.room(used_bytes, &unused_sizes, budget_applies);
        if needed > room {
            return Err(Error::NoRoom {
                url: wanted.url.clone(),
                needed: ByteSize(needed),
                room: ByteSize(room),
                place: place.medium(),
                remedy: place.remedy(&space, &unused_sizes, needed),
            });
        }

        let evictions = space.evictions(used_bytes, &unused_sizes, needed);
        self.evict(unused.iter().take(evictions)).await
    }

    /// Returns what the occupancy of a place will be once `replaced` is gone and the agents of all copies in use have
    /// created their files.
    fn expected_occupancy(&self, place: &Place, replaced: Option<&Entry>) -> Result<Occupancy, Error> {
        let mut occupancy = self.occupancy(place)?;
        let available = &mut occupancy.space.available;

        if let Some(replaced) = replaced {
            let record = replaced.copy.record();
            occupancy.used_bytes = occupancy.used_bytes.saturating_sub(record.content.bytes);
            if record.is_laid_out() {
                *available = available.saturating_add(record.content.bytes);
            }
        }

        // A copy that was accepted a moment ago takes no space until its agent has created the files. Subtract that
        // space now, so that it is not promised twice.
        for entry in self.entries().iter().filter(|entry| !entry.is_idle()) {
            let record = entry.copy.record();
            let is_replaced = replaced.is_some_and(|replaced| replaced.copy.id == entry.copy.id);
            if !record.is_laid_out() && !is_replaced {
                *available = available.saturating_sub(place.bytes_of(&record).unwrap_or(0));
            }
        }

        Ok(occupancy)
    }

    /// Evicts unused copies from each place that exceeds its budget, or that has less free space than the driver must
    /// leave. Also evicts the copies in memory that the chart no longer wants.
    async fn trim(&self) -> Result<(), Error> {
        let place_of =
            |record: Record| if record.in_memory { Place::Memory } else { Place::Disk(record.folder) };
        for place in self.records().map(place_of).collect::<BTreeSet<_>>() {
            let Occupancy { space, used_bytes, unused, unused_sizes } = self.occupancy(&place)?;
            let new_copy_bytes = 0;
            // Spare a copy that was used recently, because a replacement for its last pod may be just starting. But if
            // the disk is so full that the kubelet is about to evict pods, losing the copy is the smaller harm.
            let to_evict = unused
                .iter()
                .take(space.evictions(used_bytes, &unused_sizes, new_copy_bytes))
                .filter(|entry| space.is_under_pressure() || entry.copy.idle_time() >= LINGER);
            self.evict(to_evict).await?;
        }

        let is_unwanted_in_memory = |entry: &&Rc<Entry>| {
            let record = entry.copy.record();
            record.in_memory && record.is_of_chart && entry.is_idle() && !self.is_wanted(entry)
        };
        self.evict(self.entries().iter().filter(is_unwanted_in_memory)).await
    }

    /// Frees the copies in memory that no pod uses. If such a model also has a copy on disk, the copy on disk stays.
    async fn free_memory(&self) -> Result<(), Error> {
        self.count_users()?;
        for entry in self.entries() {
            let record = entry.copy.record();
            if record.in_memory && entry.users.get().pods == 0 {
                // Remove the link below /run/ossc that leads to the copy. Unmounting then frees the memory.
                ossc_modeldir::model_link::remove_named(&record.dir);
                ossc_sys::bind_mount::unmount(&record.dir).map_err(Error::io("unmount", &record.dir))?;
            }
        }
        Ok(())
    }

    /// Measures the space of a place, and divides its copies into used and unused ones.
    fn occupancy(&self, place: &Place) -> Result<Occupancy, Error> {
        let space = match place {
            Place::Disk(folder) => Space::on_disk(folder, self.settings)?,
            Place::Memory => Space::in_memory(self.settings.memory_budget)?,
        };

        let copies_with_sizes = self
            .entries()
            .into_iter()
            .filter_map(|entry| place.bytes_of(&entry.copy.record()).map(|bytes| (entry, bytes)));
        let (mut unused, used): (Vec<_>, Vec<_>) =
            copies_with_sizes.partition(|(entry, _)| entry.is_idle() && !self.is_wanted(entry));
        unused.sort_by_cached_key(|(entry, _)| entry.copy.last_use());

        let used_bytes = sum(&used.iter().map(|(_, bytes)| *bytes).collect::<Vec<_>>());
        let (unused, unused_sizes) = unused.into_iter().unzip();
        Ok(Occupancy { space, used_bytes, unused, unused_sizes })
    }

    async fn evict(&self, entries: impl Iterator<Item = &Rc<Entry>>) -> Result<(), Error> {
        for entry in entries {
            let record = entry.copy.record();
            if record.percent < 100 {
                // Cancel the download before stopping the agent. After a mere SIGTERM, the keeper would hold the
                // incomplete files open for the next agent, so their space would not be freed. The request fails if no
                // agent runs, and there is nothing to cancel then.
                ossc_status::Client::new(&record.dir).cancel().await.ok();
            }
            entry.stop_agent().await;
            entry.copy.remove().await?;

            self.entries.borrow_mut().retain(|other| !Rc::ptr_eq(other, entry));
            self.evictions.inc();
            tracing::info!(event = "copy_evicted", from = record.url, bytes = %ByteSize(record.content.bytes), "deleted an unused copy");
        }
        Ok(())
    }
}

impl Entry {
    fn new(copy: ModelCopy) -> Rc<Self> {
        Rc::new(Self {
            copy: Rc::new(copy),
            agent: RefCell::default(),
            leases: Cell::default(),
            waiting: WaitingPods::default(),
            users: Cell::default(),
        })
    }

    fn agent(&self) -> Option<Rc<AgentProcess>> {
        self.agent.borrow().clone()
    }

    /// Whether no pod uses the copy or waits for it.
    fn is_idle(&self) -> bool {
        let was_unused_at_last_count = self.users.get() == UserCount { pods: 0, had_lease: false };
        if self.leases.get() > 0 || !was_unused_at_last_count || !self.waiting.current().is_empty() {
            return false;
        }

        // After a reboot, a pod may still exist although its volume is not mounted yet.
        !self.copy.record().volumes.iter().any(|target| has_pod(target))
    }

    async fn stop_agent(&self) {
        if let Some(agent) = self.agent.take() {
            agent.stop().await;
        }
    }
}

impl Lease {
    fn new(entry: &Rc<Entry>) -> Self {
        entry.leases.update(|leases| leases + 1);
        entry.copy.set_last_use(SystemTime::now());
        Self { entry: Rc::clone(entry) }
    }

    /// Sets whether the volume at `target` is waiting for the copy.
    ///
    /// A waiting volume keeps the copy in use after the lease is dropped, until the kubelet calls again.
    pub(super) fn set_awaited(&self, target: &Path, is_awaited: bool) {
        self.entry.waiting.set(target, is_awaited);
    }

    pub(super) fn record(&self) -> Record {
        self.entry.copy.record()
    }

    /// Returns the status of the download, or `None` until the agent has made the files visible.
    pub(super) async fn status(&self) -> Result<Option<Snapshot>, Error> {
        Self::status_of(&self.entry).await
    }

    async fn status_of(entry: &Entry) -> Result<Option<Snapshot>, Error> {
        let Some(agent) = entry.agent() else { return Ok(None) };
        let Some(status) = agent.status().await? else { return Ok(None) };

        let ready_percent =
            (u128::from(status.bytes.ready) * 100).checked_div(status.bytes.total.into()).unwrap_or(0);
        // 100 % means that the load is complete, so stay at 99 % until the agent says so.
        let percent = if status.state == LoadState::Complete {
            100
        } else {
            u64::try_from(ready_percent).unwrap_or(0).min(99)
        };

        // Ignore a failed write, because a full disk must not keep pods from mounting a cached model.
        entry.copy.update(|record| record.percent = percent).ok();
        Ok(Some(status))
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.entry.leases.update(|leases| leases - 1);
    }
}

/// Returns why a download cannot be completed, or `None` if no file has failed.
pub(super) fn refusal(status: &Snapshot) -> Option<String> {
    // The text is published in an annotation of the Kubernetes node, where it may be truncated. So the remedy comes
    // before the cause.
    let remedy = "if the source has changed, delete the pod and create it again";
    status.refused.first().map(|file| format!("{} cannot be fetched ({remedy}): {}", file.name, file.why))
}

/// A place in which copies are stored: either the disk that contains a folder, or the memory.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Place {
    Disk(PathBuf),
    Memory,
}

impl Place {
    /// The kind of place, for messages.
    fn medium(&self) -> &'static str {
        match self {
            Self::Disk(_) => "disk",
            Self::Memory => "memory",
        }
    }

    /// The change to the chart's values that would make room here for `needed` bytes.
    fn remedy(&self, space: &Space, unused_sizes: &[u64], needed: u64) -> &'static str {
        match self {
            Self::Memory => "raise volumes.memoryBudget",
            // The floor is the free space that the driver must leave on the disk.
            Self::Disk(_) if space.is_floor_in_the_way(unused_sizes, needed) => {
                "lower volumes.diskReserve, which keeps the kubelet from evicting pods,"
            }
            Self::Disk(_) => "raise volumes.diskBudget",
        }
    }

    /// Returns the size of a copy if the copy is or will be stored in this place.
    fn bytes_of(&self, record: &Record) -> Option<u64> {
        let is_here = match self {
            Self::Disk(folder) => {
                // A copy in memory takes disk space only if its files are also written to `disk_dir`.
                record.folder == *folder && (!record.in_memory || record.disk_dir.is_some())
            }
            Self::Memory => record.in_memory,
        };
        is_here.then_some(record.content.bytes)
    }
}

/// The space of a place, and the copies that are stored in it.
struct Occupancy {
    space: Space,
    /// Total size in bytes of the copies in use.
    used_bytes: u64,
    /// The unused copies, the least recently used first.
    unused: Vec<Rc<Entry>>,
    /// The sizes of the unused copies in bytes, in the same order.
    unused_sizes: Vec<u64>,
}

/// How many bytes of a place are used, for the metrics.
#[derive(Debug)]
pub(crate) struct PlaceUsage {
    /// The folder, or `memory`.
    pub(crate) name: String,
    pub(crate) used: u64,
    pub(crate) unused: u64,
    pub(crate) budget: u64,
}

/// How long a pod counts as waiting after the kubelet's last call for it. The kubelet pauses for at most 122 s between
/// two calls (`maxDurationBeforeRetry` in pkg/util/goroutinemap/exponentialbackoff).
const LONGEST_PAUSE: Duration = Duration::from_secs(150);

/// The pods that wait for a copy to be complete. Maps the target path of each volume to the time of the kubelet's last
/// call.
///
/// The kubelet's calls for these pods time out, and the kubelet pauses before it calls again. Without this list, the
/// copy would count as unused during that pause, and the download for another waiting pod would evict it.
#[derive(Debug, Default)]
struct WaitingPods(RefCell<BTreeMap<PathBuf, Instant>>);

impl WaitingPods {
    fn set(&self, target: &Path, is_waiting: bool) {
        if is_waiting {
            self.0.borrow_mut().insert(target.to_owned(), Instant::now());
        } else {
            self.0.borrow_mut().remove(target);
        }
    }

    /// Forgets the pods that no longer wait, and returns the remaining entries.
    fn current(&self) -> RefMut<'_, BTreeMap<PathBuf, Instant>> {
        let mut volumes = self.0.borrow_mut();
        // If a pod is deleted before its volume was mounted, the kubelet does not tell the driver. But it removes the
        // pod's folder, so check for that folder.
        volumes.retain(|target, last_call| last_call.elapsed() < LONGEST_PAUSE && is_pod_on_node(target));
        volumes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_waits_until_it_is_mounted_or_deleted() {
        let (pod, waiting) = (tempfile::tempdir().unwrap(), WaitingPods::default());
        let target = pod.path().join("volumes/kubernetes.io~csi/model/mount");
        for is_waiting in [true, false, true] {
            waiting.set(&target, is_waiting);
            assert_eq!(waiting.current().is_empty(), !is_waiting);
        }
        drop(pod);
        assert!(waiting.current().is_empty());
    }
}
