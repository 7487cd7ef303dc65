//! Connectivity check of the configured seed peers, for `doctor`. It detects before a load whether the seeds can be
//! reached and accept this node.
//!
//! It polls each seed as `membership` does, over a connection of its own.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::auth::Auth;
use super::connection_pool::ConnectionPool;
use super::{Config, Error, Name, membership};

/// Result for one seed.
#[derive(Debug)]
pub struct SeedProbe {
    /// The seed as configured.
    pub seed: String,
    /// Result for each of its addresses, or the error of the look-up.
    pub addresses: io::Result<Vec<(SocketAddr, ProbeOutcome)>>,
}

/// Result for one address.
#[derive(Debug)]
pub enum ProbeOutcome {
    /// A node of this cluster has answered, after this time.
    Reachable(Name, Duration),
    /// The connection failed, or no reply arrived.
    Unreachable(io::Error),
    /// The peer refuses this node, or its reply is not authentic.
    Refused(io::Error),
}

/// Polls every seed.
///
/// # Errors
/// If this node's own keys cannot be used.
pub async fn probe_seeds(config: &Config) -> Result<Vec<SeedProbe>, Error> {
    let me = config.node_name(config.listen);
    let auth = Arc::new(Auth::new(&config.security, &config.cluster, &me)?);
    let pool = Arc::new(ConnectionPool::new(auth, config.cluster.clone(), me, config.sources.clone()));
    let mut all = Vec::new();
    for seed in &config.seeds {
        let probe = async {
            let mut outcomes = Vec::new();
            for address in tokio::net::lookup_host(seed).await? {
                outcomes.push((address, probe_address(&pool, address).await));
            }
            Ok(outcomes)
        };
        all.push(SeedProbe { seed: seed.clone(), addresses: probe.await });
    }
    Ok(all)
}

async fn probe_address(pool: &Arc<ConnectionPool>, address: SocketAddr) -> ProbeOutcome {
    let sent_at = Instant::now();
    match membership::poll_member(pool, address, None).await {
        Ok((announcement, _)) => ProbeOutcome::Reachable(announcement.name, sent_at.elapsed()),
        Err(error) => match error.kind() {
            io::ErrorKind::ConnectionRefused
            | io::ErrorKind::TimedOut
            | io::ErrorKind::HostUnreachable
            | io::ErrorKind::NetworkUnreachable => ProbeOutcome::Unreachable(error),
            _ => ProbeOutcome::Refused(error),
        },
    }
}
