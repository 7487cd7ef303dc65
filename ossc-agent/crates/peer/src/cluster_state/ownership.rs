//! Tracks which nodes can own blocks, and how they rank for each block.
//!
//! The *ranks* of a block are a short list of nodes: first the owner, and then the backups that step in for the owner.
//!
//! The ranks are cached until the set of possible owners changes. This module does no I/O, and is part of
//! [`crate::scheduler::PeerScheduler`].

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::peer_table::{JOIN_DELAY, Node, PeerTable};
use super::{BlockId, NodeIndex, SharedFiles};
use crate::placement::{self, Candidate, PlacedObject, Ranks};
use ossc_base::FileId;

/// Interval at which the owners are recomputed even if no node has changed. That is necessary because a new node
/// becomes an owner only after a delay, and no event marks the end of that delay.
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);
/// Upper bound of [`Ownership::slowdown_factor`].
const MAX_SLOWDOWN_FACTOR: u32 = 16;

/// Owners of the blocks.
pub(crate) struct Ownership {
    me: Candidate,
    /// Nodes that can own blocks.
    owners: Vec<Candidate>,
    /// When the owners were last computed. [`Self::expire`] sets it to `None` to force a new computation.
    checked: Option<Instant>,
    /// When the owners changed last.
    changed: Instant,
    /// Ranks of each block of each file. An entry is `None` until it is needed.
    ranks: Vec<Vec<Option<Ranks>>>,
    /// The value of `SharedFiles::generation` for which `ranks` was computed. That counter changes when a peer starts
    /// or stops loading one of the files.
    ///
    /// A change of the owners sets this field to `None`, which also marks `ranks` as out of date.
    generation: Option<u64>,
}

impl Ownership {
    /// Creates the table. The blocks have no owners until the first [`Self::refresh`].
    pub(crate) fn new(files: &SharedFiles, me: &Node, now: Instant) -> Self {
        Self {
            me: Candidate::new(&me.name, me.weight, NodeIndex::ME),
            owners: Vec::new(),
            checked: None,
            changed: now,
            ranks: files.block_counts().map(|blocks| vec![None; blocks as usize]).collect(),
            generation: None,
        }
    }

    /// Makes the next [`Self::refresh`] recompute the owners, because a node changed.
    pub(crate) fn expire(&mut self) {
        self.checked = None;
    }

    /// Recomputes the owners if they may have changed. Returns whether they were recomputed, even if the result is the
    /// same as before.
    pub(crate) fn refresh(&mut self, nodes: &PeerTable, now: Instant) -> bool {
        if self.checked.is_some_and(|checked| now < checked + REFRESH_INTERVAL) {
            return false;
        }
        self.checked = Some(now);

        // A draining node must not own blocks. This node is the first entry of the table, so skipping one entry leaves
        // it out.
        let skipped_entries = if nodes.is_draining(now) { 1 } else { 0 };
        let eligible = || nodes.iter().skip(skipped_entries).filter(|(_, node)| node.is_eligible_owner());
        let earliest_start = eligible().map(|(_, node)| node.started).min();
        // Nodes that start together with the oldest node own blocks at once. A node that joins later owns no blocks for
        // `JOIN_DELAY`, so that all other nodes learn of it first, and agree on the owners.
        let may_own = |node: &Node| {
            let started_with_oldest =
                earliest_start.is_none_or(|earliest| node.started < earliest + JOIN_DELAY);
            let is_known_to_all = now >= node.started + JOIN_DELAY;
            started_with_oldest || is_known_to_all
        };
        let owners: Vec<_> = eligible()
            .filter(|(_, node)| may_own(node))
            .map(|(index, node)| Candidate::new(&node.name, node.weight, index))
            .collect();

        if owners != self.owners {
            self.owners = owners;
            self.changed = now;
            self.generation = None;
        }
        true
    }

    /// Nodes that can own blocks.
    pub(crate) fn owners(&self) -> impl Iterator<Item = NodeIndex> {
        self.owners.iter().map(|owner| owner.node)
    }

    /// Number of nodes that can own blocks, at least 1.
    pub(crate) fn owner_count(&self) -> u64 {
        self.owners.len().max(1) as u64
    }

    /// Returns this node's index among the owners, sorted by the hashes of their names (`key`). All nodes compute the
    /// same order, so each owner obtains a different index.
    pub(crate) fn own_index(&self) -> u64 {
        self.owners.iter().filter(|other| other.key < self.me.key).count() as u64
    }

    /// How much slower this node is than the fastest owner. The result is 0 at the same speed, 1 at half the speed,
    /// and 2 at a third of the speed.
    pub(crate) fn slowdown_factor(&self) -> u64 {
        let fastest = self.owners.iter().map(|node| node.weight).fold(self.me.weight, f64::max);
        // Count how many of 1, 2, 3, ... times this node's weight (its network speed) are below the highest weight.
        let is_slower = |times: &u32| self.me.weight * f64::from(*times) < fastest;
        (1..=MAX_SLOWDOWN_FACTOR).take_while(is_slower).count() as u64
    }

    /// Whether the owners last changed more than `duration` ago.
    pub(crate) fn is_stable_for(&self, duration: Duration, now: Instant) -> bool {
        now.saturating_duration_since(self.changed) > duration
    }

    /// The nodes responsible for reading a block from the origin, the owner first.
    pub(crate) fn ranks(&mut self, files: &SharedFiles, (file, block): BlockId) -> Ranks {
        // Store the current generation. If the stored generation was different, the cached ranks are out of date.
        let cached_generation = self.generation.replace(files.generation);
        if cached_generation != Some(files.generation) {
            self.reset_ranks(files);
        }

        let ranks = self.ranks.get_mut(file.index()).and_then(|blocks| blocks.get_mut(block.0 as usize));
        let (Some(ranks), Some(object)) = (ranks, files.object(file)) else { return Ranks::default() };
        *ranks.get_or_insert_with(|| placement::ranks(&owners_of(&self.owners, files, file), object, block))
    }

    /// Clears the cached ranks.
    ///
    /// With few nodes and few blocks per node, chance could give one node far more than its share. In that case,
    /// `placement::bounded_ranks` computes all ranks at once, and balances the shares. Files with the same possible
    /// owners are balanced together. Otherwise, each block's ranks are computed when they are first needed.
    fn reset_ranks(&mut self, files: &SharedFiles) {
        for blocks in &mut self.ranks {
            blocks.fill(None);
        }

        let mut groups = BTreeMap::<Vec<NodeIndex>, OwnerGroup>::new();
        for (file, blocks) in (0..).map(FileId).zip(files.block_counts()) {
            let Some(object) = files.object(file) else { continue };
            let owners = owners_of(&self.owners, files, file);
            let nodes = owners.iter().map(|owner| owner.node).collect();
            let group =
                groups.entry(nodes).or_insert(OwnerGroup { owners, files: Vec::new(), objects: Vec::new() });
            group.files.push(file);
            group.objects.push(PlacedObject { object, blocks });
        }

        for group in groups.into_values() {
            let Some(group_ranks) = placement::bounded_ranks(&group.owners, &group.objects) else { continue };
            for (file, file_ranks) in group.files.iter().zip(group_ranks) {
                if let Some(cached) = self.ranks.get_mut(file.index()) {
                    *cached = file_ranks.into_iter().map(Some).collect();
                }
            }
        }
    }
}

/// The files that have the same possible owners.
struct OwnerGroup {
    owners: Vec<Candidate>,
    files: Vec<FileId>,
    /// The object of each of `files`.
    objects: Vec<PlacedObject>,
}

/// Returns those of `owners` that load or have this version of the file. While a new version of the model is rolled
/// out, some nodes load a different version, and cannot own this file's blocks.
fn owners_of(owners: &[Candidate], files: &SharedFiles, file: FileId) -> Vec<Candidate> {
    owners.iter().filter(|owner| files.is_shared_with(file, owner.node)).copied().collect()
}
