//! Fuzz target for the bytes that a kubelet sends to the CSI driver.

use prost::Message as _;

use super::PublishRequest;
use super::grpc::http2::Connection;

type Target = fn(&[u8]);

/// The targets of this crate.
pub const TARGETS: &[(&str, Target)] = &[("grpc", grpc)];

/// A connection has the same requests, however its bytes are split.
fn grpc(bytes: &[u8]) {
    let Ok(whole) = Connection::new().receive(bytes) else { return };
    let mut connection = Connection::new();
    let split: Result<Vec<_>, _> = bytes.chunks(7).map(|piece| connection.receive(piece)).collect();
    assert!(split.is_ok_and(|split| split.iter().flatten().eq(&whole)));
    for request in whole {
        PublishRequest::decode(request.body.get(5..).unwrap_or_default()).ok();
    }
}

#[cfg(test)]
#[path = "../corpus.rs"]
mod corpus;
