//! Counters and histograms for `ossc-agent status` and Prometheus.
//!
//! The metrics show how the requests to the store end, and how many bytes arrive through each network interface (NIC).
//! They also show whether readers had to wait, and how many files were evicted from memory.
//!
//! Clones of a counter share its value. The code that does the work updates one clone, and the crate `status` reports
//! another. Numbers that the agent tracks anyway (blocks, files, connections) are not counted here.
//!
//! Counting bytes or readers uses only atomics. Counting a completed request takes one lock, to look up its labels.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::exponential_buckets;

pub use prometheus_client::metrics::counter::Counter;
pub use prometheus_client::metrics::histogram::Histogram;

use ossc_base::{Nic, lock};

/// The value of the NIC label if no NIC is configured, in which case the routing table chooses the interface.
pub const DEFAULT_ROUTE: &str = "routes";
/// Maximum number of different error codes that are used as label values.
///
/// Each value creates a time series. A store uses only a few dozen codes. But a proxy may respond in place of the
/// store, and send any number of different codes.
const MAX_CODE_LABELS: usize = 64;
/// Maximum length in bytes of an error code that is used as a label value.
const MAX_CODE_LEN: usize = 64;
/// The label value for each error code that exceeds one of these limits, or is not alphanumeric.
const OTHER_CODE: &str = "other";

/// Names and values of labels.
pub type Labels<const N: usize> = [(&'static str, String); N];

/// Metrics of requests to the store, and of the bytes received.
#[derive(Debug, Clone)]
pub struct RequestMetrics {
    /// Completed requests, by `operation`, `status` and `code`.
    pub completed: Family<Labels<3>, Counter>,
    /// Retries, by `operation`.
    pub retries: Family<Labels<1>, Counter>,
    /// Durations of requests up to the last byte, by `operation`, in seconds.
    pub durations: Family<Labels<1>, Histogram, fn() -> Histogram>,
    /// Time from the start of a request for a byte range until its response headers arrive, in seconds.
    pub time_to_first_byte: Histogram,
    /// The name of each network interface, and the bytes of objects that were received through it.
    received: Vec<(String, Counter)>,
    totals: RequestTotals<Counter>,
    /// The error codes that were given their own label.
    codes: Arc<Mutex<BTreeSet<String>>>,
}

/// Sums over all requests. `N` is [`Counter`] for the live counters, and `u64` for a copy of their values.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RequestTotals<N = u64> {
    /// Completed requests.
    pub completed: N,
    /// Requests that got no response, or a status of 400 or higher. A client error in reply to a HEAD request, such as
    /// 404, is not counted, because it validly answers whether an object exists.
    pub failed: N,
    /// Requests that were cancelled, because their remaining bytes were requested on another connection or were no
    /// longer needed.
    pub given_up: N,
    /// Requests that were retries.
    pub retried: N,
}

impl Default for RequestMetrics {
    /// Creates the metrics for a load without configured NICs.
    fn default() -> Self {
        Self::new(&[])
    }
}

/// How a request ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestOutcome<'a> {
    /// The store responded.
    Reply {
        /// HTTP status.
        status: u16,
        /// The error code that the body of an error response gives in its field `Code`, such as `AccessDenied`.
        code: Option<&'a str>,
    },
    /// There was no response.
    NoReply,
    /// The request was cancelled: the remainder was requested on another connection, or is no longer needed.
    GivenUp,
}

impl RequestMetrics {
    /// Creates zeroed metrics for these NICs, or for the default route if `nics` is empty.
    #[must_use]
    pub fn new(nics: &[Nic]) -> Self {
        let mut names: Vec<_> = nics.iter().map(Nic::to_string).collect();
        if names.is_empty() {
            names.push(DEFAULT_ROUTE.to_owned());
        }

        let retries = Family::<Labels<1>, Counter>::default();
        // Create the counter now, so that it is exported with the value 0. Prometheus's rate() would miss the first
        // retry if the counter only appeared with that retry.
        drop(retries.get_or_create(&[("operation", "get".to_owned())]));

        Self {
            completed: Family::default(),
            retries,
            durations: Family::new_with_constructor(duration_histogram),
            time_to_first_byte: duration_histogram(),
            received: names.into_iter().map(|name| (name, Counter::default())).collect(),
            totals: RequestTotals::default(),
            codes: Arc::default(),
        }
    }

    /// Counts a retry.
    pub fn on_retry(&self, operation: &str) {
        self.totals.retried.inc();
        self.retries.get_or_create(&[("operation", operation.to_owned())]).inc();
    }

    /// Returns the counter of the bytes of objects that are received through a NIC, or through the default route if
    /// `nic` is `None`. Returns `None` if the NIC is not among those passed to [`Self::new`].
    #[must_use]
    pub fn received_counter(&self, nic: Option<&Nic>) -> Option<Counter> {
        let name = nic.map_or_else(|| DEFAULT_ROUTE.to_owned(), Nic::to_string);
        self.received.iter().find(|(known, _)| *known == name).map(|(_, counter)| counter.clone())
    }

    /// Records the time from the start of a ranged request to its response headers.
    pub fn on_first_byte(&self, latency: Duration) {
        self.time_to_first_byte.observe(latency.as_secs_f64());
    }

    /// Counts a completed request, and records its duration.
    pub fn on_complete(&self, operation: &str, outcome: RequestOutcome<'_>, took: Duration) {
        self.totals.completed.inc();

        let (status, code) = match outcome {
            RequestOutcome::GivenUp => {
                self.totals.given_up.inc();
                ("given_up".to_owned(), String::new())
            }
            RequestOutcome::NoReply => {
                self.totals.failed.inc();
                ("none".to_owned(), String::new())
            }
            RequestOutcome::Reply { status, code } => {
                if is_failure(operation, status) {
                    self.totals.failed.inc();
                }
                (status.to_string(), code.map_or_else(String::new, |code| self.code_label(code)))
            }
        };

        let labels = [("operation", operation.to_owned()), ("status", status), ("code", code)];
        self.completed.get_or_create(&labels).inc();

        let labels = [("operation", operation.to_owned())];
        self.durations.get_or_create(&labels).observe(took.as_secs_f64());
    }

    /// Returns the label for an error code. Codes are untrusted input, so their number and length are limited.
    fn code_label(&self, code: &str) -> String {
        let is_word = code.len() <= MAX_CODE_LEN && code.bytes().all(|byte| byte.is_ascii_alphanumeric());
        let mut codes = lock(&self.codes);

        let has_room = codes.len() < MAX_CODE_LABELS;
        if is_word && has_room && !codes.contains(code) {
            codes.insert(code.to_owned());
        }
        if codes.contains(code) { code.to_owned() } else { OTHER_CODE.to_owned() }
    }

    /// The sums so far.
    #[must_use]
    pub fn totals(&self) -> RequestTotals {
        let RequestTotals { completed, failed, given_up, retried } = &self.totals;
        RequestTotals {
            completed: completed.get(),
            failed: failed.get(),
            given_up: given_up.get(),
            retried: retried.get(),
        }
    }

    /// Returns the name of each network interface and the bytes of objects received through it, in the configured
    /// order.
    pub fn received_by_nic(&self) -> impl Iterator<Item = (&str, u64)> {
        self.received.iter().map(|(name, counter)| (name.as_str(), counter.get()))
    }
}

/// Whether a response with this HTTP status counts as a failed request.
fn is_failure(operation: &str, status: u16) -> bool {
    // The operations `head` and `probe` ask a question, such as whether an object with a certain key exists. A client
    // error (4xx) is a valid answer to such a question, unless it is 429, "Too Many Requests".
    let is_question = matches!(operation, "head" | "probe");
    let is_throttled = status == 429;
    let is_answer = is_question && status < 500 && !is_throttled;
    status >= 400 && !is_answer
}

/// Counts whether a block was already downloaded when a reader first accessed it.
#[derive(Debug, Clone, Default)]
pub struct PrefetchMetrics {
    /// Accesses that found the block downloaded.
    pub hits: Counter,
    /// Accesses for which the reader had to wait.
    pub misses: Counter,
}

/// Why a file was evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EvictionCause {
    /// No process used the file for the configured time.
    Expired,
    /// All files together took more memory than the budget.
    Budget,
    /// An operator requested it.
    Requested,
}

impl EvictionCause {
    const ALL: [Self; 3] = [Self::Expired, Self::Budget, Self::Requested];
}

impl fmt::Display for EvictionCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Expired => "expired",
            Self::Budget => "budget",
            Self::Requested => "asked",
        })
    }
}

/// Metrics of evictions.
#[derive(Debug, Clone)]
pub struct EvictionMetrics {
    /// Evictions by `cause`.
    pub evictions: Family<Labels<1>, Counter>,
    /// Bytes freed, by `cause`.
    pub freed: Family<Labels<1>, Counter>,
    /// Bytes of memory that the model's files occupied when their usage was last measured.
    memory: Arc<AtomicU64>,
}

impl Default for EvictionMetrics {
    /// Creates a zeroed counter for every cause, so that all causes are exported from the start.
    fn default() -> Self {
        let metrics = Self { evictions: Family::default(), freed: Family::default(), memory: Arc::default() };
        for cause in EvictionCause::ALL {
            // Adding no files and no bytes only creates the counters.
            metrics.add(cause, 0, 0);
        }
        metrics
    }
}

impl EvictionMetrics {
    /// Counts an eviction, and the bytes that it freed.
    pub fn on_evicted(&self, cause: EvictionCause, bytes: u64) {
        self.add(cause, 1, bytes);
    }

    fn add(&self, cause: EvictionCause, files: u64, bytes: u64) {
        let label = [("cause", cause.to_string())];
        self.evictions.get_or_create(&label).inc_by(files);
        self.freed.get_or_create(&label).inc_by(bytes);
    }

    /// Sets the number of bytes that the files take in memory.
    pub fn set_memory(&self, bytes: u64) {
        self.memory.store(bytes, Ordering::Relaxed);
    }

    /// Bytes of memory that the model's files occupied when their usage was last measured, or 0 before the first
    /// measurement.
    #[must_use]
    pub fn memory(&self) -> u64 {
        self.memory.load(Ordering::Relaxed)
    }

    /// Returns the number of evictions and the number of bytes that they freed, both summed over all causes.
    #[must_use]
    pub fn totals(&self) -> (u64, u64) {
        let sum = |family: &Family<Labels<1>, Counter>| {
            EvictionCause::ALL
                .iter()
                .map(|cause| family.get_or_create(&[("cause", cause.to_string())]).get())
                .sum()
        };
        (sum(&self.evictions), sum(&self.freed))
    }
}

/// Creates a histogram for the durations of requests and of readers' waits, from a millisecond to two minutes.
#[must_use]
pub fn duration_histogram() -> Histogram {
    // There are 18 buckets. The first ends at 1 ms, and each bound is twice the previous bound, up to 131 s.
    Histogram::new(exponential_buckets(0.001, 2.0, 18))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_from_outside_make_few_labels() {
        let requests = RequestMetrics::new(&[]);
        let took = Duration::from_millis(1);
        for nth in 0..1000 {
            let code = format!("Code{nth}");
            requests.on_complete("get", RequestOutcome::Reply { status: 503, code: Some(&code) }, took);
        }
        for odd in ["a\"b", "a b", &"x".repeat(65), ""] {
            requests.on_complete("get", RequestOutcome::Reply { status: 503, code: Some(odd) }, took);
        }
        assert_eq!(requests.completed.len(), MAX_CODE_LABELS + 1);
        requests.on_complete("get", RequestOutcome::Reply { status: 206, code: None }, took);
        requests.on_complete("get", RequestOutcome::GivenUp, took);
        assert_eq!(
            requests.totals(),
            RequestTotals { completed: 1006, failed: 1004, given_up: 1, retried: 0 }
        );
    }

    #[test]
    fn the_answer_to_a_head_request_is_no_failure() {
        for (operation, status, failed) in [
            ("probe", 403, 0),
            ("head", 404, 0),
            ("head", 429, 1),
            ("head", 503, 1),
            ("get", 404, 1),
            ("list", 403, 1),
        ] {
            let requests = RequestMetrics::new(&[]);
            requests.on_complete(operation, RequestOutcome::Reply { status, code: None }, Duration::ZERO);
            assert_eq!(requests.totals().failed, failed, "{operation} {status}");
        }
    }

    #[test]
    fn each_nic_counts_its_bytes() {
        let nics = ["10.0.0.1", "eth1"].map(|name| name.parse().unwrap());
        let requests = RequestMetrics::new(&nics);
        requests.received_counter(Some(&nics[1])).unwrap().inc_by(7);
        assert!(requests.received_counter(None).is_none());
        assert_eq!(requests.received_by_nic().collect::<Vec<_>>(), [("10.0.0.1", 0), ("eth1", 7)]);
        let requests = RequestMetrics::new(&[]);
        requests.received_counter(None).unwrap().inc_by(7);
        assert_eq!(requests.received_by_nic().collect::<Vec<_>>(), [(DEFAULT_ROUTE, 7)]);
    }
}
