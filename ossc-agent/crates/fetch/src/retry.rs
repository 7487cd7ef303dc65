//! Decides what follows a failure: another try, a pause, or the end of the load.
//!
//! A load consists of [`Step`]s, and every step that fails asks [`Tries::on_failure`]. There is one rule:
//!
//! - A step gets a limited number of tries. The count starts again whenever the step makes progress.
//! - After the last try, the step pauses. If the cause is an outage, the load waits for its end. Any other cause would
//!   only repeat itself, so it [ends the load](Stop::ends_load).
//!
//! A process that keeps running, such as the service, tries the step again after the pause, or when a program reads its
//! bytes. The pause doubles each time that the step has fetched bytes in vain.
//!
//! Some requests have a simpler way to the same bytes, and take it after a few failures: a part gives way to its whole
//! block, a Xet term to plain HTTP, and a peer to another peer or the store. Those choices end no load.
//!
//! The waits between tries follow Alibaba Cloud's OSS clients. After an ordinary failure, a step waits for a random time
//! up to a growing maximum (full jitter), as in the SDKs. After throttling, it waits longer, and only the sum of these
//! waits is limited, as in ossfs 2.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use super::config::FetchConfig;
use super::stall_detector::STALL_TIMEOUT;
use super::sync::Lock;
use ossc_base::{Backoff, BlockIndex, FileId, ThrottleBackoff};

/// Number of downloads of a file whose checksum is wrong. One more shows whether the network was at fault.
const DOWNLOADS_OF_WRONG_FILE: u32 = 2;
/// How often a pause may double. The default pause has then grown to three weeks.
const MAX_DOUBLINGS: u32 = 16;

/// The limits of the rule; tests use short ones.
#[derive(Debug, Clone, Copy)]
pub(super) struct RetryPolicy {
    /// Maximum number of tries for a step that makes no progress, including the first try.
    pub(super) tries: u32,
    /// Waits between these tries.
    pub(super) backoff: Backoff,
    /// Waits after a throttled request.
    pub(super) throttle_backoff: ThrottleBackoff,
    /// How long a file is paused after all retries have failed. During the pause, only bytes that readers wait for are
    /// fetched.
    pub(super) retry_pause: Duration,
    /// How long readers wait while no request succeeds. With `None`, the readers fail when the last try fails.
    pub(super) reader_timeout: Option<Duration>,
    /// See [`FetchConfig::refusal_timeout`].
    pub(super) refusal_timeout: Duration,
    /// Default timeout for stalled requests (`stall_detector`).
    pub(super) stall_timeout: Duration,
}

impl RetryPolicy {
    pub(super) fn new(config: &FetchConfig) -> Self {
        Self {
            tries: config.tries.get(),
            // The SDKs wait from 0.2 to 20 s (`alibabacloud_oss_v2/retry`). Use the same waits, but never wait longer
            // than `retry_pause`.
            backoff: Backoff::new(
                Duration::from_millis(200),
                config.retry_pause.min(Duration::from_secs(20)),
            ),
            throttle_backoff: ThrottleBackoff::default(),
            retry_pause: config.retry_pause,
            reader_timeout: config.reader_timeout,
            refusal_timeout: config.refusal_timeout,
            stall_timeout: STALL_TIMEOUT,
        }
    }
}

/// A piece of a load that can fail and be tried again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Step {
    /// Receiving a block and writing it to its file, from whichever source.
    Block(FileId, BlockIndex),
    /// Asking the store for the checksum of a file.
    Digest(FileId),
    /// Comparing a file with its checksum.
    Verification(FileId),
}

/// The kinds of failure that the rule tells apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Failure {
    /// The store does not answer, or says that it cannot serve now.
    Outage,
    /// The store asks for fewer requests.
    Throttled,
    /// The answer violates the protocol.
    InvalidResponse,
    /// The source began to send the bytes, but they broke off, could not be decoded, or were lost on this machine.
    LostBytes,
    /// The file does not match its checksum.
    WrongChecksum,
    /// The store refuses the request.
    Refused,
    /// The disk has no room. Like an outage, this may pass.
    DiskFull,
    /// The file cannot be written for another reason.
    Unwritable,
}

/// What follows a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Try again after this wait.
    Retry(Duration),
    /// That was the last try.
    Stop(Stop),
}

/// What follows the last try of a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stop {
    /// Whether waiting cannot help. A load that exits when it is complete then ends with this cause, as soon as its other
    /// files are done.
    pub(super) ends_load: bool,
    /// Whether the programs that wait for the bytes go on waiting, up to the reader timeout. Otherwise they get an error.
    pub(super) readers_wait: bool,
    /// How long the step is left alone, unless a program reads its bytes.
    pub(super) pause: Duration,
}

/// The failures of all steps of a load that have yet to succeed.
#[derive(Debug)]
pub(super) struct Tries {
    policy: RetryPolicy,
    records: Lock<HashMap<Step, Record>>,
    refusals: Lock<Refusals>,
}

/// The failures of one step.
#[derive(Debug)]
struct Record {
    /// Failed tries since the last progress or pause. Throttled tries count in `throttle_backoff` instead.
    failures: u32,
    throttle_backoff: ThrottleBackoff,
    /// The highest offset in the file at which a try has failed.
    furthest: u64,
    /// Number of pauses after [`Failure::LostBytes`] since `furthest` last grew.
    futile_rounds: u32,
}

impl Record {
    fn reset_count(&mut self, policy: &RetryPolicy) {
        self.failures = 0;
        self.throttle_backoff = policy.throttle_backoff;
    }

    /// Counts a failure, and returns the wait before the next try. Returns `None` after the last try.
    fn next_wait(&mut self, failure: Failure, policy: &RetryPolicy, jitter: f64) -> Option<Duration> {
        let tries = match failure {
            Failure::Throttled => return self.throttle_backoff.next_delay(jitter),
            Failure::Outage | Failure::InvalidResponse | Failure::LostBytes => policy.tries,
            Failure::WrongChecksum => DOWNLOADS_OF_WRONG_FILE,
            Failure::Refused | Failure::DiskFull | Failure::Unwritable => 1,
        };

        self.failures += 1;
        (self.failures < tries).then(|| policy.backoff.delay(self.failures - 1, jitter))
    }
}

impl Tries {
    pub(super) fn new(policy: RetryPolicy) -> Self {
        Self { policy, records: Lock::default(), refusals: Lock::new(Refusals::new(policy.refusal_timeout)) }
    }

    /// Records that a try of `step` has failed at the offset `reached` of its file, and decides what follows.
    pub(super) fn on_failure(&self, step: Step, failure: Failure, reached: u64) -> Verdict {
        let policy = &self.policy;
        self.records.with(|records| {
            let record = records.entry(step).or_insert(Record {
                failures: 0,
                throttle_backoff: policy.throttle_backoff,
                furthest: reached,
                futile_rounds: 0,
            });
            if reached > record.furthest {
                record.furthest = reached;
                record.futile_rounds = 0;
            }

            if let Some(wait) = record.next_wait(failure, policy, fastrand::f64()) {
                return Verdict::Retry(wait);
            }

            record.reset_count(policy);
            let mut pause = policy.retry_pause;
            if failure == Failure::LostBytes {
                pause = pause.saturating_mul(1 << record.futile_rounds);
                record.futile_rounds = MAX_DOUBLINGS.min(record.futile_rounds + 1);
            }
            let ends_load = !matches!(failure, Failure::Outage | Failure::Throttled | Failure::DiskFull);
            Verdict::Stop(Stop { ends_load, readers_wait: self.readers_wait(failure), pause })
        })
    }

    fn readers_wait(&self, failure: Failure) -> bool {
        // Without a reader timeout, readers wait only until the last try has failed.
        if self.policy.reader_timeout.is_none() {
            return false;
        }

        match failure {
            Failure::Outage | Failure::Throttled | Failure::InvalidResponse | Failure::LostBytes => true,
            Failure::Refused => self.refusals.with(|refusals| refusals.add(Instant::now())),
            Failure::WrongChecksum | Failure::DiskFull | Failure::Unwritable => false,
        }
    }

    /// Gives a step all its tries again, because it has made progress, or because its failures were not its own fault.
    pub(super) fn reset_count(&self, step: Step) {
        self.records.with(|records| {
            if let Some(record) = records.get_mut(&step) {
                record.reset_count(&self.policy);
            }
        });
    }

    /// Forgets the failures of a step that has succeeded.
    pub(super) fn on_success(&self, step: Step) {
        self.records.with(|records| records.remove(&step));
    }

    /// Whether a step that has `reached` this offset is further than any of its failed tries came.
    pub(super) fn is_further(&self, step: Step, reached: u64) -> bool {
        self.records.with(|records| records.get(&step).is_none_or(|record| reached > record.furthest))
    }
}

/// Tracks for how long the store has been refusing requests.
///
/// Readers keep waiting for a while despite a refusal, because ossc may be restarted with better credentials.
#[derive(Debug)]
struct Refusals {
    timeout: Duration,
    /// The times of the first and the last refusal of the series. It is `None` before any refusal.
    series: Option<(Instant, Instant)>,
}

impl Refusals {
    fn new(timeout: Duration) -> Self {
        Self { timeout, series: None }
    }

    /// Records a refusal, and returns whether its readers keep waiting. They wait until the series has lasted for
    /// `timeout`. A pause of `timeout` without a refusal starts a new series.
    fn add(&mut self, now: Instant) -> bool {
        let first = match self.series {
            Some((first, last)) if now - last < self.timeout => first,
            _ => now,
        };
        self.series = Some((first, now));
        now - first < self.timeout
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_wait_during_the_beginning_of_each_series_of_refusals() {
        let (start, mut refusals) = (Instant::now(), Refusals::new(Duration::from_secs(10)));
        let waits = [0, 9, 10, 19, 29, 30].map(|seconds| refusals.add(start + Duration::from_secs(seconds)));
        assert_eq!(waits, [true, true, false, false, true, true]);
        assert!(!Refusals::new(Duration::ZERO).add(start));
    }

    const BLOCK: Step = Step::Block(FileId(0), BlockIndex(0));

    fn tries() -> Tries {
        Tries::new(RetryPolicy::new(&FetchConfig::default()))
    }

    /// Lets the block fail until its last try. Returns the number of tries, and what follows them.
    fn exhaust(tries: &Tries, failure: Failure, reached: u64) -> (u32, Stop) {
        let stop = (1..1000).find_map(|count| match tries.on_failure(BLOCK, failure, reached) {
            Verdict::Retry(_) => None,
            Verdict::Stop(stop) => Some((count, stop)),
        });
        stop.expect("the tries have no end")
    }

    #[test]
    fn each_failure_has_a_last_try_and_only_what_may_pass_is_waited_for() {
        for (failure, counts, ends_load, readers_wait) in [
            (Failure::Outage, 8..=8, false, true),
            (Failure::Throttled, 7..=30, false, true),
            (Failure::DiskFull, 1..=1, false, false),
            (Failure::InvalidResponse, 8..=8, true, true),
            (Failure::LostBytes, 8..=8, true, true),
            (Failure::WrongChecksum, 2..=2, true, false),
            (Failure::Refused, 1..=1, true, false),
            (Failure::Unwritable, 1..=1, true, false),
        ] {
            let (count, stop) = exhaust(&tries(), failure, 0);
            assert!(counts.contains(&count), "{failure:?}: {count}");
            assert_eq!((stop.ends_load, stop.readers_wait), (ends_load, readers_wait), "{failure:?}");
        }
    }

    #[test]
    fn waits_grow_and_throttled_tries_are_not_counted_as_failures() {
        let policy = RetryPolicy::new(&FetchConfig::default());
        let throttle_backoff = policy.throttle_backoff;
        let mut record = Record { failures: 0, throttle_backoff, furthest: 0, futile_rounds: 0 };
        let mut waits = |failure| -> Vec<_> {
            std::iter::from_fn(|| record.next_wait(failure, &policy, 1.0))
                .map(|wait| wait.as_millis())
                .collect()
        };
        assert_eq!(waits(Failure::Throttled).len(), 6);
        assert_eq!(waits(Failure::Outage), [200, 400, 800, 1600, 3200, 6400, 12_800]);
    }

    #[test]
    fn progress_gives_a_step_all_its_tries_again() {
        let tries = tries();
        for _ in 0..5 {
            tries.on_failure(BLOCK, Failure::Outage, 0);
        }
        tries.reset_count(BLOCK);
        assert_eq!(exhaust(&tries, Failure::Outage, 0).0, 8);
    }

    #[test]
    fn the_pause_doubles_only_while_the_same_bytes_are_fetched_in_vain() {
        let tries = tries();
        let pause = |failure, reached| exhaust(&tries, failure, reached).1.pause.as_secs();
        assert_eq!([7; 3].map(|reached| pause(Failure::Outage, reached)), [30, 30, 30]);
        assert_eq!([7, 7, 3, 8].map(|reached| pause(Failure::LostBytes, reached)), [30, 60, 120, 30]);
    }
}
