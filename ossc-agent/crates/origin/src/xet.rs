//! Finds out where Xet, Hugging Face's storage system, keeps a file in compressed form.
//!
//! A file on the hub can be downloaded in two ways. *Plain HTTP* uses the file's ordinary download address. Xet
//! delivers the same bytes compressed, so less has to be transferred.
//!
//! Xet splits files into *chunks*, and packs the chunks into storage objects called *xorbs*. A *term* is a run of
//! consecutive chunks in one xorb, of up to 64 MiB. A file is a sequence of terms:
//!
//! ```text
//! file = xorb A, chunks 0..900  |  xorb B, chunks 20..500  |  xorb A, chunks 950..1000
//! ```
//!
//! To read a range of a file, ossc first sends a *query* to Xet. The [reconstruction](self::reconstruction) in the
//! response lists the terms of that range. This module sends the queries and caches the responses.
//!
//! A reconstruction does not say where the chunks inside a term begin, so a term can only be read from its start. ossc
//! therefore uses Xet only for requests that read a whole term, and plain HTTP for the others. After a request to Xet
//! fails, all requests use plain HTTP for a while.
//!
//! If the hub refuses to serve a file over plain HTTP, Xet is *required* for that file. Each request must then receive
//! and discard the bytes between the start of the term and the start of its range. The hub refuses a file for its size,
//! so Xet is never required for a file that is no larger than one that plain HTTP has served.
//!
//! Protocol: huggingface.co/docs/xet/download-protocol.

pub(crate) mod decoder;
pub(crate) mod reconstruction;
mod xorb;

use std::collections::{HashSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use serde::Deserialize;

use crate::error::{Error, Result};
use crate::pause::Pause;
use crate::route::{MAX_REDIRECTS, Route};
use crate::session::{AuthRecovery, ControlRequest};
use crate::sources::hub::repository::Repository;
use ossc_base::{ByteRange, Object, error_chain, lock};
use ossc_http::exchange::Response;
use ossc_http::secret::Secret;
use ossc_http::uri;

/// Maximum length of the file range that one query covers, as the protocol recommends.
///
/// A file is divided into *sections* of this size, and a query never crosses the end of a section. For comparison,
/// Hugging Face's client hf_xet queries 256 MB to 8 GB.
const QUERY_BYTES: u64 = 10 << 30;
/// Maximum size in bytes of one reconstruction, and also of all cached reconstructions together. In a reconstruction, a
/// xorb takes about 1 KiB, and a term takes 130 bytes.
const MAX_RECONSTRUCTION_BYTES: usize = 8 << 20;
/// How many seconds before its expiry a token is renewed (huggingface.co/docs/xet/auth).
const TOKEN_MARGIN: u64 = 30;
/// Minimum size of a term for which a separate request is worthwhile.
const MIN_TERM_BYTES: u64 = 4 << 20;
/// A term is worth a separate request only if compression saves at least 1/20 (5 %) of its size.
const MIN_SAVING_DIVISOR: u64 = 20;
/// How long all requests use plain HTTP after Xet has failed.
const PAUSE: Duration = Duration::from_secs(300);

/// A term, together with the address from which it can be downloaded.
pub(crate) type Term = reconstruction::Term<Arc<Route>>;

/// The Xet storage of one repository, which all connections share.
#[derive(Debug)]
pub struct Xet {
    repository: Arc<Repository>,
    /// Path at which the hub issues tokens.
    token_target: String,
    /// Path at which the hub serves the files.
    files_target: String,
    /// The access token for Xet. A query holds this lock until it ends, so that only one query runs at a time.
    token: tokio::sync::Mutex<Option<Token>>,
    state: Mutex<State>,
    /// Whether a failure was already logged.
    has_logged_failure: AtomicBool,
    /// Whether the warning that a required file cannot be reached was already logged.
    has_warned_unreachable: AtomicBool,
    /// Holds back the requests for files that must be read from Xet. Other files use plain HTTP instead of waiting.
    pub(crate) rate_limit: Pause,
}

#[derive(Debug, Default)]
struct State {
    /// The cached reconstructions, with the oldest first.
    reconstructions: VecDeque<Reconstruction>,
    /// When the current background query started, if a query is running.
    querying_since: Option<Instant>,
    /// When Xet last failed. Requests avoid Xet for the time `PAUSE` after that.
    failed_at: Option<Instant>,
    /// Keys of the files that must be read from Xet, because the hub refuses to serve them over plain HTTP.
    required: HashSet<String>,
    /// The size of the largest file of which plain HTTP has served a range.
    largest_served: u64,
}

/// The terms of one range of a file, as one query has returned them.
#[derive(Debug)]
struct Reconstruction {
    /// The key of the file.
    key: String,
    range: ByteRange,
    terms: Vec<Term>,
    /// Size of Xet's response, which counts towards the limit of the cache.
    response_bytes: usize,
}

#[derive(Debug)]
struct Token {
    /// URL of Xet's content-addressable storage (CAS) service, which answers the queries.
    service: String,
    authorization: Secret,
    /// When the token expires, in seconds since 1970.
    expires: u64,
}

impl State {
    /// Returns the cached terms of a file, starting with the term that contains `offset`. Returns `None` if the terms
    /// are unknown or their addresses have expired.
    fn terms(&self, object: &Object, offset: u64) -> Option<&[Term]> {
        let section = offset / QUERY_BYTES;
        let newest_of_section = self.reconstructions.iter().rev().find(|reconstruction| {
            reconstruction.key == object.key && reconstruction.range.start() / QUERY_BYTES == section
        })?;
        let terms = &newest_of_section.terms;
        // Skip the terms that end at or before `offset`.
        let terms = &terms[terms.partition_point(|term| term.in_file.end() <= offset)..];
        if terms.first()?.address.has_expired() { None } else { Some(terms) }
    }

    /// Whether requests currently avoid Xet, because it has failed recently.
    fn is_paused(&self) -> bool {
        self.failed_at.is_some_and(|at| at.elapsed() < PAUSE)
    }
}

/// Whether a term is large enough, and compressed well enough, to request it from Xet rather than with plain HTTP.
fn is_worth_a_request(term: &Term) -> bool {
    let size = term.in_file.len();
    // `in_file` is the term's unpacked range in the file, and `in_xorb` is its compressed range in the xorb.
    size >= MIN_TERM_BYTES && term.in_xorb.len() <= size - size / MIN_SAVING_DIVISOR
}

impl Xet {
    pub(crate) fn new(repository: Arc<Repository>, token_target: String, files_target: String) -> Arc<Self> {
        Arc::new(Self {
            repository,
            token_target,
            files_target,
            token: Default::default(),
            state: Mutex::default(),
            has_logged_failure: AtomicBool::new(false),
            has_warned_unreachable: AtomicBool::new(false),
            rate_limit: Pause::default(),
        })
    }

    /// Starts a background query for the terms of a file, beginning at `offset`.
    ///
    /// Returns `None` if there is nothing to wait for: the terms are known already, Xet has failed recently, or the
    /// rest of the file is shorter than `MIN_TERM_BYTES`.
    ///
    /// Otherwise returns the time at which the running query started. Only one background query runs at a time, so that
    /// query may be for another file.
    pub fn prepare(self: &Arc<Self>, object: &Object, offset: u64) -> Option<Instant> {
        let mut state = lock(&self.state);
        if state.is_paused() || object.size < offset + MIN_TERM_BYTES || state.terms(object, offset).is_some()
        {
            return None;
        }

        if state.querying_since.is_none() {
            let this = Arc::clone(self);
            let object = object.clone();
            tokio::spawn(async move {
                if let Err(error) = this.look_up(&object, offset).await {
                    this.on_failure(&object.key, &error);
                }
                lock(&this.state).querying_since = None;
            });
            state.querying_since = Some(Instant::now());
        }
        state.querying_since
    }

    /// Asks the hub whether the file is stored in Xet. If it is, queries Xet for the file's terms.
    async fn look_up(self: &Arc<Self>, object: &Object, offset: u64) -> Result<()> {
        // `route` asks the hub for the file's download address. As a side effect, it stores the hash by which Xet knows
        // the file. A file without that hash is not in Xet.
        self.repository.route(object, &format!("{}/{}", self.files_target, uri::path(&object.key))).await?;
        if self.repository.session.routes.for_file(&object.key).xet_hash.get().is_some() {
            self.term_at(object, offset).await?;
        }
        Ok(())
    }

    /// Returns the file range of the cached term that contains `offset`, if that term is worth a separate request.
    #[must_use]
    pub fn compressed_term_at(&self, object: &Object, offset: u64) -> Option<ByteRange> {
        let state = lock(&self.state);
        let terms = state.terms(object, offset)?;
        if state.is_paused() {
            return None;
        }

        let term = terms.first()?;
        (term.in_file.start() <= offset && is_worth_a_request(term)).then_some(term.in_file)
    }

    /// Finds the first term that begins in `range` and is worth a separate request. Returns the term, and the file
    /// range to read from it. That file range never starts before `range`.
    ///
    /// A term that begins less than one chunk before `range` is accepted too. Xet rounds the start of a query down to a
    /// chunk boundary, so the query's first term usually begins slightly early.
    pub(crate) fn compressed_term(&self, object: &Object, range: ByteRange) -> Option<(Term, ByteRange)> {
        let state = lock(&self.state);
        let terms = state.terms(object, range.start())?;
        if state.is_paused() {
            return None;
        }

        let mut before_end = terms.iter().take_while(|term| term.in_file.start() < range.end());
        let term = before_end.find(|term| {
            let begins_late_enough = term.in_file.start() + xorb::MAX_CHUNK_BYTES as u64 > range.start();
            begins_late_enough && is_worth_a_request(term)
        })?;
        Some((term.clone(), ByteRange::new(term.in_file.start().max(range.start()), term.in_file.end())))
    }

    /// Whether the file must be read from Xet, because the hub refuses to serve it over plain HTTP.
    #[must_use]
    pub fn is_required(&self, object: &Object) -> bool {
        let state = lock(&self.state);
        object.size > state.largest_served && state.required.contains(&object.key)
    }

    /// Records that the hub has refused the file over plain HTTP. Returns whether the file must now be read from Xet.
    pub(crate) fn on_plain_refused(&self, object: &Object) -> bool {
        let mut state = lock(&self.state);
        let may_be_too_large = object.size > state.largest_served;
        if may_be_too_large {
            state.required.insert(object.key.clone());
        }
        may_be_too_large
    }

    /// Records that the hub has served a range of the file over plain HTTP.
    pub(crate) fn on_plain_served(&self, object: &Object) {
        let mut state = lock(&self.state);
        state.largest_served = state.largest_served.max(object.size);
    }

    /// The end of the known term that contains `offset`.
    #[must_use]
    pub fn term_end(&self, object: &Object, offset: u64) -> Option<u64> {
        Some(lock(&self.state).terms(object, offset)?.first()?.in_file.end())
    }

    /// Handles a failure of Xet: falls back to plain HTTP for a while, and discards the cached terms of the file.
    ///
    /// The exception is a rate limit on a file that requires Xet. That file keeps its terms, and its requests wait for
    /// the end of the limit.
    pub(crate) fn on_failure(&self, key: &str, error: &Error) {
        let mut state = lock(&self.state);
        state.failed_at = Some(Instant::now());

        if state.required.contains(key) {
            if let Some(wait) = error.service().and_then(|service| service.retry_after) {
                self.rate_limit.begin(wait);
                return;
            }
            if matches!(error, Error::Transport { .. }) {
                self.warn_unreachable(key, error);
            }
        }

        state.reconstructions.retain(|reconstruction| reconstruction.key != key);
        // Let the next request try plain HTTP again. If the hub still refuses, the file is marked as required again.
        state.required.remove(key);
        self.report(error);
    }

    /// Warns once that a server cannot be reached, without which the file `key` does not load.
    fn warn_unreachable(&self, key: &str, error: &Error) {
        let has_warned = self.has_warned_unreachable.swap(true, Ordering::Relaxed);
        if !has_warned {
            tracing::warn!(
                event = "xet_unreachable",
                object = key,
                cause = error_chain(error),
                "cannot reach Xet, and the hub serves this file in no other way; \
                 hint: allow this host in the firewall or proxy"
            );
        }
    }

    /// Logs a failure, unless an earlier failure was already logged.
    pub(crate) fn report(&self, error: &Error) {
        let was_reported = self.has_logged_failure.swap(true, Ordering::Relaxed);
        if !was_reported {
            tracing::info!(
                event = "xet_failed",
                cause = error_chain(error),
                "a request to Xet failed; falling back to plain HTTP where the hub allows it"
            );
        }
    }

    /// Finds the term that contains `offset`, and queries Xet if necessary.
    ///
    /// The query runs in its own task, so it continues even if the caller's future is dropped. A retry then finds the
    /// result in the cache. That task also handles a failure, because no caller may be left to see it.
    pub(crate) async fn term_at(self: &Arc<Self>, object: &Object, offset: u64) -> Result<Term> {
        let known_term = move |this: &Self, object: &Object| {
            lock(&this.state)
                .terms(object, offset)?
                .first()
                .filter(|term| term.in_file.start() <= offset)
                .cloned()
        };
        if let Some(term) = known_term(self, object) {
            return Ok(term);
        }

        let this = Arc::clone(self);
        let task_object = object.clone();
        let query_task = tokio::spawn(async move {
            let mut token = this.token.lock().await;
            // Another query may have cached the term while this task was waiting for the lock.
            if known_term(&this, &task_object).is_none() {
                this.rate_limit.wait().await;
                let queried = this.query(&mut token, &task_object, offset).await;
                queried.inspect_err(|error| this.on_failure(&task_object.key, error))?;
            }
            Ok::<_, Error>(known_term(&this, &task_object))
        });
        // If the task panicked or was cancelled, treat the term as not found.
        let term = query_task.await.unwrap_or(Ok(None))?;
        term.ok_or_else(|| self.invalid(object, "the query was interrupted"))
    }

    /// Queries the terms at `offset`, and caches them.
    ///
    /// This function takes the token out of `kept_token`, and puts it back only on success. After a failure, the next
    /// query therefore fetches a new token.
    async fn query(&self, kept_token: &mut Option<Token>, object: &Object, offset: u64) -> Result<()> {
        let session = &self.repository.session;
        let now = session.clock.now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let had_no_token = kept_token.is_none();
        let token = match kept_token.take().filter(|token| token.expires > now + TOKEN_MARGIN) {
            Some(token) => token,
            None => self.new_token(object).await?,
        };

        // Start the query at `offset`, so that the first term begins there. For a file that must be read from Xet,
        // query the whole section that contains `offset` instead (see `QUERY_BYTES`).
        let section_start = offset - offset % QUERY_BYTES;
        let start = if self.is_required(object) { section_start } else { offset };
        let range = ByteRange::new(start, object.size.min(section_start + QUERY_BYTES));

        let hub = session.endpoint.authority();
        // Never send the hub's token to an address of Xet, even if the address is on the hub's own server.
        let parse_url = |url: &str| session.follow(url, hub).map(|route| Arc::new(route.without_token()));
        let hash = session.routes.for_file(&object.key).xet_hash.get().cloned().unwrap_or_default();
        let route = parse_url(&format!("{}/v2/reconstructions/{hash}", token.service.trim_end_matches('/')));
        let route = route.map_err(|reason| self.invalid(object, &reason))?;

        let range_header = format!("bytes={start}-{}", range.end() - 1);
        let headers = [("authorization", token.authorization.expose()), ("range", &range_header)];
        let body = self.ask(object, &route, &headers).await?.body;
        if body.len() > MAX_RECONSTRUCTION_BYTES {
            return Err(self.invalid(object, "the reconstruction is too long"));
        }
        let terms = reconstruction::parse(&body, range, object.size, parse_url);
        let terms = terms.map_err(|reason| self.invalid(object, &reason))?;

        if had_no_token && let Some(term) = terms.first() {
            // Test the connection to the server that stores the xorbs, because a firewall may block that server and no
            // other. Without this test, each download connection would find that out only through its own timeout. The
            // test runs at the first query, and again after a failed query.
            let dialed =
                session.dialer.connect(&term.address.server, Some(hub), session.dialer.next_source()).await;
            dialed
                .map_err(|error| Error::transport(&term.address.server.host_header(), "connecting", error))?;
        }

        *kept_token = Some(token);
        tracing::debug!(event = "xet_queried", object = object.key, %range, terms = terms.len(), "Xet listed terms");

        let cached = &mut lock(&self.state).reconstructions;
        cached.push_back(Reconstruction {
            key: object.key.clone(),
            range,
            terms,
            response_bytes: body.len(),
        });
        // Evict the oldest reconstructions until the cache is within its limit.
        while cached.iter().map(|reconstruction| reconstruction.response_bytes).sum::<usize>()
            > MAX_RECONSTRUCTION_BYTES
        {
            cached.pop_front();
        }
        Ok(())
    }

    async fn new_token(&self, object: &Object) -> Result<Token> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Issued {
            cas_url: String,
            access_token: String,
            exp: u64,
        }

        let response = self.ask_for_token(object).await?;
        let Issued { cas_url, access_token, exp } = serde_json::from_slice(&response.body)
            .map_err(|_| self.invalid(object, "the hub sent no token"))?;
        Ok(Token {
            service: cas_url,
            authorization: Secret::new(&format!("Bearer {access_token}")),
            expires: exp,
        })
    }

    /// Requests a token from the hub, and follows the redirects of a mirror.
    async fn ask_for_token(&self, object: &Object) -> Result<Response> {
        let mut route = self.repository.at_hub(&self.token_target);
        for _ in 0..=MAX_REDIRECTS {
            let response = self.ask(object, &route, &[]).await?;
            if response.status < 300 {
                return Ok(response);
            }

            let location = response.header("location").unwrap_or_default();
            let next = self.repository.session.follow(location, &route.server);
            route = next.map_err(|reason| self.invalid(object, &reason))?;
        }
        Err(self.invalid(object, "too many redirects"))
    }

    /// Sends a GET once, bypassing the session's retry loop. That loop would log a warning for each failure. It would
    /// also react to a rate limit by pausing the plain HTTP requests too.
    async fn ask(
        &self,
        object: &Object,
        route: &Route,
        headers: &[(&'static str, &str)],
    ) -> Result<Response> {
        let request = ControlRequest { key: &object.key, route: Some(route), headers, ..Default::default() };
        // The number of the attempt, for the audit log.
        let attempt = 1;
        match self.repository.session.attempt(&request, attempt, &mut AuthRecovery::default()).await {
            Err(Error::Transport { step, source, .. }) => {
                Err(Error::transport(&route.server.host_header(), step, source))
            }
            // Report a refusal (any status except 429 and 5xx) as an invalid response. The original error carries
            // advice that is meant for the hub, and does not apply to Xet.
            Err(Error::Service(refusal)) if !matches!(refusal.status, 429 | 500..) => {
                Err(self.invalid(object, &format!("status {} from {}", refusal.status, route.server.host)))
            }
            result => result,
        }
    }

    pub(crate) fn invalid(&self, object: &Object, reason: &str) -> Error {
        Error::protocol(&self.repository.session.object_url(&object.key), format!("Xet: {reason}"))
    }
}
