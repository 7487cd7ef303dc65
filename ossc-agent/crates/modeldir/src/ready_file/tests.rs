//! Tests of the ready file format: round trips, damage and arbitrary bytes.

use proptest::prelude::*;

use super::*;

fn record() -> ReadyRecord {
    let object = Object {
        key: "models/q/a b+模.gguf".to_owned(),
        name: "a b+模.gguf".to_owned(),
        size: (2 << 20) * 70 + 5,
        etag: ETag::new("5B3C1A2E"),
        modified: SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_000),
        digest: Some(Digest::from_crc64(Polynomial::Xz, u64::MAX - 1)),
        polynomial: ossc_base::Polynomial::Xz,
        source: ossc_base::SourceId::default(),
    };
    ReadyRecord {
        loaded_from: LoadedFrom::default(),
        name: ObjectPath::new(&object.name, 0).unwrap(),
        layout: Layout::new(object.size, BlockSize::MIN_AUTOMATIC).unwrap(),
        object,
        cache_epoch: "b".to_owned(),
        identity: Identity { ino: 12, born: Some(Stamp { secs: 5, nanos: 6 }) },
        completion: None,
        is_unlisted: false,
        is_wrong: false,
        ignores_md5: false,
        is_adopted: false,
        bits: vec![0x8000_0000_0000_0001, 0x7f],
        crcs: (0..71).collect(),
    }
}

/// Appends the right checksum, so that the checks after it are reached.
fn signed(mut body: Vec<u8>) -> Vec<u8> {
    let sum = checksum(CrcAlgorithm::Crc64Xz, &body);
    body.extend_from_slice(&sum.to_le_bytes());
    body
}

fn edited(from: &str, to: &str) -> Vec<u8> {
    let bytes = record().encode().unwrap();
    let body = &bytes[..bytes.len() - WORD_BYTES];
    let line = body.iter().position(|b| *b == b'\n').unwrap();
    let header = String::from_utf8(body[..line].to_vec()).unwrap();
    assert!(header.contains(from), "{header}");
    let mut out = header.replace(from, to).into_bytes();
    out.extend_from_slice(&body[line..]);
    signed(out)
}

#[test]
fn what_is_written_is_read() {
    let record = record();
    assert_eq!(ReadyRecord::decode(&record.encode().unwrap(), 0), Ok(record.clone()));
    let completion =
        Some(Completion { modified: Stamp { secs: -3, nanos: 9 }, verified: true, durable: false });
    let complete = ReadyRecord { completion, is_unlisted: true, bits: vec![u64::MAX, 0x7f], ..record };
    assert_eq!(ReadyRecord::decode(&complete.encode().unwrap(), 0), Ok(complete.clone()));
    // An agent that knows only CRC-64/XZ refuses the version.
    let object = Object { polynomial: Polynomial::Nvme, ..complete.object.clone() };
    let nvme = ReadyRecord { object, ..complete };
    let bytes = nvme.encode().unwrap();
    assert!(bytes.starts_with(b"{\"format\":\"ossc-ready\",\"version\":2,"));
    assert_eq!(ReadyRecord::decode(&bytes, 0), Ok(nvme));
}

#[test]
fn damage_is_noticed() {
    let bytes = record().encode().unwrap();
    for len in [0, 7, 8, 20, bytes.len() - 1] {
        assert!(ReadyRecord::decode(&bytes[..len], 0).is_err(), "{len}");
    }
    for at in (0..bytes.len()).step_by(13) {
        let mut bad = bytes.clone();
        bad[at] ^= 4;
        assert_eq!(ReadyRecord::decode(&bad, 0), Err(RecordError::Checksum), "{at}");
    }
    for (bytes, why) in [
        (signed(Vec::new()), RecordError::Header),
        (signed(b"{}\n".to_vec()), RecordError::Header),
        (edited("ossc-ready", "other-ready"), RecordError::Header),
        (edited("\"version\":1", "\"version\":3"), RecordError::Version),
        (edited("\"size\":", "\"size\":1"), RecordError::Inconsistent),
        (edited("2097152", "2097153"), RecordError::Inconsistent),
        (edited("\"name\":\"", "\"name\":\"../"), RecordError::Inconsistent),
        (edited("\"secs\":1700000000", "\"secs\":9223372036854775808"), RecordError::Header),
        (edited("\"gone\":false", "\"gone\":0"), RecordError::Header),
        (
            edited(
                "\"sealed\":null",
                "\"sealed\":{\"modified\":{\"secs\":0,\"nanos\":0},\"verified\":true,\"durable\":true}",
            ),
            RecordError::Inconsistent,
        ),
    ] {
        assert_eq!(ReadyRecord::decode(&bytes, 0), Err(why));
    }
    let stray = ReadyRecord { bits: vec![0, 0x80], ..record() };
    assert_eq!(ReadyRecord::decode(&stray.encode().unwrap(), 0), Err(RecordError::Inconsistent));
}

#[test]
fn times_survive_the_way() {
    for (secs, nanos) in [(0, 0), (1, 999_999_999), (-1, 1), (-5, 0), (4_000_000_000, 7)] {
        let stamp = Stamp { secs, nanos };
        assert_eq!(Stamp::from(stamp.to_system_time().unwrap()), stamp);
    }
}

proptest! {
    #[test]
    fn no_bytes_make_it_panic(body in proptest::collection::vec(any::<u8>(), 0..300)) {
        prop_assert!(ReadyRecord::decode(&body, 0).is_err());
        prop_assert!(ReadyRecord::decode(&signed(body), 0).is_err());
    }

    #[test]
    fn no_header_numbers_make_it_panic(size: u64, block: u64, secs: i64, nanos: u32) {
        let header = format!(
            r#"{{"format":"ossc-ready","version":1,"key":"k","name":"n","size":{size},"etag":"e",
            "modified":{{"secs":{secs},"nanos":{nanos}}},"crc64":null,"block_size":{block},"era":"",
            "ino":1,"born":null,"sealed":null,"gone":false}}"#
        ).replace('\n', "") + "\n";
        let outcome = ReadyRecord::decode(&signed(header.into_bytes()), 0);
        prop_assert!(outcome.is_err() || size == 0);
    }
}

#[test]
fn digests_of_every_kind_and_findings_are_kept() {
    for ((_, algorithm), part_size) in ALGORITHMS.into_iter().flat_map(|row| [(row, 0), (row, 8 << 20)]) {
        let whole = Digest::new(algorithm, &vec![0xab; algorithm.bytes()]).unwrap();
        let digest = NonZeroU64::new(part_size)
            .into_iter()
            .fold(whole, |digest, size| digest.by_parts(size, Certainty::Known));
        let object = Object { digest: Some(digest), ..record().object };
        let record = ReadyRecord {
            object,
            is_wrong: part_size == 0,
            ignores_md5: part_size > 0,
            is_adopted: part_size > 0,
            ..record()
        };
        assert_eq!(ReadyRecord::decode(&record.encode().unwrap(), 0), Ok(record));
    }
}

/// A journal is of no use to an agent that calculates another key.
#[test]
fn the_key_of_the_journal_is_that_of_the_releases() {
    for (born, text) in [
        (
            Some(Stamp { secs: -5, nanos: 6 }),
            "Identity { ino: 12, born: Some(Stamp { secs: -5, nanos: 6 }) }",
        ),
        (None, "Identity { ino: 12, born: None }"),
    ] {
        let identity = Identity { ino: 12, born };
        let mut record = ReadyRecord { identity, bits: vec![0, 0], ..record() };
        let Object { key, etag, size, .. } = &record.object;
        let key = checksum(
            CrcAlgorithm::Crc64Xz,
            format!("{key}\0{etag}\0{size}\0b\x002097152\0{text}").as_bytes(),
        );
        let sum = checksum(CrcAlgorithm::Crc64Xz, [key, 3, 33].map(u64::to_le_bytes).as_flattened());
        record.replay([3, 33, sum].map(u64::to_le_bytes).as_flattened());
        assert_eq!(record.ready_blocks().collect::<Vec<_>>(), [(BlockIndex(3), 33)], "{text}");
    }
}
