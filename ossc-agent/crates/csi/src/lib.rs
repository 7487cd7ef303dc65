//! The protocols that a CSI node driver speaks with Kubernetes.
//!
//! [`serve`] and [`readiness`] answer the kubelet, [`Api`] reads and labels nodes, and [`metrics`] answers Prometheus.
//! The crate `driver` decides what a volume contains. All of this code runs on one thread, in a tokio `LocalSet`.

mod accept;
mod api;
#[cfg(any(test, fuzzing))]
#[path = "../../../../tests/fuzz/targets/csi.rs"]
pub mod fuzzing;
mod grpc;
pub mod metrics;
mod node_service;
pub mod readiness;

pub use api::{Api, ApiError, Metadata, Node};
pub use grpc::{Code, Status};
pub use node_service::{NodeService, Plugin, PublishRequest, serve};
