//! Fault plan of a response, which combines the faults of all matching rules.

use std::sync::Arc;
use std::time::Duration;

use super::{ActiveRule, Fault, RequestFacts};
use crate::error::OssError;
use crate::get::ResponseFault;

/// A stall of the response.
#[derive(Debug)]
pub(crate) struct Stall {
    /// Body bytes before the stall. `None` is before the head.
    pub(crate) after: Option<u64>,
    /// Maximum duration.
    pub(crate) time: Option<Duration>,
    /// The rule that can release it.
    pub(crate) rule: Arc<ActiveRule>,
}

/// A change of the bucket before the request is answered.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum BucketChange {
    /// Delete this key.
    Delete(String),
    /// Add or replace an object with computed content of this size.
    Put(String, u64),
}

/// Faults of one response.
#[derive(Debug, Default)]
pub(crate) struct FaultPlan {
    /// Error that replaces the response.
    pub(crate) error: Option<OssError>,
    /// Faults in the contents of the response.
    pub(crate) response_fault: ResponseFault,
    /// Body bytes after which the connection is closed.
    pub(crate) cut: Option<u64>,
    /// Body bytes after which the connection is reset.
    pub(crate) reset: Option<u64>,
    /// Body bytes after which an invalid TLS record is sent.
    pub(crate) garble: Option<u64>,
    /// Document that replaces the response, with its status.
    pub(crate) document: Option<(u16, String)>,
    /// Headers that are added or replaced.
    pub(crate) headers: Vec<(String, String)>,
    /// Stalls, sorted by position.
    pub(crate) stalls: Vec<Stall>,
    /// Offsets in the object of bytes to invert.
    pub(crate) flips: Vec<u64>,
    /// Rate limit of the body in bytes per second. 0 means no limit.
    pub(crate) rate: u64,
    /// Seconds by which the clock is ahead.
    pub(crate) skew: i64,
    /// Whether to close the connection without a response.
    pub(crate) close: bool,
    /// Whether to close the connection after the response.
    pub(crate) close_after: bool,
    /// Bytes to send after the body.
    pub(crate) excess: u64,
    /// Number of these bytes that `Content-Length` includes.
    pub(crate) declared_excess: u64,
    /// Whether to send the body in chunks (RFC 9112, 7.1).
    pub(crate) chunked: bool,
    /// Changes of the bucket.
    pub(crate) changes: Vec<BucketChange>,
}

impl FaultPlan {
    /// Adds the fault of a rule.
    pub(super) fn add_rule(&mut self, active: &Arc<ActiveRule>, subject: &RequestFacts<'_>) {
        let begin = subject.range.as_ref().map_or(0, |range| range.start);
        let begin = if active.rule.offsets_in_object { begin } else { 0 };
        let from_begin = |after: u64| after.saturating_sub(begin);
        let least = |known: Option<u64>, after: u64| {
            Some(known.map_or(from_begin(after), |known| known.min(from_begin(after))))
        };
        match &active.rule.fault {
            Fault::Error { status, code } => self.error = Some(OssError::with_status(*status, code.clone())),
            Fault::FullBody => self.response_fault.ignore_range = true,
            Fault::RangeWith200 => self.response_fault.range_with_200 = true,
            Fault::Short { after } => self.cut = least(self.cut, *after),
            Fault::Reset { after } => self.reset = least(self.reset, *after),
            Fault::Garble { after } => self.garble = least(self.garble, *after),
            Fault::Document { status, text } => self.document = Some((*status, text.clone())),
            Fault::Header { name, value } => self.headers.push((name.clone(), value.clone())),
            Fault::Stall { after, time } => {
                self.stalls.push(Stall {
                    after: after.map(from_begin),
                    time: *time,
                    rule: Arc::clone(active),
                });
                self.stalls.sort_by_key(|stall| stall.after);
            }
            Fault::WrongRange { shift } => self.response_fault.shift_range = *shift,
            Fault::Replaced => self.response_fault.replaced = true,
            Fault::Flip { offset } => self.flips.push(*offset),
            Fault::Drip { rate } => self.rate = *rate,
            Fault::Skew { seconds } => self.skew = *seconds,
            Fault::Close => self.close = true,
            Fault::CloseAfter => self.close_after = true,
            Fault::Excess { bytes, declared } => {
                self.excess = *bytes;
                self.declared_excess = if *declared { *bytes } else { 0 };
            }
            Fault::Chunked => self.chunked = true,
            Fault::Delete { key } => self.changes.push(BucketChange::Delete(key.clone())),
            Fault::Put { key, size } => self.changes.push(BucketChange::Put(key.clone(), *size)),
        }
    }
}
