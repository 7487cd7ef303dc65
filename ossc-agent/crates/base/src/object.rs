//! Metadata of one object, as listed by its store.
//!
//! `origin` lists objects, `modeldir` lays out their files, and `fetch` requests their bytes.

use std::fmt;
use std::time::SystemTime;

use super::digest::{Algorithm, Digest, Polynomial};

/// An object of the model at the version seen when the load started.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Object {
    /// Full key in the bucket, decoded UTF-8.
    pub key: String,
    /// Name below `MODEL_DIR`: the key without the prefix of `OSS_PATH`. Checked by `modeldir`, not here.
    pub name: String,
    /// Bytes.
    pub size: u64,
    /// Version pin: every GET sends it as `If-Match`.
    pub etag: ETag,
    /// `Last-Modified`, one-second resolution as OSS gives it; becomes the file's mtime.
    pub modified: SystemTime,
    /// Checksum or hash of the whole object, if known. A hub lists it; a bucket sends it for a HEAD, and OSS with each
    /// GET. Some objects have none, and cannot be verified.
    pub digest: Option<Digest>,
    /// Polynomial of the checksums of the object's blocks.
    pub polynomial: Polynomial,
    /// Where to request it.
    pub source: SourceId,
}

impl Object {
    /// Bytes of the largest object of any store: 48.8 TiB (OSS, its limits page). A larger size means a broken
    /// response, and its block tables could use up the memory.
    pub const MAX_SIZE: u64 = 50_000 << 30;
    /// Suffix of the ETag of a registry layer that stands in for its files, which only unpacking reveals.
    pub const LAYER_MARK: &str = "_layer";
    /// Marks the ETag of each file in such a layer.
    pub const UNPACKED_MARK: &str = "_unpacked_";

    /// Whether it is a layer that has to be unpacked. It never becomes a file itself.
    #[must_use]
    pub fn is_layer(&self) -> bool {
        self.etag.0.trim_matches('"').ends_with(Self::LAYER_MARK)
    }

    /// Whether it is a file of such a layer. No request can fetch a range of it.
    #[must_use]
    pub fn is_unpacked(&self) -> bool {
        self.etag.0.contains(Self::UNPACKED_MARK)
    }

    /// The digest, if it is a CRC-64 that can be combined from the checksums of the blocks.
    #[must_use]
    pub fn crc64(&self) -> Option<u64> {
        self.digest.as_ref().filter(|digest| self.can_combine(digest))?.crc64()
    }

    /// The digest, if it needs the bytes in order.
    #[must_use]
    pub fn digest_in_order(&self) -> Option<&Digest> {
        self.digest.as_ref().filter(|digest| !self.can_combine(digest))
    }

    /// Whether a digest of this kind can be combined from the checksums of the blocks. Any other needs the bytes in
    /// order.
    #[must_use]
    pub fn can_combine(&self, digest: &Digest) -> bool {
        digest.algorithm() == Algorithm::Crc64(self.polynomial) && !digest.is_composite()
    }

    /// Whether the same store computed both ETags in the same way, so that both are MD5s or neither is.
    ///
    /// The ETag of a multipart upload ends in `-` and the number of parts. Several stores differ from AWS only in how
    /// they compute those (`useMultipartEtag` in rclone's S3 backend).
    #[must_use]
    pub fn has_etag_like(&self, other: &Self) -> bool {
        // MinIO also ends random ETags in `-1`.
        let form =
            |object: &Self| (object.source, object.etag.0.contains('-'), object.etag.0.ends_with("-1\""));
        form(self) == form(other)
    }

    /// A CRC-64 with the polynomial of the blocks, as a digest.
    #[must_use]
    pub fn digest_of(&self, crc64: u64) -> Digest {
        Digest::from_crc64(self.polynomial, crc64)
    }
}

/// The sum of the sizes. It saturates, because a store may report bogus sizes.
pub fn total_size<'a>(objects: impl IntoIterator<Item = &'a Object>) -> u64 {
    objects.into_iter().fold(0, |sum, object| sum.saturating_add(object.size))
}

/// Hash of the keys, sizes and ETags of the files. The CSI driver stores it, so it must not change.
#[must_use]
pub fn version_of(objects: &[Object]) -> String {
    let files = objects.iter().filter(|object| !object.name.ends_with('/'));
    let mut files: Vec<_> = files.map(|file| (&file.key, file.size, file.etag.as_str())).collect();
    files.sort_unstable();

    let mut hasher = blake3::Hasher::new();
    for (key, size, etag) in files {
        hasher.update(format!("{} {key} {size} {} {etag}", key.len(), etag.len()).as_bytes());
    }
    hasher.finalize().to_hex().to_string()
}

/// Index of a source among those of a model, which may be in several buckets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct SourceId(pub u16);

/// An entity tag as on the wire, quotes included.
///
/// Tags are opaque and compared byte for byte, with three exceptions. The mark of a weak tag, which proxies add, is
/// ignored (weak comparison, RFC 9110 8.8.3.2). The letter case of a hexadecimal tag is ignored, because some servers
/// list upper case and respond with lower case. [`ETag::ANY_TIME`] matches any time.
#[derive(Debug, Clone, Eq, serde::Serialize, serde::Deserialize)]
#[serde(transparent)]
pub struct ETag(String);

impl ETag {
    /// Placeholder in the tag of a file for a modification time that is ignored. All tags recorded by release 0.3.0
    /// contain the actual time.
    pub const ANY_TIME: &str = "*.*";

    /// Takes the tag as received; adds the quotes that some listings leave out.
    #[must_use]
    pub fn new(raw: &str) -> Self {
        if raw.starts_with('"') || raw.starts_with("W/") {
            Self(raw.to_owned())
        } else {
            Self(format!("\"{raw}\""))
        }
    }

    /// The tag with its quotes, as `If-Match` wants it.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether it is weak. No `If-Match` succeeds with such a tag (RFC 9110 13.1.1).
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
        let matches = |pattern: &str, tag: &str| {
            pattern
                .split_once(Self::ANY_TIME)
                .is_some_and(|(start, end)| tag.starts_with(start) && tag.ends_with(end))
        };

        this == other
            || (this.eq_ignore_ascii_case(other) && is_hexadecimal())
            || matches(this, other)
            || matches(other, this)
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
    /// The prefix names this object itself.
    #[error("its key equals the prefix, so no file name is left")]
    Empty,
    /// Starts with a slash.
    #[error("its name begins with '/'")]
    Absolute,
    /// `a//b`.
    #[error("its name has an empty component ('//')")]
    EmptyComponent,
    /// `.` or `..`.
    #[error("its name has a component '.' or '..'")]
    Dots,
    /// No path can hold it.
    #[error("its name contains a NUL byte")]
    Nul,
    /// A component is longer than a file name can be.
    #[error("its name has a component longer than 255 bytes")]
    LongComponent,
    /// The path would be longer than the kernel takes.
    #[error("its path would be longer than 4095 bytes")]
    LongPath,
    /// `.ossc…`.
    #[error("names that begin with '.ossc' are reserved for the state of ossc-agent")]
    Reserved,
    /// A name that ends in a slash, with bytes in it.
    #[error("its name ends in '/', which makes it a directory, but it has contents")]
    DirectoryWithContents,
}

/// Checks a name without a slash at its end, independently of the directory.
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
