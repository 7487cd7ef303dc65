//! Simulated connections of each node to the origin, which report to its real connection controller. Part of [`Simulation`].

use std::time::{Duration, Instant};

use super::origin::OriginTransfer;
use super::{Event, Simulation};
use ossc_flow::ConnectionController;
use ossc_peer::origin_limit::MEASURE_INTERVAL;

/// The default maximum of `fetch`, without its spare connections, and the threads of a node.
const MAX_CONNECTIONS: u32 = 1256;
const THREADS: u32 = 2;
/// How often the bodies report their bytes.
const TICK: Duration = Duration::from_millis(20);
/// Round trips of the first request of a connection: TCP, TLS and the request itself.
const FIRST_ROUND_TRIPS: u32 = 3;
/// Wait before a throttled request is sent again.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Events of a node's connections.
pub(super) enum OriginEvent {
    /// The request for the block of this lookup is sent.
    Request(u64),
    /// Its response arrives.
    Response {
        lookup: u64,
        is_new_connection: bool,
    },
    /// The next transfer over the node's path ends, unless the transfers have changed since this number.
    Finished(u64),
    /// The first response is overdue, unless it has arrived.
    Late,
    Tick,
}

/// The connections of one node.
pub(super) struct Connections {
    pub(super) controller: ConnectionController,
    /// Open connections without a request, and with one.
    idle: u32,
    busy: u32,
    /// Bodies that the node has not taken in, and those of them that are still on the path.
    bodies: u32,
    on_path: u32,
    /// Progress of a transfer on the path in blocks, and the time, when the following were last updated.
    settled: (f64, Instant),
    /// Bytes so far.
    bytes: f64,
    /// Bytes that the controller knows of, the time that the bodies have taken since, and the time of that report.
    reported: (f64, Duration, Instant),
    measured: Option<Instant>,
}

impl Connections {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            controller: ConnectionController::new(MAX_CONNECTIONS, THREADS),
            idle: 0,
            busy: 0,
            bodies: 0,
            on_path: 0,
            settled: (0.0, now),
            bytes: 0.0,
            reported: (0.0, Duration::ZERO, now),
            measured: None,
        }
    }
}

impl Simulation {
    pub(super) fn on_origin_event(&mut self, node: usize, event: &OriginEvent) {
        match *event {
            // The path may be that of other nodes, too.
            OriginEvent::Finished(change) => return self.finish_transfers(node, change),
            _ if !self.is_up(node) => return,
            OriginEvent::Request(lookup) => self.request_block(node, lookup),
            OriginEvent::Response { lookup, is_new_connection } => {
                self.respond(node, lookup, is_new_connection)
            }
            OriginEvent::Late => {
                self.nodes[node].connections.controller.on_late_first_response(u64::MAX, None)
            }
            OriginEvent::Tick => self.report(node),
        }
        let node_state = &mut self.nodes[node];
        node_state.scheduler.set_origin_slots(node_state.connections.controller.limit());
        let reads = node_state.scheduler.max_origin_reads();
        if std::mem::replace(&mut node_state.max_origin_reads, reads) < reads {
            self.start_fetches(node);
        }
    }

    /// Records that a node has taken in the last byte of a body.
    pub(super) fn end_request(&mut self, node: usize) {
        let connections = self.settle(node);
        connections.bodies -= 1;
        connections.busy -= 1;
        connections.idle += 1;
    }

    fn request_block(&mut self, node: usize, lookup: u64) {
        let (bytes, blocks) = (self.config.block_size.bytes(), self.config.blocks);
        let remaining = u64::from(blocks - self.nodes[node].first) * bytes / self.nodes.len() as u64;
        let connections = &mut self.nodes[node].connections;
        connections.controller.on_request(bytes, remaining);
        let is_new_connection = connections.idle == 0;
        connections.idle -= u32::from(!is_new_connection);
        connections.busy += u32::from(!is_new_connection);
        if connections.measured.is_none() {
            connections.measured = Some(self.now);
            self.schedule_origin(ConnectionController::FIRST_RESPONSE_TIMEOUT, node, OriginEvent::Late);
            self.schedule_origin(TICK, node, OriginEvent::Tick);
        }
        self.schedule_origin(
            self.latency(is_new_connection),
            node,
            OriginEvent::Response { lookup, is_new_connection },
        );
    }

    fn latency(&self, is_new_connection: bool) -> Duration {
        self.config.links.first_byte * if is_new_connection { FIRST_ROUND_TRIPS } else { 1 }
    }

    fn respond(&mut self, node: usize, lookup: u64, is_new_connection: bool) {
        let (now, latency) = (self.now, self.latency(is_new_connection));
        let transfers: usize = self.paths.iter().map(super::Origin::transfers).sum();
        let is_throttled = self.config.max_transfers.is_some_and(|max| transfers >= max);
        let connections = self.settle(node);
        connections.busy += u32::from(is_new_connection);
        if is_throttled {
            (connections.busy, connections.idle) = (connections.busy - 1, connections.idle + 1);
            connections.controller.on_throttled(now);
            self.nodes[node].scheduler.on_throttled(now);
            self.throttled += 1;
            return self.schedule_origin(RETRY_PAUSE, node, OriginEvent::Request(lookup));
        }
        connections.controller.on_response(latency, is_new_connection);
        connections.bodies += 1;
        connections.on_path += 1;
        self.peak_transfers = self.peak_transfers.max(transfers + 1);
        let taken_in = self.nodes[node].down.max(now) + self.on_link(node, self.config.links.down);
        self.nodes[node].down = taken_in;
        let path = self.path(node);
        self.paths[path].begin(
            OriginTransfer { to: node, lookup, taken_in, end: 0.0 },
            &self.config.links,
            now,
        );
        self.schedule_next_end(node);
    }

    fn finish_transfers(&mut self, node: usize, change: u64) {
        let path = self.path(node);
        if change != self.paths[path].change {
            return;
        }
        for OriginTransfer { to, lookup, taken_in, .. } in self.paths[path].end(&self.config.links, self.now)
        {
            self.settle(to).on_path -= 1;
            self.schedule_event(taken_in.max(self.now), Event::Received { from: None, to, lookup });
        }
        self.schedule_next_end(node);
    }

    fn schedule_next_end(&mut self, node: usize) {
        let path = &self.paths[self.path(node)];
        if let Some(when) = path.next(&self.config.links) {
            self.schedule_event(when, Event::Origin(node, OriginEvent::Finished(path.change)));
        }
    }

    /// Tells the controller of the bytes since the last tick, and the scheduler when it is due.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "positive numbers of bytes")]
    fn report(&mut self, node: usize) {
        let now = self.now;
        let connections = self.settle(node);
        let bytes = connections.bytes;
        let (known, time, began) = std::mem::replace(&mut connections.reported, (bytes, Duration::ZERO, now));
        if !time.is_zero() {
            connections.controller.on_bytes((bytes - known) as u64, time, began, connections.busy, now);
        }
        if connections.measured.is_some_and(|at| now >= at + MEASURE_INTERVAL) {
            connections.measured = Some(now);
            self.nodes[node].scheduler.measure_origin(bytes as u64, now);
        }
        if self.nodes[node].finished.is_none() {
            self.schedule_origin(TICK, node, OriginEvent::Tick);
        }
    }

    /// Counts the bytes of a node up to now.
    fn settle(&mut self, node: usize) -> &mut Connections {
        let progress = self.paths[self.path(node)].progress(&self.config.links, self.now);
        let connections = &mut self.nodes[node].connections;
        let (before, since) = std::mem::replace(&mut connections.settled, (progress, self.now));
        connections.bytes +=
            (progress - before) * f64::from(connections.on_path) * self.config.block_size.bytes() as f64;
        connections.reported.1 += (self.now - since) * connections.bodies;
        connections
    }

    /// Index of a node's path to the origin.
    fn path(&self, node: usize) -> usize {
        node % self.paths.len()
    }

    fn schedule_origin(&mut self, after: Duration, node: usize, event: OriginEvent) {
        self.schedule_event(self.now + after, Event::Origin(node, event));
    }
}
