//! Finds and opens the complete copies of a URL, without reserving them.
//!
//! A library of models hands its program single files. Such a copy is in use only while one of them is open or mapped.

use std::fs::File;

use crate::dir::VersionDir;
use crate::folder::{FolderLock, all_dirs};
use ossc_base::Object;
use ossc_config::UrlCache;
use ossc_modeldir::compare_read_only;

/// A version of a URL that was complete when it was found.
#[derive(Debug)]
pub struct CompleteCopy {
    dir: VersionDir,
    /// The objects of its files.
    pub objects: Vec<Object>,
}

impl CompleteCopy {
    /// All intact copies of a URL that have the files which engines read, the newest first.
    #[must_use]
    pub fn all(cache: &UrlCache) -> Vec<Self> {
        let for_engines = cache.for_engines();
        let dirs =
            all_dirs(cache).into_iter().filter(|dir| dir.serves(for_engines.as_ref().unwrap_or(cache)));
        let copies = dirs.filter_map(|dir| Some(Self { objects: dir.complete_objects()?, dir }));
        copies.filter(|copy| compare_read_only(&copy.dir.path, &copy.objects).is_some()).collect()
    }

    /// Opens the file of the object with this key, which counts as a use. Returns `None` if the copy has gone since.
    #[must_use]
    pub fn open(&self, key: &str) -> Option<File> {
        let object = self.objects.iter().find(|object| object.key == key)?;

        // Another version may have taken the directory's path.
        let _lock = FolderLock::of(self.dir.folder());
        compare_read_only(&self.dir.path, std::slice::from_ref(object))?;

        // This records the time of the use. It fails in a read-only root, from which nothing is evicted.
        self.dir.reserve().ok();
        File::open(self.dir.path.join(&object.name)).ok()
    }
}
