//! Checks for `ossc-agent doctor` whether this node can exchange blocks with its peers.
//!
//! A node finds its peers through the seeds in its configuration. A firewall or a wrong key would otherwise show up
//! only during a load.
//!
//! The check first polls each seed for the list of its blocks. It then downloads the beginning of one block, to detect
//! a network that drops large packets.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::auth::Auth;
use super::cluster_state::PeerAnnouncement;
use super::connection_pool::{ConnectionPool, OutgoingRequest};
use super::request::{HOLD_TIMEOUT, Role};
use super::{Error, Name, PeerConfig, listener, membership, protocol};
use ossc_base::{BlockIndex, Priority};

/// Number of bytes of a block that the check receives. They fill several packets of the maximum size (MTU), whatever
/// that size is.
const BLOCK_BYTES: usize = 64 << 10;

/// Result for one seed.
#[derive(Debug)]
pub struct SeedProbe {
    /// The seed as configured.
    pub seed: String,
    /// Result for each of the seed's addresses, or the error of the DNS lookup.
    pub addresses: io::Result<Vec<(SocketAddr, ProbeOutcome)>>,
}

/// Result for one address.
#[derive(Debug)]
pub enum ProbeOutcome {
    /// The node with this name, which belongs to this cluster, answered. The duration is the round trip of the poll.
    Reachable(Name, Duration),
    /// A node of this cluster answered, but a block from it did not arrive.
    NoBlock(Name, io::Error),
    /// The address accepts connections, but the reply to a poll did not arrive.
    NoReply(io::Error),
    /// The connection failed.
    Unreachable(io::Error),
    /// The peer refuses this node, or its reply is not authentic.
    Refused(io::Error),
}

/// Polls every seed.
///
/// # Errors
/// If this node's own keys cannot be used.
pub async fn probe_seeds(config: &PeerConfig) -> Result<Vec<SeedProbe>, Error> {
    let me = config.node_name(config.listen);
    let auth = Arc::new(Auth::new(&config.security, &config.cluster, &me)?);
    let pool = Arc::new(ConnectionPool::new(auth, config.cluster.clone(), me, config.sources.clone()));
    let alternate_ports = listener::alternate_ports(config)?;

    let mut probes = Vec::new();
    for seed in &config.seeds {
        let probe = async {
            let mut outcomes = Vec::new();
            for address in tokio::net::lookup_host(seed).await? {
                outcomes.push(probe_host(&pool, address, &alternate_ports).await);
            }
            Ok(outcomes)
        };
        probes.push(SeedProbe { seed: seed.clone(), addresses: probe.await });
    }
    Ok(probes)
}

/// Probes one address of a seed, and returns the address that answered with its result.
///
/// A node whose usual port is taken listens on one of the alternate `ports`. These are tried if the host is reachable,
/// but no matching node listens on the seed's port. If none answers, returns the seed's own address and result.
async fn probe_host(
    pool: &Arc<ConnectionPool>,
    seed: SocketAddr,
    ports: &[u16],
) -> (SocketAddr, ProbeOutcome) {
    let outcome = probe_address(pool, seed).await;
    let is_vacant = match &outcome {
        ProbeOutcome::Unreachable(error) | ProbeOutcome::Refused(error) => membership::is_vacant(error),
        ProbeOutcome::Reachable(..) | ProbeOutcome::NoBlock(..) | ProbeOutcome::NoReply(_) => false,
    };

    if is_vacant {
        for address in membership::at_ports(seed, ports) {
            let alternate = probe_address(pool, address).await;
            if matches!(alternate, ProbeOutcome::Reachable(..) | ProbeOutcome::NoBlock(..)) {
                return (address, alternate);
            }
        }
    }
    (seed, outcome)
}

/// Receives the beginning of a block from the peer. Succeeds at once if the peer has no block yet.
///
/// This detects a network that drops full-size packets. A poll alone would not, because the reply for a few files fits
/// into one small packet.
async fn receive_block(
    pool: &Arc<ConnectionPool>,
    to: SocketAddr,
    peer: &PeerAnnouncement,
) -> io::Result<()> {
    // `haves` holds a bitmap of the peer's blocks for each object, in 64-bit words. Find the word with the most bits
    // set, and choose the first block that the peer has in that word.
    let fullest_word = peer
        .haves
        .iter()
        .flat_map(|(object, words)| {
            (0..).zip(words).map(move |(word_index, word)| (*object, word_index, *word))
        })
        .filter(|(_, _, word)| *word != 0)
        .max_by_key(|(_, _, word)| word.count_ones());
    let Some((object, word_index, word)) = fullest_word else { return Ok(()) };
    let block = BlockIndex(word_index * u64::BITS + word.trailing_zeros());

    let line = protocol::block_line(object, block);
    // `Role::Holder` asks the peer to send the block only from its own copy. `hop` counts the redirects so far.
    let hop = 0;
    let headers = protocol::block_headers(Role::Holder, hop, Priority::Demand);
    let request = OutgoingRequest { headers: &headers, ..OutgoingRequest::get(to, &line, HOLD_TIMEOUT) };
    let (_, mut body) = pool.send(request).await?;
    let may_continue = |_buffered_bytes: usize| true;
    body.fill(BLOCK_BYTES, may_continue).await
}

async fn probe_address(pool: &Arc<ConnectionPool>, address: SocketAddr) -> ProbeOutcome {
    let sent_at = Instant::now();
    // Send no address of this node, so that the peer does not take it for a new member.
    let own_address = None;
    match membership::poll::poll_member(pool, address, own_address).await {
        Ok((announcement, _)) => {
            let round_trip = sent_at.elapsed();
            match receive_block(pool, address, &announcement).await {
                Ok(()) => ProbeOutcome::Reachable(announcement.name, round_trip),
                Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                    ProbeOutcome::NoBlock(announcement.name, error)
                }
                // The node has closed the connection, so it has probably exited.
                Err(error) => ProbeOutcome::Unreachable(error),
            }
        }
        Err(error) => match error.kind() {
            // The peer listens, but its reply is lost. The network may drop full-size packets, which a TLS handshake or
            // the reply for a model with many files needs.
            io::ErrorKind::TimedOut if pool.is_listening(address).await => ProbeOutcome::NoReply(error),
            io::ErrorKind::ConnectionRefused
            | io::ErrorKind::TimedOut
            | io::ErrorKind::HostUnreachable
            | io::ErrorKind::NetworkUnreachable => ProbeOutcome::Unreachable(error),
            _ => ProbeOutcome::Refused(error),
        },
    }
}
