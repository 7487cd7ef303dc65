//! Objects of the bucket, with their content and metadata.
//!
//! The objects are in a sorted map, because listings are in byte order. A response holds a reference to its object, so
//! a test can replace the object during the response.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock, PoisonError, RwLock, RwLockReadGuard};
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use sha1::Sha1;
use sha2::{Digest as _, Sha256};

use crate::checksum::{Algorithm, UploadChecksum};
use crate::content::Content;
use crate::dialect::Dialect;
use crate::error::OssError;
use crate::synthetic;

/// Computed objects above this size have no checksum by default, because the first request would wait for seconds.
const MAX_CHECKSUMMED_SIZE: u64 = 4 << 30;

/// Length of an ETag without the number of parts, in bytes. It is the length of an MD5 hash.
const ETAG_BYTES: usize = 16;

/// An object with its content and metadata.
///
/// The ETag is a hash of the content (bytes in memory), of path, size and time (files), or of seed and size (computed
/// objects). So it is the same after a restart, and changes with the content. It looks like an MD5, but is
/// none ([`Self::checksum`]).
#[derive(Debug, Clone)]
pub struct Object {
    pub(crate) content: Content,
    /// With quotes, as in the header.
    pub(crate) etag: String,
    /// Seconds since 1970. 0 is replaced with the current time when the object is added to the bucket.
    pub(crate) last_modified: i64,
    pub(crate) content_type: String,
    pub(crate) object_type: &'static str,
    pub(crate) storage_class: &'static str,
    /// `x-oss-restore`, and `RestoreInfo` of a listing. `None` if the object was never restored.
    pub(crate) restore: Option<&'static str>,
    /// `Content-Encoding` from the upload. The content is sent unchanged.
    pub(crate) content_encoding: Option<String>,
    /// Target key of a symbolic link.
    pub(crate) link_to: Option<String>,
    /// The checksum that S3 has in place of the CRC-64.
    pub(crate) checksum: Option<UploadChecksum>,
    has_crc64: bool,
    crc64: OnceLock<Option<u64>>,
    /// See [`Self::file_id`].
    file_id: OnceLock<String>,
    /// See [`crate::xet::xorb`].
    pub(crate) xorb: OnceLock<Option<Arc<crate::xet::Xorb>>>,
}

impl Object {
    /// Creates an object with these bytes.
    #[must_use]
    pub fn bytes(bytes: impl Into<Vec<u8>>) -> Self {
        let bytes: Vec<u8> = bytes.into();
        let name = digest(&[b"bytes", &bytes]);
        Self::new(Content::Bytes(bytes.into()), name)
    }

    /// Creates an object of `size` bytes, which [`synthetic::fill`] computes.
    #[must_use]
    pub fn synthetic(seed: u64, size: u64) -> Self {
        let name = digest(&[b"synthetic", &seed.to_le_bytes(), &size.to_le_bytes()]);
        Self { has_crc64: size <= MAX_CHECKSUMMED_SIZE, ..Self::new(Content::Synthetic { seed, size }, name) }
    }

    /// Creates an object of `size` bytes, which [`synthetic::fill_tiled`] computes. It is sent from memory with
    /// sendfile(2).
    #[must_use]
    pub fn tiled(seed: u64, size: u64) -> Self {
        let name = digest(&[b"tiled", &seed.to_le_bytes(), &size.to_le_bytes()]);
        Self::new(Content::Tiled { seed, size }, name)
    }

    /// Creates an object with the content of a file. The file must not change while it is served.
    pub fn file(path: &Path) -> Result<Self> {
        let metadata = fs::metadata(path).with_context(|| format!("cannot read {}", path.display()))?;
        let modified =
            metadata.modified().unwrap_or(UNIX_EPOCH).duration_since(UNIX_EPOCH).unwrap_or_default();
        let size = metadata.len();
        let name = digest(&[
            path.as_os_str().as_encoded_bytes(),
            &size.to_le_bytes(),
            &modified.as_nanos().to_le_bytes(),
        ]);
        let object = Self::new(Content::File { path: path.to_owned(), size }, name);
        Ok(Self { last_modified: i64::try_from(modified.as_secs()).unwrap_or(0), ..object })
    }

    /// Creates a symbolic link to another key, like PutSymlink. The target does not have to exist.
    #[must_use]
    pub fn link(target: &str) -> Self {
        let name = digest(&[b"link", target.as_bytes()]);
        let link_to = Some(target.to_owned());
        Self { link_to, object_type: "Symlink", ..Self::new(Content::Bytes(Vec::new().into()), name) }
    }

    /// Sets the storage class: `IA`, `Archive`, `ColdArchive` or `DeepColdArchive`. Archived objects cannot be read
    /// until they are restored.
    #[must_use]
    pub fn storage_class(mut self, class: &'static str) -> Self {
        self.storage_class = class;
        self
    }

    /// Sets the state of an archived object: restored if `is_done`, or else being restored.
    #[must_use]
    pub fn restored(mut self, is_done: bool) -> Self {
        self.restore = Some(if is_done {
            "ongoing-request=\"false\", expiry-date=\"Sun, 16 Apr 2034 08:12:33 GMT\""
        } else {
            "ongoing-request=\"true\""
        });
        self
    }

    /// Sets the `Content-Encoding`. The content is not changed.
    #[must_use]
    pub fn content_encoding(mut self, encoding: &str) -> Self {
        self.content_encoding = Some(encoding.to_owned());
        self
    }

    /// Replaces the ETag. Quotes are added.
    #[must_use]
    pub fn etag(mut self, etag: &str) -> Self {
        self.etag = format!("\"{etag}\"");
        self
    }

    /// Makes it an object of a multipart upload, with the type `Multipart` and an ETag that ends in `-<parts>`.
    #[must_use]
    pub fn multipart(mut self, parts: u32) -> Self {
        self.etag = format!("\"{}-{parts}\"", self.etag.trim_matches('"'));
        self.object_type = "Multipart";
        self
    }

    /// Gives the object this checksum of S3. With `part_sizes`, of which the last one repeats, it was uploaded in parts, and the
    /// checksum is composite.
    ///
    /// # Errors
    /// If the file of the object cannot be read.
    pub fn checksum(mut self, algorithm: Algorithm, part_sizes: &[usize]) -> io::Result<Self> {
        let checksum = UploadChecksum::new(&self.content, algorithm, part_sizes)?;
        if let Some(etag) = checksum.etag() {
            self = self.etag(&etag);
        }
        let parts = u32::try_from(checksum.parts.len()).ok().filter(|parts| *parts > 0);
        Ok(parts.into_iter().fold(Self { checksum: Some(checksum), ..self }, Self::multipart).without_crc64())
    }

    /// Keeps only the ETag of [`Self::checksum`], and ignores `partNumber`, as SeaweedFS does.
    #[must_use]
    pub fn without_parts(self) -> Self {
        Self { checksum: None, ..self }
    }

    /// Sets the time of the last change, which is truncated to seconds.
    #[must_use]
    pub fn last_modified(mut self, time: SystemTime) -> Self {
        let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
        self.last_modified = i64::try_from(since.as_secs()).unwrap_or(0);
        self
    }

    /// Omits the checksum, as OSS and S3 do for some old objects.
    #[must_use]
    pub fn without_crc64(mut self) -> Self {
        self.has_crc64 = false;
        self
    }

    /// Adds the checksum, even if the object is large.
    #[must_use]
    pub fn with_crc64(mut self) -> Self {
        self.has_crc64 = true;
        self
    }

    /// Size of the object in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.content.size()
    }

    /// Checksum that this store has for the object. It is computed at the first call, and must always be asked for with
    /// the same store. `None` if the object has no checksum.
    ///
    /// # Errors
    /// If the file of the object cannot be read.
    pub fn crc64(&self, dialect: Dialect) -> io::Result<Option<u64>> {
        if let Some(known) = self.crc64.get() {
            return Ok(*known);
        }
        let computed = if self.has_crc64 {
            Some(self.content.crc64(dialect.behaviour().checksum.algorithm())?)
        } else {
            None
        };
        Ok(*self.crc64.get_or_init(|| computed))
    }

    /// Id of the file in a hub: SHA-256 of the content, or SHA-1 of git's object. Empty if the content cannot be read.
    pub(crate) fn file_id(&self, is_sha256: bool) -> String {
        let compute = || {
            let hash = if is_sha256 {
                self.content.hash(Sha256::new())
            } else {
                self.content.hash(Sha1::new_with_prefix(format!("blob {}\0", self.size())))
            };
            hash.unwrap_or_default()
        };
        self.file_id.get_or_init(compute).clone()
    }

    /// Whether the object must be restored before it can be read.
    pub(crate) fn is_restore_needed(&self) -> bool {
        self.storage_class.ends_with("Archive") && self.restore.is_none_or(|restore| restore.contains("true"))
    }

    /// The object that a request for this link returns. It has the content, version and storage class of the target,
    /// and the later one of both times. Everything else is from the link, including the checksum (OSS "HeadObject",
    /// response headers).
    fn with_target_content(&self, target: &Self) -> Self {
        Self {
            content: target.content.clone(),
            etag: target.etag.clone(),
            storage_class: target.storage_class,
            restore: target.restore,
            last_modified: self.last_modified.max(target.last_modified),
            crc64: OnceLock::from(self.crc64(Dialect::Oss).ok().flatten()),
            ..self.clone()
        }
    }

    fn new(content: Content, name: String) -> Self {
        Self {
            content,
            etag: format!("\"{name}\""),
            last_modified: 0,
            content_type: "application/octet-stream".to_owned(),
            object_type: "Normal",
            storage_class: "Standard",
            restore: None,
            content_encoding: None,
            link_to: None,
            checksum: None,
            has_crc64: true,
            crc64: OnceLock::new(),
            file_id: OnceLock::new(),
            xorb: OnceLock::new(),
        }
    }
}

/// The objects of the bucket, sorted by key.
#[derive(Debug, Default)]
pub(crate) struct Objects {
    map: RwLock<BTreeMap<String, Arc<Object>>>,
}

impl Objects {
    /// Adds or replaces an object. If it has no time, it gets `now`.
    pub(crate) fn put(&self, key: &str, mut object: Object, now: i64) {
        if object.last_modified == 0 {
            object.last_modified = now;
        }
        self.map.write().unwrap_or_else(PoisonError::into_inner).insert(key.to_owned(), Arc::new(object));
    }

    /// Removes an object. Returns false if it does not exist.
    pub(crate) fn delete(&self, key: &str) -> bool {
        self.map.write().unwrap_or_else(PoisonError::into_inner).remove(key).is_some()
    }

    /// The object with this key.
    pub(crate) fn get(&self, key: &str) -> Option<Arc<Object>> {
        self.read().get(key).map(Arc::clone)
    }

    /// The object for a request with this key. For a symbolic link, it has the content of the target.
    pub(crate) fn resolve(&self, key: &str) -> Result<Arc<Object>, OssError> {
        let missing = |code: &'static str| OssError::of(code).with_detail("Key", key);
        let object = self.get(key).ok_or_else(|| missing("NoSuchKey"))?;
        let Some(target) = &object.link_to else { return Ok(object) };
        let target = self.get(target).ok_or_else(|| missing("SymlinkTargetNotExist"))?;
        if target.link_to.is_some() {
            return Err(missing("InvalidTargetType"));
        }
        Ok(Arc::new(object.with_target_content(&target)))
    }

    /// All objects, for a listing.
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, BTreeMap<String, Arc<Object>>> {
        self.map.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds all files below `dir`. Their keys are `prefix` and the relative path. Returns the number of files.
    pub(crate) fn add_dir(&self, prefix: &str, dir: &Path, dialect: Dialect) -> Result<usize> {
        let mut count = 0;
        let mut pending = vec![(dir.to_owned(), prefix.to_owned())];
        while let Some((folder, prefix)) = pending.pop() {
            let entries =
                fs::read_dir(&folder).with_context(|| format!("cannot read folder {}", folder.display()))?;
            for entry in entries {
                let entry = entry.with_context(|| format!("cannot read folder {}", folder.display()))?;
                let path = entry.path();
                let name = entry.file_name().into_string().ok();
                let name =
                    name.with_context(|| format!("{} is not UTF-8, so it cannot be a key", path.display()))?;
                let key = format!("{prefix}{name}");
                if path.is_dir() {
                    pending.push((path, format!("{key}/")));
                } else {
                    let object = Object::file(&path)?;
                    // Computes the checksum now. Otherwise each connection would compute it at the first request.
                    object.crc64(dialect).with_context(|| format!("cannot read {}", path.display()))?;
                    self.put(&key, object, 0);
                    count += 1;
                }
            }
        }
        Ok(count)
    }
}

/// Hash of these texts, in the format of git's ids.
pub(crate) fn git_id(parts: &[&str]) -> String {
    hex::encode(Sha1::digest(parts.join("\0")))
}

/// Hash of these parts, in the format of an ETag.
fn digest(parts: &[&[u8]]) -> String {
    let mut sha = Sha256::new();
    for part in parts {
        sha.update(part);
    }
    hex::encode_upper(&sha.finalize()[..ETAG_BYTES])
}

/// Creates an object with computed content for a key, with the default seed of the key.
pub(crate) fn object_for_key(key: &str, size: u64) -> Object {
    Object::synthetic(synthetic::seed_of(key), size)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_etag_has_the_form_of_oss_and_follows_the_content() {
        let first = Object::bytes("a");
        assert_eq!(first.etag.len(), 34);
        assert!(first.etag.trim_matches('"').bytes().all(|byte| b"0123456789ABCDEF".contains(&byte)));
        assert_eq!(first.etag, Object::bytes("a").etag);
        assert_ne!(first.etag, Object::bytes("b").etag);
        assert_ne!(Object::synthetic(1, 10).etag, Object::synthetic(2, 10).etag);
        assert!(Object::bytes("a").multipart(26).etag.ends_with("-26\""));
    }

    #[test]
    fn objects_have_a_checksum_unless_disabled_or_too_large() {
        assert!(Object::bytes("a").crc64(Dialect::Oss).unwrap().is_some());
        assert!(Object::bytes("a").without_crc64().crc64(Dialect::Oss).unwrap().is_none());
        assert!(Object::synthetic(1, MAX_CHECKSUMMED_SIZE + 1).crc64(Dialect::Oss).unwrap().is_none());
        assert!(Object::tiled(1, 700 << 30).crc64(Dialect::Oss).unwrap().is_some());
    }

    #[test]
    fn a_link_has_the_bytes_of_its_target_and_a_checksum_of_its_own() {
        let objects = Objects::default();
        objects.put("target", Object::bytes("content"), 5);
        objects.put("link", Object::link("target"), 9);
        objects.put("lost", Object::link("nothing"), 9);
        objects.put("chain", Object::link("link"), 9);
        let (target, link) = (objects.get("target").unwrap(), objects.resolve("link").unwrap());
        assert_eq!((link.size(), &link.etag, link.last_modified), (7, &target.etag, 9));
        assert_eq!((link.object_type, link.crc64(Dialect::Oss).unwrap()), ("Symlink", Some(0)));
        assert_eq!(objects.get("link").unwrap().size(), 0);
        assert_eq!(objects.resolve("lost").unwrap_err().code, "SymlinkTargetNotExist");
        assert_eq!(objects.resolve("chain").unwrap_err().code, "InvalidTargetType");
    }

    #[test]
    fn a_folder_becomes_keys_with_slashes() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("sub")).unwrap();
        fs::write(dir.path().join("a.bin"), "one").unwrap();
        fs::write(dir.path().join("sub/b.bin"), "three").unwrap();
        let objects = Objects::default();
        assert_eq!(objects.add_dir("models/", dir.path(), Dialect::Oss).unwrap(), 2);
        let keys: Vec<String> = objects.read().keys().cloned().collect();
        assert_eq!(keys, ["models/a.bin", "models/sub/b.bin"]);
        assert_eq!(objects.get("models/sub/b.bin").unwrap().size(), 5);
        assert!(objects.delete("models/a.bin") && !objects.delete("models/a.bin"));
    }
}
