//! Holds the addresses of members that nodes tell each other in their polls.
//!
//! The server adds the sender of each poll, and takes the addresses for its answer from here. [`super::run`] collects
//! the new addresses before each round of polls, and leaves the current members in return.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use crate::protocol::MAX_MEMBERS;

/// Number of members that an answer names to a node that is not new.
///
/// Such a node usually knows them all. But if two groups of nodes have formed apart and then meet, these few addresses
/// introduce each node of one group to each node of the other within seconds.
const REMINDERS: usize = 4;

/// The members that this node names in its answers, and those that were named to it.
#[derive(Debug, Default)]
pub(crate) struct KnownMembers {
    /// The nodes that polled this node, or that a peer named, since the last round of polls.
    named: BTreeSet<SocketAddr>,
    /// The members that have not failed, including those that have yet to answer.
    pub(super) possible: Vec<SocketAddr>,
    /// The members that answered their latest poll.
    pub(super) answering: Vec<SocketAddr>,
}

impl KnownMembers {
    /// Remembers addresses for the next round of polls.
    pub(crate) fn add(&mut self, addresses: impl IntoIterator<Item = SocketAddr>) {
        self.named.extend(addresses);
    }

    /// The addresses that wait for the next round of polls.
    pub(super) fn named(&self) -> impl Iterator<Item = &SocketAddr> {
        self.named.iter()
    }

    pub(super) fn take_named(&mut self) -> BTreeSet<SocketAddr> {
        std::mem::take(&mut self.named)
    }

    /// The members to name to a node that has just started or come back. These are all that fit into an answer, even
    /// those that this node has not polled yet, because nodes that start together must find each other at once.
    pub(crate) fn for_new_node(&self) -> Vec<SocketAddr> {
        let mut members = self.named.clone();
        members.extend(&self.possible);
        fastrand::choose_multiple(members, MAX_MEMBERS)
    }

    /// The members to name to any other node. Only members that answer are named, because the address of a dead node
    /// would otherwise be passed around for ever.
    pub(crate) fn for_settled_node(&self) -> Vec<SocketAddr> {
        fastrand::choose_multiple(self.answering.iter().copied(), REMINDERS)
    }
}
