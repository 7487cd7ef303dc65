//! Objects as a source lists them, and the listing of a whole model.

use ossc_base::Object;

/// An object with the attributes that a listing provides.
#[derive(Debug, Clone)]
pub(crate) struct ListedObject {
    pub(crate) object: Object,
    /// The object is a symbolic link: size, version and time are its own, not those of its target.
    pub(crate) is_symlink: bool,
    /// The object cannot be read before it is restored.
    pub(crate) is_archived: bool,
}

impl ListedObject {
    pub(crate) fn is_empty(&self) -> bool {
        self.object.size == 0 && !self.is_symlink
    }
}

/// The objects of a model.
#[derive(Debug, Clone, Default)]
pub struct Listing {
    /// In key order, or with several sources in the order of their names. Markers of empty folders are among them, with
    /// a `/` at the end of the name.
    pub objects: Vec<Object>,
    /// Those of them that can be read only after a restore, or with real-time access of archived objects.
    pub archived: Vec<Object>,
    /// Objects that are not part of the model, because `--include`, `--exclude` or the default exclusions leave them
    /// out.
    pub excluded: Vec<Object>,
}
