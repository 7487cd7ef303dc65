//! Checksums that S3 keeps because an upload has asked for them.
//!
//! Source: docs.aws.amazon.com "Checking object integrity in Amazon S3", and "HeadObject" for `partNumber`.

use std::io;
use std::ops::Range;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use crc_fast::CrcAlgorithm;
use sha1::Sha1;
use sha2::{Digest as _, Sha256};

use crate::content::Content;
use crate::dialect::Dialect;
use crate::response::Response;

/// Algorithm of a checksum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Algorithm {
    /// The default of boto3.
    Crc32,
    /// Also that of Google Cloud Storage.
    Crc32c,
    /// SHA-1.
    Sha1,
    /// SHA-256.
    Sha256,
}

impl Algorithm {
    fn header(self) -> &'static str {
        match self {
            Self::Crc32 => "x-amz-checksum-crc32",
            Self::Crc32c => "x-amz-checksum-crc32c",
            Self::Sha1 => "x-amz-checksum-sha1",
            Self::Sha256 => "x-amz-checksum-sha256",
        }
    }

    fn of(self, bytes: &[u8]) -> Vec<u8> {
        let crc = |algorithm| crc_fast::checksum(algorithm, bytes).to_be_bytes()[4..].to_vec();
        match self {
            Self::Crc32 => crc(CrcAlgorithm::Crc32IsoHdlc),
            Self::Crc32c => crc(CrcAlgorithm::Crc32Iscsi),
            Self::Sha1 => Sha1::digest(bytes).to_vec(),
            Self::Sha256 => Sha256::digest(bytes).to_vec(),
        }
    }
}

/// The checksum of an object.
#[derive(Debug, Clone)]
pub(crate) struct UploadChecksum {
    algorithm: Algorithm,
    /// As in the header.
    value: String,
    /// The bytes and the checksum of each part, if the checksum is composite.
    pub(crate) parts: Vec<(Range<u64>, String)>,
}

impl UploadChecksum {
    /// The checksum of all bytes, or with `part_size` that of the checksums of the parts. Reads the content into memory.
    pub(crate) fn new(content: &Content, algorithm: Algorithm, part_size: Option<usize>) -> io::Result<Self> {
        let mut bytes = vec![0; usize::try_from(content.size()).map_err(io::Error::other)?];
        content.open()?.read_at(0, &mut bytes)?;
        let Some(part_size) = part_size else {
            return Ok(Self {
                algorithm,
                value: BASE64_STANDARD.encode(algorithm.of(&bytes)),
                parts: Vec::new(),
            });
        };
        let sums: Vec<_> = bytes.chunks(part_size).map(|part| algorithm.of(part)).collect();
        let value = format!("{}-{}", BASE64_STANDARD.encode(algorithm.of(&sums.concat())), sums.len());
        let ranges =
            (0..).step_by(part_size).map(|start| start..content.size().min(start + part_size as u64));
        let parts = ranges.zip(sums.iter().map(|sum| BASE64_STANDARD.encode(sum))).collect();
        Ok(Self { algorithm, value, parts })
    }

    /// Adds the checksum of the object, or of the part with this index.
    pub(crate) fn set_headers(&self, response: &mut Response, dialect: Dialect, part: Option<usize>) {
        if dialect == Dialect::Google {
            // <https://cloud.google.com/storage/docs/xml-api/reference-headers#xgooghash>
            return response.set_header("x-goog-hash", format!("crc32c={}", self.value));
        }
        let value = part.and_then(|part| self.parts.get(part)).map_or(&self.value, |(_, value)| value);
        response.set_header(self.algorithm.header(), value.as_str());
        response.set_header(
            "x-amz-checksum-type",
            if self.parts.is_empty() { "FULL_OBJECT" } else { "COMPOSITE" },
        );
    }
}
