//! Simulated node that carries out the decisions of its scheduler. Part of [`Simulation`].

use std::time::Duration;

use super::connections::OriginEvent;
use super::{Event, HeldRequest, NO_ANSWER, SimulatedNode, Simulation, object};
use ossc_base::{BlockIndex, FileId};
use ossc_peer::block_lookup::{BlockLookup, NextStep};
use ossc_peer::cluster_state::PeerAnnouncement;
use ossc_peer::request::{BlockRequest, HOLD_TIMEOUT, RequestOutcome};
use ossc_peer::request_policy::Decision;

const FILE: FileId = FileId(0);

/// Number of blocks ahead of the most advanced node that are offered to the scheduler, and more for each read from the origin
/// that the nodes may have in flight. It picks none further ahead.
const MAX_AHEAD: (usize, usize) = (512, 4);

impl Simulation {
    /// Sends the announcement of one node to another.
    pub(super) fn announce(&mut self, from: usize, to: usize) {
        let node = &self.nodes[from];
        let announcement = PeerAnnouncement {
            name: self.names[from].clone(),
            weight: self.weight(from),
            age: node.started.map_or(Duration::ZERO, |started| self.now - started),
            draining: false,
            avoids_receiver: false,
            queue: self.queue(from),
            haves: vec![(object(), node.have.0.clone())],
            zone: None,
            origin: node.scheduler.origin_report(),
        };
        self.nodes[to].scheduler.on_announcement(announcement, self.now);
    }

    /// Starts as many fetches as there are free slots.
    pub(super) fn start_fetches(&mut self, node: usize) {
        if self.nodes[node].began.is_none() {
            return;
        }
        let (now, blocks) = (self.now, self.config.blocks);
        let reads = self.nodes[node].max_origin_reads as usize * self.nodes.len();
        let ahead = u32::try_from(MAX_AHEAD.0.max(MAX_AHEAD.1 * reads)).unwrap_or(blocks);
        let (begin, end, wrapped) = if self.config.scattered {
            let begin = u32::try_from(node * 97).unwrap_or(0) % blocks;
            (begin, blocks, begin)
        } else {
            (self.nodes[node].first, blocks.min(self.frontier + ahead), 0)
        };
        loop {
            let SimulatedNode { scheduler, taken, wanted, lookups, .. } = &mut self.nodes[node];
            // Without peers, all connections go to the origin.
            let is_alone = !scheduler.is_sharing(now);
            if is_alone && scheduler.fetches().0 >= scheduler.max_origin_reads() {
                return;
            }
            let chosen = {
                // First the blocks that peers asked for, then the missing ones in order.
                let asked = wanted.iter().copied().filter(|block| !taken.has(*block));
                let order = asked.chain(taken.missing(begin, end)).chain(taken.missing(0, wrapped));
                let mut order = order.map(|block| (FILE, block));
                if is_alone { order.next() } else { scheduler.pick_block(&mut order, now) }
            };
            if let Some(at) = chosen.filter(|_| is_alone) {
                scheduler.start_origin_read(at, now);
            }
            let Some(at) = chosen else { return };
            taken.add(at.1);
            wanted.retain(|block| *block != at.1);
            self.count += 1;
            let number = self.count;
            lookups.insert(number, BlockLookup::new(at, false, now));
            self.step(node, number);
        }
    }

    pub(super) fn step(&mut self, node: usize, number: u64) {
        let now = self.now;
        let SimulatedNode { scheduler, lookups, .. } = &mut self.nodes[node];
        let Some(lookup) = lookups.get_mut(&number) else { return };
        let block = lookup.at().1;
        match scheduler.next_step(lookup, now) {
            NextStep::Wait(pause) => self.schedule_event(now + pause, Event::Step(node, number)),
            NextStep::Origin => {
                self.origin_reads += 1;
                self.schedule_event(now, Event::Origin(node, OriginEvent::Request(number)));
            }
            NextStep::Ask { node: peer, role, hop } => {
                let to = scheduler.name(peer).as_str().strip_prefix("node-").and_then(|to| to.parse().ok());
                let to = to.expect("the name of a simulated node");
                if self.is_up(to) && !self.config.partitioned {
                    let from = self.names[node].clone();
                    let request = BlockRequest { from, object: object(), block, role, hop, urgent: false };
                    let event =
                        Event::Request { at: to, from: node, lookup: number, request, wait: HOLD_TIMEOUT };
                    self.schedule_event(now + self.config.links.delay, event);
                } else {
                    let event =
                        Event::Outcome { node, lookup: number, of: to, outcome: RequestOutcome::Failed };
                    self.schedule_event(now + NO_ANSWER, event);
                }
            }
        }
    }

    pub(super) fn on_request(
        &mut self,
        at: usize,
        from: usize,
        lookup: u64,
        request: &BlockRequest,
        wait: Duration,
    ) {
        let queue = self.queue(at);
        let has = self.nodes[at].have.has(request.block);
        let answer = self.nodes[at].scheduler.decide(request, |_| has, queue, self.now);
        match answer {
            Decision::Send(_) => self.send(at, from, lookup),
            Decision::Redirect(name) => self.answer(at, from, lookup, RequestOutcome::Redirected(name)),
            Decision::RetryLater => self.answer(at, from, lookup, RequestOutcome::NotYet),
            Decision::Busy => self.answer(at, from, lookup, RequestOutcome::Busy(Duration::from_millis(50))),
            Decision::NotHere => self.answer(at, from, lookup, RequestOutcome::NotHere),
            Decision::WaitForOrigin(_) | Decision::StartOrigin(_) => {
                let node = &mut self.nodes[at];
                node.held_requests.entry(request.block).or_default().push(HeldRequest {
                    from,
                    lookup,
                    request: request.clone(),
                });
                if matches!(answer, Decision::StartOrigin(_)) {
                    node.wanted.push_back(request.block);
                }
                let event = Event::HoldTimeout { at, block: request.block, from, lookup };
                self.schedule_event(self.now + wait, event);
                self.start_fetches(at);
            }
        }
    }

    /// Upload queue length.
    pub(super) fn queue(&self, node: usize) -> u32 {
        let left = self.nodes[node].up.saturating_duration_since(self.now).as_nanos();
        let each = self.on_link(node, self.config.links.up).as_nanos().max(1);
        u32::try_from(left / each).unwrap_or(u32::MAX)
    }

    pub(super) fn answer(&mut self, at: usize, to: usize, lookup: u64, outcome: RequestOutcome) {
        self.schedule_event(
            self.now + self.config.links.delay,
            Event::Outcome { node: to, lookup, of: at, outcome },
        );
    }

    fn send(&mut self, at: usize, to: usize, lookup: u64) {
        let first = self.nodes[at].up.max(self.now);
        let last = first + self.on_link(at, self.config.links.up);
        self.nodes[at].up = last;
        let delay = self.config.links.delay;
        self.schedule_event(
            first + delay,
            Event::PeerTransfer { from: Some(at), to, lookup, last: last + delay },
        );
    }

    pub(super) fn on_received(&mut self, from: Option<usize>, to: usize, lookup: u64) {
        let Some(from) = from else {
            self.end_request(to);
            if let Some(lookup) = self.nodes[to].lookups.remove(&lookup) {
                self.ready(to, lookup.at().1);
            }
            return;
        };
        let outcome = match self.config.corrupt_node {
            _ if self.nodes[from].died.is_some() => RequestOutcome::Failed,
            Some(corrupt_node) if corrupt_node == from => RequestOutcome::Corrupt,
            _ => RequestOutcome::Got,
        };
        if let Some(lookup) = self.nodes[to].lookups.get(&lookup).filter(|_| outcome == RequestOutcome::Got) {
            let at = lookup.at();
            self.nodes[from].scheduler.on_block_sent(&self.names[to], at);
        }
        self.outcome(to, lookup, from, &outcome);
    }

    pub(super) fn outcome(&mut self, node: usize, number: u64, of: usize, outcome: &RequestOutcome) {
        let (now, queue) = (self.now, self.queue(of));
        let SimulatedNode { scheduler, lookups, .. } = &mut self.nodes[node];
        let Some(lookup) = lookups.get_mut(&number) else { return };
        let Some(peer) = scheduler.find(&self.names[of]) else { return };
        if *outcome != RequestOutcome::Failed {
            scheduler.set_queue_len(peer, queue);
        }
        scheduler.outcome(lookup, peer, outcome, now);
        if *outcome == RequestOutcome::Got {
            let block = lookup.at().1;
            lookups.remove(&number);
            self.ready(node, block);
        } else {
            self.step(node, number);
        }
    }

    fn ready(&mut self, node: usize, block: BlockIndex) {
        let (now, blocks) = (self.now, self.config.blocks);
        let entry = &mut self.nodes[node];
        assert!(entry.have.add(block), "a block came twice");
        let received_at = (now - self.begin).as_micros();
        entry.received_at[block.0 as usize] = u32::try_from(received_at).unwrap_or(u32::MAX);
        entry.scheduler.finish_fetch((FILE, block), now);
        while entry.first < blocks && entry.have.has(BlockIndex(entry.first)) {
            entry.first += 1;
        }
        if entry.first == blocks {
            entry.finished = Some(now);
            self.running -= 1;
        }
        self.frontier = self.frontier.max(entry.first);
        for held in entry.held_requests.remove(&block).unwrap_or_default() {
            self.on_request(node, held.from, held.lookup, &held.request, Duration::ZERO);
        }
        self.start_fetches(node);
    }
}
