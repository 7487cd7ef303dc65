//! Identifies the model to which a recorded read order belongs.
//!
//! [Runs](crate::Run) are stored under the id of their model.
//!
//! The id is a hash of the keys and sizes of the model's objects. The content is ignored, because programs read files
//! with the same names and sizes in the same order. So several versions of a model can have the same id.
//! [`super::RecordedRuns::runs`] decides which runs to use for a given version.
//!
//! Files are numbered in two ways, and [`Model`] converts between them:
//!
//! - A stored run numbers the files in the order of their names, compared byte by byte.
//! - A load gives each file a `FileId`, in an order of its own.

use std::collections::HashMap;
use std::fmt;

use sha2::{Digest, Sha256};

use super::recorder::AccessStep;
use ossc_base::text::hex;
use ossc_base::{FileId, Object};

/// Number of bytes of the SHA-256 that form an id. 128 bits are enough to make collisions infeasible.
const HASH_BYTES: usize = 16;

/// The id of a model: a hash of the keys and sizes of its objects. The id also names the file that stores its runs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ModelId(String);

impl ModelId {
    /// Hashes a list of keys, each with the size of its object.
    pub(super) fn of(files: &[(String, u64)]) -> Self {
        let fields = files.iter().flat_map(|(key, size)| [length_prefixed(key), size.to_le_bytes().to_vec()]);
        Self(digest(fields))
    }

    /// Parses an id.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let is_hex = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        let is_id = text.len() == 2 * HASH_BYTES && text.bytes().all(is_hex);
        is_id.then(|| Self(text.to_owned()))
    }

    /// The id as 32 hexadecimal digits.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for ModelId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The model that is being loaded.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Model {
    /// The URL from which the model is loaded. It is shown to users.
    pub source: String,
    /// The key and the size in bytes of each object, sorted bytewise by the objects' names.
    pub files: Vec<(String, u64)>,
    /// For each entry of `files`, the `FileId` that the file has in this load.
    pub ids: Vec<FileId>,
    /// The version of the model, as a hash of the ETags of all its objects.
    pub version: String,
}

impl Model {
    /// Creates the model from its objects, which are given in the order of their `FileId`s.
    pub fn new<'a>(source: String, objects: impl Iterator<Item = &'a Object>) -> Self {
        let mut objects: Vec<(FileId, &Object)> = (0..).map(FileId).zip(objects).collect();
        objects.sort_by(|(_, a), (_, b)| a.name.cmp(&b.name));

        let version = digest(objects.iter().map(|(_, object)| length_prefixed(object.etag.as_str())));
        let files = objects.iter().map(|(_, object)| (object.key.clone(), object.size)).collect();
        let ids = objects.into_iter().map(|(id, _)| id).collect();
        Self { source, files, ids, version }
    }

    /// Converts the steps of a stored run to the file ids of this load. Drops a step whose file does not exist.
    #[must_use]
    pub fn from_stored(&self, steps: &[AccessStep]) -> Vec<AccessStep> {
        let id = |step: &AccessStep| self.ids.get(step.file.index()).copied();
        steps.iter().filter_map(|step| Some(AccessStep { file: id(step)?, ..*step })).collect()
    }

    /// Converts the file ids in steps of this load to the indices that a stored run uses.
    #[must_use]
    pub fn to_stored(&self, steps: &[AccessStep]) -> Vec<AccessStep> {
        // `AccessStep::file` is always a `FileId`, so the index in `files` is wrapped in that type too.
        let index_by_id: HashMap<FileId, FileId> = self.ids.iter().copied().zip((0..).map(FileId)).collect();
        let index_of = |step: &AccessStep| index_by_id.get(&step.file).copied();
        steps.iter().filter_map(|step| Some(AccessStep { file: index_of(step)?, ..*step })).collect()
    }

    /// The id of the model.
    #[must_use]
    pub fn id(&self) -> ModelId {
        ModelId::of(&self.files)
    }
}

/// Prefixes the text with its length, so that different lists of texts never encode to the same bytes.
fn length_prefixed(text: &str) -> Vec<u8> {
    [&(text.len() as u64).to_le_bytes(), text.as_bytes()].concat()
}

/// The first [`HASH_BYTES`] bytes of the SHA-256 of all parts, in hexadecimal.
fn digest(parts: impl Iterator<Item = Vec<u8>>) -> String {
    let mut hasher = Sha256::new();
    for part in parts {
        hasher.update(part);
    }
    // A SHA-256 has 32 bytes, so the empty default is never used.
    hasher.finalize().get(..HASH_BYTES).map(hex).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;
    use ossc_base::ETag;

    fn model(objects: &[(&str, u64, &str)]) -> Model {
        let object = |&(key, size, etag): &(&str, u64, &str)| Object {
            key: key.to_owned(),
            name: key.to_owned(),
            size,
            etag: ETag::new(etag),
            modified: SystemTime::UNIX_EPOCH,
            digest: None,
            polynomial: ossc_base::Polynomial::Xz,
            source: ossc_base::SourceId::default(),
        };
        let objects: Vec<_> = objects.iter().map(object).collect();
        Model::new("oss://b/m/".to_owned(), objects.iter())
    }

    #[test]
    fn keys_and_sizes_make_the_model_and_etags_its_version() {
        let one = model(&[("a", 1, "x"), ("b", 2, "y")]);
        for (other, same_model, same_version) in [
            (model(&[("a", 1, "x"), ("b", 2, "y")]), true, true),
            (model(&[("a", 1, "x"), ("b", 2, "z")]), true, false),
            (model(&[("a", 1, "x"), ("b", 3, "y")]), false, true),
            (model(&[("a", 1, "x"), ("c", 2, "y")]), false, true),
            (model(&[("a", 1, "x")]), false, false),
        ] {
            assert_eq!((one.id() == other.id(), one.version == other.version), (same_model, same_version));
        }
        assert_eq!(ModelId::parse(one.id().as_str()), Some(one.id()));
        for text in ["", "../../../../../../../etc/passwd0", "0123456789ABCDEF0123456789ABCDEF"] {
            assert_eq!(ModelId::parse(text), None, "{text}");
        }
    }

    #[test]
    fn a_stored_run_is_for_every_order_of_the_files() {
        let files = [("m-10-of-11", 1, "x"), ("m-2-of-11", 2, "y"), ("m-3-of-11", 3, "z")];
        let [ten, two, three] = files;
        let (stored, natural) = (model(&files), model(&[two, three, ten]));
        assert_eq!((natural.id(), &natural.version), (stored.id(), &stored.version));
        let step = |file| AccessStep { file: FileId(file), range: ossc_base::ByteRange::new(0, 1), at_ms: 0 };
        assert_eq!(natural.from_stored(&[0, 1, 2, 3].map(step)), [2, 0, 1].map(step));
        assert_eq!(natural.to_stored(&[2, 0, 1].map(step)), [0, 1, 2].map(step));
    }
}
