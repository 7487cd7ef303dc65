//! Fault rule: a fault, and the conditions for the requests to which it applies.

use std::ops::Range;

use super::{Fault, glob};
use crate::log::Operation;
use crate::synthetic;

/// A fault, and the requests to which it applies. Without restrictions, it applies to all requests.
#[derive(Debug, Clone, PartialEq)]
pub struct Rule {
    pub(super) fault: Fault,
    key: Option<String>,
    target: Option<String>,
    method: Option<String>,
    operation: Option<Operation>,
    range: Option<Range<u64>>,
    /// Whether positions in the body are offsets in the object.
    pub(super) offsets_in_object: bool,
    skip: u64,
    pub(super) max_hits: u64,
    chance: Option<(f64, u64)>,
}

impl Rule {
    /// Creates a rule for all requests.
    #[must_use]
    pub fn new(fault: Fault) -> Self {
        Self {
            fault,
            key: None,
            target: None,
            method: None,
            operation: None,
            range: None,
            offsets_in_object: false,
            skip: 0,
            max_hits: u64::MAX,
            chance: None,
        }
    }

    /// Only keys that match this pattern, in which `*` matches any text and `?` one character. The key of a listing is
    /// its prefix, and the key of a metadata request is its path.
    #[must_use]
    pub fn key(mut self, pattern: &str) -> Self {
        self.key = Some(pattern.to_owned());
        self
    }

    /// Only requests whose `PATH?QUERY` matches this pattern, as for [`Self::key`].
    #[must_use]
    pub fn target(mut self, pattern: &str) -> Self {
        self.target = Some(pattern.to_owned());
        self
    }

    /// Only this HTTP method.
    #[must_use]
    pub fn method(mut self, method: &str) -> Self {
        self.method = Some(method.to_ascii_uppercase());
        self
    }

    /// Only this operation.
    #[must_use]
    pub fn operation(mut self, operation: Operation) -> Self {
        self.operation = Some(operation);
        self
    }

    /// Only GET requests that include at least one of these bytes.
    #[must_use]
    pub fn range(mut self, range: Range<u64>) -> Self {
        self.range = Some(range);
        self
    }

    /// Only GET requests that include the byte at this offset of the object. The position in the fault is then an
    /// offset in the object, too. Set it to `offset`, so that the fault happens just before this byte.
    #[must_use]
    pub fn at(mut self, offset: u64) -> Self {
        self.offsets_in_object = true;
        self.range(offset..offset.saturating_add(1))
    }

    /// Only the `n`-th request that meets all other conditions, starting with 1.
    #[must_use]
    pub fn nth(self, n: u64) -> Self {
        self.skip(n.saturating_sub(1)).times(1)
    }

    /// Skips the first `count` requests that meet all other conditions.
    #[must_use]
    pub fn skip(mut self, count: u64) -> Self {
        self.skip = count;
        self
    }

    /// Only this many requests.
    #[must_use]
    pub fn times(mut self, count: u64) -> Self {
        self.max_hits = count;
        self
    }

    /// Only with this probability, from 0 to 1. The same seed gives the same sequence of hits.
    #[must_use]
    pub fn probability(mut self, probability: f64, seed: u64) -> Self {
        self.chance = Some((probability, seed));
        self
    }

    /// Whether the request meets the conditions for its parameters.
    pub(super) fn matches_request(&self, subject: &RequestFacts<'_>) -> bool {
        let overlaps = |wanted: &Range<u64>| {
            subject.range.as_ref().is_some_and(|asked| asked.start < wanted.end && wanted.start < asked.end)
        };
        self.key.as_deref().is_none_or(|pattern| glob::matches(pattern, subject.key))
            && self.target.as_deref().is_none_or(|pattern| glob::matches(pattern, subject.target))
            && self.method.as_deref().is_none_or(|method| method == subject.method)
            && self.operation.is_none_or(|operation| operation == subject.operation)
            && self.range.as_ref().is_none_or(overlaps)
    }

    /// Whether the rule applies to the `n`-th matching request, starting with 0. This does not include `times`.
    pub(super) fn is_selected(&self, n: u64) -> bool {
        let is_drawn = self.chance.is_none_or(|(probability, seed)| {
            let draw = u32::try_from(synthetic::random(seed, n) >> 32).unwrap_or(u32::MAX);
            f64::from(draw) < probability * f64::from(u32::MAX)
        });
        n >= self.skip && is_drawn
    }
}

/// Parameters of a request that rules evaluate.
#[derive(Debug)]
pub(crate) struct RequestFacts<'a> {
    pub(crate) operation: Operation,
    pub(crate) method: &'a str,
    pub(crate) key: &'a str,
    pub(crate) target: &'a str,
    /// Requested range. `None` if the request does not read an object.
    pub(crate) range: Option<Range<u64>>,
}
