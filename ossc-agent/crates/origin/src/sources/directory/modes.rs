//! Tells a load which files of a directory are executable.

use crate::client::Client;
use crate::located::source_of;
use crate::source::Source;
use ossc_base::{Object, lock};

impl Client {
    /// Whether the object is a file of a directory that its owner may execute, as a listing of this client has seen it.
    #[must_use]
    pub fn is_executable(&self, object: &Object) -> bool {
        source_of(&self.sources, object).is_ok_and(
            |it| matches!(&it.source, Source::Directory(directory) if lock(&directory.0.executables).contains(&object.key)),
        )
    }
}
