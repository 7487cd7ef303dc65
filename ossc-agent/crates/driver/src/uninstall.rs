//! Deletes the downloaded models from all nodes during `helm uninstall`.
//!
//! The driver's Helm chart runs the functions of this module as hooks, if the chart's value `cleanUp` is set.
//!
//! The driver lists each node's models, and the pods that use them, in an annotation of that node. `await_unused` reads
//! the annotations to wait until no pod uses a model. `clean_up` runs on each node, deletes the models, and removes the
//! annotation. `await_clean_up` waits until the annotations are gone.

use std::fs;
use std::path::Path;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Error;
use super::model_copy::{COPIES, ModelCopy, in_run_dir, remove_model_dir};
use super::node_status::{Keys, Labels, node_name, reports_pods};
use super::settings::{RUN_DIR, STATE_DIR, Settings};
use super::usage::Usage;
use ossc_csi::{Api, Node};
use ossc_sys::file::ignore_missing;

/// How long to wait for pods to end. By default, they have 30 s (`terminationGracePeriodSeconds`).
const UNUSED_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for all nodes to delete their models.
///
/// A node that goes down still counts as ready for up to 50 s (`--node-monitor-grace-period`), so the wait must be
/// longer than that. It must also be shorter than the 5 minutes that Helm waits for a hook.
const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time within which the drivers report that a volume was mounted or unmounted.
const REPORT_DELAY: Duration = Duration::from_secs(8);

/// Waits until no pod on a running node uses a volume of the driver, and fails after a timeout.
///
/// The driver must stay installed until then, because the kubelet needs it to unmount the volumes of such a pod.
pub async fn await_unused(settings: &Settings) -> Result<(), Error> {
    let is_in_use = |node: &Node, models: &str| node.is_ready() && reports_pods(models);
    let nodes = await_no_pending_node(settings, UNUSED_TIMEOUT + REPORT_DELAY, is_in_use).await?;

    let nodes_in_use = nodes.iter().filter(|(node, models)| is_in_use(node, models));
    let texts: Vec<_> =
        nodes_in_use.map(|(node, models)| format!("{}: {models}", node.metadata.name)).collect();
    if texts.is_empty() { Ok(()) } else { Err(Error::InUse(texts.join("; "))) }
}

/// Waits until all running nodes have removed the driver's annotation, which shows that they have deleted their models.
/// Returns a sentence about the result.
pub async fn await_clean_up(settings: &Settings) -> Result<String, Error> {
    let nodes = await_no_pending_node(settings, CLEAN_UP_TIMEOUT, |node, _| node.is_ready()).await?;
    let names: Vec<_> = nodes.iter().map(|(node, _)| node.metadata.name.as_str()).collect();
    if names.is_empty() {
        return Ok("The models are deleted from all nodes.".to_owned());
    }
    Ok(format!(
        "The models could not be deleted from these nodes: {}. When they run and no container mounts a model, install and uninstall \
         the chart once more.",
        names.join(", ")
    ))
}

/// Polls until `is_pending` is false for every node with the driver's annotation, or until the timeout. In both
/// cases, returns all nodes that still have the annotation, each with the annotation's text.
async fn await_no_pending_node(
    settings: &Settings,
    timeout: Duration,
    is_pending: impl Fn(&Node, &str) -> bool,
) -> Result<Vec<(Node, String)>, Error> {
    let api = Api::in_cluster()?;
    let keys = Keys::of(settings);
    let deadline = Instant::now() + timeout;
    let with_annotation =
        |node: Node| node.metadata.annotations.get(&keys.models).cloned().map(|models| (node, models));

    loop {
        let nodes =
            api.nodes().await.map(|nodes| nodes.into_iter().filter_map(&with_annotation).collect::<Vec<_>>());
        let is_done = match &nodes {
            Ok(nodes) => !nodes.iter().any(|(node, models)| is_pending(node, models)),
            // Retry a failed request. Its error is returned only if it is the last request before the deadline.
            Err(_) => false,
        };
        if is_done || Instant::now() >= deadline {
            return Ok(nodes?);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Deletes the driver's copies of models, its state and its labels from this node.
///
/// On success this function never returns, and the process runs until SIGTERM. It runs in a DaemonSet, so the kubelet
/// would restart its container after an exit.
///
/// Deletes nothing while the driver is installed or a model is mounted. That check is needed because only Helm knows
/// when to run a hook. If a user renders the chart and installs it with `kubectl apply`, the hook starts during the
/// installation.
pub async fn clean_up(settings: &Settings) -> Result<(), Error> {
    let api = Api::in_cluster()?;
    let name = node_name()?;
    let keys = Keys::of(settings);
    // The empty query asks for a current answer rather than one from the API server's cache.
    if api.daemon_set_size(&settings.daemon_set, "").await?.is_some() {
        return Err(Error::Installed);
    }

    // Wait until the node's driver has exited. The lock is taken on one of the driver's folders, which must exist.
    super::create_folders(settings)?;
    let lock = super::lock(settings, || ()).await?;

    // Wait for the keeper service to exit. That service keeps programs from reading incomplete files while no download
    // runs. When it stops, it still needs the model directories: it hides the incomplete files, and removes the eBPF
    // programs that guard them.
    let deadline = Instant::now() + UNUSED_TIMEOUT;
    while ossc_keeper::is_service_running() && Instant::now() < deadline {
        sleep(POLL_INTERVAL / 10).await;
    }

    let copies = ModelCopy::open_all(settings)?;
    // Each model that the chart lists has the fixed path `NAME`, or `NAME.memory` if it is kept in memory.
    let model_dirs = settings.models.iter().flat_map(|model| {
        [model.folder.join(&model.name), model.folder.join(format!("{}.memory", model.name))]
    });
    // Search the mount tables of all processes, because this pod's own table shows no volumes. No new volume can appear
    // after the check, because the driver is gone.
    let usage = Usage::from_node_mounts()?;
    for directory in copies.iter().flat_map(|copy| copy.record().directories()).chain(model_dirs.clone()) {
        if usage.users(&directory)?.pods > 0 {
            return Err(Error::Mounted(directory));
        }
    }

    for copy in copies {
        copy.remove().await?;
    }
    // The links to the copies are gone by now, so any other link is an administrator's.
    for directory in model_dirs.filter(|directory| !directory.is_symlink()) {
        remove_model_dir(directory).await?;
    }
    for folder in [settings.state_dir(), settings.run_dir()] {
        ignore_missing(fs::remove_dir_all(&folder)).map_err(Error::io("remove", &folder))?;
    }
    drop(lock);

    remove_shared_files(settings);
    let node = api.node(&name).await?;
    // Setting no labels and no annotations removes all that the driver has set. This tells `await_clean_up` that the
    // node is done.
    api.patch_node(&name, keys.patch(&node, &Labels::new(), &Labels::new())).await?;
    tracing::info!(event = "node_cleaned_up", "the models are deleted from this node");
    std::future::pending().await
}

/// Removes the shared files and folders that no other agent of the node needs.
///
/// Errors are ignored, because removing a folder is meant to fail if another agent still has files in it.
fn remove_shared_files(settings: &Settings) {
    let state_dir = Path::new(STATE_DIR);
    // `model-dirs` contains a symbolic link for each model directory of the node. Remove the links to this driver's
    // deleted directories.
    let entries = fs::read_dir(state_dir.join("model-dirs")).into_iter().flatten();
    for record in entries.filter_map(Result::ok) {
        let record = record.path();
        let is_deleted_own_dir =
            |dir: &Path| settings.folders().any(|folder| dir.starts_with(folder)) && !dir.exists();
        if fs::read_link(&record).is_ok_and(|dir| is_deleted_own_dir(&dir)) {
            fs::remove_file(record).ok();
        }
    }

    let remove_if_empty = |name: &str| ignore_missing(fs::remove_dir(state_dir.join(name))).is_ok();
    let is_csi_gone = remove_if_empty("csi");
    let are_records_gone = remove_if_empty("model-dirs");
    // If both folders were empty, nothing else on this node uses ossc. So also delete the records of the order in which
    // programs read their models.
    if is_csi_gone && are_records_gone {
        fs::remove_dir_all(state_dir.join("orders")).ok();
    }

    if !ossc_keeper::is_service_running() {
        fs::remove_file(ossc_keeper::SERVICE_SOCKET).ok();
    }

    // Remove the empty folders that contained the copies. Below /run/ossc, remove their empty parents too.
    let copy_folders: Vec<_> = settings.folders().map(|folder| folder.join(COPIES)).collect();
    let run_folders: Vec<_> =
        copy_folders.iter().map(|folder| in_run_dir(folder)).chain([settings.run_dir()]).collect();
    let run_folders_and_parents = run_folders
        .iter()
        .flat_map(|folder| folder.ancestors().take_while(|parent| *parent != Path::new(RUN_DIR)));
    for folder in copy_folders.iter().map(|folder| folder.as_path()).chain(run_folders_and_parents) {
        fs::remove_dir(folder).ok();
    }
}
