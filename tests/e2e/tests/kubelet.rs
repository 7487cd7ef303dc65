//! Mock kubelet: asks the CSI driver for volumes.
//!
//! The matrix and the contract use it, on machines that have their own `/run`. Methods and field numbers are those of
//! csi.proto (github.com/container-storage-interface/spec). The API server answers each request with an error, because a
//! volume does not depend on it.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;

use anyhow::{Context, ensure};
use e2e::agent::TIMEOUT;
use e2e::eventually::eventually;
use nix::mount::{MntFlags, umount2};
use oss_server::{Config, Fault, Rule, Server};
use prost::Message;

/// The kubelet's folder of pods.
pub(crate) const PODS: &str = "/run/kubelet/pods";
/// The folder of the volume in that of its pod.
const VOLUME: &str = "volumes/kubernetes.io~csi/model";
const SOCKET: &str = "/run/kubelet/plugins_registry/ossc.sock";
const SERVICE_ACCOUNT: &str = "/run/secrets/kubernetes.io/serviceaccount";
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

/// What a driver finds on a node.
pub(crate) struct Kubelet {
    api_server: Server,
}

impl Kubelet {
    pub(crate) fn start() -> anyhow::Result<Self> {
        let api_server = Server::start(Config { tls: true, ..Config::default() })?;
        api_server.faults().add(Rule::new(Fault::Document { status: 500, text: String::new() }));

        for folder in [PODS, "/run/kubelet/plugins_registry", SERVICE_ACCOUNT] {
            fs::create_dir_all(folder)?;
        }
        fs::write(format!("{SERVICE_ACCOUNT}/ca.crt"), api_server.ca_pem().context("no authority")?)?;
        fs::write(format!("{SERVICE_ACCOUNT}/token"), "token")?;
        Ok(Self { api_server })
    }

    pub(crate) fn api_port(&self) -> u16 {
        self.api_server.address().port()
    }

    /// The environment variables of the driver's container.
    pub(crate) fn driver_variables(&self) -> [(&'static str, String); 4] {
        [
            ("NODE_NAME", "node".to_owned()),
            ("POD_IP", "127.0.0.1".to_owned()),
            ("KUBERNETES_SERVICE_HOST", "127.0.0.1".to_owned()),
            ("KUBERNETES_SERVICE_PORT", self.api_port().to_string()),
        ]
    }
}

/// What a pod says of its volume.
#[derive(Clone)]
pub(crate) struct Volume {
    pub(crate) secrets: BTreeMap<String, String>,
    pub(crate) attributes: BTreeMap<String, String>,
}

impl Volume {
    /// Waits for the driver, and asks it for this volume in the folder of a pod. Returns whether it is mounted.
    pub(crate) fn publish(self, pod: &Path) -> anyhow::Result<bool> {
        fs::create_dir_all(pod.join(VOLUME))?;
        let request = PublishRequest {
            target_path: target(pod),
            readonly: true,
            secrets: self.secrets,
            volume_context: self.attributes,
        };

        let socket = eventually(|| Ok(UnixStream::connect(SOCKET)?))?;
        call(socket, "NodePublishVolume", &request)
    }
}

/// Removes the volume of a pod.
pub(crate) fn unpublish(pod: &Path) -> anyhow::Result<()> {
    if let Ok(socket) = UnixStream::connect(SOCKET) {
        let request = UnpublishRequest { target_path: target(pod) };
        ensure!(call(socket, "NodeUnpublishVolume", &request)?, "the volume stays");
    } else {
        // The kubelet would have the next driver do this.
        umount2(&*target(pod), MntFlags::MNT_DETACH).ok();
    }
    Ok(())
}

/// Where a pod finds the model.
pub(crate) fn target(pod: &Path) -> String {
    format!("{}/{VOLUME}/mount", pod.display())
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

    socket.set_read_timeout(Some(TIMEOUT))?;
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
