//! The copies of a node with their agents: choice, LRU eviction and restarts.
//!
//! A copy is in use while a pod has it, also across a reboot, a mount waits for it ([`Lease`]), or it is the current version of a model that the chart
//! wants on this node. Such a copy has an agent, and is neither changed nor evicted.

mod eviction;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use prometheus_client::metrics::counter::Counter;
use tokio::sync::Mutex;

use super::Error;
use super::agent_process::AgentProcess;
use super::agent_spec::{AgentSpec, Content};
use super::model_copy::{COPIES, ModelCopy, Record, has_pod};
use super::node_status::{CopyStatus, NodeStatus, short_hash};
use super::settings::{Model, Settings};
use super::usage::{Usage, Users};
use super::waiting_pods::WaitingPods;
use ossc_base::error_chain;
use ossc_status::snapshot::{LoadState, Snapshot};

/// How long the agent of an unused copy goes on loading and serving peers. The default of `--peers-linger` is the same.
const LINGER: Duration = Duration::from_secs(600);
/// Most unused copies with an agent. The chart's request for memory covers these.
const MAX_LINGERING: usize = 4;
/// Least time before a failing agent is replaced by one with the same settings.
const MIN_UPTIME: Duration = Duration::from_secs(30);

/// The version of a model that a volume or the chart needs, and its place.
pub(super) struct Wanted {
    pub(super) url: String,
    pub(super) content: Content,
    pub(super) source: AgentSpec,
    pub(super) in_memory: bool,
    /// None for a volume that names its source.
    pub(super) model: Option<Model>,
}

struct Entry {
    copy: Rc<ModelCopy>,
    agent: RefCell<Option<Rc<AgentProcess>>>,
    leases: Cell<usize>,
    waiting: WaitingPods,
    /// Pods that mounted it at the last [`Cache::count_users`], and whether a lease existed then, which may have become a mount.
    users: Cell<(usize, bool)>,
}

/// Keeps a copy in use.
pub(super) struct Lease(Rc<Entry>);

/// All copies of the driver on this node.
pub(super) struct Cache {
    settings: Rc<Settings>,
    node: Rc<NodeStatus>,
    entries: RefCell<Vec<Rc<Entry>>>,
    /// Held while copies or agents change. Its value says that the driver is shutting down.
    changes: Mutex<bool>,
    /// Names of the chart's models for this node.
    wanted_models: RefCell<BTreeSet<String>>,
    evictions: Counter,
}

impl Cache {
    pub(super) fn open(settings: Rc<Settings>, node: Rc<NodeStatus>) -> Result<Self, Error> {
        // The pod does not have the folders of models that the chart no longer lists.
        let copies = ModelCopy::open_all(&settings)?.into_iter().filter(|copy| copy.record().folder.exists());
        // All count as wanted until the node's labels are known.
        let wanted_models = RefCell::new(settings.models.iter().map(|model| model.name.clone()).collect());
        Ok(Self {
            settings,
            node,
            entries: RefCell::new(copies.map(Entry::new).collect()),
            changes: false.into(),
            wanted_models,
            evictions: Counter::default(),
        })
    }

    pub(super) fn copies(&self) -> Vec<Rc<ModelCopy>> {
        self.entries().iter().map(|entry| Rc::clone(&entry.copy)).collect()
    }

    pub(super) fn set_wanted_models(&self, names: BTreeSet<String>) {
        self.wanted_models.replace(names);
    }

    /// Adds a directory that an agent has filled before, unless it is a copy already.
    pub(super) fn adopt(&self, record: Record, source: &AgentSpec) -> Result<(), Error> {
        if self.entries().iter().all(|entry| entry.copy.record().dir != record.dir) {
            self.add(&short_hash(&[&record.dir.to_string_lossy()]), record)?.copy.set_source(source)?;
        }
        Ok(())
    }

    /// The copy of this version, with a running agent. It is the one that the node has, else an unused one of another version,
    /// whose unchanged files stay, else a new one.
    pub(super) async fn acquire(self: &Rc<Self>, wanted: Wanted) -> Result<Lease, Error> {
        let cache = Rc::clone(self);
        // A task of its own is not cancelled with the kubelet's call.
        let task = tokio::task::spawn_local(async move {
            let is_ending = cache.changes.lock().await;
            if *is_ending {
                return Err(Error::Load { url: wanted.url, reason: "the driver is restarting".to_owned() });
            }
            let lease = cache.choose(&wanted).await?;
            if let Some(model) = &wanted.model {
                cache.assign(&lease.0, model)?;
            }
            cache.offer(&lease.0, wanted.source, wanted.model.is_some()).await.map(|()| lease)
        });
        task.await.map_err(|error| Error::io("choose", "a copy")(error.into()))?
    }

    /// The copy that the volume with this target path had before a reboot.
    pub(super) fn pinned(&self, target: &Path) -> Option<Record> {
        self.copies().iter().map(|copy| copy.record()).find(|record| record.volumes.contains(target))
    }

    /// The copies whose agents fail, and the source of each.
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

    /// Restarts the agent of a copy with a new source, if it still has the old one. Returns whether it had.
    pub(super) async fn replace_source(
        &self,
        copy: &ModelCopy,
        old: &AgentSpec,
        new: AgentSpec,
    ) -> Result<bool, Error> {
        let is_ending = self.changes.lock().await;
        let has_old = |entry: &Rc<Entry>| {
            entry.copy.id == copy.id && entry.agent().is_some_and(|agent| agent.source() == old)
        };
        let Some(entry) = self.entries().into_iter().find(has_old).filter(|_| !*is_ending) else {
            return Ok(false);
        };
        copy.set_source(&new)?;
        entry.stop_agent().await;
        self.start_agent(&entry, new);
        Ok(true)
    }

    /// Whether the current version of a model of the chart has no agent, or one that fails.
    pub(super) async fn is_failing(&self, model: &str) -> bool {
        let entry = self.entries().into_iter().find(|entry| entry.copy.record().models.contains(model));
        match entry.and_then(|entry| entry.agent()) {
            Some(agent) => agent.is_failing().await,
            None => true,
        }
    }

    async fn choose(&self, wanted: &Wanted) -> Result<Lease, Error> {
        self.count_users()?;
        if let Some(entry) = self.find(wanted) {
            let lease = Lease::new(&entry);
            if entry.agent().is_none() && !entry.copy.record().is_laid_out() {
                self.make_room(wanted, Some(&entry)).await?;
            }
            return Ok(lease);
        }
        let is_replaceable = |entry: &Rc<Entry>| {
            let record = entry.copy.record();
            let is_own = wanted.model.as_ref().is_some_and(|model| record.models.iter().eq([&model.name]));
            let is_older = record.content.origin == wanted.content.origin
                && record.content.selection == wanted.content.selection;
            self.is_in_place(wanted, &record)
                && entry.is_idle()
                && (is_own || is_older && !self.is_wanted(entry))
        };
        let older =
            self.entries().into_iter().filter(is_replaceable).max_by_key(|entry| entry.copy.last_use());
        let lease = older.as_ref().map(Lease::new);
        self.make_room(wanted, older.as_deref()).await?;
        let (url, content) = (wanted.url.clone(), wanted.content.clone());
        if let Some(lease) = lease {
            lease.0.stop_agent().await;
            lease.0.copy.update(|record| (record.url, record.content, record.percent) = (url, content, 0))?;
            return Ok(lease);
        }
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
        tracing::info!(event = "copy_created", from = record.url, model_dir = %record.dir.display(), "new copy of a model");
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
            if model.copy && record.disk_dir.is_none() {
                record.disk_dir = Some(record.folder.join(COPIES).join(format!("{}.disk", entry.copy.id)));
            }
        })?;
        entry.copy.link(&model.path())
    }

    /// Starts the agent with this source. A running one is replaced if it fails, or if the source `is_renewal` of its own.
    async fn offer(&self, entry: &Entry, source: AgentSpec, is_renewal: bool) -> Result<(), Error> {
        if let Some(agent) = entry.agent() {
            let (is_failing, is_new) = (agent.is_failing().await, source != *agent.source());
            let needs_keys = source.config != agent.source().config || entry.copy.record().percent < 100;
            if !(is_failing && (is_new || agent.uptime() >= MIN_UPTIME) || is_renewal && is_new && needs_keys)
            {
                return if is_renewal { entry.copy.set_source(&source) } else { Ok(()) };
            }
            entry.stop_agent().await;
        }
        entry.copy.set_source(&source)?;
        self.start_agent(entry, source);
        Ok(())
    }

    /// The keys of `source` have read the objects of this copy, so it may take the same objects from other copies of that origin.
    fn start_agent(&self, entry: &Entry, source: AgentSpec) {
        let own = entry.copy.record();
        let others = self.copies().into_iter().map(|copy| copy.record());
        let others =
            others.filter(|other| other.dir != own.dir && other.content.origin == own.content.origin);
        let others = others.flat_map(Record::directories).collect();
        let (copy, node) = (Rc::clone(&entry.copy), Rc::clone(&self.node));
        entry.agent.replace(Some(Rc::new(AgentProcess::start(
            copy,
            source,
            node,
            self.settings.psk_file.clone(),
            others,
        ))));
    }

    /// Starts the agents of copies that pods use, stops those that have lingered, and evicts. Returns the state of each copy.
    pub(super) async fn maintain(&self) -> Result<Vec<CopyStatus>, Error> {
        let changes = self.changes.lock().await;
        self.count_users()?;
        let (mut entries, mut lingering) = (self.entries(), 0);
        entries.sort_by_cached_key(|entry| entry.copy.idle_time());
        for entry in entries {
            let is_used = !entry.is_idle() || self.is_wanted(&entry);
            if is_used {
                entry.copy.set_last_use(SystemTime::now());
            }
            lingering += usize::from(!is_used && entry.agent().is_some());
            if !is_used && (lingering > MAX_LINGERING || entry.copy.idle_time() >= LINGER) {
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
        let mut copies = Vec::new();
        for entry in self.entries() {
            let failure = match Lease::status_of(&entry).await {
                Ok(status) => status.as_ref().and_then(refusal),
                Err(Error::Load { reason, .. }) => Some(reason),
                Err(error) => Some(error_chain(&error)),
            };
            let (pods, has_agent) = (entry.users.get().0, entry.agent().is_some());
            copies.push(CopyStatus { record: entry.copy.record(), pods, has_agent, failure });
        }
        Ok(copies)
    }

    /// Ends all agents. Frees unused memory if no driver follows, because nothing else would.
    pub(super) async fn shut_down(&self, is_uninstalled: impl Future<Output = bool>) {
        let mut is_ending = self.changes.lock().await;
        *is_ending = true;
        self.entries().iter().filter_map(|entry| entry.agent()).for_each(|agent| agent.request_stop());
        for entry in self.entries() {
            entry.stop_agent().await;
        }
        if self.entries().iter().any(|entry| entry.copy.record().in_memory)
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

    /// Looks at the mounts of the node, and records the volumes. A copy that is idle now stays so while the caller holds the lock.
    pub(super) fn count_users(&self) -> Result<(), Error> {
        let volumes = Usage::of_volumes()?;
        let mut node = None;
        for entry in self.entries() {
            let record = entry.copy.record();
            let Users { mut pods, volumes: mut targets } = volumes.users(&record.dir)?;
            let is_pinned = |target: &PathBuf| has_pod(target) && !volumes.is_mount_point(target);
            targets.extend(record.volumes.into_iter().filter(is_pinned));
            // A full disk must not keep pods from a model that is there.
            entry.copy.update(|record| record.volumes = targets).ok();
            if pods == 0 && record.is_of_chart {
                let usage = node.take().map_or_else(Usage::of_node, Ok)?;
                pods = node.insert(usage).users(&record.dir)?.pods;
            }
            entry.users.set((pods, entry.leases.get() > 0));
        }
        Ok(())
    }

    fn entries(&self) -> Vec<Rc<Entry>> {
        self.entries.borrow().clone()
    }

    fn add(&self, id: &str, record: Record) -> Result<Rc<Entry>, Error> {
        let entry = Entry::new(ModelCopy::create(&self.settings, id, record)?);
        self.entries.borrow_mut().push(Rc::clone(&entry));
        Ok(entry)
    }

    /// The copy of this very version.
    fn find(&self, wanted: &Wanted) -> Option<Rc<Entry>> {
        let fits = |record: &Record| {
            record.content.origin == wanted.content.origin
                && self.is_in_place(wanted, record)
                && record.content.version == wanted.content.version
        };
        self.entries().into_iter().find(|entry| fits(&entry.copy.record()))
    }

    /// A volume takes a copy in any folder, but a model of the chart needs its own.
    fn is_in_place(&self, wanted: &Wanted, record: &Record) -> bool {
        record.in_memory == wanted.in_memory
            && (wanted.model.is_none() || record.folder == self.folder_of(wanted))
    }

    fn folder_of(&self, wanted: &Wanted) -> PathBuf {
        wanted.model.as_ref().map_or(&self.settings.folder, |model| &model.folder).clone()
    }

    fn is_wanted(&self, entry: &Entry) -> bool {
        !entry.copy.record().models.is_disjoint(&self.wanted_models.borrow())
    }
}

impl Entry {
    fn new(copy: ModelCopy) -> Rc<Self> {
        let (agent, leases, waiting, users) = Default::default();
        Rc::new(Self { copy: Rc::new(copy), agent, leases, waiting, users })
    }

    fn agent(&self) -> Option<Rc<AgentProcess>> {
        self.agent.borrow().clone()
    }

    /// Whether no pod has it or waits for it.
    fn is_idle(&self) -> bool {
        self.leases.get() == 0
            && self.users.get() == (0, false)
            && self.waiting.is_empty()
            && !self.copy.record().volumes.iter().any(|target| has_pod(target))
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
        Self(Rc::clone(entry))
    }

    /// Sets whether the copy stays in use for this volume after the lease, until the kubelet's next call.
    pub(super) fn set_awaited(&self, target: &Path, is_awaited: bool) {
        self.0.waiting.set(target, is_awaited);
    }

    pub(super) fn record(&self) -> Record {
        self.0.copy.record()
    }

    /// The status of the load, or None while its files are not visible.
    pub(super) async fn status(&self) -> Result<Option<Snapshot>, Error> {
        Self::status_of(&self.0).await
    }

    async fn status_of(entry: &Entry) -> Result<Option<Snapshot>, Error> {
        let Some(agent) = entry.agent() else { return Ok(None) };
        let Some(status) = agent.status().await? else { return Ok(None) };
        let share =
            (u128::from(status.bytes.ready) * 100).checked_div(status.bytes.total.into()).unwrap_or(0);
        let percent =
            if status.state == LoadState::Complete { 100 } else { u64::try_from(share).unwrap_or(0).min(99) };
        // A full disk must not keep pods from a model that is there.
        entry.copy.update(|record| record.percent = percent).ok();
        Ok(Some(status))
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.0.leases.update(|leases| leases - 1);
    }
}

/// Why a load cannot be completed.
pub(super) fn refusal(status: &Snapshot) -> Option<String> {
    status.refused.first().map(|file| format!("{} cannot be fetched: {}", file.name, file.why))
}
