//! Downloads models to a Kubernetes node before any pod asks for them.
//!
//! ossc's Helm chart can list models to preload. On each node, the volume *driver* starts one *agent* process for each
//! of these models. The agent downloads the model into a *copy*, which is one version of the model on this node. A pod
//! mounts the copy through a *claim* (a `PersistentVolumeClaim`). A *lease* marks a copy as in use.
//!
//! All claims should mount the version that was preloaded. So the driver asks the store for a model's list of files
//! only once after it starts. It asks again only when the credentials change, or while the download fails.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Error;
use super::agent_spec::{AgentSpec, Connected, Content};
use super::cache::{Cache, Lease, Wanted};
use super::model_copy::Record;
use super::node_status::Labels;
use super::settings::{Model, Settings};
use ossc_base::error_chain;
use ossc_load::version::{Basis, Purpose, warn_about_copy};

/// The first pause after a failure.
///
/// The pause doubles with each further failure, because all nodes share a model hub's rate limit. A change of the
/// model's settings resets the pause.
const FIRST_PAUSE: Duration = Duration::from_secs(2);
/// The longest pause between two attempts while no pod is waiting for the model.
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// The longest pause while a pod waits to mount the model.
const LONGEST_PAUSE_FOR_CLAIM: Duration = Duration::from_secs(4);

/// The last failure of a model.
#[derive(Clone)]
struct Failure {
    /// The settings with which the attempt was made.
    source: AgentSpec,
    error: Arc<Error>,
    time: Instant,
    /// How long to wait after `time` before the next attempt.
    pause: Duration,
}

#[derive(Default)]
struct State {
    /// The settings with which the model was listed, and the version that claims mount.
    chosen: Option<(AgentSpec, Content)>,
    failure: Option<Failure>,
    /// Whether a task is running `keep_loaded` for this model.
    is_busy: bool,
}

/// The models of the chart on this node.
pub(super) struct Preloader {
    settings: &'static Settings,
    cache: &'static Cache,
    /// The state of each model, by its name.
    states: RefCell<BTreeMap<String, State>>,
}

impl Preloader {
    /// Creates the preloader, and registers as copies the model directories that an earlier version of the chart left.
    ///
    /// These directories are not moved, because pods may be using them.
    pub(super) fn new(settings: &'static Settings, cache: &'static Cache) -> Self {
        for model in &settings.models {
            if let Err(error) = adopt(model, settings, cache) {
                tracing::warn!(
                    event = "directory_not_adopted",
                    model = model.name,
                    error = error_chain(&error),
                    "cannot use the model's directory"
                );
            }
        }
        Self { settings, cache, states: RefCell::default() }
    }

    /// Starts to download the models that are meant for a node with these labels.
    pub(super) fn update(&'static self, labels: &Labels) {
        let models: Vec<_> = self.settings.models.iter().filter(|model| model.is_for(labels)).collect();
        self.cache.set_wanted_models(models.iter().map(|model| model.name.clone()).collect());
        self.states.borrow_mut().retain(|name, _| models.iter().any(|model| model.name == *name));

        for model in models {
            // Mark the model as busy, and start a task for it unless one is already running.
            let has_running_task =
                self.with_state(model, |state| std::mem::replace(&mut state.is_busy, true));
            if !has_running_task {
                tokio::task::spawn_local(self.keep_loaded(model.clone()));
            }
        }
    }

    /// Returns the URL and the error of each model whose last attempt has failed.
    pub(super) fn failures(&self) -> Vec<(String, String)> {
        let states = self.states.borrow();
        let failure = |model: &Model| {
            let url = model.config.get("from")?.as_str()?.to_owned();
            let failure = states.get(&model.name)?.failure.as_ref()?;
            Some((url, error_chain(&failure.error)))
        };
        self.settings.models.iter().filter_map(failure).collect()
    }

    /// Returns the copy that a claim of this model mounts.
    pub(super) async fn acquire(&self, name: &str) -> Result<Lease, Error> {
        self.acquire_with_backoff(name, LONGEST_PAUSE_FOR_CLAIM).await
    }

    /// Returns a lease on the copy of a model, but does not retry too soon after a failure.
    ///
    /// During the pause after a failure, the same error is returned without a new attempt. `longest_pause` is the
    /// longest pause that the caller accepts.
    async fn acquire_with_backoff(&self, name: &str, longest_pause: Duration) -> Result<Lease, Error> {
        let model = self.settings.model(name)?;
        let source = AgentSpec::for_model(model, self.settings);
        let earlier =
            self.with_state(model, |state| state.failure.clone()).filter(|failure| failure.source == source);
        if let Some(failure) = &earlier
            && failure.time.elapsed() < failure.pause.min(longest_pause)
        {
            return Err(Error::Model(name.to_owned(), Arc::clone(&failure.error)));
        }

        let result = self.choose(model, &source).await.map_err(Arc::new);
        let failure = result.as_ref().err().map(|error| {
            // Log only the first of several consecutive failures.
            if earlier.is_none() {
                tracing::error!(
                    event = "preload_failed",
                    model = name,
                    error = error_chain(error),
                    "cannot load the model; retrying"
                );
            }
            let pause = earlier.map_or(FIRST_PAUSE, |earlier| LONGEST_PAUSE.min(earlier.pause * 2));
            Failure { source, error: Arc::clone(error), time: Instant::now(), pause }
        });

        self.with_state(model, |state| state.failure = failure);
        result.map_err(|error| Error::Model(name.to_owned(), error))
    }

    /// Acquires the copy of the version that was chosen earlier, or else of the newest version.
    ///
    /// If the source fails or the node has no room, the node's cached copy is used instead.
    async fn choose(&self, model: &Model, source: &AgentSpec) -> Result<Lease, Error> {
        let connected = source.connect()?;
        let acquire = async |content: &Content| {
            let wanted = Wanted {
                url: connected.config.urls(),
                content: content.clone(),
                source: source.clone(),
                in_memory: model.in_memory,
                model: Some(model.clone()),
            };
            // `None` means that the copy counts towards no namespace's budget.
            self.cache.acquire(wanted, None).await
        };

        let chosen =
            self.with_state(model, |state| state.chosen.clone()).filter(|(earlier, _)| earlier == source);
        let cached = self.cached_version(model, &connected);
        let content = if let Some((_, content)) = chosen {
            content
        } else {
            let find_copy = |basis| cached.clone().filter(|_| basis != Basis::Immutable);
            connected.choose(Purpose::Serve, connected.current(), find_copy).await?.0
        };

        let lease = match (acquire(&content).await, cached) {
            (Err(error @ Error::NoRoom { .. }), Some(cached)) => {
                warn_about_copy(&error);
                acquire(&cached).await?
            }
            (acquired, _) => acquired?,
        };

        self.with_state(model, |state| state.chosen = Some((source.clone(), lease.record().content)));
        Ok(lease)
    }

    /// The node's cached version of the model, if it comes from the same source.
    fn cached_version(&self, model: &Model, connected: &Connected) -> Option<Content> {
        // The source and the selection of files come from the settings alone, so no objects are needed here.
        let Content { origin, selection, .. } = connected.content(&[]);
        let mut contents = self
            .cache
            .records()
            .filter(|record| record.models.contains(&model.name))
            .map(|record| record.content);
        contents
            .find(|content| content.origin == origin && content.selection == selection && content.bytes > 0)
    }

    /// Makes sure that the model is downloaded.
    ///
    /// The model's files are listed and an agent is started in two cases. Either no version has been chosen with the
    /// current settings, or the model's agent is failing.
    async fn keep_loaded(&'static self, model: Model) {
        let source = AgentSpec::for_model(&model, self.settings);
        let is_current = self
            .with_state(&model, |state| state.chosen.as_ref().is_some_and(|(earlier, _)| *earlier == source));

        if !is_current || self.cache.is_failing(&model.name).await {
            self.with_state(&model, |state| state.chosen = None);
            if self.acquire_with_backoff(&model.name, LONGEST_PAUSE).await.is_ok() {
                // If `is_current` is set, this task has just replaced a failing agent. Keep the model marked as busy
                // for a while. Otherwise, an agent that fails again would cause another listing at once.
                tokio::time::sleep(if is_current { LONGEST_PAUSE } else { Duration::ZERO }).await;
            }
        }
        self.with_state(&model, |state| state.is_busy = false);
    }

    fn with_state<T>(&self, model: &Model, access: impl FnOnce(&mut State) -> T) -> T {
        access(self.states.borrow_mut().entry(model.name.clone()).or_default())
    }
}

/// Registers the model's directory as a copy, if an earlier version of the chart has left such a directory.
fn adopt(model: &Model, settings: &Settings, cache: &Cache) -> Result<(), Error> {
    let is_directory = |path: &std::path::Path| path.symlink_metadata().is_ok_and(|found| found.is_dir());
    let dir = model.path();
    // A model in memory may have a second directory, which holds its copy on the disk.
    let copy_dir = model.folder.join(&model.name);
    let disk_dir = if model.copy && is_directory(&copy_dir) { Some(copy_dir) } else { None };
    if !is_directory(&dir) && disk_dir.is_none() {
        return Ok(());
    }

    let source = AgentSpec::for_model(model, settings);
    let connected = source.connect()?;
    let directories = [Some(&dir), disk_dir.as_ref()].into_iter().flatten();
    // Find out which version the directory contains, from the objects that its agent recorded.
    let objects = directories
        .flat_map(|dir| ossc_modeldir::recorded_objects(dir))
        .find(|objects| !objects.is_empty())
        .unwrap_or_default();
    let content = connected.content(&objects);

    let record = Record {
        url: connected.config.urls(),
        content,
        folder: model.folder.clone(),
        dir,
        in_memory: model.in_memory,
        disk_dir,
        models: [model.name.clone()].into(),
        is_of_chart: true,
        ..Record::default()
    };
    cache.adopt(record, &source)
}
