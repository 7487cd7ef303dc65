//! Layers of a registry whose files are known only after unpacking.
//!
//! A listing shows such a layer as one object ([`Object::is_layer`]). The caller unpacks it, and stores its entries.
//! Once they are in its [`LayerIndexes`], the listing shows the files.

use std::fmt::Debug;

use serde::{Deserialize, Serialize};

use ossc_base::{ETag, Object};

/// A layer that is read as a stream.
#[derive(Debug, Clone)]
pub struct PackedLayer {
    /// Its digest, and the way in which it is read. A valid file name.
    pub id: String,
    /// Its bytes, with their SHA-256.
    pub object: Object,
    /// The folder of its tar archive that contains the model: empty, or with a trailing `/`. `None` if the layer is one
    /// file.
    pub folder: Option<&'static str>,
}

impl PackedLayer {
    /// The ETag of the file that is the entry with this index.
    #[must_use]
    pub fn etag_of(&self, entry: usize) -> ETag {
        ETag::new(&format!("\"{}{}{entry}\"", self.id, Object::UNPACKED_MARK))
    }
}

/// A change that a layer makes in the folder of the model. All names are relative to that folder. Model directories
/// store it as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "the variants explain the fields")]
pub enum LayerEntry {
    /// A regular file, with its CRC-64/XZ. That of a layer without an archive has no name.
    File { name: String, size: u64, crc64: u64 },
    /// A further name of the file that `target` is at this point.
    HardLink { name: String, target: String },
    /// A name for what `target` is after the last layer.
    Symlink { name: String, target: String },
    /// Removes a file or folder of the lower layers.
    Whiteout { name: String },
    /// Removes all that the lower layers put into a folder. The name is empty for the folder of the model.
    Opaque { name: String },
}

/// The layers that were unpacked before.
pub trait LayerIndexes: Debug + Send + Sync {
    /// The entries of the layer with this [`PackedLayer::id`], in their order.
    fn entries(&self, id: &str) -> Option<Vec<LayerEntry>>;
}
