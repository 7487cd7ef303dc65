//! Response headers that several kinds of source send, and the check of an ETag.

use std::time::SystemTime;

use ossc_base::ETag;

/// Headers with a finer code of an error: `EC` of OSS, the only code of Hugging Face.
pub(crate) const EC_HEADERS: [&str; 2] = ["x-oss-ec", "x-error-code"];
/// Headers with the seconds until a limit ends: `55`, and `"resolvers";r=0;t=55` of Hugging Face.
pub(crate) const RETRY_HEADERS: [&str; 2] = ["retry-after", "ratelimit"];
/// Header with the region of the bucket, also on S3's error responses.
pub(crate) const REGION_HEADER: &str = "x-amz-bucket-region";

/// Whether the time in a listing is that of a `Last-Modified`, which has no fraction of a second.
pub(crate) fn is_same_second(listed: SystemTime, header: SystemTime) -> bool {
    listed.duration_since(header).is_ok_and(|fraction| fraction.as_secs() == 0)
}

/// The ETag, if it can be sent back in a header.
pub(crate) fn parse_etag(raw: &str) -> Option<ETag> {
    let usable = !raw.is_empty() && raw.bytes().all(|byte| byte.is_ascii_graphic());
    usable.then(|| ETag::new(raw))
}
