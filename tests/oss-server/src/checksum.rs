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
    /// MD5, which only the ETag has.
    Md5,
}

impl Algorithm {
    fn header(self) -> Option<&'static str> {
        Some(match self {
            Self::Crc32 => "x-amz-checksum-crc32",
            Self::Crc32c => "x-amz-checksum-crc32c",
            Self::Sha1 => "x-amz-checksum-sha1",
            Self::Sha256 => "x-amz-checksum-sha256",
            Self::Md5 => return None,
        })
    }

    fn of(self, bytes: &[u8]) -> Vec<u8> {
        let crc = |algorithm| crc_fast::checksum(algorithm, bytes).to_be_bytes()[4..].to_vec();
        match self {
            Self::Crc32 => crc(CrcAlgorithm::Crc32IsoHdlc),
            Self::Crc32c => crc(CrcAlgorithm::Crc32Iscsi),
            Self::Md5 => md5::Md5::digest(bytes).to_vec(),
            Self::Sha1 => Sha1::digest(bytes).to_vec(),
            Self::Sha256 => Sha256::digest(bytes).to_vec(),
        }
    }
}

/// The checksum of an object.
#[derive(Debug, Clone)]
pub(crate) struct UploadChecksum {
    algorithm: Algorithm,
    sum: Vec<u8>,
    /// The bytes and the checksum of each part, if the checksum is composite.
    pub(crate) parts: Vec<(Range<u64>, String)>,
}

impl UploadChecksum {
    /// The checksum of all bytes, or with `part_sizes` that of the checksums of the parts. The last size repeats up to the end of
    /// the content, which is read into memory. A last size of 0 adds an empty part.
    pub(crate) fn new(content: &Content, algorithm: Algorithm, part_sizes: &[usize]) -> io::Result<Self> {
        let mut bytes = vec![0; usize::try_from(content.size()).map_err(io::Error::other)?];
        content.open()?.read_at(0, &mut bytes)?;
        let Some(last) = part_sizes.last() else {
            return Ok(Self { algorithm, sum: algorithm.of(&bytes), parts: Vec::new() });
        };
        let (mut parts, mut sums, mut start) = (Vec::new(), Vec::new(), 0);
        while start < bytes.len() || parts.len() + 1 == part_sizes.len() && *last == 0 {
            let end = bytes.len().min(start + part_sizes.get(parts.len()).unwrap_or(last));
            let sum = algorithm.of(&bytes[start..end]);
            parts.push((start as u64..end as u64, BASE64_STANDARD.encode(&sum)));
            sums.extend(sum);
            start = end;
        }
        Ok(Self { algorithm, sum: algorithm.of(&sums), parts })
    }

    /// The ETag without the number of parts, if it is this checksum.
    pub(crate) fn etag(&self) -> Option<String> {
        (self.algorithm == Algorithm::Md5).then(|| hex::encode(&self.sum))
    }

    /// The MD5 of all bytes, if this is one.
    pub(crate) fn whole_md5(&self) -> Option<&[u8]> {
        (self.algorithm == Algorithm::Md5 && self.parts.is_empty()).then_some(&self.sum)
    }

    /// Adds the checksum of the object, or of the part with this index.
    pub(crate) fn set_headers(&self, response: &mut Response, dialect: Dialect, part: Option<usize>) {
        let Some(header) = self.algorithm.header() else { return };
        let sum = BASE64_STANDARD.encode(&self.sum);
        if dialect == Dialect::Google {
            // <https://cloud.google.com/storage/docs/xml-api/reference-headers#xgooghash>
            return response.set_header("x-goog-hash", format!("crc32c={sum}"));
        }
        let (value, kind) = match self.parts.len() {
            0 => (sum, "FULL_OBJECT"),
            count => (format!("{sum}-{count}"), "COMPOSITE"),
        };
        let value = part.and_then(|part| self.parts.get(part)).map_or(&value, |(_, value)| value);
        response.set_header(header, value.as_str());
        response.set_header("x-amz-checksum-type", kind);
    }
}
