//! `ossc-agent peers`: creates the certificates by which nodes authenticate each other.
//!
//! The operator runs `init-ca` once for the cluster, and `issue` once for each node. Both only create files, and
//! contact no node.

use std::path::PathBuf;

use clap::Subcommand;

use super::exit::{self, Exit};
use crate::agent;
use ossc_peer::{Name, ca};

/// The subcommands.
#[derive(Debug, Subcommand)]
pub(super) enum Peers {
    /// Create a certificate authority for a cluster; its directory stays with the operator
    InitCa {
        /// Name of the cluster, as in --peers-cluster
        #[arg(long, value_name = "NAME", default_value = "ossc")]
        cluster: Name,
        /// Directory to create
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
    },
    /// Issue a certificate for a node: ca.pem, NODE.pem and NODE-key.pem
    Issue {
        /// Name of the node, as in --peers-node
        #[arg(long, value_name = "NAME")]
        node: Name,
        /// Directory of the certificate authority
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
        /// Output directory
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        /// Days until the certificate expires; agents load a new one without a restart
        #[arg(long, value_name = "N", default_value_t = 365)]
        days: u32,
    },
}

impl Peers {
    pub(super) fn run(self) -> Exit {
        let made = match &self {
            Self::InitCa { cluster, dir } => ca::init(dir, cluster),
            Self::Issue { node, dir, out, days } => ca::issue(dir, node, *days, out),
        };
        match made {
            Ok(()) => Exit::SUCCESS,
            Err(error) => exit::report(&agent::Error::from(error), exit::NO_LOG_ON_STDERR),
        }
    }
}
