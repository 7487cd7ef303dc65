//! Tests of the controller on simulated TCP paths with a queue and loss.
//!
//! Time advances by round trips. In each, a connection sends its window. The link holds one round trip of packets and the queue
//! some more; the rest is dropped. The first test compares this model with the kernel's TCP.

use super::*;

const MB: f64 = 1e6;
/// Bytes in flight that the largest send buffer of Linux allows by default (`tcp_wmem`, 4 MiB with its overhead).
const MAX_WINDOW: f64 = 2.5 * MB;
/// RFC 6928.
const INITIAL_WINDOW: f64 = 10.0;
/// RFC 9438, 4.1.1 and 4.3: the decrease after a loss, the scale of the cubic function, and the growth per round trip of Reno.
const CUBIC: (f64, f64, f64) = (0.7, 0.4, 0.53);
/// Gains of BBR's pacing while it probes, and of its window (net/ipv4/tcp_bbr.c).
const BBR: (f64, f64) = (1.25, 2.0);

#[derive(Debug, Clone, Copy)]
struct Shape {
    /// Seconds.
    rtt: f64,
    queue: f64,
    /// Bytes per second of the link, and that the store gives a connection.
    link: f64,
    connection: f64,
    loss: f64,
    is_bbr: bool,
    /// Seconds that jitter or the pauses of the sender add to the measured round trip.
    jitter: f64,
}

fn cubic(rtt_ms: u32, mbit: u32, queue_ms: u32, loss: f64) -> Shape {
    let (rtt, queue, link) = (f64::from(rtt_ms) / 1e3, f64::from(queue_ms) / 1e3, f64::from(mbit) * MB / 8.0);
    Shape { rtt, queue, link, connection: f64::MAX, loss, is_bbr: false, jitter: 0.0 }
}

fn bbr(rtt_ms: u32, mbit: u32, queue_ms: u32, loss: f64) -> Shape {
    Shape { is_bbr: true, ..cubic(rtt_ms, mbit, queue_ms, loss) }
}

/// A connection. Windows are in packets.
#[derive(Clone, Copy)]
struct Flow {
    window: f64,
    /// Time and window of the last loss.
    last_loss: Option<(f64, f64)>,
    /// Round trips until the first response, and from being shed until the end of its request.
    opens_in: u32,
    closes_in: u32,
}

/// Averages over a time.
#[derive(Debug)]
struct Outcome {
    /// Shares of the link that was used, and of the packets that were dropped.
    utilization: f64,
    dropped: f64,
    /// Most connections.
    peak: usize,
}

struct Path {
    shape: Shape,
    controller: ConnectionController,
    flows: Vec<Flow>,
    rng: fastrand::Rng,
    epoch: Instant,
    now: f64,
    /// Seconds of the last round trip.
    round_trip: f64,
    /// The controller has its effect.
    is_controlled: bool,
}

impl Path {
    fn new(shape: Shape) -> Self {
        let mut controller = ConnectionController::new(1256, 2);
        controller.on_late_first_response(1 << 30, Some(Duration::from_secs_f64(shape.rtt)));
        let (rng, epoch) = (fastrand::Rng::with_seed(1), Instant::now());
        Self {
            shape,
            controller,
            flows: Vec::new(),
            rng,
            epoch,
            now: 0.0,
            round_trip: shape.rtt,
            is_controlled: true,
        }
    }

    /// Loads for some seconds, with the controller's connections or a fixed number.
    fn run(&mut self, seconds: f64, fixed: Option<u32>) -> Outcome {
        let (began, mut sent, mut arrived, mut peak) = (self.now, 0.0, 0.0, 0);
        self.is_controlled = fixed.is_none();
        while self.now < began + seconds {
            self.open_and_close(fixed.unwrap_or(self.controller.limit()) as usize);
            let (bytes, loss) = self.step();
            (sent, arrived, peak) =
                (sent + bytes, arrived + bytes * (1.0 - loss), peak.max(self.flows.len()));
        }
        Outcome {
            utilization: arrived / (self.now - began) / self.shape.link,
            dropped: 1.0 - arrived / sent,
            peak,
        }
    }

    fn open_and_close(&mut self, limit: usize) {
        while self.flows.len() < limit {
            let closes_in = self.rng.u32(1..8);
            self.flows.push(Flow { window: INITIAL_WINDOW, last_loss: None, opens_in: 2, closes_in });
        }
        let mut surplus = self.flows.split_off(limit);
        surplus.retain_mut(|flow| {
            flow.closes_in -= 1;
            flow.closes_in > 0
        });
        self.flows.append(&mut surplus);
        for flow in &mut self.flows {
            flow.opens_in = flow.opens_in.saturating_sub(1);
        }
    }

    /// One round trip. Returns the bytes that were sent, and the share of them that was lost.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "small positive numbers")]
    fn step(&mut self) -> (f64, f64) {
        let Shape { rtt, link, .. } = self.shape;
        let mss = if link >= 50.0 * MB { 8948.0 } else { 1448.0 };
        let mut open: Vec<&mut Flow> = self.flows.iter_mut().filter(|flow| flow.opens_in == 0).collect();
        let window = self.controller.receive_window(open.len() as u32).filter(|_| self.is_controlled);
        let most =
            window.map_or(MAX_WINDOW, f64::from).min(MAX_WINDOW).min(self.shape.connection * self.round_trip)
                / mss;
        let sent: f64 = open.iter().map(|flow| flow.window.min(most) * mss).sum();
        let queue = (sent / link - rtt).clamp(0.0, self.shape.queue);
        let loss = 1.0 - (1.0 - self.shape.loss).min(link * (rtt + queue) / sent.max(1.0));
        let (time, busy) = (rtt + queue, open.len() as u32);
        let at = |seconds: f64| self.epoch + Duration::from_secs_f64(seconds);
        self.controller.on_request(1 << 22, 1 << 36);
        self.controller.on_response(Duration::from_secs_f64(time), false);
        for (number, flow) in (1..).zip(&mut open) {
            let packets = flow.window.min(most);
            let has_loss = self.rng.f64() > (1.0 - loss).powf(packets);
            let bytes = (packets * (1.0 - loss) * mss) as u64;
            let sample = TcpSample {
                min_rtt: Duration::from_secs_f64(rtt),
                queueing_delay: Duration::from_secs_f64(queue + self.shape.jitter),
                bytes,
                out_of_order_bytes: if has_loss { bytes } else { 0 },
            };
            let now = at(self.now + time * f64::from(number) / f64::from(busy));
            self.controller.on_tcp_sample(sample, busy, now);
            self.controller.on_bytes(bytes, Duration::from_secs_f64(time), at(self.now), busy, now);
            flow.window = match flow.last_loss {
                _ if self.shape.is_bbr && queue == 0.0 => 2.0 * packets,
                _ if self.shape.is_bbr => packets * (1.0 - loss) * BBR.0.min(BBR.1 * rtt / time),
                _ if has_loss => {
                    flow.last_loss = Some((self.now + time, packets));
                    (packets * CUBIC.0).max(2.0)
                }
                None => 2.0 * packets,
                Some((since, before)) => {
                    let to_plateau = (before * (1.0 - CUBIC.0) / CUBIC.1).cbrt();
                    let by_time = before + CUBIC.1 * (self.now + time - since - to_plateau).powi(3);
                    by_time.clamp(packets + CUBIC.2, 1.5 * packets + CUBIC.2)
                }
            };
        }
        (self.now, self.round_trip) = (self.now + time, time);
        (sent, loss)
    }
}

/// The measurements are of Linux 7.3 with a fixed number of connections, over two TUN devices, about 5 s after their start.
#[test]
fn the_model_agrees_with_the_kernel() {
    for (shape, connections, utilization, dropped) in [
        (cubic(30, 1000, 20, 0.0), 8, 0.99, 0.014),
        (cubic(30, 1000, 20, 0.0), 32, 0.99, 0.029),
        (bbr(100, 1000, 20, 0.001), 32, 0.99, 0.184),
        (bbr(30, 100, 50, 0.0), 4, 0.96, 0.017),
        (cubic(150, 200, 50, 0.01), 32, 0.17, 0.011),
        (cubic(150, 200, 50, 0.01), 128, 0.62, 0.028),
        (cubic(200, 100, 50, 0.02), 256, 0.96, 0.058),
    ] {
        let mut path = Path::new(shape);
        path.run(4.0, Some(connections));
        let outcome = path.run(3.0, Some(connections));
        let agrees = (outcome.utilization / utilization - 1.0).abs() < 0.25
            && (outcome.dropped - dropped).abs() < 0.04;
        assert!(agrees, "{connections} connections on {shape:?}: {outcome:?}");
    }
}

#[test]
fn few_connections_remain_where_few_fill_the_link() {
    let shapes =
        [cubic(30, 1000, 20, 0.0), bbr(30, 100, 50, 0.0), cubic(40, 10, 500, 0.0), cubic(10, 300, 30, 0.0)];
    for shape in shapes {
        let mut path = Path::new(shape);
        let (start, rest) = (path.run(5.0, None), path.run(60.0, None));
        // A queue without loss, and no longer than the round trip, is worth one probe.
        let is_right =
            (start.peak <= 32) && rest.peak <= 12 && rest.utilization > 0.95 && rest.dropped < 0.03;
        assert!(is_right, "{shape:?}: {start:?}, then {rest:?}");
    }
}

#[test]
fn a_slow_link_gets_only_the_initial_connections_and_a_fast_one_more() {
    let peak = |shape| Path::new(shape).run(2.0, None).peak;
    assert_eq!([cubic(40, 10, 500, 0.0), cubic(40, 20, 100, 0.0)].map(peak), [8, 8]);
    assert_eq!(peak(cubic(100, 10_000, 20, 0.0)).min(32), 32);
}

#[test]
fn receive_windows_keep_a_deep_queue_from_overflowing_and_follow_the_link() {
    let mut path = Path::new(bbr(30, 100, 25, 0.0));
    for mbit in [100.0, 1000.0] {
        path.shape.link = mbit * MB / 8.0;
        path.run(5.0, None);
        let outcome = path.run(20.0, None);
        assert!(outcome.utilization > 0.95 && outcome.dropped < 0.002, "{mbit} Mbit/s: {outcome:?}");
    }
}

#[test]
fn a_sender_that_ignores_loss_gets_no_more_connections() {
    let outcome = Path::new(bbr(100, 1000, 20, 0.001)).run(60.0, None);
    assert!(outcome.peak == 32 && outcome.utilization > 0.95, "{outcome:?}");
}

#[test]
fn many_connections_fill_a_lossy_path() {
    for shape in [cubic(150, 200, 50, 0.01), cubic(200, 100, 50, 0.02), cubic(80, 1000, 20, 0.02)] {
        let outcome = Path::new(shape).run(60.0, None);
        assert!(outcome.utilization > 0.85 && outcome.dropped < shape.loss + 0.03, "{shape:?}: {outcome:?}");
    }
}

#[test]
fn a_delay_that_is_no_queue_does_not_cost_the_link() {
    for (connection, loss) in [(9.0 * MB, 0.0), (MB, 0.0), (9.0 * MB, 0.001), (MB, 0.005), (f64::MAX, 0.01)] {
        let shape = Shape { connection, jitter: 0.01, ..cubic(50, 2000, 20, loss) };
        let mut path = Path::new(shape);
        let (start, rest) = (path.run(20.0, None), path.run(100.0, None));
        assert!(rest.utilization > 0.85, "{shape:?}: {start:?}, then {rest:?}");
    }
}

#[test]
fn a_link_without_a_queue_is_not_taken_for_a_lossy_path() {
    for shape in [cubic(100, 400, 2, 0.0), cubic(20, 100, 1, 0.0), bbr(50, 200, 2, 0.0)] {
        let outcome = Path::new(shape).run(120.0, None);
        assert!(outcome.peak <= 192 && outcome.utilization > 0.85, "{shape:?}: {outcome:?}");
    }
}

#[test]
fn connections_follow_a_link_that_changes() {
    let mut path = Path::new(Shape { connection: 5.0 * MB, ..cubic(30, 100, 20, 0.0) });
    for mbit in [100.0, 4000.0, 100.0] {
        path.shape.link = mbit * MB / 8.0;
        path.run(20.0, None);
        let outcome = path.run(20.0, None);
        let needed = f64::max(8.0, path.shape.link / path.shape.connection);
        assert!(
            outcome.utilization > 0.9 && outcome.peak as f64 <= 2.0 * needed,
            "{mbit} Mbit/s: {outcome:?}"
        );
    }
}
