//! Request handler that creates the response to each request. It implements the behaviour of the server, without
//! sockets.
//!
//! For each request it determines the operation, adds a log entry, evaluates the fault rules, verifies the signature,
//! performs the operation and completes the response. It also contains the state that the other modules share.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

use crate::address::{self, Address};
use crate::auth::{Authorization, Keys, SignatureVerifier};
use crate::azure;
use crate::clock::{self, Clock};
use crate::config::Config;
use crate::dialect::Dialect;
use crate::distance::Distance;
use crate::error::OssError;
use crate::faults::{BucketChange, FaultPlan, Faults, RequestFacts};
use crate::get;
use crate::hub;
use crate::list;
use crate::log::{Entry, Log, Operation, ReplyState};
use crate::metadata::Metadata;
use crate::oauth;
use crate::objects::{Objects, object_for_key};
use crate::range::{Selection, select};
use crate::rate::RateLimiter;
use crate::request::Request;
use crate::response::Response;
use crate::send::Reply;
use crate::xml::{self, Element};

/// Valid values of `x-oss-traffic-limit` in bits per second (OSS "single-connection bandwidth throttling").
const TRAFFIC_LIMITS: std::ops::RangeInclusive<u64> = 819_200..=838_860_800;

/// Value of `Service::page_limit` without a limit.
const NO_PAGE_LIMIT: usize = usize::MAX;

/// State of a server.
#[derive(Debug)]
pub(crate) struct Service {
    pub(crate) config: Config,
    pub(crate) objects: Objects,
    pub(crate) keys: Keys,
    pub(crate) faults: Faults,
    pub(crate) clock: Clock,
    pub(crate) limiter: RateLimiter,
    pub(crate) distance: Mutex<Distance>,
    pub(crate) log: Log,
    pub(crate) metadata: Option<Metadata>,
    page_limit: AtomicUsize,
    requests: AtomicU64,
}

/// Origin of a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClientInfo {
    /// Address of the client.
    pub(crate) peer: SocketAddr,
    /// Number of the connection.
    pub(crate) connection: u64,
}

impl Service {
    /// Creates a service without objects.
    pub(crate) fn new(config: Config) -> std::io::Result<Self> {
        let keys = Keys::default();
        for key in &config.access_keys {
            match &key.token {
                Some(token) => keys.add_issued(&key.id, &key.secret, token, None),
                None => keys.add(&key.id, &key.secret),
            }
        }
        Ok(Self {
            objects: Objects::default(),
            keys,
            faults: Faults::default(),
            clock: Clock::default(),
            limiter: RateLimiter::new(config.rate, config.connection_rate).with_min_chunk(config.min_chunk),
            distance: Mutex::new(config.distance),
            log: Log::new(config.log_file.as_deref(), config.keep_log)?,
            metadata: config.metadata.clone().map(|metadata| Metadata::new(metadata, config.dialect)),
            page_limit: AtomicUsize::new(config.page_limit.unwrap_or(NO_PAGE_LIMIT)),
            requests: AtomicU64::new(0),
            config,
        })
    }

    /// Limits the number of entries in a page of a listing.
    pub(crate) fn set_page_limit(&self, limit: Option<usize>) {
        self.page_limit.store(limit.unwrap_or(NO_PAGE_LIMIT), Ordering::Relaxed);
    }

    /// Maximum number of entries in a page of a listing.
    pub(crate) fn page_limit(&self) -> Option<usize> {
        Some(self.page_limit.load(Ordering::Relaxed)).filter(|&limit| limit != NO_PAGE_LIMIT)
    }

    /// Creates the response to a request. `None` closes the connection without a response.
    pub(crate) fn answer(&self, request: &Request, client: ClientInfo) -> Option<Reply> {
        let started = Instant::now();
        let dialect = self.config.dialect;
        let address = match dialect {
            Dialect::Registry => crate::registry::address(self, request),
            _ => address::resolve(request, &self.config),
        };
        let named = address.as_ref().map_or_else(|_| Address::default(), Clone::clone);
        let operation = self.operation(request, &named);
        let subject_key = match operation {
            Operation::List => request.param("prefix").unwrap_or_default(),
            Operation::Metadata | Operation::Sts => &request.path,
            _ => &named.key,
        };
        let id = self.log.begin(entry(request, &named, operation, subject_key, client, started));
        let range =
            if operation == Operation::Get { self.requested_range(request, &named.key) } else { None };
        let target = &format!("{}?{}", request.path, request.raw_query);
        let subject = RequestFacts { operation, target, method: &request.method, key: subject_key, range };
        let mut plan = self.faults.plan(&subject);
        if plan.close {
            self.log.finish(id, ReplyState::Cut);
            return None;
        }
        self.apply_bucket_changes(&mut plan);
        let request_id = self.request_id();
        let now = self.clock.now() + plan.skew;
        let document = plan.document.take();
        let result = match (plan.error.take(), document) {
            (Some(error), _) => Err(error),
            (None, Some((status, text))) => Ok(Response::text(status, "application/xml", text)),
            (None, None) => {
                address.and_then(|address| self.perform(request, &address, operation, now, &mut plan))
            }
        };
        let head_only = request.method == "HEAD";
        let mut response = result.unwrap_or_else(|error| {
            Response::error(&dialect.error(error), head_only, &request_id, request.host())
        });
        response.length += plan.declared_excess;
        self.log.update(id, |entry| {
            entry.status = response.status;
            entry.request_id.clone_from(&request_id);
            entry.code = response.code.clone();
            entry.range = response.body.range();
        });
        plan.close_after |= wants_close(request);
        let elapsed = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let (date, elapsed) = (clock::http_date(now), elapsed.to_string());
        let mut common = vec![
            ("Server", dialect.behaviour().server),
            ("Date", date.as_str()),
            ("Connection", if wants_close(request) { "close" } else { "keep-alive" }),
            (dialect.behaviour().request_id, &request_id),
        ];
        if !dialect.is_s3() {
            common.push(("x-oss-server-time", &elapsed));
        } else if dialect != Dialect::Azure && (named.key.is_empty() || response.status >= 300) {
            common.push(("x-amz-bucket-region", &self.config.region));
        }
        let length = format!("Content-Length: {}\r\n", response.length);
        let mut head = response.head(dialect, &common, &plan.headers);
        if plan.chunked {
            head = head.replace(&length, "Transfer-Encoding: chunked\r\n");
        }
        Some(Reply { id, head, body: response.body, plan })
    }

    fn has_oauth(&self) -> bool {
        matches!(self.config.dialect, Dialect::Google | Dialect::Azure)
    }

    fn operation(&self, request: &Request, address: &Address) -> Operation {
        if self.metadata.is_some() {
            if self.has_oauth() && oauth::is_for_tokens(request) {
                return Operation::Sts;
            }
            if request.path.starts_with("/latest/") {
                return Operation::Metadata;
            }
            let is_sts = request.param("Action").is_some() || self.config.dialect.is_s3();
            if request.method == "POST" && is_sts {
                return Operation::Sts;
            }
        }
        match (request.method.as_str(), address.key.is_empty()) {
            ("GET", true) if !address.bucket.is_empty() && !is_location(request, address) => Operation::List,
            ("GET", false) => Operation::Get,
            ("HEAD", false) if request.param("objectMeta").is_some() => Operation::Meta,
            ("HEAD", false) => Operation::Head,
            _ => Operation::Other,
        }
    }

    /// Range that a GET requests. `None` if the object does not exist or the range is invalid.
    fn requested_range(&self, request: &Request, key: &str) -> Option<Range<u64>> {
        let size = self.objects.resolve(key).ok()?.size();
        let standard =
            self.config.dialect.is_s3() || request.header("x-oss-range-behavior") == Some("standard");
        match select(request.header("range"), standard, size) {
            Selection::Whole => Some(0..size),
            Selection::Part(range) => Some(range),
            Selection::Refused => None,
        }
    }

    /// Changes the bucket as the fault plan requires.
    fn apply_bucket_changes(&self, plan: &mut FaultPlan) {
        for change in plan.changes.drain(..) {
            match change {
                BucketChange::Delete(key) => {
                    self.objects.delete(&key);
                }
                BucketChange::Put(key, size) => {
                    self.objects.put(&key, object_for_key(&key, size), self.clock.now());
                }
            }
        }
    }

    /// Verifies the signature and performs the operation.
    fn perform(
        &self,
        request: &Request,
        address: &Address,
        operation: Operation,
        now: i64,
        plan: &mut FaultPlan,
    ) -> Result<Response, OssError> {
        if let (Operation::Metadata | Operation::Sts, Some(metadata)) = (operation, &self.metadata) {
            let answer = if self.has_oauth() { Metadata::answer_oauth } else { Metadata::answer };
            return Ok(answer(metadata, request, &self.keys, now));
        }
        let dialect = self.config.dialect;
        if dialect.is_hub() {
            return hub::answer(self, request, &address.key, plan.response_fault, now);
        }
        if dialect == Dialect::Azure {
            return azure::answer(self, request, address, operation, plan.response_fault, now);
        }
        let verifier = SignatureVerifier {
            keys: &self.keys,
            dialect,
            region: &self.config.region,
            public: self.config.public,
            now,
        };
        verifier.verify(request, address)?;
        let asks_location = is_location(request, address);
        let is_head_bucket = dialect.is_s3() && request.method == "HEAD" && !address.bucket.is_empty();
        if operation == Operation::Other && !asks_location && !is_head_bucket {
            return Err(OssError::of("MethodNotAllowed"));
        }
        if address.bucket != self.config.bucket {
            return Err(OssError::of("NoSuchBucket").with_detail("BucketName", address.bucket.as_str()));
        }
        if asks_location {
            let region = format!("{}{}", if dialect.is_s3() { "" } else { "oss-" }, self.config.region);
            let document = xml::document(Element::new("LocationConstraint").content(&region));
            return Ok(Response::text(200, "application/xml", document));
        }
        if self.config.requester_pays {
            check_payer(request, dialect)?;
        }
        if operation == Operation::Other {
            return Ok(Response::empty(200));
        }
        if operation == Operation::List {
            let document = list::answer(request, &self.config, &self.objects.read(), self.page_limit())?;
            return Ok(Response::text(200, "application/xml", document));
        }
        if let Some(limit) = traffic_limit(request)? {
            plan.rate = if plan.rate == 0 { limit } else { plan.rate.min(limit) };
        }
        if request.param("symlink").is_some() {
            let missing = || OssError::of("NoSuchKey").with_detail("Key", address.key.as_str());
            let link = self.objects.get(&address.key).ok_or_else(missing)?;
            return get::answer_symlink(&link);
        }
        let object = self.objects.resolve(&address.key)?;
        // A generation is the time of the upload in microseconds.
        if request
            .param("generation")
            .is_some_and(|wanted| wanted != format!("{}000000", object.last_modified))
        {
            return Err(OssError::of("NoSuchKey"));
        }
        get::answer(request, &object, plan.response_fault, dialect)
    }

    /// Returns a new request id: 24 upper-case hexadecimal digits, unique within the server.
    fn request_id(&self) -> String {
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        format!("{:08X}{number:016X}", u32::try_from(self.clock.now()).unwrap_or(0))
    }
}

/// Whether the request is GetBucketLocation.
fn is_location(request: &Request, address: &Address) -> bool {
    request.method == "GET" && address.key.is_empty() && request.param("location").is_some()
}

fn entry(
    request: &Request,
    address: &Address,
    operation: Operation,
    key: &str,
    client: ClientInfo,
    started: Instant,
) -> Entry {
    Entry {
        id: 0,
        connection: client.connection,
        peer: client.peer,
        operation,
        method: request.method.clone(),
        bucket: address.bucket.clone(),
        key: key.to_owned(),
        query: request.raw_query.clone(),
        range: None,
        range_header: request.header("range").map(str::to_owned),
        if_match: request.header("if-match").map(str::to_owned),
        authorization: Authorization::of(request),
        status: 0,
        request_id: String::new(),
        code: None,
        sent: 0,
        started,
        ended: None,
        state: ReplyState::Running,
    }
}

/// Rejects a request that does not declare that the requester pays. The declaration is in a header, or in the query if
/// the signature is there, too. The EC numbers are from the OSS pages "0003-00000701" to "0003-00000703".
fn check_payer(request: &Request, dialect: Dialect) -> Result<(), OssError> {
    if dialect == Dialect::Google {
        return request
            .non_empty_param("userProject")
            .map(drop)
            .ok_or(OssError::with_status(400, "UserProjectMissing"));
    }
    let name = dialect.header("x-oss-request-payer").unwrap_or_default();
    let (value, ec) = match Authorization::of(request) {
        Authorization::Anonymous => (None, "0003-00000701"),
        Authorization::V4Query | Authorization::V1Query => (request.param(name), "0003-00000702"),
        Authorization::V4Header | Authorization::V1Header | Authorization::Aws => {
            (request.header(name), "0003-00000703")
        }
    };
    if value == Some("requester") {
        return Ok(());
    }
    let refusal = OssError::of("AccessDenied").with_message("Access denied for requester pay bucket");
    Err(OssError { ec, ..refusal })
}

/// Reads `x-oss-traffic-limit` from a header or the query, in bits per second. Returns bytes per second.
fn traffic_limit(request: &Request) -> Result<Option<u64>, OssError> {
    let name = "x-oss-traffic-limit";
    let Some(text) = request.header(name).or_else(|| request.param(name)) else { return Ok(None) };
    let bits = text.parse().ok().filter(|bits| TRAFFIC_LIMITS.contains(bits));
    let bits: u64 = bits.ok_or_else(|| OssError::of("InvalidArgument").with_detail("ArgumentName", name))?;
    Ok(Some(bits / 8))
}

fn wants_close(request: &Request) -> bool {
    request.header("connection").is_some_and(|value| value.eq_ignore_ascii_case("close"))
}
