//! Tests of Xet against the test server, and of its parsers with invalid input.

use std::time::Duration;

use oss_server::{Dialect as Store, Entry, Fault, HubConfig, Operation, Rule, Server, synthetic};

use super::hubs::{LARGE, read, start};
use super::*;
use crate::fuzzing::unpack_term;
use crate::xet::reconstruction;
use ossc_base::ByteRange;

const SIZE: u64 = 7 << 20;
const QUERY: &str = "/xet/*";
const PLAIN: &str = "/storage/*SIGNATURE";
const XORB: &str = "*xorb=*";

/// A connection that has read one plain byte of a file with two terms.
struct Reader {
    server: Server,
    connection: Connection,
    object: Object,
    contents: Vec<u8>,
}

impl Reader {
    /// `random` bytes of each 16 KiB do not compress.
    async fn new(hub: HubConfig, random: usize) -> Self {
        let mut reader = Self::before_any_read(hub, random).await;
        reader.read(0, 1).await.unwrap();
        reader
    }

    /// A connection to a hub that has never served the file over plain HTTP.
    async fn of_refused_file() -> Self {
        let reader = Self::before_any_read(HubConfig::default(), 4096).await;
        reader.server.faults().add(Rule::new(status(400)).target(PLAIN));
        reader
    }

    async fn before_any_read(hub: HubConfig, random: usize) -> Self {
        let (server, config) = start(Store::HuggingFace, HubConfig { xet: true, ..hub });
        let mut contents = vec![0; SIZE.try_into().unwrap()];
        (0..)
            .zip(contents.chunks_mut(16 << 10))
            .for_each(|(seed, it)| synthetic::fill(seed, 0, &mut it[..random]));
        server.put(LARGE, oss_server::Object::bytes(contents.clone()));
        let client = Client::new(SourceConfig { uses_xet: true, ..config }).unwrap();
        let object = client.list().await.unwrap().remove(0);
        Self { server, connection: client.connection(None), object, contents }
    }

    async fn prepare(&self, offset: u64) {
        while self.connection.xet(&self.object).is_some_and(|xet| xet.prepare(&self.object, offset).is_some())
        {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Reads and compares a range.
    async fn read(&mut self, mut start: u64, end: u64) -> Result<(), Error> {
        while start < end {
            self.connection.accept_term();
            let bytes = read(&mut self.connection, &self.object, ByteRange::new(start, end)).await?;
            assert!(self.contents[start.try_into().unwrap()..end.try_into().unwrap()].starts_with(&bytes));
            start += bytes.len() as u64;
        }
        Ok(())
    }

    fn terms(&self) -> usize {
        self.server.log().count(|entry: &Entry| entry.query.contains("xorb=") && entry.status == 206)
    }
}

fn status(status: u16) -> Fault {
    Fault::Error { status, code: "Refused".to_owned() }
}

#[tokio::test]
async fn only_compressed_terms_of_the_hub_itself_are_requested() {
    for (mirror, random, terms) in [(false, 4096, 1), (false, 16_000, 0), (true, 4096, 0)] {
        let mut reader = Reader::new(HubConfig { mirror, ..HubConfig::default() }, random).await;
        reader.prepare(1 << 20).await;
        reader.read(0, SIZE).await.unwrap();
        reader.read(3 << 20, 4 << 20).await.unwrap();
        assert_eq!(reader.terms(), terms, "{mirror} {random}");
    }
}

#[tokio::test]
async fn after_any_failure_ranges_come_over_plain_http() {
    let document = |text: String| Fault::Document { status: 200, text };
    for (target, fault) in [
        ("*read-token*", status(404)),
        ("*read-token*", document("{}".to_owned())),
        (QUERY, status(429)),
        (QUERY, Fault::Close),
        (QUERY, document(" ".repeat(17 << 20))),
        (XORB, status(403)),
        (XORB, Fault::FullBody),
        (XORB, Fault::WrongRange { shift: 1 }),
        (XORB, Fault::Flip { offset: 7 }),
    ] {
        let mut reader = Reader::new(HubConfig::default(), 4096).await;
        let is_in_body = matches!(fault, Fault::Flip { .. });
        reader.server.faults().add(Rule::new(fault).target(target));
        reader.prepare(0).await;
        let first = reader.read(0, 1 << 20).await;
        assert_eq!(first.err().map(|error| error.is_retryable()), is_in_body.then_some(true), "{target}");
        assert!(reader.server.log().wait_idle(Duration::from_secs(60)));
        reader.server.log().clear();
        reader.prepare(0).await;
        reader.read(0, 1 << 20).await.unwrap();
        assert_eq!((reader.server.log().count(|_| true), reader.terms()), (1, 0), "{target}");
    }
}

#[tokio::test]
async fn any_range_of_a_refused_file_is_read_and_its_addresses_are_renewed() {
    let mut reader = Reader::of_refused_file().await;
    assert!(reader.server.log().wait_idle(Duration::from_secs(60)));
    reader.server.log().clear();
    for (start, end) in [(SIZE - 1, SIZE), (65_002, 65_004), (6_400_000, 6_600_000), (0, 1)] {
        reader.read(start, end).await.unwrap();
    }
    let tokens_and_queries = reader.server.log().count(|entry: &Entry| entry.operation == Operation::List);
    assert_eq!(tokens_and_queries, 2);
    reader.server.set_clock_offset(7200);
    for refusal in ["status 403", "status 401"] {
        let error = reader.read(0, 1).await.unwrap_err();
        assert!(error.is_retryable() && error.to_string().contains(refusal), "{error}");
    }
    reader.read(0, 1).await.unwrap();
}

#[tokio::test]
async fn a_refusal_of_a_file_that_plain_http_has_served_is_an_outage() {
    let mut reader = Reader::new(HubConfig::default(), 4096).await;
    // After the first refusal, the request is repeated with a new address.
    reader.server.faults().add(Rule::new(status(400)).target(PLAIN).times(2));
    assert!(reader.read(100, 200).await.unwrap_err().is_outage());

    reader.read(100, 200).await.unwrap();
    assert_eq!(reader.terms(), 0);
}

#[tokio::test]
async fn terms_may_come_through_a_proxy_that_answers_in_chunks() {
    let mut reader = Reader::of_refused_file().await;
    reader.server.faults().add(Rule::new(Fault::Chunked).target(XORB));
    for (start, end) in [(0, SIZE), (65_002, 65_004), (6_400_000, SIZE)] {
        reader.read(start, end).await.unwrap();
    }
}

#[tokio::test]
async fn a_refused_file_sends_no_request_before_the_limit_of_xet_has_ended() {
    for target in ["*read-token*", QUERY, XORB] {
        let mut reader = Reader::of_refused_file().await;
        let limit = Fault::Header { name: "RateLimit".to_owned(), value: "\"api\";r=0;t=600".to_owned() };
        reader.server.faults().add(Rule::new(status(429)).target(target));
        reader.server.faults().add(Rule::new(limit).target(target));
        assert!(reader.read(0, 1).await.unwrap_err().is_throttled(), "{target}");

        assert!(reader.server.log().wait_idle(Duration::from_secs(60)));
        reader.server.log().clear();
        let waiting = tokio::time::timeout(Duration::from_millis(200), reader.read(0, 1));
        assert!(waiting.await.is_err(), "{target}");
        assert!(reader.server.log().entries().is_empty(), "{target}");
    }
}

#[test]
fn a_reconstruction_must_add_up() {
    let valid = include_str!("../../../../../tests/fuzz/corpus/xet_reconstruction/shared");
    let parse =
        |text: &str| reconstruction::parse(text.as_bytes(), ByteRange::new(100, 1000), 1000, |_| Ok(()));
    let terms = Vec::from_iter(parse(valid).unwrap().into_iter().map(|it| (it.in_file.start(), it.chunks)));
    assert_eq!(terms, [(90, 0..3), (700, 1..2)]);
    for (right, wrong) in [
        (":610", ":609"),
        (":610", ":611"),
        (":10,", ":101,"),
        (r#"{"a":"#, r#"{"b":"#),
        (r#":5,"end":6"#, r#":5,"end":8"#),
        (r#":5,"end":6"#, r#":5,"end":5"#),
        (r#":5,"end":6"#, r#":3,"end":6"#),
        (":599", ":49"),
        (":599", ":99999999"),
    ] {
        assert!(parse(&valid.replace(right, wrong)).is_err(), "{wrong}");
    }
}

#[test]
fn a_chunk_must_unpack_to_its_size() {
    let chunk = |compression: u8, size: usize, contents: &[u8]| {
        let block = lz4_flex::block::compress(contents);
        let frame =
            [b"\x04\x22\x4d\x18\x60\x70\x73", &block.len().to_le_bytes()[..4], &block, &[0; 4]].concat();
        [&[0], &frame.len().to_le_bytes()[..3], &[compression], &size.to_le_bytes()[..3], &frame].concat()
    };
    for (grouped, plain) in [("a", "a"), ("aebcd", "abcde"), ("aebfcd", "abcdef"), ("aebfcgd", "abcdefg")] {
        let response = [chunk(1, 5, b"other"), chunk(2, plain.len(), grouped.as_bytes())].concat();
        assert_eq!(unpack_term(&response, 1..2, plain.len() as u64).unwrap(), plain.as_bytes());
    }
    let (most, zeros) = (128 << 10, vec![0; 4 << 20]);
    assert!(unpack_term(&chunk(1, most, &zeros[..most]), 0..1, most as u64).is_ok());
    for (compression, declared, real, chunks, in_term) in [
        (1, most + 1, most + 1, 1, most + 1),
        (1, most, 4 << 20, 1, most),
        (2, 9, 8, 1, 9),
        (0, 9, 9, 1, 9),
        (3, 9, 9, 1, 9),
        (1, 9, 9, 1, 8),
        (1, 9, 9, 2, 9),
        (1, 9, 9, 2, 18),
    ] {
        let result = unpack_term(&chunk(compression, declared, &zeros[..real]), 0..chunks, in_term as u64);
        assert!(result.is_err(), "{compression} {declared} {real} {chunks} {in_term}");
    }
}
