//! Errors in setting up the exchange of blocks between nodes.
//!
//! Peers authenticate with certificates or with a shared key. With a [manifest](crate::manifest), a node also detects
//! forged blocks.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use super::id::Name;

pub(super) type Cause = Box<dyn std::error::Error + Send + Sync>;

/// Error of the peer exchange, its certificates or its manifests. Each message says what to do.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The agent cannot listen on the address.
    #[error("cannot listen for peers on {0}; hint: set another address with --peers-listen")]
    Listen(SocketAddr, #[source] io::Error),
    /// The agent listens on every address, so it does not know at which address other nodes reach it.
    #[error(
        "other nodes cannot connect to {0}; \
         hint: set an address of this machine that they can reach with --peers-advertise"
    )]
    UnspecifiedAddress(SocketAddr),
    /// A certificate or its key cannot be used.
    #[error(
        "cannot use {} for connections to peers; hint: create certificates with `ossc-agent peers issue`", .0.display()
    )]
    Certificate(PathBuf, #[source] Cause),
    /// The certificate was not issued for this node and cluster.
    #[error(
        "the certificate {} was not issued for node '{}' of cluster '{}'; \
         hint: set its names with --peers-node and --peers-cluster, or issue another certificate", .0.display(), .1, .2
    )]
    CertificateMismatch(PathBuf, Name, Name),
    /// An operation on a key, a manifest or a file of the certificate authority failed.
    #[error("cannot {} {}", .0, .1.display())]
    File(&'static str, PathBuf, #[source] Cause),
    /// The shared key in the environment cannot be used.
    #[error("cannot use OSSC_PEERS_KEY")]
    Key(#[source] Cause),
    /// The TLS library rejects the identity that follows from the shared key.
    #[error("cannot derive the TLS identity of this node from the shared key")]
    Identity(#[source] Cause),
    /// The threads of the exchange cannot be started.
    #[error("cannot start the threads that serve peers; hint: check the limits on threads and open files")]
    Runtime(#[source] io::Error),
}

impl Error {
    /// Returns a function for `map_err` that wraps an error in [`Self::Certificate`].
    pub(super) fn certificate<C: Into<Cause>>(path: &Path) -> impl FnOnce(C) -> Self {
        |cause| Self::Certificate(path.to_owned(), cause.into())
    }

    /// Returns a function for `map_err` that wraps an error in [`Self::File`]. `operation` is a verb, such as `read`.
    pub(super) fn file<C: Into<Cause>>(operation: &'static str, path: &Path) -> impl FnOnce(C) -> Self {
        move |cause| Self::File(operation, path.to_owned(), cause.into())
    }
}
