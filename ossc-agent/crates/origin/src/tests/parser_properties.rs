//! Property tests of the parsers with random and damaged input. The parsers must never panic, and the head of a
//! response must be accepted only if it says exactly what was requested. The input is random bytes, and correct
//! responses with random damage.

use proptest::prelude::*;

use super::*;
use crate::error::ErrorResponse;
use crate::response;
use ossc_base::ByteRange;

const HEAD: &str = "HTTP/1.1 206 Partial Content\r\nContent-Length: 100\r\nContent-Range: bytes 100-199/1000\r\n\
    ETag: \"5B3C1A2E053D763E1B002CC607C5A0FE-26\"\r\nConnection: keep-alive\r\n\r\n";
const PAGE: &str = "<ListBucketResult><EncodingType>url</EncodingType><IsTruncated>true</IsTruncated>\
    <NextContinuationToken>t</NextContinuationToken><Contents><Key>m%2Fa</Key><LastModified>2026-01-02T03:04:05Z\
    </LastModified><ETag>\"A\"</ETag><Size>1</Size></Contents></ListBucketResult>";
const ERROR: &str = "<Error><Code>NoSuchKey</Code><Message>m</Message><EC>1</EC></Error>";

/// A text with some bytes replaced.
fn corrupted(text: &'static str) -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec((0..text.len(), any::<u8>()), 0..8).prop_map(move |changes| {
        let mut bytes = text.as_bytes().to_vec();
        for (place, byte) in changes {
            bytes[place] = byte;
        }
        bytes
    })
}

fn arbitrary_or_corrupted(text: &'static str) -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![prop::collection::vec(any::<u8>(), 0..300), corrupted(text)]
}

proptest! {
    #[test]
    fn heads(bytes in arbitrary_or_corrupted(HEAD)) {
        let range = ByteRange::new(100, 200);
        if let Ok(Some((head, length))) = response::parse(&bytes) {
            prop_assert!(length <= bytes.len());
            if head.check_range("oss://b/k", &object(1000), range, None).is_ok() {
                prop_assert_eq!(head.status, 206);
                // Without a length, the range gives it.
                prop_assert!(head.content_length.is_none_or(|length| length == range.len()));
                prop_assert!(String::from_utf8_lossy(&bytes).contains("bytes 100-199/1000"));
            }
        }
    }

    #[test]
    fn pages(bytes in arbitrary_or_corrupted(PAGE)) {
        if let Ok(page) = sources::bucket::page::parse(&bytes, "m/", sources::bucket::page::Paging::Encoded, Default::default()) {
            prop_assert!(page.objects.iter().all(|listed| listed.object.key.starts_with("m/")));
        }
    }

    #[test]
    fn errors(bytes in arbitrary_or_corrupted(ERROR), status in any::<u16>()) {
        let err = String::from_utf8_lossy(&bytes).into_owned();
        let facts = ErrorResponse { status, err: Some(&err), body: &bytes, ..ErrorResponse::new(&crate::sources::oss::codes::PROVIDER, 0) };
        let error = Error::Service(Box::new(ServiceError::new("GET", "oss://b/k", &facts)));
        prop_assert!(!error.to_string().contains(char::is_control));
    }
}
