//! Asks another node which blocks of the model it has.
//!
//! The request is `GET /v2/have`. [`crate::membership`] decides whom to poll, and when.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::cluster_state::PeerAnnouncement;
use crate::connection_pool::{ConnectionPool, OutgoingRequest};
use crate::protocol;

/// How long a member may take to answer a poll with the list of its blocks.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);

/// A member's answer to a poll: which blocks the member has, and the status and headers of its reply.
pub(crate) type Answer = (PeerAnnouncement, protocol::ResponseHead);

/// Asks a member for the list of its blocks.
///
/// If `own_address` is given, the request also tells the member where to reach this node.
pub(crate) async fn poll_member(
    pool: &Arc<ConnectionPool>,
    member: SocketAddr,
    own_address: Option<SocketAddr>,
) -> std::io::Result<Answer> {
    let address = own_address.map(|address| ("x-ossc-address", address.to_string()));
    let request = OutgoingRequest {
        headers: address.as_slice(),
        ..OutgoingRequest::get(member, "GET /v2/have", POLL_TIMEOUT)
    };

    let (reply, body) = pool.exchange(request).await?;
    if reply.status != 200 {
        return Err(std::io::Error::other(format!("unexpected HTTP status {}", reply.status)));
    }

    let announcement = protocol::parse_announcement(&reply, &body).map_err(std::io::Error::other)?;
    Ok((announcement, reply))
}
