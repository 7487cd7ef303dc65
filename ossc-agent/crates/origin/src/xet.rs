//! Finds the compressed chunks of a hub's files in Xet, Hugging Face's storage.
//!
//! A file is a sequence of terms of up to 64 MiB. Xet reports where each term begins, but not where its chunks do, so a
//! term can only be read from its start. `fetch` therefore decides which requests take a whole term, and all others use
//! plain HTTP. After Xet fails, all requests fall back to plain HTTP for a while. A file that the hub refuses over HTTP
//! comes only from Xet, at the price of dropping the bytes before each range. Protocol:
//! huggingface.co/docs/xet/download-protocol.

pub(crate) mod decoder;
pub(crate) mod reconstruction;
mod xorb;

use std::collections::{HashSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use serde::Deserialize;

use crate::error::{Error, Result};
use crate::route::Route;
use crate::session::{AuthRecovery, ControlRequest};
use crate::sources::hub::repository::Repository;
use ossc_base::{ByteRange, Object, error_chain, lock};
use ossc_http::exchange::Response;
use ossc_http::secret::Secret;
use ossc_http::uri;

/// Maximum number of bytes of a file in one query, as the protocol recommends. hf_xet asks for 256 MB to 8 GB.
const QUERY_BYTES: u64 = 10 << 30;
/// Largest reconstruction, and the size of all that are kept. A xorb takes about 1 KiB, and a term 130 bytes.
const MAX_RECONSTRUCTION_BYTES: usize = 8 << 20;
/// Seconds before its expiry at which a token is renewed (huggingface.co/docs/xet/auth).
const TOKEN_MARGIN: u64 = 30;
/// A term is only worth a request of its own if it is at least this large.
const MIN_TERM_BYTES: u64 = 4 << 20;
/// A term is only worth a request of its own if compression saves at least one byte in this many.
const MIN_SAVING_DIVISOR: u64 = 20;
/// How long plain HTTP is used after a failure.
const PAUSE: Duration = Duration::from_secs(300);

pub(crate) type Term = reconstruction::Term<Arc<Route>>;

/// The Xet storage of one repository, which all connections share.
#[derive(Debug)]
pub struct Xet {
    repository: Arc<Repository>,
    /// Path at which the hub issues tokens.
    token_target: String,
    /// Path at which the hub serves the files.
    files_target: String,
    /// Locked during a query, so that there is one at a time.
    token: tokio::sync::Mutex<Option<Token>>,
    state: Mutex<State>,
    has_reported: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    /// The oldest first.
    reconstructions: VecDeque<Reconstruction>,
    /// Start of the query that runs in the background.
    querying_since: Option<Instant>,
    failed_at: Option<Instant>,
    /// Keys of the files that the hub refuses over HTTP.
    required: HashSet<String>,
}

#[derive(Debug)]
struct Reconstruction {
    key: String,
    range: ByteRange,
    terms: Vec<Term>,
    response_bytes: usize,
}

#[derive(Debug)]
struct Token {
    /// URL of the content-addressable storage, which answers queries.
    service: String,
    authorization: Secret,
    /// Seconds since 1970.
    expires: u64,
}

impl State {
    /// The known terms of a file from the one at `offset` on, unless their addresses have expired.
    fn terms(&self, object: &Object, offset: u64) -> Option<&[Term]> {
        let mut newest_first = self.reconstructions.iter().rev().filter(|it| it.key == object.key);
        let terms = &newest_first.find(|it| it.range.start() / QUERY_BYTES == offset / QUERY_BYTES)?.terms;
        let terms = &terms[terms.partition_point(|term| term.in_file.end() <= offset)..];
        if terms.first()?.address.has_expired() { None } else { Some(terms) }
    }

    fn is_paused(&self) -> bool {
        self.failed_at.is_some_and(|at| at.elapsed() < PAUSE)
    }
}

fn is_worth_a_request(term: &Term) -> bool {
    let size = term.in_file.len();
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
            has_reported: AtomicBool::new(false),
        })
    }

    /// Asks in the background for the terms of a file from `offset` on, unless they are known or Xet has failed.
    /// Returns the start of the running query, if the terms have to be waited for.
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

    /// Asks the hub whether a file is in Xet, and then Xet for its terms.
    async fn look_up(self: &Arc<Self>, object: &Object, offset: u64) -> Result<()> {
        self.repository.route(object, &format!("{}/{}", self.files_target, uri::path(&object.key))).await?;
        if self.repository.session.routes.for_file(&object.key).xet_hash.get().is_some() {
            self.term_at(object, offset).await?;
        }
        Ok(())
    }

    /// The bytes of the known term that contains `offset`, if it is worth a request.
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

    /// The first such term that begins in `range`, and its bytes from the start of `range` on. A query's first term
    /// begins up to a chunk earlier.
    pub(crate) fn compressed_term(&self, object: &Object, range: ByteRange) -> Option<(Term, ByteRange)> {
        let state = lock(&self.state);
        let terms = state.terms(object, range.start())?;
        if state.is_paused() {
            return None;
        }

        let term = terms.iter().take_while(|term| term.in_file.start() < range.end()).find(|term| {
            term.in_file.start() + xorb::MAX_CHUNK_BYTES as u64 > range.start() && is_worth_a_request(term)
        })?;
        Some((term.clone(), ByteRange::new(term.in_file.start().max(range.start()), term.in_file.end())))
    }

    /// Whether the hub refuses the file over HTTP.
    #[must_use]
    pub fn is_required(&self, object: &Object) -> bool {
        lock(&self.state).required.contains(&object.key)
    }

    pub(crate) fn require(&self, object: &Object) {
        lock(&self.state).required.insert(object.key.clone());
    }

    /// The end of the known term that contains `offset`.
    #[must_use]
    pub fn term_end(&self, object: &Object, offset: u64) -> Option<u64> {
        Some(lock(&self.state).terms(object, offset)?.first()?.in_file.end())
    }

    /// Falls back to plain HTTP, and forgets the addresses of the file.
    pub(crate) fn on_failure(&self, key: &str, error: &Error) {
        let mut state = lock(&self.state);
        state.reconstructions.retain(|it| it.key != key);
        state.required.remove(key);
        state.failed_at = Some(Instant::now());
        self.report(error);
    }

    /// Logs the first failure.
    pub(crate) fn report(&self, error: &Error) {
        if !self.has_reported.swap(true, Ordering::Relaxed) {
            tracing::info!(
                event = "xet_failed",
                cause = error_chain(error),
                "a request to Xet failed; falling back to plain HTTP where the hub allows it"
            );
        }
    }

    /// Finds the term that contains `offset`. Its query continues if the caller gives up, so that a retry receives the
    /// result.
    pub(crate) async fn term_at(self: &Arc<Self>, object: &Object, offset: u64) -> Result<Term> {
        let known = move |this: &Self, object: &Object| {
            lock(&this.state)
                .terms(object, offset)?
                .first()
                .filter(|it| it.in_file.start() <= offset)
                .cloned()
        };
        if let Some(term) = known(self, object) {
            return Ok(term);
        }

        let this = Arc::clone(self);
        let owned = object.clone();
        let found = tokio::spawn(async move {
            let mut token = this.token.lock().await;
            if known(&this, &owned).is_none() {
                this.query(&mut token, &owned, offset).await?;
            }
            Ok::<_, Error>(known(&this, &owned))
        });
        found.await.unwrap_or(Ok(None))?.ok_or_else(|| self.invalid(object, "the query was interrupted"))
    }

    /// Queries the terms at `offset`, and caches them. After a failure, the next query fetches a new token.
    async fn query(&self, kept_token: &mut Option<Token>, object: &Object, offset: u64) -> Result<()> {
        let session = &self.repository.session;
        let now = session.clock.now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let is_first = kept_token.is_none();
        let token = match kept_token.take().filter(|token| token.expires > now + TOKEN_MARGIN) {
            Some(token) => token,
            None => self.new_token(object).await?,
        };

        // A query that begins at `offset` lets a term begin there.
        let first = offset - offset % QUERY_BYTES;
        let start = if self.is_required(object) { first } else { offset };
        let range = ByteRange::new(start, object.size.min(first + QUERY_BYTES));

        let hub = session.endpoint.authority();
        // No address of Xet receives the hub's token, even on the hub's own server.
        let parse_url = |url: &str| session.follow(url, hub).map(|route| Arc::new(route.without_token()));
        let hash = session.routes.for_file(&object.key).xet_hash.get().cloned().unwrap_or_default();
        let route = parse_url(&format!("{}/v2/reconstructions/{hash}", token.service.trim_end_matches('/')));
        let route = route.map_err(|reason| self.invalid(object, &reason))?;

        let bytes = format!("bytes={start}-{}", range.end() - 1);
        let headers = [("authorization", token.authorization.expose()), ("range", &bytes)];
        let body = self.ask(object, &route, &headers).await?.body;
        if body.len() > MAX_RECONSTRUCTION_BYTES {
            return Err(self.invalid(object, "the reconstruction is too long"));
        }
        let terms = reconstruction::parse(&body, range, object.size, parse_url);
        let terms = terms.map_err(|reason| self.invalid(object, &reason))?;

        if is_first && let Some(term) = terms.first() {
            // A firewall may block only the host of the xorbs, and all connections would then wait for it.
            let dialed =
                session.dialer.connect(&term.address.server, Some(hub), session.dialer.next_source()).await;
            dialed.map_err(|error| Error::transport(&term.address.server.host, "connecting", error))?;
        }

        *kept_token = Some(token);
        tracing::debug!(event = "xet_queried", object = object.key, %range, terms = terms.len(), "Xet listed terms");

        let kept = &mut lock(&self.state).reconstructions;
        kept.push_back(Reconstruction { key: object.key.clone(), range, terms, response_bytes: body.len() });
        while kept.iter().map(|it| it.response_bytes).sum::<usize>() > MAX_RECONSTRUCTION_BYTES {
            kept.pop_front();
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

        let response = self.ask(object, &self.repository.at_hub(&self.token_target), &[]).await?;
        let Issued { cas_url, access_token, exp } = serde_json::from_slice(&response.body)
            .map_err(|_| self.invalid(object, "the hub sent no token"))?;
        Ok(Token {
            service: cas_url,
            authorization: Secret::new(&format!("Bearer {access_token}")),
            expires: exp,
        })
    }

    /// Sends a GET once. Retries would log warnings, and a rate limit would pause plain requests too.
    async fn ask(
        &self,
        object: &Object,
        route: &Route,
        headers: &[(&'static str, &str)],
    ) -> Result<Response> {
        let request = ControlRequest { key: &object.key, route: Some(route), headers, ..Default::default() };
        match self.repository.session.attempt(&request, 1, &mut AuthRecovery::default()).await {
            Err(Error::Transport { step, source, .. }) => {
                Err(Error::transport(&route.server.host, step, source))
            }
            // The advice for a hub's refusals does not apply.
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
