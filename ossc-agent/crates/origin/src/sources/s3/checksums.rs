//! Finds the checksums of an S3 object in the headers of a response.
//!
//! The first checksum that can be used verifies the downloaded file. They are tried in this order:
//!
//! 1. S3's `x-amz-checksum-*`, with the fastest algorithm first.
//! 2. Google's `x-goog-hash`.
//! 3. The ETag, if it is an MD5.
//! 4. The MD5 that rclone stores in the metadata of a multipart upload (rclone.org/s3, section `Hashes`).
//!
//! Sources: docs.aws.amazon.com "Checking object integrity for data uploads", cloud.google.com "Hashes and ETags". This
//! module does no I/O.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::http_source::HeaderLookup;
use ossc_base::{Algorithm, Digest, Polynomial};

/// The headers that carry a checksum in base64, ordered from the fastest to the slowest algorithm.
const HEADERS: [(&str, Algorithm); 5] = [
    ("x-amz-checksum-crc64nvme", Algorithm::Crc64(Polynomial::Nvme)),
    ("x-amz-checksum-crc32c", Algorithm::Crc32c),
    ("x-amz-checksum-crc32", Algorithm::Crc32),
    ("x-amz-checksum-sha256", Algorithm::Sha256),
    ("x-amz-checksum-sha1", Algorithm::Sha1),
];

/// A checksum that a store has sent for an object.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Offered {
    /// The checksum of all bytes.
    Whole(Digest),
    /// A checksum that is computed from the checksums of the parts of a multipart upload, together with the number of
    /// parts. The headers do not state the sizes of the parts.
    Composite(Digest, u32),
}

/// Returns the checksums in the response to a HEAD, or to a GET without a range, with the best first.
pub(super) fn offered(header: HeaderLookup<'_>) -> Vec<Offered> {
    // Strip the quotes, and the `W/` that marks a weak ETag.
    let etag = header("etag").unwrap_or_default().trim_start_matches("W/").trim_matches('"');
    // For a multipart upload, a checksum or an ETag ends with the number of parts, as in `VALUE-12`.
    let part_count_in = |text: &str| text.rsplit_once('-')?.1.parse::<u32>().ok().filter(|parts| *parts > 0);

    let s3_checksum = |(name, algorithm): (&str, Algorithm)| {
        let value = header(name)?;
        let digest = decode(algorithm, value.split('-').next()?)?;
        let is_crc64 = digest.crc64().is_some();
        // Find the number of parts, which is `None` for a checksum of the whole object. The stores Garage and MinIO do
        // not always send the checksum's type. Without the type, a number of parts in the value or in the ETag
        // indicates a composite checksum. A CRC-64 is never composite.
        let parts = match header("x-amz-checksum-type") {
            // Ignore the ETag, because a multipart upload may have a checksum of the whole object too.
            Some("FULL_OBJECT") => part_count_in(value),
            Some("COMPOSITE") => Some(part_count_in(value).or(part_count_in(etag))?),
            _ if is_crc64 => part_count_in(value),
            _ => part_count_in(value).or(part_count_in(etag)),
        };
        match parts {
            None => Some(Offered::Whole(digest)),
            Some(_) if is_crc64 => None,
            Some(parts) => Some(Offered::Composite(digest, parts)),
        }
    };

    let google_checksum = || {
        let crc32c = header("x-goog-hash")?.split(',').find_map(|hash| hash.trim().strip_prefix("crc32c="));
        decode(Algorithm::Crc32c, crc32c?).map(Offered::Whole)
    };

    // The ETag is normally an MD5. For a multipart upload, the ETag is the MD5 of the
    // parts' MD5s. The ETag is not an MD5 if the object is encrypted with a key from the Key Management Service (KMS)
    // or with a customer's key.
    let has_kms_key = header("x-amz-server-side-encryption").is_some_and(|kind| kind != "AES256");
    let is_etag_opaque = has_kms_key || header("x-amz-server-side-encryption-customer-algorithm").is_some();
    let md5 = || {
        if is_etag_opaque {
            return None;
        }
        let digest = Digest::from_hex(Algorithm::Md5, etag.split('-').next()?)?;
        if etag.contains('-') {
            Some(Offered::Composite(digest, part_count_in(etag)?))
        } else {
            Some(Offered::Whole(digest))
        }
    };

    let rclone_md5 = || {
        let is_multipart = etag.contains('-');
        let digest = decode(Algorithm::Md5, header("x-amz-meta-md5chksum")?)?;
        is_multipart.then_some(Offered::Whole(digest))
    };

    let others = [google_checksum(), md5(), rclone_md5()];
    HEADERS.into_iter().map(s3_checksum).chain(others).flatten().collect()
}

fn decode(algorithm: Algorithm, base64: &str) -> Option<Digest> {
    Digest::new(algorithm, &STANDARD.decode(base64).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_best_checksum_of_all_bytes_or_of_the_parts_is_found() {
        const MD5: &str = "\"25f9e794323b453885f5181f1b624d0b\"";
        const PARTS: &str = "\"25f9e794323b453885f5181f1b624d0b-3\"";
        let (crc64, crc32) =
            (("x-amz-checksum-crc64nvme", "rosUhgp5mIg="), ("x-amz-checksum-crc32", "y/Q5Jg=="));
        let kind = |kind| ("x-amz-checksum-type", kind);
        for (etag, headers, wanted) in [
            (PARTS, vec![crc64], "CRC-64 ae8b14860a799888"),
            (PARTS, vec![crc32, crc64, kind("FULL_OBJECT")], "CRC-64 ae8b14860a799888"),
            (PARTS, vec![crc64, kind("COMPOSITE")], "MD5 25f9e794323b453885f5181f1b624d0b of 3"),
            (MD5, vec![crc32], "CRC32 cbf43926"),
            (PARTS, vec![crc32, kind("FULL_OBJECT")], "CRC32 cbf43926"),
            (PARTS, vec![crc32], "CRC32 cbf43926 of 3"),
            (PARTS, vec![("x-amz-checksum-crc32c", "4waSgw==-3"), kind("COMPOSITE")], "CRC32C e3069283 of 3"),
            (PARTS, vec![("x-goog-hash", "crc32c=4waSgw==, md5=x")], "CRC32C e3069283"),
            (MD5, vec![("x-amz-checksum-crc32", "too short")], "MD5 25f9e794323b453885f5181f1b624d0b"),
            (MD5, vec![("x-amz-server-side-encryption", "aws:kms")], ""),
            (MD5, vec![("x-amz-server-side-encryption-customer-algorithm", "AES256")], ""),
            ("25f9e794323b453885f5181f1b624d0b-x", vec![], ""),
        ] {
            let find = |name: &str| {
                headers.iter().chain([&("etag", etag)]).find(|(known, _)| *known == name).map(|pair| pair.1)
            };
            let found = match offered(&find).first() {
                Some(Offered::Whole(digest)) => format!("{} {digest}", digest.algorithm()),
                Some(Offered::Composite(digest, parts)) => {
                    format!("{} {digest} of {parts}", digest.algorithm())
                }
                None => String::new(),
            };
            assert_eq!(found, wanted, "{etag} {headers:?}");
        }
    }
}
