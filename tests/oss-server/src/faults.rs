//! Fault injection: rules that determine which requests get which fault.
//!
//! A [`Rule`] consists of a [`Fault`] and of the requests to which it applies. Tests can add rules at any time. A
//! [`RuleHandle`] counts the hits, waits for them, and releases stalled responses. All rules are evaluated once for
//! each request, in the order in which they were added. The result is a [`FaultPlan`], which `service` and `send`
//! execute.

mod glob;
mod plan;
mod rule;
mod spec;

use std::fmt;
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use crate::sync::{lock, wait_until};

pub(crate) use plan::{BucketChange, FaultPlan};
pub(crate) use rule::RequestFacts;
pub use rule::Rule;

/// A fault in the response to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fault {
    /// Return this error, without checking the request and its signature.
    Error {
        /// HTTP status.
        status: u16,
        /// OSS error code.
        code: String,
    },
    /// Ignore the range, and return the whole object with status 200.
    FullBody,
    /// Return a range with status 200, as `rclone serve s3` does.
    RangeWith200,
    /// Close the connection after this many body bytes.
    Short {
        /// Body bytes before the end.
        after: u64,
    },
    /// Reset the connection after this many body bytes. The client may not receive all of them.
    Reset {
        /// Body bytes before the reset.
        after: u64,
    },
    /// Stall the response until the rule is released or removed, the time is over, or the client disconnects.
    Stall {
        /// Body bytes before the stall. `None` stalls the response before its head.
        after: Option<u64>,
        /// Maximum duration. `None` waits for the release.
        time: Option<Duration>,
    },
    /// Return a wrong `Content-Range`. The bytes are those of the requested range.
    WrongRange {
        /// Added to the start and the end.
        shift: i64,
    },
    /// Behave as if the object had just been replaced by one of the same size, with another ETag. `If-Match` gets
    /// status 412.
    Replaced,
    /// Invert the byte at this offset of the object.
    Flip {
        /// Offset in the object.
        offset: u64,
    },
    /// Send the body slowly.
    Drip {
        /// Bytes per second.
        rate: u64,
    },
    /// Use a wrong clock for the verification and the `Date` header.
    Skew {
        /// Seconds by which the clock is ahead.
        seconds: i64,
    },
    /// Return this document with this status, without checking the request and its signature.
    Document {
        /// HTTP status.
        status: u16,
        /// The body.
        text: String,
    },
    /// Add or replace a header of the response. This also works for `Content-Length`.
    Header {
        /// Name of the header.
        name: String,
        /// Value of the header.
        value: String,
    },
    /// After this many body bytes, write an invalid TLS record and close the connection. Without TLS, these are wrong
    /// body bytes.
    Garble {
        /// Body bytes before the invalid record.
        after: u64,
    },
    /// Close the connection without a response.
    Close,
    /// Close the connection after the response, without a `Connection: close` header.
    CloseAfter,
    /// Send more bytes than requested.
    Excess {
        /// Number of excess bytes.
        bytes: u64,
        /// Whether `Content-Length` includes them. If not, they follow after the response.
        declared: bool,
    },
    /// Send the body in chunks and without its length, as some proxies and gateways do.
    Chunked,
    /// Delete an object before the request is answered. With [`Rule::nth`], this can happen between two pages of a
    /// listing.
    Delete {
        /// Key of the object.
        key: String,
    },
    /// Add or replace an object before the request is answered. Its content is computed with the default seed of the
    /// key.
    Put {
        /// Key of the object.
        key: String,
        /// Size of the object.
        size: u64,
    },
}

#[derive(Debug, Default)]
struct RuleState {
    matched: u64,
    hits: u64,
    held: u64,
    released: bool,
}

/// An active rule.
pub(crate) struct ActiveRule {
    rule: Rule,
    count: Mutex<RuleState>,
    changed: Condvar,
}

impl fmt::Debug for ActiveRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.rule.fmt(f)
    }
}

impl ActiveRule {
    /// Interval at which a stalled response checks whether its client is still connected.
    const POLL_INTERVAL: Duration = Duration::from_millis(20);

    fn record_match(&self, subject: &RequestFacts<'_>) -> bool {
        if !self.rule.matches_request(subject) {
            return false;
        }
        let mut count = lock(&self.count);
        let is_hit = self.rule.is_selected(count.matched) && count.hits < self.rule.max_hits;
        count.matched += 1;
        count.hits += u64::from(is_hit);
        self.changed.notify_all();
        is_hit
    }

    fn release(&self) {
        lock(&self.count).released = true;
        self.changed.notify_all();
    }

    /// Blocks until the rule is released, `time` is over, or `is_disconnected` returns true.
    pub(crate) fn hold(&self, time: Option<Duration>, is_disconnected: impl Fn() -> bool) {
        let begin = Instant::now();
        let mut count = lock(&self.count);
        count.held += 1;
        self.changed.notify_all();
        while !count.released && !is_disconnected() {
            let left = time.map_or(Self::POLL_INTERVAL, |time| {
                time.saturating_sub(begin.elapsed()).min(Self::POLL_INTERVAL)
            });
            if left.is_zero() {
                break;
            }
            count = wait_until(&self.changed, count, Instant::now() + left, |count| count.released);
        }
    }
}

/// The active rules of a server.
#[derive(Debug, Default)]
pub struct Faults {
    rules: Mutex<Vec<Arc<ActiveRule>>>,
}

impl Faults {
    /// Adds a rule. It stays active until it is removed, even if the handle is dropped.
    pub fn add(&self, rule: Rule) -> RuleHandle<'_> {
        let active = Arc::new(ActiveRule { rule, count: Mutex::default(), changed: Condvar::new() });
        lock(&self.rules).push(Arc::clone(&active));
        RuleHandle { faults: self, active }
    }

    /// Removes all rules and releases their stalled responses.
    pub fn clear(&self) {
        for active in lock(&self.rules).drain(..) {
            active.release();
        }
    }

    /// Evaluates all rules for a request.
    pub(crate) fn plan(&self, subject: &RequestFacts<'_>) -> FaultPlan {
        let mut plan = FaultPlan::default();
        for active in lock(&self.rules).iter() {
            if active.record_match(subject) {
                plan.add_rule(active, subject);
            }
        }
        plan
    }
}

/// Handle of an active rule, for tests.
#[derive(Debug)]
pub struct RuleHandle<'a> {
    faults: &'a Faults,
    active: Arc<ActiveRule>,
}

impl RuleHandle<'_> {
    /// Number of requests to which the rule was applied.
    #[must_use]
    pub fn hits(&self) -> u64 {
        lock(&self.active.count).hits
    }

    /// Waits until the rule was applied to `hits` requests. Returns false after a timeout.
    pub fn wait(&self, hits: u64, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        let count = lock(&self.active.count);
        wait_until(&self.active.changed, count, deadline, |count| count.hits >= hits).hits >= hits
    }

    /// Waits until this many responses were stalled. At this point, everything else about them is decided. Returns
    /// false after a timeout.
    pub fn wait_held(&self, replies: u64, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        let count = lock(&self.active.count);
        wait_until(&self.active.changed, count, deadline, |count| count.held >= replies).held >= replies
    }

    /// Continues stalled responses. The rule does not stall any later ones.
    pub fn release(&self) {
        self.active.release();
    }

    /// Removes the rule and releases its stalled responses.
    pub fn remove(self) {
        lock(&self.faults.rules).retain(|active| !Arc::ptr_eq(active, &self.active));
        self.active.release();
    }
}

#[cfg(test)]
mod tests;
