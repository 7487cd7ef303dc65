//! Reads an object's size, ETag, time and storage class from the response to a HEAD.
//!
//! A response without a size or an ETag is rejected, because the object cannot be downloaded without them.

use std::time::SystemTime;

use crate::error::{Error, Result};
use crate::http_source::{OBJECT_TYPE_HEADER, SYMLINK};
use crate::list::listed::ListedObject;
use crate::response::parse_etag;
use crate::session::Session;
use ossc_base::{Object, SourceId};
use ossc_http::exchange::Response;

/// The end of the error message for a server that responds with a web page instead of acting as a store.
pub(super) const WEB_PAGE: &str = "a web page: the endpoint may be that of a web console; \
     hint: set it to the host and port of the store's API (MinIO serves its console on port 9001, and its \
     API on 9000)";

/// Whether an object is in archive storage, and must be restored before it can be read.
///
/// `restore` is the value of the header `x-oss-restore` or `x-amz-restore`, or of a listing's `RestoreInfo`. It exists
/// only after a restore was requested. S3's class GLACIER_IR can be read without a restore.
pub(crate) fn is_archived(storage_class: &str, restore: Option<&str>) -> bool {
    let is_restored = restore.is_some_and(|restore| restore.contains("ongoing-request=\"false\""));
    let is_archive =
        storage_class.ends_with("Archive") || matches!(storage_class, "GLACIER" | "DEEP_ARCHIVE");
    is_archive && !is_restored
}

/// Parses the response to a HEAD of `key`. The result has no digest, because each store reports that in its own
/// headers.
///
/// For a symbolic link, the response describes the link's target. `listed_size` stands in for a `Content-Length` that a
/// proxy has removed, which RFC 9110, 9.3.2 allows.
pub(crate) fn parse(
    session: &Session,
    key: &str,
    listed_size: Option<u64>,
    response: &Response,
) -> Result<ListedObject> {
    let missing = |name| Error::protocol(&session.object_url(key), format!("no usable {name}"));
    if response.header("etag").is_none()
        && response.header("content-type").is_some_and(|kind| kind.starts_with("text/html"))
    {
        return Err(session.bad_listing(key, &format!("the response is not an object, but {WEB_PAGE}")));
    }

    let size = response.header("content-length").and_then(|text| text.parse().ok()).or(listed_size);
    let modified = response.header("last-modified").and_then(|text| httpdate::parse_http_date(text).ok());
    let object = Object {
        key: key.to_owned(),
        name: session.name(key).to_owned(),
        size: size.filter(|size| *size <= Object::MAX_SIZE).ok_or_else(|| missing("Content-Length"))?,
        etag: response.header("etag").and_then(parse_etag).ok_or_else(|| missing("ETag"))?,
        // Some gateways omit the time, which RFC 9110, 8.8.2.1 allows. The ETag alone then identifies the version. Use
        // a fixed time, so that the object does not seem to change.
        modified: modified.unwrap_or(SystemTime::UNIX_EPOCH),
        digest: None,
        // The variant of CRC-64 that this store uses.
        polynomial: session.endpoint.provider.polynomial,
        // A model may have several sources. The client sets the real index when it combines their listings.
        source: SourceId::default(),
    };

    let is_symlink = response.header(OBJECT_TYPE_HEADER) == Some(SYMLINK);
    let class = response.any_header(&["x-oss-storage-class", "x-amz-storage-class"]).unwrap_or_default();
    let restore = response.any_header(&["x-oss-restore", "x-amz-restore"]);
    // The response does not say whether a link's target has been restored, so never report a link as archived.
    Ok(ListedObject { object, is_symlink, is_archived: !is_symlink && is_archived(class, restore) })
}
