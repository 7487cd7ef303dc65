//! The descriptor of a model file, which is kept open or opened on demand.
//!
//! An agent keeps all descriptors, because its own gate would hold an open(2). A download may have more files than descriptors.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, Mutex, Weak};

use super::File;
use ossc_base::lock;

/// How a file is reached.
#[derive(Debug)]
pub(crate) enum Descriptor {
    Kept(Arc<fs::File>),
    /// Threads share it while any of them uses it.
    OnDemand(Mutex<Weak<fs::File>>),
}

impl File {
    /// Whether the file stays open. Otherwise it is opened by its name in the model directory.
    #[must_use]
    pub fn keeps_descriptor(&self) -> bool {
        matches!(self.descriptor, Descriptor::Kept(_))
    }

    /// The descriptor for the operations of an agent. Without one, they fail on that of the model directory.
    pub(super) fn kept(&self) -> &fs::File {
        match &self.descriptor {
            Descriptor::Kept(file) => file,
            Descriptor::OnDemand(_) => self.directories.model.root(),
        }
    }

    /// A descriptor for one operation.
    pub fn open(&self) -> io::Result<Arc<fs::File>> {
        let mut shared = match &self.descriptor {
            Descriptor::Kept(file) => return Ok(Arc::clone(file)),
            Descriptor::OnDemand(shared) => lock(shared),
        };
        if let Some(file) = shared.upgrade() {
            return Ok(file);
        }
        let (model, state) = (&self.directories.model, &self.directories.state);
        // A download shows only complete files.
        let opened = match (self.is_visible(), self.is_unchangeable) {
            (true, _) => model.open_read_only(&self.name),
            (false, true) => state.open_data_read_only(&self.name),
            (false, false) => state.open_data(&self.name),
        };
        let file = Arc::new(opened.map_err(io::Error::other)?);
        if model.is_local() && file.metadata()?.ino() != self.stat.ino {
            return Err(io::Error::other("another process has replaced the file"));
        }
        *shared = Arc::downgrade(&file);
        Ok(file)
    }
}
