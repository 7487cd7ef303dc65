//! The trait of a server: what differs between buckets and hubs of each kind.
//!
//! `source` lists through it, and `connection` asks it for the form of each GET. The implementations are in `sources`.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use async_trait::async_trait;

use super::error::Result;
use super::list::choose::Selection;
use super::list::patterns::ObjectFilter;
use super::route::Route;
use super::session::{Headers, Session};
use crate::layer::{LayerIndexes, PackedLayer};
use crate::saved::SavedVersion;
use crate::xet::Xet;
use ossc_base::{Digest, Object, Polynomial};

/// Headers with the CRC-64/XZ of the whole object, also on ranged responses; unsigned decimal. Absent for some old or
/// copied objects. The second one is that of COS (tencentcloud.com "CRC64 Check").
const CRC64_HEADERS: [&str; 2] = ["x-oss-hash-crc64ecma", "x-cos-hash-crc64ecma"];
/// Header with the type of the object; `Symlink` for a symbolic link.
pub(crate) const OBJECT_TYPE_HEADER: &str = "x-oss-object-type";
/// Type of a symbolic link. Size, version and storage class in the response are then those of the link's target, and
/// all other headers the link's own (help.aliyun.com "HeadObject"), so its checksum proves nothing.
pub(crate) const SYMLINK: &str = "Symlink";

/// Finds the value of a response header by its name in lower case.
pub(crate) type HeaderLookup<'a> = &'a dyn Fn(&str) -> Option<&'a str>;

/// Which parts of a multipart upload to ask for. Each needs a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ask {
    /// The first and the last part, and the others only if these two show that the parts are unequal.
    FirstAndLast,
    All,
}

/// A tar archive with files that have no digests of their own.
#[derive(Debug)]
pub struct Archive {
    /// Digest of all its bytes.
    pub digest: Digest,
    /// Size in bytes.
    pub size: u64,
    /// The key of each such file, after the bytes that come before it.
    pub parts: Vec<(Vec<u8>, String)>,
    /// The bytes after the last one.
    pub tail: Vec<u8>,
}

/// A bucket or a repository. Only `session` and `list` are required; the defaults are those of a server that sends each
/// object from its endpoint, and has no checksums beside those in its listing and the CRC-64 of OSS.
#[async_trait]
pub(crate) trait HttpSource: Debug + Send + Sync {
    /// Signs and sends its requests.
    fn session(&self) -> &Session;

    /// Lists the objects at the prefix of the session, in key order.
    async fn list(&self, filter: &ObjectFilter) -> Result<Selection>;

    /// What the last listing has pinned, for [`Self::restore_version`] of another client.
    fn save_version(&self) -> SavedVersion {
        SavedVersion::ETags
    }

    /// Pins the version that another client has listed.
    fn restore_version(&self, _: SavedVersion) {}

    /// Fails if the last listing showed that this source only adds files to a model that is somewhere else.
    fn check_has_model(&self, _: &ObjectFilter) -> Result<()> {
        Ok(())
    }

    /// Discovers what the settings leave open, such as the region. Returns `false` if it must be retried.
    async fn locate(&self) -> bool {
        true
    }

    /// Current metadata of a listed object, with its digest.
    async fn head(&self, object: &Object, _: Ask) -> Result<Object> {
        Ok(object.clone())
    }

    /// Returns the headers of a GET. `is_whole` means that it has no range.
    fn get_headers(&self, _is_whole: bool) -> Headers {
        &[]
    }

    /// Called if a GET of a whole object succeeded only without those headers.
    fn on_refused_headers(&self) {}

    /// Whether digests come only with a HEAD, or with a GET that has no range.
    fn needs_digest_request(&self) -> bool {
        false
    }

    /// Returns the digest in the response to a GET, and whether a HEAD would reveal nothing more.
    fn digest_in(&self, header: HeaderLookup<'_>, _is_whole: bool) -> (Option<Digest>, bool) {
        (crc64_xz(header), true)
    }

    /// The offset of an object that is a part of a larger blob, and the size of this blob.
    fn in_blob(&self, _: &Object) -> Option<(u64, u64)> {
        None
    }

    /// The archive whose digest covers a listed object.
    fn archive_of(&self, _: &Object) -> Option<Arc<Archive>> {
        None
    }

    /// Makes later listings show the files of the layers that these indexes know.
    fn set_layer_indexes(&self, _: &Arc<dyn LayerIndexes>) {}

    /// The layer that a listed object is, or is unpacked from.
    fn layer_of(&self, _: &Object) -> Option<PackedLayer> {
        None
    }

    /// Where to request an object; None = at the endpoint, by its key.
    async fn route(&self, _: &Object) -> Result<Option<Arc<Route>>> {
        Ok(None)
    }

    /// Returns the Xet storage that holds an object. Until the object's route is known, returns that of other objects.
    fn xet(&self, _: &Object) -> Option<Arc<Xet>> {
        None
    }

    /// The commit that the load is pinned to, if the source has commits. Sends no request after a listing.
    async fn commit(&self) -> Result<Option<String>> {
        Ok(None)
    }

    /// The commit that changed each file last, by its path, if the last listing names these.
    fn last_commits(&self) -> BTreeMap<String, String> {
        BTreeMap::new()
    }

    /// Sends one request whose error shows a rate limit, for which a listing would wait.
    async fn probe_rate_limit(&self) -> Result<()> {
        Ok(())
    }
}

/// The CRC-64/XZ in a response; None for a symbolic link, whose checksum is not that of the bytes.
pub(crate) fn crc64_xz(header: HeaderLookup<'_>) -> Option<Digest> {
    let crc64 = CRC64_HEADERS.into_iter().find_map(header)?.parse().ok()?;
    if header(OBJECT_TYPE_HEADER) == Some(SYMLINK) {
        return None;
    }
    Some(Digest::from_crc64(Polynomial::Xz, crc64))
}
