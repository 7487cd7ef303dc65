//! Starts the CSI driver for a cell, and asks it for the volumes of pods.

use std::collections::BTreeMap;
use std::fs;
use std::thread::JoinHandle;

use anyhow::Context;
use serde_json::json;

use super::cell::{Cell, History, Place, User};
use super::node::{Node, Running, USUAL_UMASK};
use super::source::SHARE_PATH;
use crate::kubelet::{self, Kubelet, PODS, Volume};

const CREDENTIALS: &str = "/run/credentials";
const SETTINGS: &str = "/run/driver.json";
/// The driver's records of its copies.
const RECORDS: &str = "/var/lib/ossc/csi/ossc";

/// The kubelet's call for a volume.
pub(super) struct Mount {
    /// The folder of the pod. The driver takes one that it knows for a pod after a reboot, which keeps its version.
    pod: tempfile::TempDir,
    call: Option<JoinHandle<anyhow::Result<bool>>>,
    volume: Volume,
    _kubelet: Option<Kubelet>,
}

impl Mount {
    /// Starts the driver, and asks it for the volume.
    pub(super) fn begin(node: &Node, cell: Cell) -> anyhow::Result<(Running, Self)> {
        let kubelet = Kubelet::start()?;
        let volume = write_settings(node, cell)?;

        let mut driver = node.command(User::Root, "ossc-agent");
        for (name, _) in node.source.variables() {
            driver.env_remove(name);
        }
        driver.args(["csi", "node", "--settings", SETTINGS]).envs(kubelet.driver_variables());

        // Its container has the usual umask, whatever the users of the node have.
        let driver = node.spawn_with_umask(&mut driver, USUAL_UMASK)?;
        Ok((driver, Self::for_new_pod(volume, Some(kubelet))?))
    }

    fn for_new_pod(volume: Volume, kubelet: Option<Kubelet>) -> anyhow::Result<Self> {
        let pod = tempfile::tempdir_in(PODS)?;
        let folder = pod.path().to_owned();
        let request = volume.clone();
        let call = std::thread::spawn(move || request.publish(&folder));
        Ok(Self { pod, call: Some(call), volume, _kubelet: kubelet })
    }

    /// Asks the same driver for the same volume, for another pod.
    pub(super) fn again(&self) -> anyhow::Result<Self> {
        Self::for_new_pod(self.volume.clone(), None)
    }

    /// Whether the volume is mounted. Returns `Some` only once, after the driver has answered.
    pub(super) fn answer(&mut self) -> Option<bool> {
        let call = self.call.take_if(|call| call.is_finished())?;
        Some(matches!(call.join(), Ok(Ok(true))))
    }

    /// Where the pod finds the model.
    pub(super) fn target(&self) -> String {
        kubelet::target(self.pod.path())
    }

    /// Removes the volume and its pod.
    pub(super) fn delete_pod(self) -> anyhow::Result<()> {
        kubelet::unpublish(self.pod.path())?;
        Ok(self.pod.close()?)
    }
}

/// The model directory of the node's newest copy, and how many percent of it the driver knows to be ready.
pub(super) fn copy() -> anyhow::Result<(String, u64)> {
    let is_record = |entry: &fs::DirEntry| entry.path().extension().is_some_and(|ending| ending == "json");
    let mut records = Vec::new();
    for entry in fs::read_dir(RECORDS)?.flatten().filter(is_record) {
        records.push(serde_json::from_slice::<serde_json::Value>(&fs::read(entry.path())?)?);
    }

    let birth = |record: &serde_json::Value| fs::metadata(record["dir"].as_str()?).ok()?.created().ok();
    let record = records.into_iter().max_by_key(birth).context("the driver has no copy")?;
    record["dir"].as_str().map(str::to_owned).zip(record["percent"].as_u64()).context("a damaged record")
}

/// Writes what the chart gives the driver. Returns the volume that a pod asks for.
fn write_settings(node: &Node, cell: Cell) -> anyhow::Result<Volume> {
    fs::create_dir_all(CREDENTIALS)?;

    let is_address = |(name, _): &(&str, String)| name.ends_with("_ENDPOINT") || name.ends_with("_REGION");
    let (env, keys): (BTreeMap<_, _>, BTreeMap<_, _>) =
        node.source.variables().into_iter().partition(is_address);

    let expire_time = u8::from(cell.history == History::ExpiredFile);
    let mut config =
        json!({"logFormat": "json", "observe": false, "warm": false, "expireTimeSec": expire_time});
    config["requestTimeoutSec"] = node.request_timeout_sec.into();
    let mut settings = json!({
        "name": "ossc", "kubeletDir": "/run/kubelet", "folder": node.models(), "config": config, "env": env,
        "endpoints": Vec::from_iter(node.source.endpoint()), "directories": [SHARE_PATH], "credentialsDir": CREDENTIALS,
    });

    let mut secrets = BTreeMap::new();
    let attributes = if cell.has_copy_dir() {
        config["from"] = node.source.url().into();
        settings["models"] = json!([
            {"name": "model", "nodeSelector": {}, "folder": node.models(), "inMemory": true, "copy": true, "config": config}
        ]);
        for (name, value) in &keys {
            fs::write(format!("{CREDENTIALS}/{name}"), value)?;
        }
        json!({"csi.storage.k8s.io/ephemeral": "false", "model": "model"})
    } else {
        let entry = |name: &str| name.replace("DOCKER_AUTH_CONFIG", ".dockerconfigjson");
        secrets.extend(keys.into_iter().map(|(name, value)| (entry(name), value)));
        let in_memory = (cell.place != Place::Disk).to_string();
        json!({"csi.storage.k8s.io/ephemeral": "true", "from": node.source.url(), "inMemory": in_memory})
    };

    fs::write(SETTINGS, settings.to_string())?;
    Ok(Volume { secrets, attributes: serde_json::from_value(attributes)? })
}
