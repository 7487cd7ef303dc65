//! The trait for sources that speak HTTP: buckets, model hubs and container registries.
//!
//! ossc downloads a model's [objects](ossc_base::Object) with ranged GET requests, whatever the source is. But sources
//! differ in how they list objects, where they serve them, and which [digests](ossc_base::Digest) they provide. This
//! trait hides these differences.
//!
//! The module `source` lists objects through the trait, and the module `connection` asks it how to send each GET. The
//! implementations are in the module `sources`.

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

/// What the response to a GET tells about an object's digest.
pub(crate) enum DigestAnswer {
    /// The digest, or that there is none. A HEAD would reveal nothing more.
    Final(Option<Digest>),
    /// Nothing, but further requests may reveal a digest.
    Unknown,
}

/// Headers with the CRC-64/XZ of the whole object, as an unsigned decimal number.
///
/// Alibaba Cloud OSS sends the first header, and Tencent's COS sends the second (tencentcloud.com, page `CRC64 Check`).
/// The header is also sent with a range of the object. Some old or copied objects do not have it.
const CRC64_HEADERS: [&str; 2] = ["x-oss-hash-crc64ecma", "x-cos-hash-crc64ecma"];
/// The header with the type of an object in Alibaba Cloud OSS.
pub(crate) const OBJECT_TYPE_HEADER: &str = "x-oss-object-type";
/// The value of that header for a symbolic link.
///
/// In the response for a link, the size, version and storage class describe the link's target. All other headers
/// describe the link itself (help.aliyun.com, page `HeadObject`). So the response's checksum cannot verify the target's
/// bytes.
pub(crate) const SYMLINK: &str = "Symlink";

/// Finds the value of a response header by its name in lower case.
pub(crate) type HeaderLookup<'a> = &'a dyn Fn(&str) -> Option<&'a str>;

/// Which parts of a multipart upload to query for their sizes.
///
/// For an object that was uploaded in parts, a store may report only a checksum of the parts' checksums. Verifying that
/// value needs the size of each part, and each query takes one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ask {
    /// Query the first and the last part, and assume that the parts between them are as large as the first. If that
    /// does not add up to the object's size, query all parts.
    FirstAndLast,
    /// Query every part.
    All,
}

/// A tar archive whose files have no digests of their own. The files are verified by hashing the whole archive.
#[derive(Debug)]
pub struct Archive {
    /// The digest of the whole archive.
    pub digest: Digest,
    /// Size in bytes.
    pub size: u64,
    /// A pair for each file, in the order of the archive: the padding and tar headers before the file, and the file's
    /// key. Together with the files and `tail`, these bytes reproduce the archive.
    pub parts: Vec<(Vec<u8>, String)>,
    /// The archive's bytes after the last file.
    pub tail: Vec<u8>,
}

/// How much of its object a request is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Coverage {
    Whole,
    /// The request has a `Range` header.
    Range,
}

/// A bucket or a repository.
///
/// Only `session` and `list` are required. The default methods assume that the server sends each object itself, without
/// a redirect. They also assume that the only checksums are the digests in the listing, and the CRC-64 header of OSS.
#[async_trait]
pub(crate) trait HttpSource: Debug + Send + Sync {
    /// The session that signs and sends this source's requests.
    fn session(&self) -> &Session;

    /// Lists the objects at the prefix of the session, in key order.
    async fn list(&self, filter: &ObjectFilter) -> Result<Selection>;

    /// Returns the version that was last listed, such as a commit. Another client can pass the result to
    /// [`Self::restore_version`].
    ///
    /// By default, only the ETags of the objects identify the version, and nothing else needs to be saved.
    fn save_version(&self) -> SavedVersion {
        SavedVersion::ETags
    }

    /// Makes all later requests use the version that another client has listed.
    fn restore_version(&self, _: SavedVersion) {}

    /// Fails if the last listing showed that this source only adds files to a base model that is stored elsewhere.
    fn check_has_model(&self, _: &ObjectFilter) -> Result<()> {
        Ok(())
    }

    /// Discovers settings that the user has not given, such as a bucket's region.
    ///
    /// Returns `false` if the discovery failed and must be retried. By default, there is nothing to discover.
    async fn locate(&self) -> bool {
        true
    }

    /// Fetches the current metadata of a listed object, including its digest.
    async fn head(&self, object: &Object, _: Ask) -> Result<Object> {
        Ok(object.clone())
    }

    /// Returns the additional headers for a GET.
    fn get_headers(&self, _: Coverage) -> Headers {
        &[]
    }

    /// Records that the store rejects the headers from `get_headers`. This is called if a GET of a whole object
    /// succeeded only without those headers.
    fn on_refused_headers(&self) {}

    /// Whether the response to a ranged GET lacks the digest. The digest then requires a HEAD, or a GET without a
    /// range.
    fn needs_digest_request(&self) -> bool {
        false
    }

    /// Returns the digest in the response to a GET. `is_whole` says whether that is about the whole object.
    fn digest_in(&self, header: HeaderLookup<'_>, _is_whole: bool) -> DigestAnswer {
        DigestAnswer::Final(crc64_xz(header))
    }

    /// If the object is part of a larger download (a registry's blob), returns its offset in the blob and the size of
    /// the blob.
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

    /// Returns the container image layer that belongs to a listed object. The object is either a layer that is not
    /// unpacked yet, or a file inside the layer.
    fn layer_of(&self, _: &Object) -> Option<PackedLayer> {
        None
    }

    /// Returns the address at which to request an object. `None` means that the object is requested from the endpoint
    /// by its key.
    async fn route(&self, _: &Object) -> Result<Option<Arc<Route>>> {
        Ok(None)
    }

    /// Returns the Xet storage that holds an object. Xet is the storage system of Hugging Face.
    ///
    /// Only the hub's answer to a request for the object shows whether the object is in Xet. Before that answer, the
    /// object is assumed to be in Xet if other objects of this source are.
    fn xet(&self, _: &Object) -> Option<Arc<Xet>> {
        None
    }

    /// Returns the commit that the download uses, if the source has commits. After a listing, this sends no request.
    async fn commit(&self) -> Result<Option<String>> {
        Ok(None)
    }

    /// Maps the path of each file to the commit that last changed it, if the last listing included these commits.
    fn last_commits(&self) -> BTreeMap<String, String> {
        BTreeMap::new()
    }

    /// Sends one request, and returns an error if the server's rate limit is reached.
    ///
    /// A listing cannot serve as this check, because a listing waits for the limit to end instead of reporting it.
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
