//! Limits how many reads from the origin all nodes of a cluster run at once.
//!
//! Each node reads some of the model's blocks from the origin. This module does no I/O, and is part of
//! [`PeerScheduler`].
//!
//! Each node's connection controller decides how many blocks the node reads at a time. The controller sees only the
//! throughput of its own node. If the nodes share a network path, each new connection raises that node's throughput
//! at the expense of the other nodes, so all nodes would keep opening more connections.
//!
//! To prevent that, each node announces its *load*: its number of concurrent reads, and its throughput. From these
//! reports, the nodes estimate how many of all their reads really add throughput. They then set a common limit somewhat
//! above that number.
//!
//! The limit does no harm if each node has its own network path. The total throughput then grows with the number of
//! reads, so the limit rises faster than the controllers add reads.
//!
//! The limit rises in *trials*. A trial allows more reads for a short time. If the throughput then clearly rises, that
//! is a *gain*, and the next trial starts. Otherwise the limit falls again.
//!
//! From time to time, a trial also starts without a gain. Such a *probe* finds out whether the network path has become
//! faster.
//!
//! Any node may change the limit, and announces the new limit with a higher serial number. All nodes adopt the latest
//! limit, so they probe and back off together.
//!
//! [`PeerScheduler`]: super::scheduler::PeerScheduler

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::ops::Range;
use std::time::{Duration, Instant};

use super::request::{MAX_POLLS_PER_ROUND, POLL_INTERVAL};

/// Interval at which a node measures its load and checks the limit.
pub const MEASURE_INTERVAL: Duration = Duration::from_millis(100);

/// Smallest factor by which the throughput must grow to count as a gain. Less growth is noise.
const MIN_GAIN: f64 = 1.2;
/// A gain in throughput by at least this factor counts at once. A smaller gain counts only if it lasts.
///
/// The reason is that the nodes measure at different times. Suppose that one node takes throughput from another. Until
/// the second node has reported its loss, the sum of the reports is too high, and looks like a small gain.
const SURE_GAIN: f64 = 1.6;
/// How the limit grows with the throughput.
const STEP: Step = Step { trial: 2.5, headroom: 1.75 };
/// How the limit grows after the origin has throttled any node, that is, has told the node to send fewer requests.
const SMALL_STEP: Step = Step { trial: 1.5, headroom: 1.1 };
/// Share of the reads that remains after the origin has throttled a node. The connection controller uses the same
/// share.
const BACKOFF: f64 = 0.75;
/// Minimum time between two reductions of the limit because of throttling. In this time, all nodes learn of the first
/// reduction, and the requests that began before that reduction finish.
const BACKOFF_INTERVAL: Duration = Duration::from_secs(1);
/// Time that a trial needs to open new connections and measure them.
const TRIAL_TIME: Duration = Duration::from_millis(1500);
/// Time from the end of a trial to the next probe, as a multiple of the duration of a trial.
const PROBE_DELAY_IN_TRIALS: u32 = 3;
/// The nodes count as being at the limit while their reads in flight are 75 % to 150 % of the allowed reads.
///
/// More than 150 % means that some reads began under an earlier, higher limit. A probe starts only within this range.
const AT_LIMIT: Range<f64> = 0.75..1.5;
/// Number of reads that each node is always allowed, so that one block arrives while the next block is requested.
/// After throttling, each node is guaranteed only one read.
const MIN_READS: u32 = 2;

/// The factors by which the limit rises after a gain.
///
/// Both factors multiply the number of reads that were needed for the new throughput. With 8 reads and [`STEP`], the
/// trial allows 20 reads, and 14 remain allowed if the trial gains nothing.
struct Step {
    /// The factor for the limit during the trial.
    trial: f64,
    /// The factor for the limit that remains if the trial gains nothing.
    headroom: f64,
}

/// What one node or all nodes read from the origin.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct OriginLoad {
    /// Average number of reads in flight.
    pub reads: f64,
    /// Bytes per second.
    pub rate: f64,
}

/// The limit of a cluster.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ClusterLimit {
    /// Number of changes so far. The limit with the higher number is the newer limit.
    pub serial: u64,
    /// Maximum number of concurrent reads of all nodes together.
    pub reads: u32,
    /// The value to which `reads` returns at the end of a trial that gained nothing. During a trial, `reads` is higher
    /// than this value.
    pub fallback: u32,
    /// The load against which gains are measured. The limit rises when the throughput clearly exceeds `base.rate`.
    /// `base.reads` is the number of reads that were needed for that throughput.
    pub base: OriginLoad,
    /// Whether the origin throttled a node.
    pub was_throttled: bool,
}

/// What a node announces about the origin.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct OriginReport {
    /// The node's own load.
    pub load: OriginLoad,
    /// The latest limit that the node knows. It is `None` before the first measurement.
    pub limit: Option<ClusterLimit>,
}

/// This node's view of the limit.
pub(super) struct OriginLimit {
    own: OriginReport,
    /// When the limit last changed.
    changed: Instant,
    /// When the limit last fell because of throttling.
    backed_off: Option<Instant>,
    /// Highest throughput since the limit took effect.
    peak_rate: f64,
    /// When the throughput began to exceed the limit's base rate by the factor [`MIN_GAIN`]. It is reset to `None` as
    /// soon as the throughput falls below that threshold.
    gaining_since: Option<Instant>,
    /// Number of peers that share the limit.
    peer_count: u32,
    /// The total load of the peers that share the limit.
    peer_load: OriginLoad,
    /// This node's fraction of the limit.
    share: f64,
}

impl OriginLimit {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            own: OriginReport::default(),
            changed: now,
            backed_off: None,
            peak_rate: 0.0,
            gaining_since: None,
            peer_count: 0,
            peer_load: OriginLoad::default(),
            share: 1.0,
        }
    }

    pub(super) fn report(&self) -> OriginReport {
        self.own
    }

    /// Sets the peers that share the limit, each with its weight and its latest report.
    ///
    /// The limit is divided among the nodes in proportion to their weights. `weight` is the weight of this node.
    pub(super) fn set_peers(
        &mut self,
        weight: f64,
        peers: impl Iterator<Item = (f64, OriginReport)>,
        now: Instant,
    ) {
        // The newer limit wins. Of two limits with the same serial number, the lower limit wins.
        let precedence = |limit: ClusterLimit| (limit.serial, Reverse(limit.reads));

        let mut peer_count = 0;
        let mut peer_load = OriginLoad::default();
        let mut total_weight = weight;
        for (peer_weight, report) in peers {
            peer_count += 1;
            peer_load = peer_load + report.load;
            total_weight += peer_weight;

            if let Some(limit) = report.limit
                && self.own.limit.is_none_or(|own| precedence(limit) > precedence(own))
            {
                self.adopt(limit, now);
            }
        }

        self.peer_count = peer_count;
        self.peer_load = peer_load;
        self.share = if total_weight > 0.0 { weight / total_weight } else { 1.0 };
        // A node on its own needs no common limit. If peers join later, the limit starts afresh.
        if peer_count == 0 {
            self.own.limit = None;
        }
    }

    /// Maximum number of reads of all nodes, or `None` if no peer shares the limit.
    ///
    /// `wanted` is the number of reads that this node's controller allows. The whole cluster starts with that many
    /// reads, as a single node would.
    pub(super) fn cluster_reads(&self, wanted: u32) -> Option<u32> {
        if self.peer_count == 0 {
            return None;
        }
        Some(self.own.limit.map_or(wanted, |limit| limit.reads))
    }

    /// Returns the maximum number of concurrent reads of this node. It is the node's share of the cluster's limit, but
    /// never more than `wanted`, the number that the node's controller allows.
    pub(super) fn own_reads(&self, wanted: u32) -> u32 {
        let Some(reads) = self.cluster_reads(wanted) else { return wanted };
        let min_reads = self.own.limit.map_or(MIN_READS, ClusterLimit::min_reads);
        let own_share = round_up(f64::from(reads) * self.share);
        own_share.max(min_reads).min(wanted)
    }

    /// Time that one read takes for `bytes`, at the mean speed of all nodes' reads. Returns `None` while nothing
    /// arrives.
    pub(super) fn read_time(&self, bytes: u64) -> Option<Duration> {
        let total = self.total();
        // One read runs at `total.rate / total.reads`. A rate of zero gives infinity or NaN, which the conversion
        // rejects.
        Duration::try_from_secs_f64(bytes as f64 * total.reads / total.rate).ok()
    }

    /// Records this node's load, and adjusts the limit to the load of all nodes.
    ///
    /// `wanted` is the number of reads that this node's controller allows. It becomes the limit if there is no limit
    /// yet.
    pub(super) fn on_load(&mut self, load: OriginLoad, wanted: u32, now: Instant) {
        self.own.load = load;
        let total = self.total();
        if self.peer_count == 0 || total.rate <= 0.0 || total.reads <= 0.0 {
            return;
        }

        let limit = self.limit_or(wanted);
        let step = if limit.was_throttled { SMALL_STEP } else { STEP };
        let age = now.saturating_duration_since(self.changed);
        let trial_time = self.trial_time();
        // Track the peak only once the limit is one `trial_time` old. Before that, the reports may still describe the
        // load under the previous limit.
        if age >= trial_time {
            self.peak_rate = self.peak_rate.max(total.rate);
        }

        // Shortly after a reduction because of throttling, no rise in throughput counts as a gain.
        let is_backing_off = self.backed_off.is_some_and(|at| now < at + trial_time);
        // The base rate of a new limit is zero. `gain` is then infinite, so the first measurement counts as a gain.
        let gain = total.rate / limit.base.rate;
        if gain >= MIN_GAIN && !is_backing_off {
            self.gaining_since.get_or_insert(now);
        } else {
            self.gaining_since = None;
        }

        // Each node may always run its minimum of reads, so the nodes together may be allowed more than
        // `limit.reads`.
        let guaranteed_reads = limit.min_reads() * (self.peer_count + 1);
        let allowed_reads = f64::from(limit.reads.max(guaranteed_reads));
        if let Some(since) = self.gaining_since {
            let may_be_transient = gain < SURE_GAIN && now < since + trial_time / 2;
            if may_be_transient {
                return;
            }

            // If the throughput grew by the factor `gain`, at most `gain` times the earlier reads were useful. Any
            // further reads only slowed the others down, and do not count.
            //
            // Before the first gain, `base.reads` and `base.rate` are zero. `gain` is then infinite, and the product
            // below is 0 * infinity, which is NaN. `min` ignores a NaN, so all current reads count as needed.
            let max_useful_reads = limit.base.reads * gain;
            let needed_reads = total.reads.min(max_useful_reads);
            let reads = round_up(needed_reads * step.trial).max(limit.reads);
            let fallback = round_up(needed_reads * step.headroom).max(limit.fallback);
            let base = OriginLoad { reads: needed_reads, rate: total.rate };
            self.change(ClusterLimit { reads, fallback, base, ..limit }, now);
        } else if limit.reads > limit.fallback && age >= trial_time {
            // The trial gained nothing.
            self.change(ClusterLimit { reads: limit.fallback, ..limit }, now);
        } else if age >= trial_time * PROBE_DELAY_IN_TRIALS
            && AT_LIMIT.contains(&(total.reads / allowed_reads))
            && self.is_measured_accurately()
        {
            // The limit has been stable for a while, and the nodes use it fully. Start a probe, because the path may
            // have become faster. A probe multiplies the limit by the step's `headroom`, but by at least 1.5, the trial
            // factor of `SMALL_STEP`.
            let probe_factor = step.headroom.max(SMALL_STEP.trial);
            let reads = round_up(allowed_reads * probe_factor);
            let base = OriginLoad { reads: total.reads, rate: self.peak_rate };
            self.change(ClusterLimit { reads, base, ..limit }, now);
        }
    }

    /// Reduces the limit, because the origin throttled this node.
    pub(super) fn on_throttled(&mut self, wanted: u32, now: Instant) {
        if self.peer_count == 0 || self.was_throttled_within(BACKOFF_INTERVAL, now) {
            return;
        }

        let limit = self.limit_or(wanted);
        let total = self.total();
        // Estimate how many reads were in flight. The reported total may be too low, because some nodes may not have
        // measured their reads yet.
        //
        // A trial multiplies the running reads by at most `STEP.trial`. So at least the limit divided by that factor
        // were running, and at most the limit itself.
        let max_reads = f64::from(limit.reads);
        let reads_before_trial = max_reads / STEP.trial;
        let estimated_reads = total.reads.max(reads_before_trial).min(max_reads);
        // `floor` rounds down. The call to `round_up` then only converts the number to an integer, and makes it at
        // least 1.
        let reads = round_up((estimated_reads * BACKOFF).floor());
        let base = OriginLoad { reads: estimated_reads, rate: total.rate.max(limit.base.rate) };

        self.change(ClusterLimit { reads, fallback: reads, base, was_throttled: true, ..limit }, now);
        self.backed_off = Some(now);
    }

    /// Whether the origin throttled a node within this time.
    pub(super) fn was_throttled_within(&self, time: Duration, now: Instant) -> bool {
        self.backed_off.is_some_and(|at| now < at + time)
    }

    fn total(&self) -> OriginLoad {
        self.own.load + self.peer_load
    }

    /// Whether the reads are fast enough to receive [`MIN_BYTES`] each within a measurement.
    ///
    /// Slower reads report their bytes in bursts, so the measured throughput varies by more than [`MIN_GAIN`]. A probe
    /// would mistake a burst for a faster path, and would add reads to a path that already has too many.
    fn is_measured_accurately(&self) -> bool {
        self.read_time(MIN_BYTES).is_some_and(|time| time <= MAX_WINDOW)
    }

    /// The current limit, or else an initial limit of `reads`.
    fn limit_or(&self, reads: u32) -> ClusterLimit {
        let base = OriginLoad::default();
        self.own.limit.unwrap_or(ClusterLimit {
            serial: 0,
            reads,
            fallback: reads,
            base,
            was_throttled: false,
        })
    }

    /// The time that all nodes need to learn of a limit, measure its effect, and report back.
    fn trial_time(&self) -> Duration {
        // A node polls only some of its peers in each round, so it needs this many rounds to hear from all peers.
        let rounds = self.peer_count.div_ceil(u32::try_from(MAX_POLLS_PER_ROUND).unwrap_or(u32::MAX));
        // A measurement ends only when each read has received `MIN_BYTES` (see `OriginMeter`). So if reads are slow, a
        // trial must last longer.
        let measurement_time = self.read_time(MIN_BYTES).unwrap_or_default().min(MAX_WINDOW);
        TRIAL_TIME + POLL_INTERVAL * (rounds + 1) + measurement_time
    }

    /// Makes `limit` the cluster's new limit, by giving it the next serial number.
    fn change(&mut self, limit: ClusterLimit, now: Instant) {
        self.adopt(ClusterLimit { serial: limit.serial.saturating_add(1), ..limit }, now);
    }

    /// Starts using `limit`, which comes from this node or from a peer, and resets the measurements of the previous
    /// limit.
    fn adopt(&mut self, limit: ClusterLimit, now: Instant) {
        // Find out whether the new limit is a reduction because of throttling. A limit falls for only two reasons:
        // throttling, or the end of a trial, when the limit returns to its `fallback` value. If this node knew no limit
        // before, it has nothing to compare with, and assumes a reduction.
        let is_reduction = match self.own.limit {
            Some(previous) => limit.reads < previous.reads && limit.reads != previous.fallback,
            None => true,
        };
        if limit.was_throttled && is_reduction {
            self.backed_off = Some(now);
        }

        self.own.limit = Some(limit);
        self.changed = now;
        self.peak_rate = 0.0;
        self.gaining_since = None;
    }
}

impl ClusterLimit {
    /// Reads that each node is allowed regardless of its share.
    fn min_reads(self) -> u32 {
        if self.was_throttled { 1 } else { MIN_READS }
    }
}

impl std::ops::Add for OriginLoad {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { reads: self.reads + other.reads, rate: self.rate + other.rate }
    }
}

impl OriginReport {
    /// Formats the report as the value of the HTTP header `x-ossc-origin`, which nodes send to each other.
    ///
    /// The value is `READS RATE`. If there is a limit, `SERIAL MAX_READS FALLBACK BASE_READS BASE_RATE WAS_THROTTLED`
    /// follows.
    pub(super) fn to_header(self) -> String {
        let load = |OriginLoad { reads, rate }| format!("{reads:.2} {rate:.0}");
        let Some(ClusterLimit { serial, reads, fallback, base, was_throttled }) = self.limit else {
            return load(self.load);
        };
        format!("{} {serial} {reads} {fallback} {} {was_throttled}", load(self.load), load(base))
    }

    /// Parses the header `x-ossc-origin`, or returns `None` if it is malformed.
    pub(super) fn from_header(text: &str) -> Option<Self> {
        let number =
            |text: &str| text.parse().ok().filter(|number: &f64| number.is_finite() && *number >= 0.0);
        let load = |reads, rate| Some(OriginLoad { reads: number(reads)?, rate: number(rate)? });

        match *text.split(' ').collect::<Vec<_>>() {
            [reads, rate] => Some(Self { load: load(reads, rate)?, limit: None }),
            [reads, rate, serial, max_reads, fallback, base_reads, base_rate, was_throttled] => {
                let limit = ClusterLimit {
                    serial: serial.parse().ok()?,
                    reads: max_reads.parse().ok()?,
                    fallback: fallback.parse().ok()?,
                    base: load(base_reads, base_rate)?,
                    was_throttled: was_throttled.parse().ok()?,
                };
                Some(Self { load: load(reads, rate)?, limit: Some(limit) })
            }
            _ => None,
        }
    }
}

/// Rounds a number of reads up, to at least 1.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the conversion saturates")]
fn round_up(reads: f64) -> u32 {
    (reads.ceil() as u32).max(1)
}

/// Shortest measurement window.
const MIN_WINDOW: Duration = Duration::from_millis(250);
/// Longest measurement window.
const MAX_WINDOW: Duration = Duration::from_secs(3);
/// Number of bytes per read in flight that must arrive within a measurement window. The crate `fetch` reports
/// received bytes in steps of up to this size, so a window with fewer bytes would be inaccurate.
const MIN_BYTES: u64 = 256 << 10;

/// State of the node at one moment.
#[derive(Clone, Copy)]
struct Point {
    at: Instant,
    /// Bytes from the origin so far.
    bytes: u64,
    /// Reads in flight.
    reads: u32,
}

/// Measures this node's load over a sliding window. The newest point comes first.
#[derive(Default)]
pub(crate) struct OriginMeter(VecDeque<Point>);

impl OriginMeter {
    /// Records the total `bytes` received and the `reads` in flight. Returns the load, which is zero until a window is
    /// full.
    pub(crate) fn measure(&mut self, bytes: u64, reads: u32, now: Instant) -> OriginLoad {
        // Ignore the time before the first byte. The first connections are opened in that time, which says nothing
        // about the path.
        if bytes > 0 {
            self.0.push_front(Point { at: now, bytes, reads });
        }
        // Drop the points that are too old, but keep the first point beyond `MAX_WINDOW`, so that a window can have its
        // full length.
        if let Some(oldest) = self.0.iter().position(|point| now >= point.at + MAX_WINDOW) {
            self.0.truncate(oldest + 1);
        }

        // The reads in flight, summed over time: 4 reads for half a second are 2 read-seconds.
        let mut read_seconds = 0.0;
        // Walk from the newest point to the oldest. Each step extends the window back to the point `earlier`, until
        // the window is long enough.
        for (later, earlier) in self.0.iter().zip(self.0.iter().skip(1)) {
            let mean_reads = (f64::from(later.reads) + f64::from(earlier.reads)) / 2.0;
            read_seconds += mean_reads * (later.at - earlier.at).as_secs_f64();

            let window = now - earlier.at;
            let arrived = bytes.saturating_sub(earlier.bytes) as f64;
            let load = OriginLoad {
                reads: read_seconds / window.as_secs_f64(),
                rate: arrived / window.as_secs_f64(),
            };
            let has_enough_bytes = arrived >= load.reads * MIN_BYTES as f64;
            if window >= MAX_WINDOW || (window >= MIN_WINDOW && has_enough_bytes) {
                return load;
            }
        }

        OriginLoad::default()
    }
}
