//! Encodes and parses the HTTP/1.1 messages with which nodes exchange blocks of a model.
//!
//! Nodes that load the same model (*peers*) fetch blocks from each other, to spare the store that the model comes from.
//! Each file of the model is an *object* with an id. A node can send these requests:
//!
//! ```text
//! GET  /v2/have           which blocks the peer has, and which other nodes it knows
//! GET  /v2/o/ID/b/N       block N of an object
//! GET  /v2/o/ID/digests   the checksums of an object's blocks
//! GET  /v2/order          the order in which programs read the files
//! ```
//!
//! `v2` is the version of the protocol. A node speaks one version, and refuses a request of any other.
//!
//! A *head* is the first line and the headers of a request or reply.
//!
//! This module checks the form and size of all input. If input is malformed, the module returns an error that says why,
//! and does not guess what was meant. The module does no I/O.

use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

use super::cluster_state::PeerAnnouncement;
use super::id::{Name, ObjectId};
use super::origin_limit::OriginReport;
use super::request::{BlockRequest, HOLD_TIMEOUT, MAX_HOPS, Role};
use ossc_base::{BlockIndex, Priority};

/// Maximum size of a head, in bytes. The heads that this program sends take less than 600 bytes, not counting lists of
/// addresses.
const MAX_HEAD: usize = 8 << 10;
/// Maximum number of headers in a head. The heads that this program sends have about a dozen.
const MAX_HEADERS: usize = 32;
/// Maximum number of a peer's network interfaces (NICs) that this node connects to. Machines with eight GPUs have up to
/// 32 NICs.
const MAX_NICS: usize = 32;
/// Maximum number of cluster members that a reply names. This many addresses fit into a head, even with IPv6. A
/// partial list is enough, because each member names further members.
pub(super) const MAX_MEMBERS: usize = 100;
/// Maximum size of a body that is read into memory as a whole, in bytes. It is enough for a `have` reply that
/// describes 100 million blocks with one bit each.
pub(super) const MAX_BODY: u64 = 16 << 20;
/// Longest time for which this node delays an answer, if a peer asks it to wait for a block that has not arrived here.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(10);

/// Resource that a peer asks for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RequestKind {
    /// A block, and how long this node may wait for the block before it answers.
    Block(BlockRequest, Duration),
    /// The list of blocks that this node has. The value is the address at which the sender serves its peers, if any.
    Have(Option<SocketAddr>),
    /// The checksums of an object's blocks.
    Digests(ObjectId),
    /// The orders in which programs were seen to read the model's files, which let a node prefetch in the same order.
    Order,
    /// Anything in another version of the protocol.
    OtherVersion,
}

/// Head of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RequestHead {
    pub(super) from: Name,
    pub(super) cluster: Name,
    pub(super) kind: RequestKind,
}

/// Head of a reply.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct ResponseHead {
    pub(super) status: u16,
    /// Length of the body in bytes.
    pub(super) length: u64,
    /// Checksum of the block in the body.
    pub(super) crc64: Option<u64>,
    /// The node that read the block from the store.
    pub(super) fetched_by: Option<Name>,
    /// Length of the peer's upload queue, in blocks.
    pub(super) queue: Option<u32>,
    /// In a redirect, the node to ask instead.
    pub(super) holder: Option<Name>,
    /// How long to wait before asking again.
    pub(super) retry: Option<Duration>,
    /// The peer's name.
    pub(super) node: Option<Name>,
    /// A random number that identifies the sender's process.
    pub(super) instance: Option<u64>,
    /// The peer's weight, which stands for its network speed. A node with a higher weight reads a larger share of the
    /// blocks from the store.
    pub(super) weight: Option<f64>,
    /// Time since the peer's load began.
    pub(super) age: Option<Duration>,
    /// Whether the peer only serves blocks, and no longer reads blocks from the store for other nodes.
    pub(super) draining: bool,
    /// Whether the peer has found that this node sends slowly, and therefore avoids asking it for blocks.
    pub(super) avoided: bool,
    /// The peer's zone. A node shares blocks only with nodes of the same zone.
    pub(super) zone: Option<Name>,
    /// What the peer reads from the store, and the cluster's limit on such reads.
    pub(super) origin: Option<OriginReport>,
    /// The IP addresses of the network interfaces on which the peer serves blocks. The port is the same on all of them.
    pub(super) nics: Vec<IpAddr>,
    /// Other members of the cluster. A new node is told of all, and any other node of a few.
    pub(super) members: Vec<SocketAddr>,
    /// Why the peer refuses this node. Sent with status 403.
    pub(super) refused: Option<String>,
}

/// Malformed head or body.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(super) struct Malformed(String);

fn malformed(text: impl Into<String>) -> Malformed {
    Malformed(text.into())
}

/// Request line for a block.
pub(super) fn block_line(object: ObjectId, block: BlockIndex) -> String {
    format!("GET /v2/o/{object}/b/{}", block.0)
}

/// Names and values of headers.
pub(super) type Headers = Vec<(&'static str, String)>;

/// Builds a header whose value is `words`, separated by spaces. Returns `None` if `words` is empty.
pub(super) fn list_header(name: &'static str, words: &[impl Display]) -> Option<(&'static str, String)> {
    if words.is_empty() {
        return None;
    }

    let words: Vec<_> = words.iter().map(ToString::to_string).collect();
    Some((name, words.join(" ")))
}

/// Headers of every request.
pub(super) fn request_headers(cluster: &Name, from: &Name) -> Headers {
    vec![
        ("host", cluster.to_string()),
        ("x-ossc-cluster", cluster.to_string()),
        ("x-ossc-node", from.to_string()),
    ]
}

/// Complete head of a request.
pub(super) fn request_head(line: &str, headers: &[(&str, String)]) -> String {
    head(&format!("{line} HTTP/1.1"), headers)
}

/// Complete head of a reply.
pub(super) fn response_head(status: u16, headers: &[(&str, String)]) -> String {
    // Nothing reads the reason phrase, which may be empty.
    head(&format!("HTTP/1.1 {status} "), headers)
}

fn head(first_line: &str, headers: &[(&str, String)]) -> String {
    let headers: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    format!("{first_line}\r\n{headers}\r\n")
}

/// Returns the headers that a block request has in addition to [`request_headers`].
///
/// - `role` says whether the peer should read a missing block from the store (`Owner`) or not (`Holder`).
/// - `hop` is the number of redirects that led to this request.
/// - `priority` is `Demand` if a process is blocked until the block arrives. Otherwise the request only reads ahead.
pub(super) fn block_headers(role: Role, hop: u8, priority: Priority) -> Headers {
    let role = match role {
        Role::Owner => "owner",
        Role::Holder => "holder",
    };
    let priority = if priority == Priority::Demand { "read" } else { "ahead" };

    vec![
        ("x-ossc-role", role.to_owned()),
        ("x-ossc-hop", hop.to_string()),
        ("x-ossc-wait-ms", HOLD_TIMEOUT.as_millis().to_string()),
        ("x-ossc-prio", priority.to_owned()),
    ]
}

/// Length of the head at the start of `bytes`, or None if it is not complete yet.
fn head_length(parsed: httparse::Result<usize>, bytes: &[u8]) -> Result<Option<usize>, Malformed> {
    match parsed.map_err(|error| malformed(error.to_string()))? {
        httparse::Status::Complete(length) => Ok(Some(length)),
        httparse::Status::Partial if bytes.len() < MAX_HEAD => Ok(None),
        httparse::Status::Partial => Err(malformed(format!("the head has more than {MAX_HEAD} bytes"))),
    }
}

/// Parses the request head at the start of `bytes`. Returns it with its length, or None if it is not complete yet.
pub(super) fn parse_request(bytes: &[u8]) -> Result<Option<(RequestHead, usize)>, Malformed> {
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut parsed = httparse::Request::new(&mut headers);
    let Some(length) = head_length(parsed.parse(bytes), bytes)? else { return Ok(None) };
    let (Some(method), Some(path)) = (parsed.method, parsed.path) else {
        return Err(malformed("the request line is missing"));
    };

    let fields = Fields::new(parsed.headers)?;
    if fields.text("transfer-encoding")?.is_some() {
        return Err(malformed("transfer-encoding is not supported"));
    }

    // Parses a required header whose value is the name of a cluster or node.
    let name = |header| {
        fields.parse::<Name>(header)?.ok_or_else(|| malformed(format!("header {header} is missing")))
    };
    let cluster = name("x-ossc-cluster")?;
    let from = name("x-ossc-node")?;
    let kind = parse_request_kind(method, path, &fields, &from)?;

    Ok(Some((RequestHead { from, cluster, kind }, length)))
}

/// Determines which resource a request asks for.
fn parse_request_kind(
    method: &str,
    path: &str,
    fields: &Fields<'_>,
    from: &Name,
) -> Result<RequestKind, Malformed> {
    let Some(resource) = path.strip_prefix("/v2/") else { return Ok(RequestKind::OtherVersion) };
    let resource: Vec<_> = resource.split('/').collect();

    let kind = match (method, resource.as_slice()) {
        ("GET", ["have"]) => RequestKind::Have(fields.parse("x-ossc-address")?),
        ("GET", ["order"]) => RequestKind::Order,
        ("GET", ["o", id, "digests"]) => RequestKind::Digests(parse_object_id(id)?),
        ("GET", ["o", id, "b", block]) => {
            let request = parse_block_request(id, block, fields, from)?;
            let wait = fields.millis("x-ossc-wait-ms")?.unwrap_or_default().min(MAX_WAIT);
            RequestKind::Block(request, wait)
        }
        _ => return Err(malformed("the resource does not exist")),
    };

    if fields.number("content-length")?.is_some_and(|length| length > 0) {
        return Err(malformed("a request must not have a body"));
    }
    Ok(kind)
}

/// Parses a block request. `id` and `block` are segments of its path.
fn parse_block_request(
    id: &str,
    block: &str,
    fields: &Fields<'_>,
    from: &Name,
) -> Result<BlockRequest, Malformed> {
    let block = parse_digits(block).ok_or_else(|| malformed("the block number in the path is invalid"))?;
    let role = match fields.text("x-ossc-role")? {
        Some("owner") => Role::Owner,
        Some("holder") => Role::Holder,
        _ => return Err(malformed("header x-ossc-role is missing or invalid")),
    };
    let hop = u8::try_from(fields.number("x-ossc-hop")?.unwrap_or(0)).ok();

    Ok(BlockRequest {
        from: from.clone(),
        object: parse_object_id(id)?,
        block: BlockIndex(block),
        role,
        hop: hop.filter(|hop| *hop <= MAX_HOPS).ok_or_else(|| malformed("header x-ossc-hop is invalid"))?,
        urgent: fields.text("x-ossc-prio")? == Some("read"),
    })
}

fn parse_object_id(id: &str) -> Result<ObjectId, Malformed> {
    id.parse().map_err(|()| malformed("the object id in the path is invalid"))
}

/// Parses the reply head at the start of `bytes`. Returns it with its length, or None if it is not complete yet.
pub(super) fn parse_response(bytes: &[u8]) -> Result<Option<(ResponseHead, usize)>, Malformed> {
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut parsed = httparse::Response::new(&mut headers);
    let Some(length) = head_length(parsed.parse(bytes), bytes)? else { return Ok(None) };
    let status = parsed.code.ok_or_else(|| malformed("the status is missing"))?;

    let fields = Fields::new(parsed.headers)?;
    let crc64 = fields.text("x-ossc-crc64")?;
    let crc64 =
        crc64.map(|text| parse_hex64(text).ok_or_else(|| malformed("header x-ossc-crc64 is invalid")));
    let weight = fields.parse::<f64>("x-ossc-weight")?;

    let head = ResponseHead {
        nics: fields.list("x-ossc-nics", MAX_NICS)?,
        members: fields.list("x-ossc-members", MAX_MEMBERS)?,
        status,
        length: fields
            .number("content-length")?
            .ok_or_else(|| malformed("header content-length is missing"))?,
        crc64: crc64.transpose()?,
        fetched_by: fields.parse("x-ossc-by")?,
        queue: fields.number("x-ossc-queue")?.map(|queue| u32::try_from(queue).unwrap_or(u32::MAX)),
        holder: fields.parse("x-ossc-holder")?,
        retry: fields.millis("x-ossc-retry-ms")?,
        node: fields.parse("x-ossc-node")?,
        instance: fields.number("x-ossc-instance")?,
        // Treat a weight that is negative, infinite or NaN as absent.
        weight: weight.filter(|weight| weight.is_finite() && *weight >= 0.0),
        age: fields.millis("x-ossc-age-ms")?,
        draining: fields.text("x-ossc-draining")? == Some("1"),
        avoided: fields.text("x-ossc-avoided")? == Some("1"),
        zone: fields.parse("x-ossc-zone")?,
        origin: fields.text("x-ossc-origin")?.and_then(OriginReport::from_header),
        refused: fields.parse("x-ossc-refused")?,
    };
    Ok(Some((head, length)))
}

/// The headers of one head, as pairs of the name in lower case and the value.
struct Fields<'a>(Vec<(String, &'a str)>);

impl<'a> Fields<'a> {
    fn new(headers: &[httparse::Header<'a>]) -> Result<Self, Malformed> {
        let field = |header: &httparse::Header<'a>| {
            let value =
                std::str::from_utf8(header.value).map_err(|_| malformed("a header is not valid UTF-8"))?;
            Ok((header.name.to_ascii_lowercase(), value))
        };
        headers.iter().map(field).collect::<Result<_, _>>().map(Self)
    }

    /// Returns the value of a header. A repeated header is an error, because it is ambiguous: one parser might use the
    /// first value, and another parser the last.
    fn text(&self, name: &str) -> Result<Option<&'a str>, Malformed> {
        let mut found = self.0.iter().filter(|(header, _)| header == name).map(|(_, value)| *value);
        let first = found.next();
        if found.next().is_some() { Err(malformed(format!("header {name} is repeated"))) } else { Ok(first) }
    }

    fn parse<T: FromStr>(&self, name: &str) -> Result<Option<T>, Malformed> {
        let value = self.text(name)?.map(str::parse);
        value.transpose().map_err(|_| malformed(format!("header {name} is invalid")))
    }

    /// Splits a header's value at spaces, and parses the first `max` words.
    fn list<T: FromStr>(&self, name: &str, max: usize) -> Result<Vec<T>, Malformed> {
        let words = self.text(name)?.unwrap_or_default().split_whitespace().take(max);
        words
            .map(str::parse)
            .collect::<Result<_, _>>()
            .map_err(|_| malformed(format!("header {name} is invalid")))
    }

    fn number(&self, name: &str) -> Result<Option<u64>, Malformed> {
        let Some(text) = self.text(name)? else { return Ok(None) };
        parse_digits(text).map(Some).ok_or_else(|| malformed(format!("header {name} is not a number")))
    }

    fn millis(&self, name: &str) -> Result<Option<Duration>, Malformed> {
        Ok(self.number(name)?.map(Duration::from_millis))
    }
}

/// Parses a decimal number without sign or space.
fn parse_digits<T: FromStr>(text: &str) -> Option<T> {
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    text.parse().ok()
}

/// Parses exactly 16 hexadecimal digits.
fn parse_hex64(text: &str) -> Option<u64> {
    if text.len() != 16 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    u64::from_str_radix(text, 16).ok()
}

/// Builds the body of a `have` reply.
///
/// For each object, the body contains the object's id, its number of blocks, and a bitmap in which a set bit means that
/// the node has the block. The bitmap consists of 64-bit words. All numbers are little-endian.
pub(super) fn encode_announcement<'a>(haves: impl Iterator<Item = (ObjectId, u32, &'a [u64])>) -> Vec<u8> {
    let mut body = Vec::new();
    for (object, blocks, words) in haves {
        body.extend(object.bytes());
        body.extend(blocks.to_le_bytes());
        for word in words {
            body.extend(word.to_le_bytes());
        }
    }
    body
}

/// Parses a `have` reply.
pub(super) fn parse_announcement(reply: &ResponseHead, body: &[u8]) -> Result<PeerAnnouncement, Malformed> {
    let name = reply.node.clone().ok_or_else(|| malformed("header x-ossc-node is missing"))?;
    let truncated = || malformed("the body ends within the list");

    let mut rest = body;
    let mut haves = Vec::new();
    while !rest.is_empty() {
        let (object, after) = rest.split_first_chunk::<16>().ok_or_else(truncated)?;
        let (blocks, after) = after.split_first_chunk::<4>().ok_or_else(truncated)?;
        let blocks = u32::from_le_bytes(*blocks);

        let (words, after) = after.split_at_checked(words_for(blocks) * 8).ok_or_else(truncated)?;
        let words = words.as_chunks::<8>().0.iter().map(|word| u64::from_le_bytes(*word));
        haves.push((ObjectId::from_bytes(*object), words.collect()));
        rest = after;
    }

    Ok(PeerAnnouncement {
        name,
        weight: reply.weight.unwrap_or(1.0),
        age: reply.age.unwrap_or_default(),
        draining: reply.draining,
        avoids_receiver: reply.avoided,
        queue: reply.queue.unwrap_or(0),
        haves,
        zone: reply.zone.clone(),
        origin: reply.origin.ok_or_else(|| malformed("header x-ossc-origin is missing or invalid"))?,
    })
}

/// Number of 64-bit words in a bitmap with one bit for each of `blocks` blocks.
pub(super) fn words_for(blocks: u32) -> usize {
    blocks.div_ceil(64) as usize
}

/// Buffer space for receiving a head, in bytes. The start of a body may arrive with it.
pub(super) const HEAD_ROOM: usize = 4 << 10;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

    fn object() -> ObjectId {
        ObjectId::from_bytes([0xab; 16])
    }

    #[test]
    fn a_request_is_read_as_it_was_written() {
        let mut headers = request_headers(&name("c"), &name("n"));
        headers.extend(block_headers(Role::Holder, 2, Priority::Demand));
        let line = block_line(object(), BlockIndex(7));
        let text = request_head(&line, &headers) + "rest";
        let (request, length) = parse_request(text.as_bytes()).unwrap().unwrap();
        assert_eq!(length, text.len() - 4);
        let block_request = BlockRequest {
            from: name("n"),
            object: object(),
            block: BlockIndex(7),
            role: Role::Holder,
            hop: 2,
            urgent: true,
        };
        assert_eq!(request.kind, RequestKind::Block(block_request, HOLD_TIMEOUT));
        for end in 0..length {
            assert_eq!(parse_request(&text.as_bytes()[..end]), Ok(None));
        }
    }

    #[test]
    fn odd_requests_are_refused() {
        let ours = "x-ossc-cluster: c\r\nx-ossc-node: n\r\n";
        let block = "x-ossc-role: owner\r\n";
        let id = object();
        for (line, headers) in [
            ("GET /v2/have", String::new()),
            ("GET /v2/have", "x-ossc-cluster: c\r\n".to_owned()),
            ("GET /v2/have", format!("{ours}x-ossc-node: other\r\n")),
            ("GET /v2/have", "x-ossc-cluster: C\r\nx-ossc-node: n\r\n".to_owned()),
            ("GET /v2/have", format!("{ours}content-length: 5\r\n")),
            ("GET /v2/have", format!("{ours}content-length: -5\r\n")),
            ("GET /v2/have", format!("{ours}transfer-encoding: chunked\r\n")),
            ("GET /v2/nothing", ours.to_owned()),
            ("PUT /v2/have", ours.to_owned()),
            ("GET /v2/o/../b/1", format!("{ours}{block}")),
            (&format!("GET /v2/o/{id}/b/"), format!("{ours}{block}")),
            (&format!("GET /v2/o/{id}/b/+1"), format!("{ours}{block}")),
            (&format!("GET /v2/o/{id}/b/4294967296"), format!("{ours}{block}")),
            (&format!("GET /v2/o/{id}/b/1/2"), format!("{ours}{block}")),
            (&format!("GET /v2/o/{id}/b/1"), ours.to_owned()),
            (&format!("GET /v2/o/{id}/b/1"), format!("{ours}{block}x-ossc-hop: 3\r\n")),
            ("GET /v2/have", format!("{ours}x-ossc-address: somewhere\r\n")),
        ] {
            let text = format!("{line} HTTP/1.1\r\n{headers}\r\n");
            assert!(parse_request(text.as_bytes()).is_err(), "{text}");
        }
    }

    #[test]
    fn what_a_node_has_is_read_as_it_was_written() {
        let words = [u64::MAX, 3];
        let body = encode_announcement([(object(), 66, &words[..])].into_iter());
        let mut reply = ResponseHead {
            node: Some(name("n")),
            weight: Some(2.5),
            origin: Some(OriginReport::default()),
            ..ResponseHead::default()
        };
        let announcement = parse_announcement(&reply, &body).unwrap();
        assert_eq!((announcement.name, announcement.weight), (name("n"), 2.5));
        assert_eq!(announcement.haves, [(object(), words.to_vec())]);
        assert!((1..body.len()).all(|end| parse_announcement(&reply, &body[..end]).is_err()));
        reply.node = None;
        assert!(parse_announcement(&reply, &body).is_err());
    }

    proptest! {
        #[test]
        fn no_bytes_make_the_parsers_panic(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
            parse_request(&bytes).ok();
            parse_response(&bytes).ok();
            parse_announcement(&ResponseHead { node: Some(name("n")), ..ResponseHead::default() }, &bytes).ok();
        }

        #[test]
        fn a_reply_is_read_as_it_was_written(status in 200u16..600, length: u64, crc64: u64, queue: u32) {
            let headers = [
                ("content-length", length.to_string()),
                ("x-ossc-crc64", format!("{crc64:016x}")),
                ("x-ossc-queue", queue.to_string()),
            ];
            let text = response_head(status, &headers);
            let (found, _) = parse_response(text.as_bytes()).unwrap().unwrap();
            prop_assert_eq!((found.status, found.length), (status, length));
            prop_assert_eq!((found.crc64, found.queue), (Some(crc64), Some(queue)));
        }
    }
}
