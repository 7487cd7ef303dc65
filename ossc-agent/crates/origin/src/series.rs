//! Describes a model that consists of some of the files in a folder.

/// The files of a split model, which the user names by the URL of one of them.
#[derive(Debug, Clone)]
pub struct Series {
    /// The name of the first file, by which the model is known.
    pub named_file: String,
    /// The text with which all names begin. A bucket lists only those names, so the listing's excluded objects lack all
    /// others.
    pub name_start: String,
}
