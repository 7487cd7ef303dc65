//! The Kubernetes volume driver (CSI), which provides pods with the models that they name.
//!
//! One driver runs on each node. When a pod starts, the kubelet asks the driver to mount the pod's volume. The driver
//! keeps each version of a model as a copy, which pods share (see `model_copy`). An agent downloads the copy, and
//! blocks the pods' reads until their bytes have arrived.
//!
//! A request to mount a volume passes through these modules, in this order:
//! - `attributes` decides which source and which keys the volume may use. `identity` provides the keys of the volume's
//!   pod.
//! - `admission` lists the model and checks the keys.
//! - `cache` chooses the node's copy of that version, or makes room for a new copy.
//! - `agent_process` runs an ordinary agent, which downloads the copy.
//! - `publish` mounts the copy.
//!
//! `preload` downloads the models that the Helm chart lists, before any pod asks for them. `usage` finds out from the
//! mount table which pods use a copy. `node_status` reports all copies on the Kubernetes Node object.

mod admission;
mod agent_process;
mod agent_spec;
mod attributes;
mod budget;
mod cache;
mod error;
mod failover;
mod grants;
mod hub_layout;
mod identity;
mod metrics;
mod model_copy;
mod node_status;
mod pacing;
mod preload;
mod publish;
mod settings;
mod shares;
pub mod uninstall;
mod usage;

pub use self::error::Error;
pub use self::model_copy::subfolder_of;
pub use self::settings::Settings;

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use nix::sys::stat::{Mode, umask};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use self::admission::Admission;
use self::cache::Cache;
use self::failover::Failover;
use self::model_copy::{COPIES, ModelCopy};
use self::node_status::NodeStatus;
use self::preload::Preloader;
use self::publish::Publisher;
use ossc_base::error_chain;
use ossc_csi::Plugin;

/// How often the driver maintains its copies and reports them.
const TICK: Duration = Duration::from_secs(2);
/// The port of the readiness probe.
///
/// A driver is ready once the kubelet has accepted its registration.
///
/// A new driver also reports ready while it waits for the previous driver to exit. During an upgrade, Kubernetes stops
/// the old pod only when the new pod is ready. Without this report, each pod would wait for the other.
const READINESS_PORT: u16 = 9465;

/// Runs the driver until SIGTERM or SIGINT.
///
/// The agents then exit too. A separate service, the keeper, keeps their readers blocked until the next driver starts
/// new agents.
pub async fn run(mut settings: Settings) -> Result<(), Error> {
    // Keep the driver's memory out of core dumps, because the settings of the agents contain keys.
    ossc_sys::privileges::set_nondumpable()
        .map_err(Error::io("exclude keys from core dumps of", "the driver"))?;
    // A pod of any user must be able to read its volume. The agents inherit the umask.
    umask(Mode::S_IWGRP | Mode::S_IWOTH);
    create_folders(&settings)?;
    settings.install_ca_bundle()?;
    let are_settings_valid = check_or_restore(&mut settings)?;
    // A share is a directory of the node that volumes may use as their source. It may hang, so a thread mounts it.
    for share in &settings.shares {
        share.start_mount()?;
    }

    let settings = leak(settings);
    let node = leak(NodeStatus::new(settings)?);

    let (is_ready, readiness) = watch::channel(false);
    // With invalid settings, never report ready, so that Kubernetes stops the upgrade that brought these settings.
    if are_settings_valid {
        tokio::task::spawn_local(serve_readiness(node, readiness));
    }

    let report_ready_while_waiting = || is_ready.send_modify(|is_ready| *is_ready = true);
    let _lock = lock(settings, report_ready_while_waiting).await?;
    // The previous driver is gone. This driver is not ready again until the kubelet has accepted it.
    is_ready.send_replace(false);
    save_settings(settings);
    // The files of a copy are readable for every user, so this folder alone keeps out the node's other users.
    for folder in settings.folders() {
        create_private(&folder.join(COPIES))?;
    }

    let listen = |kind| signal(kind).map_err(Error::io("receive signals for", "the driver"));
    let mut terminate = listen(SignalKind::terminate())?;
    let mut interrupt = listen(SignalKind::interrupt())?;

    let cache = leak(Cache::open(settings, node)?);
    let preloader = leak(Preloader::new(settings, cache));
    let failover = leak(Failover::new(cache));
    let admission = leak(Admission::new(settings, cache));
    let publisher = Publisher::new(settings, cache, admission, preloader, failover, node, is_ready);
    let mounts = publisher.mounts().clone();

    let socket = settings.socket();
    let plugin = Plugin { name: settings.name.clone(), node: node.name().to_owned(), socket: socket.clone() };
    let result = tokio::select! {
        Err(error) = ossc_csi::serve(plugin, Rc::new(publisher)) => Err(Error::io("listen at", &socket)(error)),
        never = maintain(cache, preloader, failover, node) => match never {},
        error = metrics::serve(settings, node, cache, mounts) => Err(error),
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    };

    // Ignore a failure, because the next driver replaces a socket that is left behind.
    fs::remove_file(&socket).ok();
    cache.shut_down(node.is_uninstalled()).await;
    result
}

/// Answers the readiness probe.
async fn serve_readiness(node: &NodeStatus, readiness: watch::Receiver<bool>) {
    let address = (node.address(), READINESS_PORT).into();
    if let Err(error) = ossc_csi::readiness::serve(address, readiness).await {
        tracing::error!(event = "readiness_port_failed", %error, "cannot listen on the port of the readiness probe");
    }
}

/// Checks the settings, and returns whether they were valid.
///
/// Invalid settings are replaced with the last settings that worked on this node. They are an error instead if another
/// driver still serves the node, or if no settings were saved.
///
/// The fallback is needed if a node reboots during a failed upgrade. The old pod is not ready after the reboot, so
/// Kubernetes replaces it with a new pod that has the invalid settings. Without the fallback, the node would have no
/// driver.
fn check_or_restore(settings: &mut Settings) -> Result<bool, Error> {
    let Err(error) = agent_spec::check_settings(settings) else { return Ok(true) };

    // A running driver holds the lock on this folder (see `lock`).
    let is_only_driver = File::open(settings.run_dir()).is_ok_and(|folder| folder.try_lock().is_ok());
    if !is_only_driver {
        return Err(error);
    }
    let Ok(saved) = Settings::read(&settings.saved_file()) else { return Err(error) };

    tracing::error!(
        event = "earlier_settings_used",
        error = error_chain(&error),
        "using this node's previous settings; the driver is not ready until the chart's values are corrected"
    );
    *settings = saved;
    settings.install_ca_bundle()?;
    Ok(false)
}

/// Saves the settings for [`check_or_restore`]. A failure only causes a warning, because a full disk must not keep pods
/// from mounting a model.
fn save_settings(settings: &Settings) {
    let saved = settings.saved_file();
    if let Err(error) = ossc_sys::file::replace(&saved, |new| fs::write(new, &settings.text)) {
        tracing::warn!(
            event = "settings_not_saved",
            path = %saved.display(),
            %error,
            "cannot save the settings that are the fallback for invalid values after a reboot; hint: check the \
             disk, and restart the driver"
        );
    }
}

fn create_folders(settings: &Settings) -> Result<(), Error> {
    create_private(&settings.run_dir())?;
    create_private(&settings.state_dir())
}

/// Creates a folder that only root may enter, or closes an existing one. Its parents are shared with other agents.
fn create_private(folder: &Path) -> Result<(), Error> {
    fs::create_dir_all(folder).map_err(Error::io("create", folder))?;
    fs::set_permissions(folder, Permissions::from_mode(0o700)).map_err(Error::io("set the mode of", folder))
}

/// Waits until no other driver of this name runs on the node, and returns the lock that keeps others out.
///
/// In an upgrade, the new pod starts before the old one exits. `on_wait` is called if this function has to wait.
async fn lock(settings: &Settings, on_wait: impl FnOnce()) -> Result<File, Error> {
    let folder = File::open(settings.run_dir()).map_err(Error::io("open", settings.run_dir()))?;
    if folder.try_lock().is_ok() {
        return Ok(folder);
    }

    tracing::info!(event = "driver_awaited", "waiting for this node's previous driver to exit");
    on_wait();
    let locked = tokio::task::spawn_blocking(move || folder.lock().map(|()| folder)).await;
    locked.map_err(std::io::Error::from).flatten().map_err(Error::io("lock", settings.run_dir()))
}

/// Runs the periodic work: starts and stops agents, deletes copies to make room, and reports the copies on the Node.
async fn maintain(
    cache: &Cache,
    preloader: &'static Preloader,
    failover: &'static Failover,
    node: &NodeStatus,
) -> ! {
    loop {
        // Maintain the cache before any request to the API server. After a restart of the driver, this step starts the
        // agents, for which blocked readers are waiting.
        let copies = cache.maintain().await;
        // If the store refuses the keys of a download, try the keys of other volumes that use the same copy.
        failover.update().await;
        // The node's labels decide which models are downloaded in advance.
        if let Some(labels) = node.labels().await {
            preloader.update(&labels);
        }

        match copies {
            Ok(copies) => node.report(&copies, &preloader.failures()).await,
            Err(error) => {
                tracing::warn!(
                    event = "copies_not_maintained",
                    error = error_chain(&error),
                    "cannot maintain the copies"
                );
            }
        }
        tokio::time::sleep(TICK).await;
    }
}

/// The status of each copy of this node, as text.
pub async fn status(settings: &Settings) -> Result<String, Error> {
    let mut texts = Vec::new();
    for copy in ModelCopy::open_all(settings)? {
        let record = copy.record();
        texts.push(match ossc_status::Client::new(&record.dir).status().await {
            Ok(snapshot) => ossc_status::text(&snapshot, /* lists_all_files */ false),
            Err(_) => format!(
                "{} -> {}\n{} %, without an agent\n",
                record.url,
                record.dir.display(),
                record.percent
            ),
        });
    }
    Ok(if texts.is_empty() { "This node has no model.\n".to_owned() } else { texts.join("\n") })
}

/// Keeps a component of the driver alive until the process exits, so that all tasks can refer to it.
fn leak<T>(part: T) -> &'static T {
    Box::leak(Box::new(part))
}
