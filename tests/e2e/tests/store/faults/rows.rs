//! The rows of the table: each fault, when it occurs, and the expected outcome.

use std::fmt;
use std::sync::Arc;

use e2e::agent::exit;
use oss_server::{Fault, Operation, Rule};

use super::case::{FAULTY_FILE, FAULTY_FILE_SIZE, FaultCase};

/// The place in the file where a fault occurs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FaultPosition {
    /// Before the first byte of the file.
    First,
    /// In the middle of a block that is neither the first nor the last one.
    Middle,
    /// Before the last byte.
    Last,
}

impl FaultPosition {
    const ALL: [Self; 3] = [Self::First, Self::Middle, Self::Last];

    /// Offset of the byte before which the fault occurs.
    pub(super) fn offset(self) -> u64 {
        match self {
            Self::First => 0,
            Self::Middle => (3 << 20) + 4097,
            Self::Last => FAULTY_FILE_SIZE - 1,
        }
    }
}

/// Expected outcome of a row.
#[derive(Debug, Clone)]
pub(super) enum ExpectedOutcome {
    /// The load completes, and no reader sees an errno. The log has this event of the file, if one is given.
    Completes(Option<&'static str>),
    /// The log has an error of the file, whose cause contains these parts. Readers of the place get EIO. After the
    /// fault, the load completes.
    Recovers(&'static [&'static str]),
    /// The log has an error of the file, whose cause contains these parts. All readers of the file get EIO until the
    /// agent exits.
    FailsPermanently(&'static [&'static str]),
    /// The agent exits with this status and a message that contains these parts.
    Exits(i32, &'static [&'static str]),
}

impl fmt::Display for ExpectedOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Completes(None) => "completes",
            Self::Completes(Some(_)) => "is logged, completes",
            Self::Recovers(_) => "error, EIO; completes afterwards",
            Self::FailsPermanently(_) => "error, permanent EIO",
            Self::Exits(..) => "exits with a message",
        })
    }
}

/// Action of a row that is not a rule of the server.
pub(super) type Hook = fn(&FaultCase) -> anyhow::Result<()>;

/// One row of the table.
#[derive(Clone)]
pub(super) struct Row {
    pub(super) fault: String,
    pub(super) when: FaultPosition,
    pub(super) tls: bool,
    /// Request timeout of the agent in seconds. It is short only if the fault is a stall, because a busy machine can
    /// cause stalls too.
    pub(super) request_timeout: u32,
    /// Fault rules of the server.
    pub(super) rules: Arc<[Rule]>,
    /// Runs before the agent starts.
    pub(super) prepare: Hook,
    /// Runs while the server holds the first request for the place.
    pub(super) during_request: Option<Hook>,
    /// Ends the fault for [`ExpectedOutcome::Recovers`], after the rules were removed.
    pub(super) end_fault: Hook,
    /// Whether a reader may read the first file before it is complete.
    pub(super) reads_early: bool,
    pub(super) expect: ExpectedOutcome,
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let when = match self.when {
            FaultPosition::First => "first byte",
            FaultPosition::Middle => "mid-block",
            FaultPosition::Last => "at the end",
        };
        f.pad(&format!("{:<44} {when:<16}", self.fault))
    }
}

fn no_op(_: &FaultCase) -> anyhow::Result<()> {
    Ok(())
}

impl Row {
    fn new(fault: &str, when: FaultPosition, expect: ExpectedOutcome) -> Self {
        Self {
            fault: fault.to_owned(),
            when,
            tls: false,
            request_timeout: 20,
            rules: Arc::new([]),
            prepare: no_op,
            during_request: None,
            end_fault: no_op,
            reads_early: true,
            expect,
        }
    }

    /// Adds a fault to requests for the place in the first file.
    fn with_fault(mut self, fault: Fault, times: u64) -> Self {
        if matches!(fault, Fault::Stall { .. } | Fault::Drip { .. }) {
            self = self.with_short_timeout();
        }
        let rule = Rule::new(fault).operation(Operation::Get).key("*/a.bin").at(self.when.offset());
        self.rules = self.rules.iter().cloned().chain([rule.times(times)]).collect();
        self
    }

    fn with_short_timeout(mut self) -> Self {
        self.request_timeout = 1;
        self
    }

    fn with_rule(mut self, rule: Rule) -> Self {
        self.rules = self.rules.iter().cloned().chain([rule]).collect();
        self
    }

    fn with_hooks(mut self, prepare: Hook, during_request: Hook, end_fault: Hook) -> Self {
        (self.prepare, self.during_request, self.end_fault) = (prepare, Some(during_request), end_fault);
        self
    }
}

/// Number of requests that a transient fault affects.
const TRANSIENT_HITS: u64 = 2;
const PERSISTENT_HITS: u64 = u64::MAX;

fn error(status: u16, code: &str) -> Fault {
    Fault::Error { status, code: code.to_owned() }
}

fn header(name: &str, value: &str) -> Fault {
    Fault::Header { name: name.to_owned(), value: value.to_owned() }
}

/// All rows.
pub(super) fn rows() -> Vec<Row> {
    let mut rows = Vec::new();
    for when in FaultPosition::ALL {
        rows.extend(transient_faults(when));
        rows.extend(persistent_faults(when));
        rows.extend(environment_faults(when));
    }
    rows.extend(listing_faults());
    rows
}

/// Transient faults. Readers do not notice them.
fn transient_faults(when: FaultPosition) -> Vec<Row> {
    let after = when.offset();
    let faults: Vec<(&str, Fault)> = vec![
        ("500 InternalError", error(500, "InternalError")),
        ("503 ServiceUnavailable", error(503, "ServiceUnavailable")),
        ("200 with the whole object", Fault::FullBody),
        ("connection closed without a response", Fault::Close),
        ("connection closed after the response", Fault::CloseAfter),
        ("body ends early", Fault::Short { after }),
        ("connection reset in the body", Fault::Reset { after }),
        ("stall before the response", Fault::Stall { after: None, time: None }),
        ("stall in the body", Fault::Stall { after: Some(after), time: None }),
        ("one byte per second", Fault::Drip { rate: 1 }),
        ("Content-Range of another place", Fault::WrongRange { shift: 1 }),
        ("a byte too many, with Content-Length", Fault::Excess { bytes: 1, declared: true }),
        ("endless bytes after the body", Fault::Excess { bytes: u64::MAX, declared: false }),
        ("an endless head", header("x-filler", &"a".repeat(20_000))),
        ("Content-Length beyond u64", header("Content-Length", "99999999999999999999999")),
        ("Transfer-Encoding", header("Transfer-Encoding", "chunked")),
        ("no usable ETag", header("ETag", "")),
        ("clock off by an hour", Fault::Skew { seconds: 3600 }),
    ];
    let mut rows: Vec<Row> = faults
        .into_iter()
        .map(|(name, fault)| {
            Row::new(name, when, ExpectedOutcome::Completes(None)).with_fault(fault, TRANSIENT_HITS)
        })
        .collect();
    for code in [
        "TotalQpsLimitExceeded",
        "QpsLimitExceeded",
        "MetaOperationQpsLimitExceeded",
        "DownloadTrafficRateLimitExceeded",
        "ActiveRequestLimitExceeded",
    ] {
        let row = Row::new(&format!("503 {code}"), when, ExpectedOutcome::Completes(None));
        rows.push(row.with_fault(error(503, code), 1));
    }
    let mut garbled = Row::new("an invalid TLS record", when, ExpectedOutcome::Completes(None));
    garbled.tls = true;
    rows.push(garbled.with_fault(Fault::Garble { after }, TRANSIENT_HITS));
    let mut flipped =
        Row::new("a flipped byte", when, ExpectedOutcome::Completes(Some("checksum_mismatched")));
    flipped.reads_early = false;
    rows.push(flipped.with_fault(Fault::Flip { offset: after }, 1));
    rows
}

/// Permanent faults.
fn persistent_faults(when: FaultPosition) -> Vec<Row> {
    let after = when.offset();
    let recovers: Vec<(&str, Fault, &[&str])> = vec![
        ("503 ServiceUnavailable, permanent", error(503, "ServiceUnavailable"), &["503 ServiceUnavailable"]),
        ("403 AccessDenied", error(403, "AccessDenied"), &["AccessDenied", "GetObject"]),
        ("403 InvalidObjectState", error(403, "InvalidObjectState"), &["archived"]),
        ("body ends early, permanent", Fault::Short { after }, &["before the end of the range"]),
        ("stall in the body, permanent", Fault::Stall { after: Some(after), time: None }, &["stalled"]),
        ("one byte per second, permanent", Fault::Drip { rate: 1 }, &["stalled"]),
        ("Content-Range of another place, permanent", Fault::WrongRange { shift: -1 }, &["Content-Range"]),
        ("an endless head, permanent", header("x-filler", &"a".repeat(20_000)), &["longer than"]),
    ];
    let mut rows: Vec<Row> = recovers
        .into_iter()
        .map(|(name, fault, cause)| {
            Row::new(name, when, ExpectedOutcome::Recovers(cause)).with_fault(fault, PERSISTENT_HITS)
        })
        .collect();
    let whole = Row::new("200 with the whole object, permanent", when, ExpectedOutcome::Completes(None));
    rows.push(whole.with_fault(Fault::FullBody, PERSISTENT_HITS));
    let mut garbled = Row::new("an invalid TLS record, permanent", when, ExpectedOutcome::Recovers(&[]));
    garbled.tls = true;
    rows.push(garbled.with_fault(Fault::Garble { after }, PERSISTENT_HITS));
    let key = format!("{}{FAULTY_FILE}", e2e::origin::PREFIX);
    let replaced = Row::new(
        "object replaced",
        when,
        ExpectedOutcome::FailsPermanently(&["replaced during the load", "expected ETag", "found"]),
    );
    rows.push(replaced.with_fault(Fault::Put { key: key.clone(), size: FAULTY_FILE_SIZE }, 1));
    let shorter = Row::new(
        "object replaced by a shorter one",
        when,
        ExpectedOutcome::FailsPermanently(&["replaced during the load"]),
    );
    rows.push(shorter.with_fault(Fault::Put { key: key.clone(), size: 1 }, 1));
    let deleted = Row::new("object deleted", when, ExpectedOutcome::FailsPermanently(&["NoSuchKey"]));
    rows.push(deleted.with_fault(Fault::Delete { key }, 1));
    let mut flipped = Row::new(
        "a flipped byte, permanent",
        when,
        ExpectedOutcome::FailsPermanently(&["CRC-64", "even after fetching it again"]),
    );
    flipped.reads_early = false;
    rows.push(flipped.with_fault(Fault::Flip { offset: after }, PERSISTENT_HITS));
    rows
}

/// Faults of the machine or the account that start during a request.
fn environment_faults(when: FaultPosition) -> Vec<Row> {
    vec![
        Row::new("connection refused, then accepted", when, ExpectedOutcome::Recovers(&["refused"]))
            .with_hooks(
                no_op,
                |case| case.origin().set_refusing(true),
                |case| case.origin().set_refusing(false),
            ),
        Row::new("no name resolution, then working", when, ExpectedOutcome::Recovers(&["oss-fault.test"]))
            .with_hooks(
                FaultCase::use_host_name,
                FaultCase::break_name_resolution,
                FaultCase::restore_name_resolution,
            ),
        Row::new("STS token expires, is renewed", when, ExpectedOutcome::Completes(None)).with_hooks(
            |case| case.use_token(1),
            |case| {
                case.use_token(2)?;
                case.expire_token(1);
                Ok(())
            },
            no_op,
        ),
        Row::new("STS token expires", when, ExpectedOutcome::Recovers(&["Expired"])).with_hooks(
            |case| case.use_token(1),
            |case| {
                case.expire_token(1);
                Ok(())
            },
            |case| case.use_token(2),
        ),
    ]
}

/// Faults of listings. The place of the fault is the first, the second or the last page.
fn listing_faults() -> Vec<Row> {
    let list = |fault: Fault| Rule::new(fault).operation(Operation::List);
    let document = |text: &str| list(Fault::Document { status: 200, text: text.to_owned() });
    let mut rows = Vec::new();
    for (when, page) in [(FaultPosition::First, 1), (FaultPosition::Middle, 2), (FaultPosition::Last, 3)] {
        for (name, fault) in [
            ("listing: 503 ServiceUnavailable", error(503, "ServiceUnavailable")),
            ("listing: connection closed without a response", Fault::Close),
            ("listing: truncated page", Fault::Short { after: 100 }),
            ("listing: stall", Fault::Stall { after: Some(100), time: None }),
            ("listing: clock off by an hour", Fault::Skew { seconds: 3600 }),
        ] {
            let row = Row::new(name, when, ExpectedOutcome::Completes(None));
            let row = if matches!(fault, Fault::Stall { .. }) { row.with_short_timeout() } else { row };
            rows.push(row.with_rule(list(fault).nth(page)));
        }
        let key = format!("{}c.bin", e2e::origin::PREFIX);
        rows.push(
            Row::new("listing: an object appears during it", when, ExpectedOutcome::Completes(None))
                .with_rule(list(Fault::Put { key, size: 1 << 20 }).nth(page)),
        );
        let refused: [(&str, Rule, &'static [&'static str]); 6] = [
            ("listing: an XML bomb", document(XML_BOMB), &["not a listing"]),
            (
                "listing: a size beyond u64",
                document(&listing_page("a.bin", "99999999999999999999")),
                &["not a listing"],
            ),
            (
                "listing: a size that no object can have",
                document(&listing_page("a.bin", "53687091200001")),
                &["a.bin has a size of 53687091200001 bytes"],
            ),
            ("listing: no token for more pages", document(ENDLESS_LISTING), &["more pages"]),
            ("listing: not XML", document("hello"), &["not a listing"]),
            (
                "listing: endless pages",
                document(
                    &ENDLESS_LISTING.replace("</L", "<NextContinuationToken>x</NextContinuationToken></L"),
                ),
                &["twice"],
            ),
        ];
        for (name, rule, message_parts) in refused {
            // For all pages from this one on.
            rows.push(
                Row::new(name, when, ExpectedOutcome::Exits(exit::REFUSED, message_parts))
                    .with_rule(rule.skip(page - 1)),
            );
        }
    }
    let stalled = Row::new(
        "listing: stall, permanent",
        FaultPosition::First,
        ExpectedOutcome::Exits(exit::NETWORK, &["timed out after"]),
    );
    rows.push(stalled.with_short_timeout().with_rule(list(Fault::Stall { after: None, time: None })));
    // The names are those of weights. The agent leaves out other objects with invalid names.
    for (name, key, message_part) in [
        ("listing: a key with '..'", "../x.gguf", &["'..'"] as &'static [_]),
        ("listing: an absolute key", "/x.gguf", &["begins with '/'"]),
        ("listing: a key with '//'", "x//y.gguf", &["'//'"]),
        ("listing: a key with NUL", "x%00y.gguf", &["NUL"]),
        ("listing: a component of 1 KB", &format!("{}.gguf", "a".repeat(1000)), &["longer than 255 bytes"]),
    ] {
        let row = Row::new(name, FaultPosition::First, ExpectedOutcome::Exits(exit::LOCAL, message_part));
        rows.push(row.with_rule(document(&listing_page(key, "1"))));
    }
    for (name, key) in [
        ("listing: a key of the agent's own state", ".ossc/ready/x.gguf"),
        ("listing: a key that starts like the state", ".ossc"),
    ] {
        let row = Row::new(
            name,
            FaultPosition::First,
            ExpectedOutcome::Exits(exit::REFUSED, &["all of its 1 objects are excluded"]),
        );
        rows.push(row.with_rule(document(&listing_page(key, "1"))));
    }
    rows
}

/// Entities that would expand to a gigabyte.
const XML_BOMB: &str = "<?xml version=\"1.0\"?><!DOCTYPE l [<!ENTITY a \"aaaaaaaaaa\"><!ENTITY b \
                    \"&a;&a;&a;&a;&a;&a;&a;&a;&a;&a;\"><!ENTITY c \"&b;&b;&b;&b;&b;&b;&b;&b;&b;&b;\">]>\
                    <ListBucketResult><IsTruncated>&c;</IsTruncated></ListBucketResult>";
const ENDLESS_LISTING: &str = "<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>";

/// A page of a listing with one object.
fn listing_page(name: &str, size: &str) -> String {
    format!(
        "<ListBucketResult><EncodingType>url</EncodingType><IsTruncated>false</IsTruncated><Contents>\
         <Key>{}{name}</Key><LastModified>2026-01-02T03:04:05.000Z</LastModified><ETag>\"5B3C\"</ETag>\
         <Size>{size}</Size></Contents></ListBucketResult>",
        e2e::origin::PREFIX
    )
}
