//! Mounts and unmounts the volumes of pods, when the kubelet asks for that.
//!
//! The kubelet doubles its pause after each failed call, up to 2 minutes. So only a failure with a new cause returns at once, to
//! become an event of the pod. Otherwise the call stays open while the driver tries again, and the pod starts as soon as it can.

use std::cell::RefCell;
use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::Error;
use super::agent_spec::AgentSpec;
use super::attributes::{Inline, Volume};
use super::cache::{Cache, Lease, Wanted, refusal};
use super::model_copy::ignore_missing;
use super::node_status::NodeStatus;
use super::preload::Preloader;
use super::settings::Settings;
use super::usage::Usage;
use ossc_base::error_chain;
use ossc_csi::{NodeService, PublishRequest, Status};
use ossc_modeldir::STATE_DIR;
use ossc_sys::bind_mount::{self, Protection};

/// Longest call. The kubelet gives up after 2 minutes (`csiTimeout` in pkg/volume/csi/csi_plugin.go).
const CALL_TIMEOUT: Duration = Duration::from_secs(100);
/// How long a volume with a secret is tried again. A corrected secret only comes with the next call.
const SECRET_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between two tries, each of which lists the source. A claim only asks the preloader, which has its own pauses.
const RETRY_INTERVAL: Duration = Duration::from_secs(4);
const CLAIM_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Intervals of the questions to an agent, until its files are visible and afterwards.
const START_POLL: Duration = Duration::from_millis(20);
const PROGRESS_POLL: Duration = Duration::from_millis(500);

/// The driver's service for the kubelet.
pub(super) struct Publisher {
    settings: Rc<Settings>,
    cache: Rc<Cache>,
    preloader: Rc<Preloader>,
    node: Rc<NodeStatus>,
    /// The answer to the readiness probe.
    is_ready: watch::Sender<bool>,
    /// The volumes that this process has been asked for, by their target paths.
    volumes: RefCell<HashMap<PathBuf, Known>>,
}

/// What the earlier calls for a volume have left.
#[derive(Default)]
struct Known {
    /// Its last source, if it names one.
    source: Option<AgentSpec>,
    /// Cause of the last failure that the kubelet was told.
    cause: String,
}

impl NodeService for Publisher {
    fn on_registration(&self, is_accepted: bool) {
        self.is_ready.send_replace(is_accepted);
        if is_accepted {
            let node = Rc::clone(&self.node);
            tokio::task::spawn_local(async move { node.admit_pods().await });
        }
    }

    async fn publish(self: Rc<Self>, request: PublishRequest) -> Result<(), Status> {
        let (target, began) = (Path::new(&request.target_path), Instant::now());
        let volume = Volume::parse(&request, &self.settings);
        if Usage::of_volumes()?.is_mount_point(target) {
            // The kubelet repeats the call about once a minute, with the secret of that moment (`requiresRepublish`).
            if let Ok(Volume::Inline(inline)) = volume {
                self.renew_keys(target, inline);
            }
            return Ok(());
        }
        let volume = volume?;
        if let Volume::Inline(inline) = &volume {
            self.with_volume(target, |known| known.source = Some(inline.source.clone()));
        }
        let retry_until = began + if request.secrets.is_empty() { CALL_TIMEOUT } else { SECRET_TIMEOUT };
        let pause = if let Volume::Claim(_) = volume { CLAIM_RETRY_INTERVAL } else { RETRY_INTERVAL };
        let mut last_error = None;
        let error = loop {
            let state = RefCell::new("the store has not listed the model yet".to_owned());
            match timeout_at(began + CALL_TIMEOUT, self.prepare(&volume, target, &state)).await {
                Ok(Ok(lease)) => return Ok(mount(&lease, target, request.readonly)?),
                Ok(Err(error @ (Error::Volume(_) | Error::Forbidden(_)))) => break error,
                Ok(Err(error))
                    if self.is_new_cause(target, &error) || Instant::now() + pause >= retry_until =>
                {
                    break error;
                }
                Ok(Err(error)) => last_error = Some(error),
                Err(_) => {
                    break last_error
                        .unwrap_or(Error::Load { url: "the volume waits".to_owned(), reason: state.take() });
                }
            }
            sleep(pause).await;
        };
        tracing::warn!(event = "volume_failed", path = %target.display(), error = error_chain(&error), "cannot mount a volume");
        Err(error.into())
    }

    fn unpublish(&self, target: &Path) -> Result<(), Status> {
        self.volumes.borrow_mut().remove(target);
        bind_mount::unmount(target).map_err(Error::io("unmount", target))?;
        Ok(ignore_missing(fs::remove_dir(target)).map_err(Error::io("remove", target))?)
    }
}

impl Publisher {
    pub(super) fn new(
        settings: Rc<Settings>,
        cache: Rc<Cache>,
        preloader: Rc<Preloader>,
        node: Rc<NodeStatus>,
        is_ready: watch::Sender<bool>,
    ) -> Self {
        Self { settings, cache, preloader, node, is_ready, volumes: RefCell::default() }
    }

    fn with_volume<T>(&self, target: &Path, access: impl FnOnce(&mut Known) -> T) -> T {
        let mut volumes = self.volumes.borrow_mut();
        // The kubelet removes the folder of a volume that was never mounted without a call.
        volumes.retain(|other, _| other == target || other.parent().is_some_and(Path::exists));
        access(volumes.entry(target.to_owned()).or_default())
    }

    /// Whether this error differs from the last one of the volume, in more than its numbers and the id of a request.
    fn is_new_cause(&self, target: &Path, error: &Error) -> bool {
        // The preloader repeats an earlier error as the reason of a load.
        let text = if let Error::Load { reason, .. } = error { reason.clone() } else { error_chain(error) };
        let cause = text.split("(request id").next().unwrap_or_default().replace(char::is_numeric, "");
        self.with_volume(target, |known| std::mem::replace(&mut known.cause, cause.clone()) != cause)
    }

    /// The copy for a volume, when it is ready. `state` says meanwhile what is missing.
    async fn prepare(&self, volume: &Volume, target: &Path, state: &RefCell<String>) -> Result<Lease, Error> {
        let (lease, awaits_complete) = match volume {
            Volume::Claim(model) => (self.preloader.acquire(model).await?, false),
            Volume::Inline(inline) => {
                (self.cache.acquire(self.admit(inline).await?).await?, inline.awaits_complete)
            }
        };
        state.replace("the agent has not shown the files yet; see the log of the driver".to_owned());
        loop {
            let Some(status) = lease.status().await? else {
                sleep(START_POLL).await;
                continue;
            };
            let record = lease.record();
            let is_ready = !awaits_complete || status.state == ossc_status::snapshot::LoadState::Complete;
            let refusal = refusal(&status);
            lease.set_awaited(target, !is_ready && refusal.is_none());
            if is_ready {
                return Ok(lease);
            }
            if let Some(reason) = refusal {
                return Err(Error::Load { url: record.url, reason });
            }
            // The kubelet takes the message for a format string, in which a percent sign has a meaning.
            state.replace(format!("{} is {} percent complete", record.url, record.percent));
            sleep(PROGRESS_POLL).await;
        }
    }

    /// The current version of a volume's model, if its keys can read it.
    async fn admit(&self, inline: &Inline) -> Result<Wanted, Error> {
        let connected = inline.connect(&self.settings)?;
        let (url, content) = (connected.config.urls(), connected.list(true).await?);
        Ok(Wanted { url, content, source: inline.source.clone(), in_memory: inline.in_memory, model: None })
    }

    /// Passes the keys of a mounted volume on to its load, if they have changed and work.
    fn renew_keys(self: &Rc<Self>, target: &Path, inline: Inline) {
        let earlier = self.with_volume(target, |known| known.source.replace(inline.source.clone()));
        let is_loading = self.cache.copies().iter().any(|copy| copy.record().percent < 100);
        if is_loading && earlier.is_none_or(|earlier| earlier != inline.source) {
            let publisher = Rc::clone(self);
            tokio::task::spawn_local(async move {
                let renewed = async { publisher.cache.renew_keys(publisher.admit(&inline).await?).await };
                if let Err(error) = renewed.await {
                    tracing::warn!(
                        event = "keys_not_renewed",
                        error = error_chain(&error),
                        "the load keeps its earlier keys"
                    );
                }
            });
        }
    }
}

/// `is_read_only`: the kubelet mounts the volume read-only into the containers.
fn mount(lease: &Lease, target: &Path, is_read_only: bool) -> Result<(), Error> {
    // A call from before a restart of the kubelet may have been faster.
    if Usage::of_volumes()?.is_mount_point(target) {
        return Ok(());
    }
    let (record, protection) =
        (lease.record(), if is_read_only { Protection::Flag } else { Protection::Locked });
    fs::create_dir_all(target).map_err(Error::io("create", target))?;
    bind_mount::mount_read_only(&record.files(), target, STATE_DIR, protection).map_err(|error| {
        // After a failed call, the kubelet does not ask to remove it.
        fs::remove_dir(target).ok();
        if protection == Protection::Flag || error.kind() != std::io::ErrorKind::Unsupported {
            return Error::io("mount the model at", target)(error);
        }
        Error::Volume(format!(
            "add `readOnly: true` to the volume: without it the model is protected by a user namespace, which this node refuses ({error})"
        ))
    })?;
    tracing::info!(event = "volume_mounted", from = record.url, path = %target.display(), "volume mounted");
    Ok(())
}
