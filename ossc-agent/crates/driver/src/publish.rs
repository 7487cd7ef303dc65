//! Mounts models into Kubernetes pods, as the node service of ossc's CSI driver.
//!
//! The kubelet calls the driver to mount ("publish") each volume of a pod. There are two kinds of volume:
//! - An *inline volume* has the URL of its model in the pod's own spec.
//! - A *claim* is a `PersistentVolumeClaim` for a model that the driver's Helm chart lists. The
//!   [preloader](crate::preload) downloads the listed models even before a pod asks for them.
//!
//! Both kinds mount a [copy](crate::model_copy). For each copy in use, the driver runs an agent.
//!
//! A failed call has two effects. The error appears as an event of the pod, which tells the user what is wrong. But the
//! kubelet also doubles its pause before the next call, up to 2 minutes, which delays the pod. So the driver fails a
//! call at once only if the cause is new. If the cause was reported before, the call stays open while the driver
//! retries.

use std::cell::RefCell;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;
use std::{fs, io};

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::Error;
use super::admission::{Admission, Admitted, REFRESH_INTERVAL};
use super::agent_spec::{AgentSpec, Content};
use super::attributes::Volume;
use super::cache::{Cache, Lease, Wanted, refusal};
use super::error::Cause;
use super::failover::Failover;
use super::metrics::Mounts;
use super::model_copy::{Record, is_pod_on_node};
use super::node_status::NodeStatus;
use super::preload::Preloader;
use super::settings::Settings;
use super::usage::Usage;
use ossc_base::error_chain;
use ossc_csi::{NodeService, PublishRequest, Status};
use ossc_load::version::Basis;
use ossc_modeldir::STATE_DIR;
use ossc_status::snapshot::LoadState;
use ossc_sys::bind_mount::{self, Protection};
use ossc_sys::file::ignore_missing;

/// How long the driver keeps a call open. The kubelet gives up after 2 minutes (`csiTimeout` in
/// pkg/volume/csi/csi_plugin.go).
const CALL_TIMEOUT: Duration = Duration::from_secs(100);
/// How long the driver retries if the store may have refused the volume's Kubernetes secret.
///
/// The time is short because a corrected secret only arrives with the kubelet's next call.
const SECRET_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between two attempts to mount an inline volume. Each attempt asks the store for the list of the model's
/// files.
const RETRY_INTERVAL: Duration = Duration::from_secs(4);
/// Pause between two attempts to mount a claim.
///
/// The pause is short because an attempt only asks the preloader, and sends no request to the store.
const CLAIM_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How often to ask an agent for its status until it has made the model's files visible.
const START_POLL: Duration = Duration::from_millis(20);
/// How often to ask an agent for its status once the files are visible.
const PROGRESS_POLL: Duration = Duration::from_millis(500);

/// The driver's service for the kubelet.
pub(super) struct Publisher {
    settings: &'static Settings,
    cache: &'static Cache,
    admission: &'static Admission,
    preloader: &'static Preloader,
    failover: &'static Failover,
    node: &'static NodeStatus,
    mounts: Mounts,
    /// The answer to the readiness probe.
    is_ready: watch::Sender<bool>,
    /// The volumes that the kubelet has requested from this process, by their target paths.
    volumes: RefCell<HashMap<PathBuf, VolumeState>>,
}

/// State that is kept between the calls for a volume.
#[derive(Default)]
struct VolumeState {
    /// When the credentials of the mounted volume were last checked.
    refreshed: Option<Instant>,
    /// The cause of the last failure that was returned to the kubelet.
    cause: Option<Cause>,
}

impl NodeService for Publisher {
    fn on_registration(&self, is_accepted: bool) {
        self.is_ready.send_replace(is_accepted);
        if is_accepted {
            // Volumes can be mounted now, so remove the startup taints that keep pods off this node.
            tokio::task::spawn_local(self.node.admit_pods());
        }
    }

    async fn publish(self: Rc<Self>, request: PublishRequest) -> Result<(), Status> {
        let target = Path::new(&request.target_path);
        let volume = self.volume_of(&request).await;
        let source = volume.as_ref().ok().and_then(|volume| self.source_of(volume).ok());
        // Remember the volume's credentials. If a download of the same model fails with another volume's credentials,
        // it can switch to these. `offer` returns whether the settings or credentials have changed since the last call.
        let has_new_credentials = source.is_some_and(|source| self.failover.offer(target, source));

        // The kubelet also repeats its call for a volume that is already mounted. Use such calls to check the volume's
        // credentials with the store from time to time. During an outage of the store, a new pod may mount the model
        // only with credentials that were accepted recently.
        if Usage::from_volume_mounts()?.is_mount_point(target) {
            let begin_refresh_if_due = |volume_state: &mut VolumeState| {
                let is_due = has_new_credentials
                    || volume_state.refreshed.is_none_or(|time| time.elapsed() >= REFRESH_INTERVAL);
                if is_due {
                    volume_state.refreshed = Some(Instant::now());
                }
                is_due
            };
            // Only inline volumes have credentials of their own.
            if let Ok(Volume::Inline(inline)) = volume
                && self.with_volume(target, begin_refresh_if_due)
            {
                tokio::task::spawn_local(self.admission.refresh(*inline));
            }
            return Ok(());
        }

        let mounted = match volume {
            Ok(volume) => self.mount_with_retries(&volume, &request).await,
            Err(error) => Err(error),
        };
        let Err(error) = mounted else { return Ok(()) };

        self.mounts.count(if matches!(error, Error::Waiting(_)) { "waiting" } else { "failed" });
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
        settings: &'static Settings,
        cache: &'static Cache,
        admission: &'static Admission,
        preloader: &'static Preloader,
        failover: &'static Failover,
        node: &'static NodeStatus,
        is_ready: watch::Sender<bool>,
    ) -> Self {
        Self {
            settings,
            cache,
            admission,
            preloader,
            failover,
            node,
            mounts: Mounts::default(),
            is_ready,
            volumes: RefCell::default(),
        }
    }

    pub(super) fn mounts(&self) -> &Mounts {
        &self.mounts
    }

    /// Parses the volume that a request describes.
    ///
    /// An inline volume may log in to the store with its pod's service account. The request then carries a fresh token,
    /// which this method writes to a file for the agents.
    async fn volume_of(&self, request: &PublishRequest) -> Result<Volume, Error> {
        let mut volume = Volume::parse(request, self.settings)?;
        if let Volume::Inline(inline) = &mut volume
            && let Some(identity) = &inline.identity
        {
            let account = self.node.api.service_account(&identity.namespace, &identity.name).await?;
            let folder = self.settings.run_dir().join("tokens");
            inline.role = Some(identity.apply(&account.annotations, &folder, &mut inline.source)?);
        }
        Ok(volume)
    }

    /// Returns the settings and credentials with which an agent would download the volume's model.
    fn source_of(&self, volume: &Volume) -> Result<AgentSpec, Error> {
        Ok(match volume {
            Volume::Claim(name) => AgentSpec::for_model(self.settings.model(name)?, self.settings),
            Volume::Inline(inline) => inline.source.clone(),
        })
    }

    /// Calls `access` with the state of a volume. Also forgets the other volumes whose pods have left the node.
    fn with_volume<T>(&self, target: &Path, access: impl FnOnce(&mut VolumeState) -> T) -> T {
        let mut volumes = self.volumes.borrow_mut();
        volumes.retain(|other, _| other == target || is_pod_on_node(other));
        access(volumes.entry(target.to_owned()).or_default())
    }

    async fn mount_with_retries(&self, volume: &Volume, request: &PublishRequest) -> Result<(), Error> {
        let target = Path::new(&request.target_path);
        let began = Instant::now();
        let pause = if let Volume::Claim(_) = volume { CLAIM_RETRY_INTERVAL } else { RETRY_INTERVAL };

        let mut last_error = None;
        loop {
            // `mount` keeps this text up to date with what it is waiting for. The text is reported on a timeout.
            let progress = RefCell::new("the store has not listed the model yet".to_owned());
            let error = match timeout_at(began + CALL_TIMEOUT, self.mount(volume, request, &progress)).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(error)) => error,
                // The call has timed out. Report the previous attempt's error, or else what `mount` was waiting for.
                Err(_) => return Err(last_error.unwrap_or(Error::Waiting(progress.take()))),
            };

            // If the volume has a secret and the store is not down, the secret may be the cause of the error. Give up
            // sooner in that case, so that the kubelet can call again with a corrected secret.
            let time_limit =
                if request.secrets.is_empty() || error.is_outage() { CALL_TIMEOUT } else { SECRET_TIMEOUT };
            // A retry cannot help if the volume's attributes are wrong or not allowed.
            if matches!(error, Error::Volume(_) | Error::Forbidden(_)) {
                return Err(error);
            }

            let previous_cause =
                self.with_volume(target, |volume_state| volume_state.cause.replace(error.cause()));
            let is_new_cause = previous_cause != Some(error.cause());
            let is_out_of_time = began.elapsed() + pause >= time_limit;
            if is_new_cause || is_out_of_time {
                return Err(error);
            }

            last_error = Some(error);
            sleep(pause).await;
        }
    }

    /// Waits until the copy for a volume is ready, and mounts it. While waiting, this method writes a message to
    /// `progress` that says what it is waiting for.
    async fn mount(
        &self,
        volume: &Volume,
        request: &PublishRequest,
        progress: &RefCell<String>,
    ) -> Result<(), Error> {
        let target = Path::new(&request.target_path);
        let (lease, basis, content) = self.acquire(volume, request).await?;

        let ready = match volume {
            // An older or unconfirmed version may no longer be in the store, so its copy must be complete.
            _ if basis != Basis::Current => Ready::Complete,
            Volume::Inline(inline) if inline.awaits_complete => Ready::Complete,
            Volume::Inline(_) => Ready::Loading,
            Volume::Claim(_) => Ready::Visible,
        };
        progress
            .replace("the agent has not made the files visible yet; hint: see the driver's log".to_owned());
        await_files(&lease, target, ready, progress).await?;

        let layout = if let Volume::Inline(inline) = volume { inline.layout.as_ref() } else { None };
        // A volume has a layout if it should look like a Hugging Face cache rather than a plain directory. `attach`
        // calls this closure to create the cache's folders and links, before the volume becomes read-only.
        let write_layout = layout.map(|layout| || layout.write(target, content.commit_id()));
        let attach_with = |protection| attach(&lease.record(), target, protection, write_layout);

        // The pod must not be able to change the files. If `readonly` is set, the kubelet mounts the volume read-only
        // into the containers, so an ordinary read-only flag is enough. Otherwise the container runtime may clear the
        // flag, so the flag must be locked.
        let protection = if request.readonly { Protection::Flag } else { Protection::Locked };
        let mut mounted = attach_with(protection);
        let is_unsupported = mounted.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::Unsupported);
        // Locking the flag needs a user namespace, which the kernel may refuse. A read-only overlay protects the files
        // too. But the files below an overlay must not change, so wait until the download is complete.
        if is_unsupported && !request.readonly {
            await_files(&lease, target, Ready::Complete, progress).await?;
            mounted = attach_with(Protection::Overlay);
        }
        mounted.map_err(Error::io("mount the model at", target))?;

        // Record that this volume now uses the copy. An error does not matter, because the driver's main loop repeats
        // the count.
        self.cache.count_users().ok();

        self.report_mount(request, &lease, basis, &content);
        Ok(())
    }

    /// Reports a successful mount in the metrics, in the log, and as events of the pod.
    fn report_mount(&self, request: &PublishRequest, lease: &Lease, basis: Basis, content: &Content) {
        let target = Path::new(&request.target_path);
        let is_in_outage = basis == Basis::Outage;
        self.mounts.count(if is_in_outage { "mounted_in_outage" } else { "mounted" });

        let record = lease.record();
        let version = record.content.version_name();
        tracing::info!(event = "volume_mounted", from = record.url, version, path = %target.display(), "volume mounted");

        let remark = if is_in_outage { ", which the node has; the store is not available" } else { "" };
        let report = |kind, reason, message| {
            tokio::task::spawn_local(self.node.add_event(request.clone(), kind, reason, message));
        };
        report("Normal", "ModelMounted", format!("Mounted version {version} of {}{remark}", record.url));

        if !content.unmatched.is_empty() {
            let patterns = content.unmatched.join(", ");
            let message = format!(
                "`include` matches no file of {} with {patterns}; hint: check the spelling",
                record.url
            );
            report("Warning", "PatternUnmatched", message);
        }
    }

    /// Chooses the copy for a volume.
    ///
    /// Returns three values:
    /// - A lease, which keeps the copy from being evicted.
    /// - The reason why this version was chosen. For example, it is the store's current version.
    /// - The [`Content`] that the volume asked for. An existing copy with the same files may have been created for
    ///   another commit or with other patterns, so the copy's own `Content` may differ.
    async fn acquire(
        &self,
        volume: &Volume,
        request: &PublishRequest,
    ) -> Result<(Lease, Basis, Content), Error> {
        let target = Path::new(&request.target_path);
        // A volume is pinned to a copy if it had mounted that copy before the node rebooted.
        let Admitted { wanted, basis } = match (volume, self.cache.pinned(target)) {
            (Volume::Inline(inline), pinned) => self.admission.admit(inline, pinned).await?,
            (Volume::Claim(model), None) => {
                return Ok((self.preloader.acquire(model).await?, Basis::Current, Content::default()));
            }
            (Volume::Claim(model), Some(Record { url, content, in_memory, .. })) => {
                // Mount the pinned version again. The preloader's lease is only needed to find out whether that
                // version is still the current one.
                let is_current = |lease: &Lease| lease.record().content.version == content.version;
                let current = self.preloader.acquire(model).await.ok().filter(is_current);
                let basis = if current.is_some() { Basis::Current } else { Basis::Pinned };
                let wanted = Wanted { url, content, source: self.source_of(volume)?, in_memory, model: None };
                Admitted { wanted, basis }
            }
        };

        let content = wanted.content.clone();
        // Only an inline volume on disk counts against the disk budget of its pod's namespace.
        let is_charged = matches!(volume, Volume::Inline(_)) && !wanted.in_memory;
        let namespace = if is_charged { request.kubelet_attribute("pod.namespace") } else { None };
        let charged_volume = namespace.map(|name| (target.to_owned(), name.to_owned()));
        Ok((self.cache.acquire(wanted, charged_volume).await?, basis, content))
    }
}

/// The condition that a copy must meet before it is mounted. Each variant is stricter than the one before it.
#[derive(Clone, Copy)]
enum Ready {
    /// The files are visible. A file that cannot be fetched does not prevent the mount, because the pods of a claim may
    /// not need that file.
    Visible,
    /// The files are visible, and the download is going well: no file has failed.
    Loading,
    Complete,
}

/// Waits until a copy meets the condition `ready`. While waiting, this function keeps a message about the download's
/// state in `progress`.
async fn await_files(
    lease: &Lease,
    target: &Path,
    ready: Ready,
    progress: &RefCell<String>,
) -> Result<(), Error> {
    loop {
        let Some(status) = lease.status().await? else {
            sleep(START_POLL).await;
            continue;
        };

        let record = lease.record();
        let failure = refusal(&status);
        let is_ready = match ready {
            Ready::Visible => true,
            Ready::Loading => failure.is_none(),
            Ready::Complete => status.state == LoadState::Complete,
        };
        // The call may time out and drop the lease. Keep the copy in use until the kubelet calls again.
        lease.set_awaited(target, !is_ready && failure.is_none());

        if is_ready {
            return Ok(());
        }
        if let Some(reason) = failure {
            return Err(Error::Load { url: record.url, reason });
        }

        // Write "percent" as a word, because the kubelet treats the message as a format string.
        progress.replace(format!("{} is {} percent complete", record.url, record.percent));
        sleep(PROGRESS_POLL).await;
    }
}

/// Mounts a copy's files read-only at `target`, and hides ossc's own folder `STATE_DIR` among them.
///
/// If `fill` is given, it creates further entries in the volume before the volume becomes read-only.
fn attach(
    record: &Record,
    target: &Path,
    protection: Protection,
    fill: Option<impl FnOnce() -> io::Result<()> + Send>,
) -> io::Result<()> {
    // The volume may be mounted already, by a call that the kubelet made before it restarted.
    if Usage::from_volume_mounts().map_err(io::Error::other)?.is_mount_point(target) {
        return Ok(());
    }

    if let Err(error) = ossc_sys::selinux::share_with_containers(&record.dir) {
        tracing::warn!(event = "selinux_label_failed", model_dir = %record.dir.display(), %error, "cannot label the model for containers");
    }

    fs::create_dir_all(target)?;
    bind_mount::mount_read_only(&record.files(), target, STATE_DIR, protection, fill).inspect_err(|_| {
        // Remove the target directory here, because the kubelet does not ask the driver to clean up after a failed
        // call. If the removal fails too, the error of the mount is still the more useful one to report.
        fs::remove_dir(target).ok();
    })
}
