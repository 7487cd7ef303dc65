//! Discrete-event simulation of a cluster that loads a model. Each node runs the real [`PeerScheduler`] and the real
//! connection controller. Links are queues of fixed speed, and a path from the origin is shared by all blocks on it. Events are processed
//! in order of time, so a run is repeatable. Driven by the tests beside it and by `cargo xtask cluster --simulate`.
//!
//! The simulation leaves out TCP, processors, switches, and blocks that readers request out of turn. A sender's queue
//! is unbounded, and blocks leave it one after the other, where the real one sends several at a time.

mod block_set;
mod connections;
mod node;
mod origin;
mod results;

use std::cmp::Ordering;
use std::collections::{BinaryHeap, HashMap, HashSet, VecDeque};
use std::time::{Duration, Instant};

use self::block_set::BlockSet;
use self::connections::{Connections, OriginEvent};
use self::origin::Origin;
use ossc_base::{BlockIndex, BlockSize, Layout};
use ossc_peer::block_lookup::BlockLookup;
use ossc_peer::cluster_state::Settings;
use ossc_peer::request::{BlockRequest, RequestOutcome};
use ossc_peer::scheduler::PeerScheduler;
use ossc_peer::{MAX_POLLS_PER_ROUND, Name, ObjectId, POLL_INTERVAL};

/// Limit of simulated time, far above any valid run, and time until a connection to a dead node fails.
const END: Duration = Duration::from_secs(10_000);
const NO_ANSWER: Duration = Duration::from_millis(300);
/// How long warm nodes run before the load begins.
const LEAD: Duration = Duration::from_secs(2);

/// Time that a block takes on each link, and latency of a message.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Links {
    /// From a node.
    pub(crate) up: Duration,
    /// Into a node and its file.
    pub(crate) down: Duration,
    /// From the origin, over one path.
    pub(crate) origin: Duration,
    /// Time from a request to the origin until its first byte.
    pub(crate) first_byte: Duration,
    /// Shortest time for the rest: a connection to the origin has a limited speed of its own.
    pub(crate) connection: Duration,
    /// Latency between two nodes, one way.
    pub(crate) delay: Duration,
}

/// Configuration of a simulation.
#[derive(Debug, Clone)]
pub(crate) struct SimulationConfig {
    /// Number of nodes.
    pub(crate) nodes: usize,
    /// Number of blocks of the model.
    pub(crate) blocks: u32,
    /// Block size.
    pub(crate) block_size: BlockSize,
    /// Settings of the schedulers.
    pub(crate) settings: Settings,
    /// Speed of the links.
    pub(crate) links: Links,
    /// Each node has its own path to the origin; otherwise all share one.
    pub(crate) has_own_paths: bool,
    /// The origin throttles requests while it sends this many blocks.
    pub(crate) max_transfers: Option<usize>,
    /// All nodes run before the load begins, and know each other.
    pub(crate) warm: bool,
    /// Time over which the starts of the nodes are spread.
    pub(crate) spread: Duration,
    /// Nodes that die, and when.
    pub(crate) deaths: Vec<(usize, Duration)>,
    /// Node that sends wrong bytes.
    pub(crate) corrupt_node: Option<usize>,
    /// `(n, factor)`: every `n`th node has a link that is slower by this factor, and announces it.
    pub(crate) slow: Option<(usize, u32)>,
    /// A node that starts long after the others.
    pub(crate) late: Option<(usize, Duration)>,
    /// No connection between nodes works, although they know each other at first.
    pub(crate) partitioned: bool,
    /// Each node reads from another position.
    pub(crate) scattered: bool,
}

impl Default for SimulationConfig {
    fn default() -> Self {
        Self {
            nodes: 1,
            blocks: 1,
            block_size: BlockSize::MIN_AUTOMATIC,
            settings: Settings::default(),
            links: Links {
                up: Duration::from_millis(10),
                down: Duration::from_millis(10),
                origin: Duration::from_millis(5),
                first_byte: Duration::from_millis(50),
                connection: Duration::from_millis(5),
                delay: Duration::from_micros(200),
            },
            has_own_paths: false,
            max_transfers: None,
            warm: false,
            spread: Duration::ZERO,
            deaths: Vec::new(),
            corrupt_node: None,
            slow: None,
            late: None,
            partitioned: false,
            scattered: false,
        }
    }
}

enum Event {
    Start(usize),
    Begin(usize),
    Die(usize),
    PollPeers(usize),
    Step(usize, u64),
    Request {
        at: usize,
        from: usize,
        lookup: u64,
        request: BlockRequest,
        wait: Duration,
    },
    Outcome {
        node: usize,
        lookup: u64,
        of: usize,
        outcome: RequestOutcome,
    },
    HoldTimeout {
        at: usize,
        block: BlockIndex,
        from: usize,
        lookup: u64,
    },
    /// The first byte of a block arrives at the link of its receiver, and the last one at `last`.
    PeerTransfer {
        from: Option<usize>,
        to: usize,
        lookup: u64,
        last: Instant,
    },
    Origin(usize, OriginEvent),
    /// The last byte of a block has arrived; from the origin if `from` is None.
    Received {
        from: Option<usize>,
        to: usize,
        lookup: u64,
    },
}

/// An event and its time. The earliest event is the greatest, for the heap.
struct ScheduledEvent {
    when: Instant,
    number: u64,
    event: Event,
}

impl PartialEq for ScheduledEvent {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for ScheduledEvent {}

impl PartialOrd for ScheduledEvent {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ScheduledEvent {
    fn cmp(&self, other: &Self) -> Ordering {
        (other.when, other.number).cmp(&(self.when, self.number))
    }
}

struct HeldRequest {
    from: usize,
    lookup: u64,
    request: BlockRequest,
}

struct SimulatedNode {
    scheduler: PeerScheduler,
    connections: Connections,
    /// The last known limit of the scheduler.
    max_origin_reads: u32,
    have: BlockSet,
    /// Blocks that are there or in flight.
    taken: BlockSet,
    lookups: HashMap<u64, BlockLookup>,
    held_requests: HashMap<BlockIndex, Vec<HeldRequest>>,
    wanted: VecDeque<BlockIndex>,
    /// When each block arrived, microseconds since the start of the run.
    received_at: Vec<u32>,
    /// First missing block.
    first: u32,
    /// Next peer to poll, and the peers that did not answer.
    turn: usize,
    silent: HashSet<usize>,
    started: Option<Instant>,
    /// Start of its load.
    began: Option<Instant>,
    finished: Option<Instant>,
    died: Option<Instant>,
    up: Instant,
    down: Instant,
}

/// A run and its results.
pub(crate) struct Simulation {
    config: SimulationConfig,
    names: Vec<Name>,
    begin: Instant,
    now: Instant,
    nodes: Vec<SimulatedNode>,
    events: BinaryHeap<ScheduledEvent>,
    count: u64,
    /// Live nodes that have not finished.
    running: usize,
    /// One for all nodes, or one for each.
    paths: Vec<Origin>,
    /// First missing block of the most advanced node.
    frontier: u32,
    origin_reads: u32,
    /// Most blocks that the origin has sent at a time, and the requests that it has throttled.
    peak_transfers: usize,
    throttled: u32,
}

fn object() -> ObjectId {
    ObjectId::from_bytes([9; 16])
}

impl Simulation {
    /// Runs a simulation to its end.
    ///
    /// # Panics
    /// If the load does not end, or a node loses count of its requests: a run is there to find this.
    #[must_use]
    pub(crate) fn run(config: SimulationConfig) -> Self {
        let begin = Instant::now();
        let size = u64::from(config.blocks) * config.block_size.bytes();
        let layout = Layout::new(size, config.block_size).expect("a model of at least one block");
        let name = |node: usize| format!("node-{node}").parse().expect("a name");
        let names: Vec<Name> = (0..config.nodes).map(name).collect();
        let mut sim = Self {
            begin,
            now: begin,
            nodes: Vec::new(),
            names,
            events: BinaryHeap::new(),
            count: 0,
            running: config.nodes,
            paths: (0..if config.has_own_paths { config.nodes } else { 1 })
                .map(|_| Origin::new(begin))
                .collect(),
            frontier: 0,
            origin_reads: 0,
            peak_transfers: 0,
            throttled: 0,
            config,
        };
        for node in 0..sim.config.nodes {
            let me = (sim.names[node].clone(), sim.weight(node));
            let files = vec![(object(), layout)];
            sim.nodes.push(SimulatedNode {
                scheduler: PeerScheduler::new(
                    sim.config.settings.clone(),
                    me.0,
                    me.1,
                    files,
                    node as u64,
                    begin,
                ),
                connections: Connections::new(begin),
                max_origin_reads: 0,
                have: BlockSet::new(sim.config.blocks),
                taken: BlockSet::new(sim.config.blocks),
                lookups: HashMap::new(),
                held_requests: HashMap::new(),
                wanted: VecDeque::new(),
                received_at: vec![0; sim.config.blocks as usize],
                first: 0,
                turn: node + 1,
                silent: HashSet::new(),
                started: None,
                began: None,
                finished: None,
                died: None,
                up: begin,
                down: begin,
            });
        }
        sim.schedule();
        while let Some(ScheduledEvent { when, event, .. }) = sim.events.pop() {
            assert!(
                when < begin + END,
                "the load does not end: {} of {} finished",
                sim.finished(),
                sim.nodes.len()
            );
            sim.now = when;
            sim.handle_event(event);
            if sim.running == 0 {
                break;
            }
        }
        for node in sim.nodes.iter().filter(|node| node.died.is_none()) {
            assert_eq!(node.scheduler.fetches(), (0, 0), "a place was not given back");
        }
        sim
    }

    fn schedule(&mut self) {
        let count = u32::try_from(self.config.nodes).unwrap_or(u32::MAX);
        for (node, number) in (0..self.config.nodes).zip(0..) {
            let even = self.config.spread * number / count;
            let late = self.config.late.filter(|(late, _)| *late == node);
            self.schedule_event(self.begin + late.map_or(even, |(_, at)| at), Event::Start(node));
        }
        for (node, when) in self.config.deaths.clone() {
            let lead = if self.config.warm { LEAD } else { Duration::ZERO };
            self.schedule_event(self.begin + lead + when, Event::Die(node));
        }
    }

    fn is_slow(&self, node: usize) -> bool {
        self.config.slow.is_some_and(|(every, _)| node % every == every - 1)
    }

    fn weight(&self, node: usize) -> f64 {
        match self.config.slow {
            Some((_, times)) if self.is_slow(node) => 1.0 / f64::from(times),
            _ => 1.0,
        }
    }

    /// Time that a block takes on the link of a node.
    fn on_link(&self, node: usize, usual: Duration) -> Duration {
        match self.config.slow {
            Some((_, times)) if self.is_slow(node) => usual * times,
            _ => usual,
        }
    }

    fn schedule_event(&mut self, when: Instant, event: Event) {
        self.count += 1;
        self.events.push(ScheduledEvent { when, number: self.count, event });
    }

    fn is_up(&self, node: usize) -> bool {
        self.nodes[node].died.is_none() && self.nodes[node].started.is_some()
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Start(node) => self.start(node),
            Event::Begin(node) => {
                // The time for discovery counts.
                let since = if self.config.warm { Some(self.now) } else { self.nodes[node].started };
                self.nodes[node].began = since;
                let limit = self.nodes[node].connections.controller.limit();
                self.nodes[node].scheduler.set_origin_slots(limit);
                self.start_fetches(node);
            }
            Event::Die(node) => {
                self.running -= usize::from(self.nodes[node].finished.is_none());
                self.nodes[node].died = Some(self.now);
            }
            Event::PollPeers(node) if self.is_up(node) => self.poll_peers(node),
            Event::Step(node, lookup) if self.is_up(node) => self.step(node, lookup),
            Event::Request { at, from, lookup, request, wait } if self.is_up(at) => {
                self.on_request(at, from, lookup, &request, wait);
            }
            Event::Outcome { node, lookup, of, outcome } if self.is_up(node) => {
                self.outcome(node, lookup, of, &outcome);
            }
            Event::HoldTimeout { at, block, from, lookup } if self.is_up(at) => {
                let held = self.nodes[at].held_requests.entry(block).or_default();
                let before = held.len();
                held.retain(|held| (held.from, held.lookup) != (from, lookup));
                if held.len() < before {
                    self.answer(at, from, lookup, RequestOutcome::NotYet);
                }
            }
            // The node is down, so the request times out.
            Event::Request { at, from, lookup, .. } | Event::HoldTimeout { at, from, lookup, .. } => {
                let outcome = Event::Outcome { node: from, lookup, of: at, outcome: RequestOutcome::Failed };
                self.schedule_event(self.now + NO_ANSWER, outcome);
            }
            Event::PeerTransfer { from, to, lookup, last } => {
                let took = self.on_link(to, self.config.links.down);
                let down = &mut self.nodes[to].down;
                *down = (*down).max(self.now) + took;
                let when = last.max(*down);
                self.schedule_event(when, Event::Received { from, to, lookup });
            }
            Event::Origin(node, event) => self.on_origin_event(node, &event),
            Event::Received { from, to, lookup } if self.is_up(to) => self.on_received(from, to, lookup),
            _ => {}
        }
    }

    fn start(&mut self, node: usize) {
        self.nodes[node].started = Some(self.now);
        // At its start, a node polls all others, and they poll it.
        let others: Vec<_> =
            (0..self.nodes.len()).filter(|other| *other != node && self.is_up(*other)).collect();
        for other in others {
            self.announce(other, node);
            self.announce(node, other);
        }
        // The nodes do not all poll at the same moment.
        let phase = POLL_INTERVAL * u32::try_from(node * 7 % 64).unwrap_or(0) / 64;
        self.schedule_event(self.now + POLL_INTERVAL + phase, Event::PollPeers(node));
        // The load begins when the others have answered.
        let settled = if self.config.warm { LEAD } else { self.config.links.delay * 2 };
        self.schedule_event(self.now + settled, Event::Begin(node));
    }

    /// Polls the next peers in turn.
    fn poll_peers(&mut self, node: usize) {
        let nodes = self.nodes.len();
        for _ in 0..MAX_POLLS_PER_ROUND.min(nodes - 1) {
            let other = self.nodes[node].turn % nodes;
            self.nodes[node].turn += 1;
            if other == node {
                continue;
            }
            if self.is_up(other) && !self.config.partitioned {
                self.announce(other, node);
                self.nodes[node].silent.remove(&other);
            } else if !self.nodes[node].silent.insert(other) {
                self.nodes[node].scheduler.on_peer_gone(&self.names[other]);
            } else {
                self.nodes[node].scheduler.on_poll_failure(&self.names[other]);
            }
        }
        self.schedule_event(self.now + POLL_INTERVAL, Event::PollPeers(node));
        self.start_fetches(node);
    }
}
