//! Reads an object's size, ETag, time and checksum from response headers. Pure. Used for HEAD, by listings for the
//! fields that both have, and by the data path for ETag and checksum. A response without size, ETag or time describes
//! nothing that could be loaded and is refused.

use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::http::Response;
use ossc_base::{Digest, ETag, Object, Polynomial, SourceId};

/// Headers with the CRC-64/XZ of the whole object, also on ranged responses; unsigned decimal. Absent for some old or
/// copied objects. The second one is that of COS (tencentcloud.com "CRC64 Check").
pub(super) const CRC64_HEADERS: [&str; 2] = ["x-oss-hash-crc64ecma", "x-cos-hash-crc64ecma"];
/// Headers of S3 with the CRC-64/NVME of an object, and with what it is the checksum of.
pub(super) const NVME_HEADER: &str = "x-amz-checksum-crc64nvme";
pub(super) const CHECKSUM_TYPE_HEADER: &str = "x-amz-checksum-type";
/// Headers with the id of a request, of OSS, S3, moto, COS, TOS, OBS and Google Cloud Storage.
pub(super) const REQUEST_ID_HEADERS: [&str; 7] = [
    "x-oss-request-id",
    "x-amz-request-id",
    "x-amzn-requestid",
    "x-cos-request-id",
    "x-tos-request-id",
    "x-obs-request-id",
    "x-guploader-uploadid",
];
/// Headers with a finer code of an error: `EC` of OSS, the only code of Hugging Face.
pub(super) const EC_HEADERS: [&str; 2] = ["x-oss-ec", "x-error-code"];
/// Headers with the seconds until a limit ends: `55`, and `"resolvers";r=0;t=55` of Hugging Face.
pub(super) const RETRY_HEADERS: [&str; 2] = ["retry-after", "ratelimit"];
/// Header with the region of the bucket, also on S3's error responses.
pub(super) const REGION_HEADER: &str = "x-amz-bucket-region";
/// Largest object that OSS stores, 48.8 TB (help.aliyun.com "limits"); a larger size means a broken response.
pub(super) const MAX_OBJECT_BYTES: u64 = 48_800_000_000_000;

/// Header with the type of the object; `Symlink` for a symbolic link.
pub(super) const OBJECT_TYPE_HEADER: &str = "x-oss-object-type";
/// Type of a symbolic link. Size, version and storage class in the response are then those of the link's target, and
/// all other headers the link's own (help.aliyun.com "HeadObject"), so its checksum proves nothing.
pub(super) const SYMLINK: &str = "Symlink";

/// Whether an object must be restored before it can be read. This depends on its storage class, and on `x-oss-restore`
/// or `RestoreInfo`, which exist after a restore was requested. S3 reads GLACIER_IR at once.
pub(super) fn is_archived(storage_class: &str, restore: Option<&str>) -> bool {
    let is_restored = restore.is_some_and(|restore| restore.contains("ongoing-request=\"false\""));
    let is_archive =
        storage_class.ends_with("Archive") || matches!(storage_class, "GLACIER" | "DEEP_ARCHIVE");
    is_archive && !is_restored
}

/// Whether a HEAD response is that of a symbolic link.
pub(super) fn is_symlink(response: &Response) -> bool {
    response.header(OBJECT_TYPE_HEADER) == Some(SYMLINK)
}

/// The object that a HEAD response describes, or what is wrong with the response.
pub(super) fn from_head(
    key: &str,
    name: &str,
    response: &Response,
    polynomial: Polynomial,
) -> Result<Object, &'static str> {
    let size: u64 = response
        .header("content-length")
        .and_then(|text| text.parse().ok())
        .filter(|size| *size <= MAX_OBJECT_BYTES)
        .ok_or("no usable Content-Length")?;
    let etag = response.header("etag").and_then(parse_etag).ok_or("no usable ETag")?;
    let modified: SystemTime = response
        .header("last-modified")
        .and_then(|text| httpdate::parse_http_date(text).ok())
        .ok_or("no usable Last-Modified")?;
    let crc64 = match polynomial {
        Polynomial::Xz => response.any_header(&CRC64_HEADERS).and_then(|text| text.parse().ok()),
        Polynomial::Nvme => crc64_nvme(response.header(NVME_HEADER), response.header(CHECKSUM_TYPE_HEADER)),
    };
    let crc64 = crc64.filter(|_| !is_symlink(response));
    Ok(Object {
        key: key.to_owned(),
        name: name.to_owned(),
        size,
        etag,
        modified,
        digest: crc64.map(|crc64| Digest::from_crc64(polynomial, crc64)),
        polynomial,
        source: SourceId::default(),
    })
}

/// The CRC-64/NVME of the whole object, big endian (docs.aws.amazon.com "Checking object integrity"). A composite
/// checksum is that of the checksums of parts.
pub(super) fn crc64_nvme(value: Option<&str>, kind: Option<&str>) -> Option<u64> {
    let bytes = STANDARD.decode(value?).ok().filter(|_| kind == Some("FULL_OBJECT"))?;
    bytes.try_into().ok().map(u64::from_be_bytes)
}

/// The ETag, if it can be sent back in a header.
pub(super) fn parse_etag(raw: &str) -> Option<ETag> {
    let usable = !raw.is_empty() && raw.bytes().all(|byte| byte.is_ascii_graphic());
    usable.then(|| ETag::new(raw))
}
