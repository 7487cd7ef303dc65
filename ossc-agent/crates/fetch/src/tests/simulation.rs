//! Whole loads in simulated time, with the real controller, request sizes and scheduler.
//!
//! The bodies in flight share the link equally, each up to the speed of a connection. A response takes a latency with 20 %
//! of jitter, and three on a new connection.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::{Duration, Instant};

use crate::config::MAX_CONNECTIONS;
use crate::connections;
use crate::parts::Parts;
use crate::request_size::{RequestSizer, last_part_bytes};
use crate::scheduler::BlockScheduler;
use ossc_base::{BlockSize, Layout};
use ossc_flow::ConnectionController;

/// Size of the files of a model.
const SHARD: u64 = 5_000_000_000;
/// How often the bodies report their bytes, in seconds.
const TICK: f64 = 0.02;

#[derive(Debug, Clone, Copy)]
struct Path {
    /// Seconds.
    latency: f64,
    /// Bytes per second of one connection, and of all.
    connection: f64,
    link: f64,
}

#[derive(Default)]
struct Connection {
    sizer: RequestSizer,
    is_open: bool,
    has_request: bool,
    bytes: u64,
    /// When the request was sent, and then when its response arrived.
    since: f64,
}

/// Connections by the time or the amount at which something happens to them. Positive floats are ordered as their bits.
#[derive(Default)]
struct Events(BinaryHeap<Reverse<(u64, usize)>>);

impl Events {
    fn push(&mut self, at: f64, number: usize) {
        self.0.push(Reverse((at.to_bits(), number)));
    }

    fn next(&self) -> f64 {
        self.0.peek().map_or(f64::INFINITY, |event| f64::from_bits(event.0.0))
    }

    fn pop(&mut self) -> usize {
        self.0.pop().unwrap().0.1
    }
}

struct Load {
    path: Path,
    controller: ConnectionController,
    scheduler: BlockScheduler,
    parts: Parts,
    block: BlockSize,
    connections: Vec<Connection>,
    rng: fastrand::Rng,
    epoch: Instant,
    now: f64,
    /// Open connections with a request.
    busy: u32,
    /// By time.
    responses: Events,
}

impl Load {
    fn new(path: Path, bytes: u64) -> Self {
        let (mut scheduler, block_size) = (BlockScheduler::new(1), BlockSize::for_model(bytes));
        for start in (0..bytes).step_by(usize::try_from(SHARD).unwrap()) {
            scheduler.add_file(Layout::new(SHARD.min(bytes - start), block_size).unwrap(), |_| false);
        }
        scheduler.start_background();
        Self {
            path,
            controller: connections::controller(MAX_CONNECTIONS, 2),
            scheduler,
            parts: Parts::default(),
            block: block_size,
            connections: (0..MAX_CONNECTIONS).map(|_| Connection::default()).collect(),
            rng: fastrand::Rng::with_seed(1),
            epoch: Instant::now(),
            now: 0.0,
            busy: 0,
            responses: Events::default(),
        }
    }

    fn instant(&self, seconds: f64) -> Instant {
        self.epoch + Duration::from_secs_f64(seconds)
    }

    /// Sends the next request of a connection, if it is active and idle.
    fn request(&mut self, number: usize) {
        let (now, connection) = (self.instant(self.now), &mut self.connections[number]);
        if connection.has_request || number >= self.controller.limit() as usize {
            return;
        }
        let bytes = connection.sizer.next_request_bytes(&self.controller, self.block.bytes(), self.rng.f64());
        let mut part = self.parts.next_rest(bytes, |_, _| true);
        if part.is_none() {
            let Some((extent, _)) = self.scheduler.next(bytes, number % 2, now) else { return };
            part = last_part_bytes(&self.controller, self.block)
                .and_then(|bytes| self.parts.split_last(&self.scheduler, &extent, bytes));
            connection.bytes =
                self.scheduler.layout(extent.file).unwrap().range_of_blocks(extent.blocks).len();
        }
        match part {
            Some(part) => connection.bytes = part.range.len(),
            None => self.controller.on_request(connection.bytes, self.scheduler.missing_bytes()),
        }
        (connection.has_request, connection.since) = (true, self.now);
        self.busy += u32::from(connection.is_open);
        let latencies = if connection.is_open { 0.9 } else { 2.9 } + self.rng.f64() * 0.2;
        self.responses.push(self.now + latencies * self.path.latency, number);
    }

    /// Returns the seconds that the load takes.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "positive numbers of bytes")]
    fn run(mut self) -> f64 {
        // Bytes that a body would have got that has been in flight all the time, and the ends of the bodies on this scale.
        let (mut served, mut ends) = (0.0, Events::default());
        let (mut last_tick, mut bytes, mut body_time, mut limit) = (0.0, 0.0, 0.0, 0);
        loop {
            if std::mem::replace(&mut limit, self.controller.limit()) != limit {
                self.scheduler.set_connections(limit);
                (0..limit as usize).for_each(|number| self.request(number));
            }
            if ends.0.is_empty() && self.responses.0.is_empty() {
                return self.now;
            }
            let bodies = ends.0.len() as f64;
            let speed = self.path.connection.min(self.path.link / bodies);
            let end = self.now + (ends.next() - served).max(0.0) / speed;
            let next = end.min(self.responses.next()).min(last_tick + TICK);
            let passed = next - std::mem::replace(&mut self.now, next);
            served += speed * passed;
            (bytes, body_time) = (bytes + speed * passed * bodies, body_time + passed * bodies);
            if next == end {
                let number = ends.pop();
                let connection = &mut self.connections[number];
                connection.sizer.record(connection.bytes, Duration::from_secs_f64(next - connection.since));
                connection.has_request = false;
                self.busy -= 1;
                self.request(number);
            } else if next == self.responses.next() {
                let number = self.responses.pop();
                let connection = &mut self.connections[number];
                let is_new = !std::mem::replace(&mut connection.is_open, true);
                let sent_at = std::mem::replace(&mut connection.since, next);
                self.controller.on_response(Duration::from_secs_f64(next - sent_at), is_new);
                self.busy += u32::from(is_new);
                ends.push(served + connection.bytes as f64, number);
            } else {
                let timeout = ConnectionController::FIRST_RESPONSE_TIMEOUT.as_secs_f64();
                if (last_tick..next).contains(&timeout) {
                    self.controller.on_late_first_response(SHARD, None);
                }
                if body_time > 0.0 {
                    let (began, now) = (self.instant(last_tick), self.instant(next));
                    let time = Duration::from_secs_f64(body_time);
                    self.controller.on_bytes(bytes as u64, time, began, self.busy, now);
                }
                (last_tick, bytes, body_time) = (next, 0.0, 0.0);
            }
        }
    }
}

/// Time of a load, divided by the time that the link needs for it.
fn slowdown(latency_ms: u32, connection_mb: u32, link_gbit: u32, bytes: u64) -> f64 {
    let (connection, link) = (f64::from(connection_mb) * 1e6, f64::from(link_gbit) * 125e6);
    let path = Path { latency: f64::from(latency_ms) / 1e3, connection, link };
    Load::new(path, bytes).run() / (bytes as f64 / link)
}

/// Checks loads of 50 s over all paths of a grid whose link 1000 connections can fill.
fn check_grid(latencies_ms: &[u32], connections_mb: &[u32], links_gbit: &[u32]) {
    let mut late = Vec::new();
    for &latency_ms in latencies_ms {
        for &connection_mb in connections_mb {
            for &link_gbit in links_gbit.iter().filter(|gbit| **gbit * 125 <= connection_mb * 1000) {
                let bytes = u64::from(link_gbit) * 125_000_000 * 50;
                let slowdown = slowdown(latency_ms, connection_mb, link_gbit, bytes);
                let line =
                    format!("{latency_ms} ms, {connection_mb} MB/s, {link_gbit} Gbit/s: {slowdown:.3}");
                println!("{line}");
                late.extend((!(1.0..=1.05).contains(&slowdown)).then_some(line));
            }
        }
    }
    assert!(late.is_empty(), "{late:#?}");
}

#[test]
fn a_load_of_50_s_takes_little_longer_than_its_link_slow() {
    check_grid(&[1, 30, 100, 200], &[5, 20, 60, 100], &[1, 10, 100, 400]);
    // A block takes 3 s, and the second link needs exactly 1000 connections.
    check_grid(&[200], &[5], &[25, 40]);
}

#[test]
fn so_it_does_on_each_path_of_a_fine_grid_slow() {
    let links_gbit = [1, 3, 10, 25, 32, 40, 50, 80, 100, 160, 200, 400];
    check_grid(&[1, 3, 10, 30, 60, 100, 150, 200], &[5, 7, 10, 20, 35, 50, 75, 100], &links_gbit);
}

#[test]
fn a_model_of_664_gb_fills_100_gbit_slow() {
    let slowdown = slowdown(30, 60, 100, 664_000_000_000);
    println!("{slowdown:.3}");
    assert!((1.0..=1.05).contains(&slowdown), "{slowdown}");
}
