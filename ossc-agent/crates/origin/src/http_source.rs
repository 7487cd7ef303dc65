//! The trait for sources that speak HTTP: buckets, model hubs and container registries.
//!
//! The module `source` lists objects through this trait, and `connection` asks it how to send each GET. The
//! implementations are in `sources`.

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

/// Headers with the CRC-64/XZ of the whole object, as an unsigned decimal number.
///
/// Ranged responses have the header too, but some old or copied objects lack it. OSS sends the first header, and
/// Tencent's COS sends the second (tencentcloud.com "CRC64 Check").
const CRC64_HEADERS: [&str; 2] = ["x-oss-hash-crc64ecma", "x-cos-hash-crc64ecma"];
/// Header with the type of the object; `Symlink` for a symbolic link.
pub(crate) const OBJECT_TYPE_HEADER: &str = "x-oss-object-type";
/// The object type of a symbolic link.
///
/// In the response for a link, the size, version and storage class describe the link's target. All other headers
/// describe the link itself (help.aliyun.com "HeadObject"), so the checksum cannot verify the target's bytes.
pub(crate) const SYMLINK: &str = "Symlink";

/// Finds the value of a response header by its name in lower case.
pub(crate) type HeaderLookup<'a> = &'a dyn Fn(&str) -> Option<&'a str>;

/// Which parts of a multipart upload to query for their sizes. Each part takes one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ask {
    /// Query the first and the last part. Query the other parts only if the object's size shows that they cannot all
    /// have the size of the first part.
    FirstAndLast,
    /// Query every part.
    All,
}

/// A tar archive whose files have no digests of their own. The files are verified by hashing the whole archive.
#[derive(Debug)]
pub struct Archive {
    /// Digest of all its bytes.
    pub digest: Digest,
    /// Size in bytes.
    pub size: u64,
    /// For each file in order: the archive's bytes between the previous file and this file, and the file's key.
    pub parts: Vec<(Vec<u8>, String)>,
    /// The archive's bytes after the last file.
    pub tail: Vec<u8>,
}

/// A bucket or a repository.
///
/// Only `session` and `list` are required. The default methods suit a server that sends each object from its own
/// endpoint, and whose only checksums are the digests in its listing and OSS's CRC-64.
#[async_trait]
pub(crate) trait HttpSource: Debug + Send + Sync {
    /// The session that signs and sends this source's requests.
    fn session(&self) -> &Session;

    /// Lists the objects at the prefix of the session, in key order.
    async fn list(&self, filter: &ObjectFilter) -> Result<Selection>;

    /// Returns what identifies the version that was last listed, such as a commit. Another client can pass the result
    /// to [`Self::restore_version`].
    fn save_version(&self) -> SavedVersion {
        SavedVersion::ETags
    }

    /// Makes all later requests use the version that another client has listed.
    fn restore_version(&self, _: SavedVersion) {}

    /// Fails if the last listing showed that this source only adds files to a base model that is stored elsewhere.
    fn check_has_model(&self, _: &ObjectFilter) -> Result<()> {
        Ok(())
    }

    /// Discovers what the settings do not specify, such as the region. Returns `false` if the discovery failed and must
    /// be retried.
    async fn locate(&self) -> bool {
        true
    }

    /// Current metadata of a listed object, with its digest.
    async fn head(&self, object: &Object, _: Ask) -> Result<Object> {
        Ok(object.clone())
    }

    /// Returns the additional headers for a GET. `is_whole` means that the GET has no `Range` header.
    fn get_headers(&self, _is_whole: bool) -> Headers {
        &[]
    }

    /// Called if a GET of a whole object succeeded only without the headers from `get_headers`.
    fn on_refused_headers(&self) {}

    /// Whether the response to a ranged GET lacks the digest. The digest then requires a HEAD, or a GET without a
    /// range.
    fn needs_digest_request(&self) -> bool {
        false
    }

    /// Returns the digest in the response to a GET. The second value is true if a HEAD would reveal nothing more about
    /// the digest.
    fn digest_in(&self, header: HeaderLookup<'_>, _is_whole: bool) -> (Option<Digest>, bool) {
        (crc64_xz(header), true)
    }

    /// If the object is part of a larger blob, returns its offset in the blob and the size of the blob.
    fn in_blob(&self, _: &Object) -> Option<(u64, u64)> {
        None
    }

    /// Returns the tar archive that contains a listed object, if the object is verified through the archive's digest.
    fn archive_of(&self, _: &Object) -> Option<Arc<Archive>> {
        None
    }

    /// Provides the file lists of container image layers that were unpacked before, so that later listings show their
    /// files.
    fn set_layer_indexes(&self, _: &Arc<dyn LayerIndexes>) {}

    /// Returns the container image layer that a listed object stands for, or from which it is unpacked.
    fn layer_of(&self, _: &Object) -> Option<PackedLayer> {
        None
    }

    /// Returns the address at which to request an object. `None` means that the object is requested from the endpoint
    /// by its key.
    async fn route(&self, _: &Object) -> Result<Option<Arc<Route>>> {
        Ok(None)
    }

    /// Returns the Xet storage (of Hugging Face) that holds an object. Before the hub was asked for the object's
    /// address, it is unknown whether the object is in Xet. This function then returns the storage if other objects of
    /// this source are in it.
    fn xet(&self, _: &Object) -> Option<Arc<Xet>> {
        None
    }

    /// The commit that the load is pinned to, if the source has commits. Sends no request after a listing.
    async fn commit(&self) -> Result<Option<String>> {
        Ok(None)
    }

    /// Maps the path of each file to the commit that last changed it, if the last listing included these commits.
    fn last_commits(&self) -> BTreeMap<String, String> {
        BTreeMap::new()
    }

    /// Sends one request, and returns the error if the server is limiting requests. A listing would wait instead of
    /// reporting that error.
    async fn probe_rate_limit(&self) -> Result<()> {
        Ok(())
    }
}

/// Returns the CRC-64/XZ in a response. Returns `None` for a symbolic link, because its checksum does not describe the
/// target's bytes.
pub(crate) fn crc64_xz(header: HeaderLookup<'_>) -> Option<Digest> {
    let crc64 = CRC64_HEADERS.into_iter().find_map(header)?.parse().ok()?;
    if header(OBJECT_TYPE_HEADER) == Some(SYMLINK) {
        return None;
    }
    Some(Digest::from_crc64(Polynomial::Xz, crc64))
}
