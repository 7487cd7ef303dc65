//! Describes one file of a model, as the model's store lists it.
//!
//! An *object* is a file in a store, whether that is a bucket, a hub or a registry. The crate `origin` lists the
//! objects, `modeldir` creates a local file for each, and `fetch` downloads their bytes in [blocks](crate::Layout).

use std::fmt;
use std::time::SystemTime;

use super::digest::{Algorithm, Digest, Polynomial};

/// An object of the model, at the version that the source listed when the load started.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Object {
    /// Full key in the bucket, decoded UTF-8.
    pub key: String,
    /// The file's path relative to the model directory (`MODEL_DIR`). This is the key without the prefix that the
    /// source's URL (`OSS_PATH`) names. The crate `modeldir` validates the path.
    pub name: String,
    /// Size in bytes.
    pub size: u64,
    /// Identifies the object's version. Every GET sends it as `If-Match`, so that all bytes come from this version.
    pub etag: ETag,
    /// The object's `Last-Modified` time, which OSS reports in whole seconds. It becomes the file's modification
    /// time.
    pub modified: SystemTime,
    /// Checksum or hash of the whole object, if known.
    ///
    /// A model hub includes the digest in its listing. An object store sends it in response to a HEAD request, and
    /// Alibaba Cloud OSS also sends it with each GET. Some objects have no digest, and cannot be verified.
    pub digest: Option<Digest>,
    /// The variant of CRC-64 that is used for the checksums of the object's blocks.
    pub polynomial: Polynomial,
    /// The source from which the object is requested.
    pub source: SourceId,
}

impl Object {
    /// Maximum size of an object in bytes: 48.8 TiB, the highest limit of any store (see the limits page of OSS).
    ///
    /// A larger size can only come from a broken response, and the tables for so many blocks could exhaust the memory.
    pub const MAX_SIZE: u64 = 50_000 << 30;
    /// The suffix that marks an ETag as that of a layer of a container image that must be unpacked.
    ///
    /// The listing contains the layer instead of its files, because the files are known only after unpacking.
    pub const LAYER_MARK: &str = "_layer";
    /// The text that marks an ETag as that of a file that is unpacked from a layer.
    pub const UNPACKED_MARK: &str = "_unpacked_";

    /// Whether this object is a layer of a container image that must be unpacked. The layer itself never becomes a
    /// file.
    #[must_use]
    pub fn is_layer(&self) -> bool {
        self.etag.0.trim_matches('"').ends_with(Self::LAYER_MARK)
    }

    /// Whether this object is a file that is unpacked from a layer. No request can fetch a range of such a file.
    #[must_use]
    pub fn is_unpacked(&self) -> bool {
        self.etag.0.contains(Self::UNPACKED_MARK)
    }

    /// The digest, if it is a CRC-64 that can be combined from the checksums of the blocks.
    #[must_use]
    pub fn crc64(&self) -> Option<u64> {
        self.digest.as_ref().filter(|digest| self.can_combine(digest))?.crc64()
    }

    /// The digest, if it can only be computed by reading the file's bytes in order.
    #[must_use]
    pub fn digest_in_order(&self) -> Option<&Digest> {
        self.digest.as_ref().filter(|digest| !self.can_combine(digest))
    }

    /// Whether a digest of this kind can be combined from the checksums of the blocks. Any other digest must be
    /// computed from the bytes in order.
    #[must_use]
    pub fn can_combine(&self, digest: &Digest) -> bool {
        digest.algorithm() == Algorithm::Crc64(self.polynomial) && !digest.is_composite()
    }

    /// Whether the same store computed the ETags of both objects in the same way.
    ///
    /// If so, either both ETags are MD5 hashes or neither is. One verified file then shows whether the other file's
    /// ETag can serve as a checksum.
    ///
    /// Multipart uploads count as a way of their own. Several stores compute ETags as AWS does, except for multipart
    /// uploads (`useMultipartEtag` in rclone's S3 backend).
    #[must_use]
    pub fn has_etag_like(&self, other: &Self) -> bool {
        let form = |object: &Self| {
            // The ETag of a multipart upload ends in `-` and the number of parts.
            let is_multipart = object.etag.0.contains('-');
            // MinIO appends `-1` not only for an upload of one part, but also to ETags that are random.
            let may_be_random = object.etag.0.ends_with("-1\"");
            (object.source, is_multipart, may_be_random)
        };
        form(self) == form(other)
    }

    /// Wraps a CRC-64 value in a digest that has this object's polynomial.
    #[must_use]
    pub fn digest_of(&self, crc64: u64) -> Digest {
        Digest::from_crc64(self.polynomial, crc64)
    }
}

/// The sum of the sizes. It saturates, because a store may report bogus sizes.
pub fn total_size<'a>(objects: impl IntoIterator<Item = &'a Object>) -> u64 {
    objects.into_iter().fold(0, |sum, object| sum.saturating_add(object.size))
}

/// Returns a hash of the keys, sizes and ETags of the files, which identifies a version of a model.
///
/// The Kubernetes CSI driver stores this hash, so the way it is computed must never change.
#[must_use]
pub fn version_of(objects: &[Object]) -> String {
    let files = objects.iter().filter(|object| !object.name.ends_with('/'));
    let mut files: Vec<_> = files.map(|file| (&file.key, file.size, file.etag.as_str())).collect();
    files.sort_unstable();

    let mut hasher = blake3::Hasher::new();
    for (key, size, etag) in files {
        // The lengths make the text unambiguous, even if a key or an ETag contains spaces.
        hasher.update(format!("{} {key} {size} {} {etag}", key.len(), etag.len()).as_bytes());
    }
    hasher.finalize().to_hex().to_string()
}

/// Index of a source in the list of a model's sources. A model may be spread over several buckets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct SourceId(pub u16);

/// An entity tag as on the wire, quotes included.
///
/// Tags are opaque and compared byte for byte, with three exceptions:
///
/// - The prefix `W/` of a weak tag is ignored, because proxies add it (weak comparison, RFC 9110 8.8.3.2).
/// - The letter case of a hexadecimal tag is ignored. Some servers use upper case in listings and lower case in
///   responses.
/// - [`ETag::ANY_TIME`] matches any modification time.
#[derive(Debug, Clone, Eq, serde::Serialize, serde::Deserialize)]
#[serde(transparent)]
pub struct ETag(String);

impl ETag {
    /// A wildcard for the modification time in the tag of a local file.
    ///
    /// A local file has no real ETag, so ossc builds a tag that includes the file's modification time. Where the time
    /// must be ignored, the tag contains this wildcard instead. Such a tag still equals the tags that release 0.3.0
    /// recorded, which always contain the actual time.
    pub const ANY_TIME: &str = "*.*";

    /// Creates a tag from the text that the store sent, and adds the quotes that some listings leave out.
    #[must_use]
    pub fn new(raw: &str) -> Self {
        if raw.starts_with('"') || raw.starts_with("W/") {
            Self(raw.to_owned())
        } else {
            Self(format!("\"{raw}\""))
        }
    }

    /// The tag with its quotes, as the header `If-Match` requires.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether the tag is weak, which means that it begins with `W/`. No `If-Match` succeeds with such a tag (RFC
    /// 9110 13.1.1).
    #[must_use]
    pub fn is_weak(&self) -> bool {
        self.0.starts_with("W/")
    }
}

impl PartialEq for ETag {
    fn eq(&self, other: &Self) -> bool {
        let [this, other] = [self, other].map(|tag| tag.0.trim_start_matches("W/"));
        let is_hexadecimal =
            || this.bytes().all(|byte| byte.is_ascii_hexdigit() || matches!(byte, b'"' | b'-'));
        let matches_any_time = |pattern: &str, tag: &str| {
            pattern
                .split_once(Self::ANY_TIME)
                .is_some_and(|(start, end)| tag.starts_with(start) && tag.ends_with(end))
        };

        this == other
            || (this.eq_ignore_ascii_case(other) && is_hexadecimal())
            || matches_any_time(this, other)
            || matches_any_time(other, this)
    }
}

impl fmt::Display for ETag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Longest component of a path on every supported file system (NAME_MAX, limits.h).
const NAME_MAX: usize = 255;

/// Why the name of an object cannot be a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidObjectName {
    /// The name is empty, because the prefix of the source's URL is the object's whole key.
    #[error("its key equals the prefix, so no file name is left")]
    Empty,
    /// Starts with a slash.
    #[error("its name begins with '/'")]
    Absolute,
    /// The name has two slashes in a row, as in `a//b`.
    #[error("its name has an empty component ('//')")]
    EmptyComponent,
    /// A component of the name is `.` or `..`.
    #[error("its name has a component '.' or '..'")]
    Dots,
    /// The name contains a NUL byte, which no path can contain.
    #[error("its name contains a NUL byte")]
    Nul,
    /// A component is longer than a file name can be.
    #[error("its name has a component longer than 255 bytes")]
    LongComponent,
    /// The path would be longer than the kernel takes.
    #[error("its path would be longer than 4095 bytes")]
    LongPath,
    /// The name begins with `.ossc`, which is the name of the agent's state directory.
    #[error("names that begin with '.ossc' are reserved for the state of ossc-agent")]
    Reserved,
    /// The name ends in a slash, but the object is not empty.
    #[error("its name ends in '/', which makes it a directory, but it has contents")]
    DirectoryWithContents,
}

/// Checks that an object's name can be used as a relative path.
///
/// These are only the checks that do not depend on the directory in which the path is used. A name that ends in a
/// slash is rejected.
///
/// # Errors
/// Why the name cannot be a path.
pub fn validate_object_name(name: &str) -> Result<(), InvalidObjectName> {
    if name.is_empty() {
        return Err(InvalidObjectName::Empty);
    }
    if name.starts_with('/') {
        return Err(InvalidObjectName::Absolute);
    }
    if name.contains('\0') {
        return Err(InvalidObjectName::Nul);
    }

    for component in name.split('/') {
        match component {
            "" => return Err(InvalidObjectName::EmptyComponent),
            "." | ".." => return Err(InvalidObjectName::Dots),
            long if long.len() > NAME_MAX => return Err(InvalidObjectName::LongComponent),
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tag_of_a_file_equals_the_one_that_was_recorded_with_its_time_of_change() {
        for (listed, recorded, is_same) in [
            ("9-1798000000.000000500-*.*", "9-1798000000.000000500-1798000007.000000001", true),
            ("9-1798000000.000000501-*.*", "9-1798000000.000000500-1798000007.000000001", false),
            ("8-1798000000.000000500-*.*", "9-1798000000.000000500-1798000007.000000001", false),
            ("9-1798000000.000000000-*.*-a1", "9-1798000000.000000000-1798000007.000000000-a1", true),
            ("9-1798000000.000000000-*.*-a1", "9-1798000000.000000000-1798000007.000000000-ba1", false),
            ("9-1798000000.000000000-*.*-a1", "9-1798000000.000000000-*.*-b2", false),
            ("9-1.000000000-1798000008.000000001", "9-1.000000000-1798000007.000000001", false),
        ] {
            let (listed, recorded) = (ETag::new(listed), ETag::new(recorded));
            assert_eq!([listed == recorded, recorded == listed], [is_same; 2], "{listed} {recorded}");
        }
    }

    #[test]
    fn letter_case_matters_only_in_tags_that_are_not_hexadecimal() {
        for (one, other, is_same) in [
            ("\"5B3C-26\"", "5b3c-26", true),
            ("5B3C-26", "5b3c-27", false),
            ("v1", "V1", false),
            ("W/\"v1\"", "W/\"V1\"", false),
            ("W/\"v1\"", "v1", true),
        ] {
            assert_eq!(ETag::new(one) == ETag::new(other), is_same, "{one} {other}");
        }
    }
}
