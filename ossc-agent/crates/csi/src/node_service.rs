//! Implements the gRPC methods that Kubernetes calls on a storage driver.
//!
//! The caller is the kubelet, the Kubernetes daemon on each node. It first discovers the driver's socket and registers
//! the driver. Afterwards it mounts and unmounts volumes through the Container Storage Interface (CSI).
//!
//! One socket serves both protocols. So this driver does not need the extra container `node-driver-registrar`, with
//! which most other CSI drivers register.
//!
//! Names and field numbers come from csi.proto (github.com/container-storage-interface/spec, version 1) and from
//! pkg/apis/pluginregistration/v1/api.proto (github.com/kubernetes/kubelet).

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;
use std::{fs, io};

use prost::Message;
use tokio::net::UnixListener;
use tokio::time::sleep;

use super::accept::next_connection;
use super::grpc::{self, Code, Status};

/// How often to retry the registration until the kubelet confirms it. On a busy node, the kubelet's confirmation can
/// time out, and the kubelet does not send it again.
const REGISTRATION_INTERVAL: Duration = Duration::from_secs(30);

/// What the driver tells the kubelet about itself.
#[derive(Debug, Clone)]
pub struct Plugin {
    /// Name of the driver, as in `csi: {driver: ...}`.
    pub name: String,
    /// Name of the node on which the driver runs.
    pub node: String,
    /// The driver's socket in the kubelet's folder `plugins_registry`. The path must be the same in the container and
    /// on the node.
    pub socket: PathBuf,
}

/// Mounts and unmounts volumes.
///
/// The kubelet may repeat or cancel any call, so `publish` and `unpublish` must be idempotent.
pub trait NodeService: 'static {
    /// Called when the kubelet has accepted or refused the driver. [`serve`] repeats the registration until the driver
    /// is accepted.
    fn on_registration(&self, is_accepted: bool);

    /// Mounts a volume at its target path, which does not exist yet.
    fn publish(self: Rc<Self>, request: PublishRequest) -> impl Future<Output = Result<(), Status>>;

    /// Unmounts a volume and removes its target path.
    fn unpublish(&self, target: &Path) -> Result<(), Status>;
}

/// The kubelet's request to mount a volume (`NodePublishVolumeRequest` in csi.proto).
#[derive(Clone, PartialEq, Eq, Message)]
#[prost(skip_debug)]
pub struct PublishRequest {
    /// Where to mount the volume.
    #[prost(string, tag = "4")]
    pub target_path: String,
    /// Whether the kubelet mounts the volume read-only into all containers.
    #[prost(bool, tag = "6")]
    pub readonly: bool,
    /// The entries of the Kubernetes secret that the volume names in `nodePublishSecretRef`.
    #[prost(btree_map = "string, string", tag = "7")]
    pub secrets: BTreeMap<String, String>,
    /// The `volumeAttributes`, together with facts about the pod that the kubelet adds. The keys of these facts begin
    /// with `csi.storage.k8s.io/`.
    #[prost(btree_map = "string, string", tag = "8")]
    pub volume_context: BTreeMap<String, String>,
}

impl PublishRequest {
    /// The prefix of the keys that the kubelet adds to the attributes. If a pod sets such a key itself, the kubelet
    /// overwrites it.
    pub const KUBELET_PREFIX: &str = "csi.storage.k8s.io/";

    /// Returns an attribute that the kubelet has added, such as `pod.name`.
    #[must_use]
    pub fn kubelet_attribute(&self, name: &str) -> Option<&str> {
        self.volume_context.get(&format!("{}{name}", Self::KUBELET_PREFIX)).map(String::as_str)
    }
}

/// The kubelet's request to unmount a volume (`NodeUnpublishVolumeRequest` in csi.proto).
#[derive(Message)]
struct UnpublishRequest {
    #[prost(string, tag = "2")]
    target_path: String,
}

/// `GetPluginInfoResponse`.
#[derive(Message)]
struct DriverInfo {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    vendor_version: String,
}

/// `NodeGetInfoResponse`.
#[derive(Message)]
struct NodeInfo {
    #[prost(string, tag = "1")]
    node_id: String,
}

/// The driver's description of itself during the registration.
#[derive(Message)]
struct PluginInfo {
    #[prost(string, tag = "1")]
    kind: String,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, tag = "3")]
    endpoint: String,
    #[prost(string, repeated, tag = "4")]
    supported_versions: Vec<String>,
}

/// The kubelet's report of whether it has accepted the driver.
#[derive(Message)]
struct RegistrationStatus {
    #[prost(bool, tag = "1")]
    plugin_registered: bool,
    #[prost(string, tag = "2")]
    error: String,
}

/// Answers the kubelet at the plugin's socket. Returns only if the socket cannot be created.
pub async fn serve(plugin: Plugin, service: Rc<impl NodeService>) -> io::Result<!> {
    let is_accepted = Rc::new(Cell::new(false));
    loop {
        // The kubelet starts a registration only when it sees a new socket, or when the kubelet itself starts. So
        // create the socket again for each attempt. Ignore a failed removal: the file may not exist, and `bind`
        // reports any other problem.
        fs::remove_file(&plugin.socket).ok();
        let listener = UnixListener::bind(&plugin.socket)?;

        // This future ends when a periodic check finds that the kubelet has not accepted the driver. The outer loop
        // then creates the socket again. While the driver is accepted, the future never ends.
        let until_retry_is_due = async {
            sleep(REGISTRATION_INTERVAL).await;
            while is_accepted.get() {
                sleep(REGISTRATION_INTERVAL).await;
            }
        };

        let accept_all = async {
            loop {
                let socket = next_connection("kubelet", async || listener.accept().await).await;
                let plugin = plugin.clone();
                let service = Rc::clone(&service);
                let is_accepted = Rc::clone(&is_accepted);

                tokio::task::spawn_local(async move {
                    let on_call = |method, message| {
                        call(plugin.clone(), Rc::clone(&service), Rc::clone(&is_accepted), method, message)
                    };
                    if let Err(error) = grpc::serve_connection(socket, on_call).await {
                        tracing::debug!(event = "kubelet_connection_failed", %error, "the connection from the kubelet failed");
                    }
                });
            }
        };

        tokio::select! {
            () = until_retry_is_due => {}
            () = accept_all => {}
        }
    }
}

/// Runs the gRPC method with the path `method`, and returns its encoded response.
async fn call(
    Plugin { name, node, socket }: Plugin,
    service: Rc<impl NodeService>,
    is_accepted: Rc<Cell<bool>>,
    method: String,
    message: Vec<u8>,
) -> Result<Vec<u8>, Status> {
    match &*method {
        "/pluginregistration.Registration/GetInfo" => {
            let info = PluginInfo {
                kind: "CSIPlugin".to_owned(),
                name,
                endpoint: socket.to_string_lossy().into_owned(),
                // These are versions of the CSI specification, not of the driver.
                supported_versions: vec!["1.0.0".to_owned()],
            };
            return Ok(info.encode_to_vec());
        }
        "/pluginregistration.Registration/NotifyRegistrationStatus" => match decode(&message)? {
            RegistrationStatus { plugin_registered: true, .. } => {
                tracing::info!(event = "driver_registered", driver = name, "registered with the kubelet");
                service.on_registration(true);
                is_accepted.set(true);
            }
            RegistrationStatus { error, .. } => {
                tracing::error!(
                    event = "driver_refused",
                    driver = name,
                    error,
                    "the kubelet refuses the driver; retrying"
                );
                service.on_registration(false);
                is_accepted.set(false);
            }
        },
        "/csi.v1.Identity/GetPluginInfo" => {
            let info = DriverInfo { name, vendor_version: env!("CARGO_PKG_VERSION").to_owned() };
            return Ok(info.encode_to_vec());
        }
        "/csi.v1.Node/NodeGetInfo" => return Ok(NodeInfo { node_id: node }.encode_to_vec()),
        // These methods get an empty response. For `Probe`, that means that the driver is ready. For the other two,
        // it means that the driver has no optional capabilities.
        "/csi.v1.Identity/Probe"
        | "/csi.v1.Identity/GetPluginCapabilities"
        | "/csi.v1.Node/NodeGetCapabilities" => {}
        "/csi.v1.Node/NodePublishVolume" => service.publish(decode(&message)?).await?,
        "/csi.v1.Node/NodeUnpublishVolume" => {
            let request: UnpublishRequest = decode(&message)?;
            service.unpublish(Path::new(&request.target_path))?;
        }
        _ => return Err(Code::Unimplemented.with(format_args!("the driver has no method {method}"))),
    }
    // The remaining methods answer with an empty message, which protobuf encodes as zero bytes.
    Ok(Vec::new())
}

fn decode<M: Message + Default>(message: &[u8]) -> Result<M, Status> {
    M::decode(message).map_err(|error| Code::InvalidArgument.with(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Unused;

    impl NodeService for Unused {
        fn on_registration(&self, _: bool) {}

        fn publish(self: Rc<Self>, _: PublishRequest) -> impl Future<Output = Result<(), Status>> {
            std::future::pending()
        }

        fn unpublish(&self, _: &Path) -> Result<(), Status> {
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_registration_without_an_answer_is_repeated() {
        let socket = std::env::temp_dir().join(format!("ossc-csi-{}.sock", std::process::id()));
        let plugin = Plugin { name: String::new(), node: String::new(), socket: socket.clone() };
        let remove_twice = async {
            for pause in [REGISTRATION_INTERVAL / 2, REGISTRATION_INTERVAL] {
                sleep(pause).await;
                fs::remove_file(&socket).unwrap();
            }
        };
        tokio::select! {
            Err(error) = serve(plugin, Rc::new(Unused)) => panic!("{error}"),
            () = remove_twice => {}
        }
    }
}
