//! Mock kubelet: starts the CSI driver, and asks it for a volume.
//!
//! Methods and field numbers are those of csi.proto (github.com/container-storage-interface/spec). The API server
//! answers each request with an error, because a volume does not depend on it.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::thread::JoinHandle;

use anyhow::{Context, ensure};
use nix::mount::{MntFlags, umount2};
use oss_server::{Config, Fault, Rule, Server};
use prost::Message;
use serde_json::json;

use super::cell::{Cell, History, Place, User};
use super::node::{Node, Running, TIME_LIMIT, retry};
use super::source::SHARE_PATH;

/// The kubelet's folder of pods.
pub(super) const PODS: &str = "/run/kubelet/pods";
/// The folder of the volume in that of its pod.
const VOLUME: &str = "volumes/kubernetes.io~csi/model";
const SOCKET: &str = "/run/kubelet/plugins_registry/ossc.sock";
const SERVICE_ACCOUNT: &str = "/run/secrets/kubernetes.io/serviceaccount";
const CREDENTIALS: &str = "/run/credentials";
const SETTINGS: &str = "/run/driver.json";
/// The driver's records of its copies.
const RECORDS: &str = "/var/lib/ossc/csi/ossc";
/// Types and flags of the frames of HTTP/2 (RFC 9113, 6).
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS_FRAME: u8 = 4;
const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;

#[derive(Message)]
struct PublishRequest {
    #[prost(string, tag = "4")]
    target_path: String,
    #[prost(bool, tag = "6")]
    readonly: bool,
    #[prost(btree_map = "string, string", tag = "7")]
    secrets: BTreeMap<String, String>,
    #[prost(btree_map = "string, string", tag = "8")]
    volume_context: BTreeMap<String, String>,
}

#[derive(Message)]
struct UnpublishRequest {
    #[prost(string, tag = "2")]
    target_path: String,
}

/// The kubelet's call for a volume.
pub(super) struct Mount {
    /// The folder of the pod. The driver takes one that it knows for a pod after a reboot, which keeps its version.
    pod: tempfile::TempDir,
    call: Option<JoinHandle<anyhow::Result<bool>>>,
    _api_server: Server,
}

impl Mount {
    /// Starts the driver, and asks it for the volume.
    pub(super) fn begin(node: &Node, cell: Cell) -> anyhow::Result<(Running, Self)> {
        let api_server = Server::start(Config { tls: true, ..Config::default() })?;
        api_server.faults().add(Rule::new(Fault::Document { status: 500, text: String::new() }));

        for folder in [PODS, "/run/kubelet/plugins_registry", SERVICE_ACCOUNT, CREDENTIALS] {
            fs::create_dir_all(folder)?;
        }
        let pod = tempfile::tempdir_in(PODS)?;
        fs::create_dir_all(pod.path().join(VOLUME))?;
        fs::write(format!("{SERVICE_ACCOUNT}/ca.crt"), api_server.ca_pem().context("no authority")?)?;
        fs::write(format!("{SERVICE_ACCOUNT}/token"), "token")?;
        let request = PublishRequest { target_path: target(pod.path()), ..write_settings(node, cell)? };

        let mut driver = node.command(User::Root, "ossc-agent");
        for (name, _) in node.source.variables() {
            driver.env_remove(name);
        }
        driver
            .args(["csi", "node", "--settings", SETTINGS])
            .env("NODE_NAME", "node")
            .env("POD_IP", "127.0.0.1");
        driver.env("KUBERNETES_SERVICE_HOST", "127.0.0.1");
        let driver =
            node.spawn(driver.env("KUBERNETES_SERVICE_PORT", api_server.address().port().to_string()))?;

        let socket = retry(TIME_LIMIT, || Ok(UnixStream::connect(SOCKET)?))?;
        let call = std::thread::spawn(move || call(socket, "NodePublishVolume", &request));
        Ok((driver, Self { pod, call: Some(call), _api_server: api_server }))
    }

    /// Whether the volume is mounted. Returns `Some` only once, after the driver has answered.
    pub(super) fn answer(&mut self) -> Option<bool> {
        let call = self.call.take_if(|call| call.is_finished())?;
        Some(matches!(call.join(), Ok(Ok(true))))
    }

    /// Where the pod finds the model.
    pub(super) fn target(&self) -> String {
        target(self.pod.path())
    }

    /// Removes the volume and its pod.
    pub(super) fn delete_pod(self) -> anyhow::Result<()> {
        if let Ok(socket) = UnixStream::connect(SOCKET) {
            let request = UnpublishRequest { target_path: self.target() };
            ensure!(call(socket, "NodeUnpublishVolume", &request)?, "the volume stays");
        } else {
            // The kubelet would have the next driver do this.
            umount2(&*self.target(), MntFlags::MNT_DETACH).ok();
        }
        Ok(self.pod.close()?)
    }
}

fn target(pod: &Path) -> String {
    format!("{}/{VOLUME}/mount", pod.display())
}

/// The model directory of the node's only copy, and how many percent of it the driver knows to be ready.
pub(super) fn copy() -> anyhow::Result<(String, u64)> {
    let is_record = |entry: &fs::DirEntry| entry.path().extension().is_some_and(|ending| ending == "json");
    let record = fs::read_dir(RECORDS)?.flatten().find(is_record).context("the driver has no copy")?;
    let record: serde_json::Value = serde_json::from_slice(&fs::read(record.path())?)?;
    record["dir"].as_str().map(str::to_owned).zip(record["percent"].as_u64()).context("a damaged record")
}

/// Writes what the chart gives the driver. Returns the request for a pod's volume, without its path.
fn write_settings(node: &Node, cell: Cell) -> anyhow::Result<PublishRequest> {
    let is_address = |(name, _): &(&str, String)| name.ends_with("_ENDPOINT") || name.ends_with("_REGION");
    let (env, keys): (BTreeMap<_, _>, BTreeMap<_, _>) =
        node.source.variables().into_iter().partition(is_address);

    let expire_time = u8::from(cell.history == History::ExpiredFile);
    let mut config =
        json!({"logFormat": "json", "observe": false, "warm": false, "expireTimeSec": expire_time});
    let mut settings = json!({
        "name": "ossc", "kubeletDir": "/run/kubelet", "folder": node.models(), "config": config, "env": env,
        "endpoints": Vec::from_iter(node.source.endpoint()), "directories": [SHARE_PATH], "credentialsDir": CREDENTIALS,
    });

    let mut secrets = BTreeMap::new();
    let attributes = if cell.place == Place::MemoryWithCopy {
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
    let volume_context = serde_json::from_value(attributes)?;
    Ok(PublishRequest { target_path: String::new(), readonly: true, secrets, volume_context })
}

/// Makes a gRPC call, and returns whether it succeeded. Only a successful call returns a message. The driver logs the
/// reason for a failure.
fn call(mut socket: UnixStream, method: &str, request: &impl Message) -> anyhow::Result<bool> {
    let frame = |kind, flags, stream: u32, payload: &[u8]| {
        let length = payload.len().to_be_bytes();
        [&length[length.len() - 3..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
    };

    let path = format!("/csi.v1.Node/{method}");
    let message = request.encode_to_vec();
    // POST, http, and a literal `:path`, by their indexes in the static table of HPACK (RFC 7541, appendix A).
    let headers = [&[0x83, 0x86, 0x04, u8::try_from(path.len())?], path.as_bytes()].concat();
    let body = [&[0][..], &u32::try_from(message.len())?.to_be_bytes(), &message].concat();

    socket.set_read_timeout(Some(TIME_LIMIT * 2))?;
    socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")?;
    let frames = [
        frame(SETTINGS_FRAME, 0, 0, &[]),
        frame(HEADERS, END_HEADERS, 1, &headers),
        frame(DATA, END_STREAM, 1, &body),
    ];
    socket.write_all(&frames.concat())?;
    loop {
        let mut header = [0; 9];
        socket.read_exact(&mut header)?;
        let [high, middle, low, kind, flags, ..] = header;
        socket.read_exact(&mut vec![0; u32::from_be_bytes([0, high, middle, low]) as usize])?;
        if kind == DATA || kind == HEADERS && flags & END_STREAM != 0 {
            return Ok(kind == DATA);
        }
    }
}
