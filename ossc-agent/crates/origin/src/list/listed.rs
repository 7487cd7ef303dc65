//! The results of listing a model's files in a source, such as a bucket.
//!
//! An [object](ossc_base::Object)'s *key* is its full path in the bucket, such as `qwen/config.json`. Its *name* is its
//! path within the model, such as `config.json`.

use ossc_base::Object;

/// An object with the attributes that a listing provides.
#[derive(Debug, Clone)]
pub(crate) struct ListedObject {
    pub(crate) object: Object,
    /// Whether the object is a symbolic link. Its listed size, version and time then describe the link, not the link's
    /// target.
    pub(crate) is_symlink: bool,
    /// Whether the object is archived, so that it cannot be read until it is restored.
    pub(crate) is_archived: bool,
}

impl ListedObject {
    /// Whether the object has no content. A link never counts as empty, because the size of its target is not known
    /// yet.
    pub(crate) fn is_empty(&self) -> bool {
        self.object.size == 0 && !self.is_symlink
    }
}

/// The objects of a model.
#[derive(Debug, Clone, Default)]
pub struct Listing {
    /// The objects, sorted by key, or by name if the model has several sources.
    ///
    /// An empty folder appears as an object whose name ends in `/`.
    pub objects: Vec<Object>,
    /// The subset of `objects` that is archived. These objects can be read only after they are restored, or if the
    /// bucket allows real-time access to archived objects.
    pub archived: Vec<Object>,
    /// Objects that are not part of the model, because `--include`, `--exclude` or the default exclusions leave them
    /// out.
    pub excluded: Vec<Object>,
}
