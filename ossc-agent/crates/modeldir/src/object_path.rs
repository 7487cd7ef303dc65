//! Converts object names to safe paths below the model directory, without any I/O.
//!
//! Each object in a bucket becomes a file, but the object's name is untrusted input. A name such as `../x` would leave
//! the model directory, and `.ossc/x` would overwrite ossc's own state. The names `a` and `a/b` could not both exist.
//!
//! One such name fails the whole load, with an error that names the object. Skipping the object would silently produce
//! an incomplete model.
//!
//! Symbolic links that appear on the disk are a separate danger. The module `model_dir` guards against them with
//! openat2(2).

use std::collections::HashMap;
use std::path::Path;

use sha2::{Digest, Sha256};

use super::error::{Error, Result};
use ossc_formats::FileRole;

use ossc_base::{InvalidObjectName, Object, natural_order, validate_object_name};

/// The directory below the model directory in which `ModelFiles` keeps its state. No object's name may begin with
/// this text.
pub const STATE_DIR: &str = ".ossc";
/// Longest path with its final NUL (PATH_MAX, limits.h).
const PATH_MAX: usize = 4096;
/// How many bytes of a name's SHA-256 appear in the names of its state files. A collision in 128 bits is infeasible.
const HASH_BYTES: usize = 16;

/// A file's path below the model directory, which has passed the checks of this module.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct ObjectPath {
    name: String,
    hash: [u8; HASH_BYTES],
}

impl ObjectPath {
    /// Checks one name, which must not end in a slash. `model_path_len` is the length of the model directory's path
    /// in bytes, and is used to reject a name whose full path would be too long.
    pub(super) fn new(name: &str, model_path_len: usize) -> Result<Self, InvalidObjectName> {
        validate_object_name(name)?;
        if name.starts_with(STATE_DIR) {
            return Err(InvalidObjectName::Reserved);
        }
        // The full path has two more bytes: the slash between the directory and the name, and the final NUL.
        if model_path_len.saturating_add(name.len()).saturating_add(2) > PATH_MAX {
            return Err(InvalidObjectName::LongPath);
        }

        // SHA-256 has 32 bytes, so `first_chunk` always succeeds and the default is never used.
        let hash = Sha256::digest(name.as_bytes()).first_chunk().copied().unwrap_or_default();
        Ok(Self { name: name.to_owned(), hash })
    }

    /// The name, with `/` between components.
    pub(super) fn as_str(&self) -> &str {
        &self.name
    }

    /// The name as a relative path.
    pub(super) fn as_path(&self) -> &Path {
        Path::new(&self.name)
    }

    /// The directory that contains the file, relative to the model directory. Empty for the model directory itself.
    pub(super) fn parent(&self) -> &str {
        self.name.rsplit_once('/').map_or("", |(parent, _)| parent)
    }

    /// The last component.
    pub(super) fn file_name(&self) -> &str {
        self.name.rsplit_once('/').map_or(&self.name, |(_, leaf)| leaf)
    }

    /// Whether the file is an index, data or configuration. An update renames the files in the order of their roles.
    pub(super) fn role(&self) -> FileRole {
        FileRole::of(&self.name)
    }

    /// The directories above the file, from the top down. For `a/b/c`, these are `a` and `a/b`.
    pub(super) fn ancestors(&self) -> impl Iterator<Item = &str> {
        self.name.match_indices('/').filter_map(|(at, _)| self.name.get(..at))
    }

    /// Returns the hash of the name, in hexadecimal.
    ///
    /// The state directory uses the hash as the name of two files: the object's data while it is hidden, and the record
    /// of its downloaded blocks.
    pub(super) fn hash(&self) -> String {
        hex::encode(self.hash)
    }
}

/// The files and directories of a listing.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct FileTree {
    /// The files, in natural order of their names, without duplicate names.
    pub(super) files: Vec<(ObjectPath, Object)>,
    /// The directories that the listing contains as objects of their own, each with its key and its name.
    pub(super) directories: Vec<(String, ObjectPath)>,
}

/// Checks each name by itself, and checks that no two names conflict. `model_path_len` is the length of the model
/// directory's path in bytes.
pub(super) fn check(objects: Vec<Object>, model_path_len: usize) -> Result<FileTree> {
    let mut tree = FileTree::default();
    for object in objects {
        let invalid = |problem| Error::InvalidName { key: object.key.clone(), problem };
        match object.name.strip_suffix('/') {
            Some(_) if object.size > 0 => return Err(invalid(InvalidObjectName::DirectoryWithContents)),
            Some(directory) => {
                let name = ObjectPath::new(directory, model_path_len).map_err(invalid)?;
                tree.directories.push((object.key, name));
            }
            // Skip the empty object that marks the prefix itself as a folder. It stands for the model directory.
            None if object.name.is_empty() && object.size == 0 && object.key.ends_with('/') => {}
            None => {
                let name = ObjectPath::new(&object.name, model_path_len).map_err(invalid)?;
                tree.files.push((name, object));
            }
        }
    }

    tree.files.sort_by(|(a, _), (b, _)| natural_order(a.as_str(), b.as_str()));
    tree.check_conflicts()?;
    Ok(tree)
}

impl FileTree {
    /// The objects of the files.
    pub(super) fn objects(&self) -> impl Iterator<Item = &Object> + Clone {
        self.files.iter().map(|(_, object)| object)
    }

    /// Fails if two files have the same name, or if one object needs a directory where another object is a file.
    fn check_conflicts(&self) -> Result<()> {
        let conflict = |first: &str, second: &str| {
            Err(Error::Conflict { first: first.to_owned(), second: second.to_owned() })
        };
        let mut files: HashMap<&str, &str> = HashMap::with_capacity(self.files.len());
        for (name, object) in &self.files {
            if let Some(other) = files.insert(name.as_str(), &object.key) {
                return conflict(other, &object.key);
            }
        }

        // Collect every name that must be a directory, with the key of the object that needs it. No file may have
        // such a name.
        let file_ancestors = self
            .files
            .iter()
            .flat_map(|(name, object)| name.ancestors().map(move |above| (above, &object.key)));
        let directory_ancestors =
            self.directories.iter().flat_map(|(key, name)| name.ancestors().map(move |above| (above, key)));
        let listed_directories = self.directories.iter().map(|(key, name)| (name.as_str(), key));
        for (directory, key) in file_ancestors.chain(directory_ancestors).chain(listed_directories) {
            if let Some(file) = files.get(directory) {
                return conflict(file, key);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;
    use ossc_base::ETag;

    fn object(name: &str, size: u64) -> Object {
        Object {
            key: format!("m/{name}"),
            name: name.to_owned(),
            size,
            etag: ETag::new("x"),
            modified: SystemTime::UNIX_EPOCH,
            digest: None,
            polynomial: ossc_base::Polynomial::Xz,
            source: ossc_base::SourceId::default(),
        }
    }

    #[test]
    fn names_that_stay_below_are_taken() {
        let longest = "x".repeat(255);
        for name in ["a", "a/b/c", "mit Leer zeichen", "模型/权重.gguf", "a+b%2F", ".hidden", "...", &longest]
        {
            assert_eq!(ObjectPath::new(name, 10).map(|path| path.name), Ok(name.to_owned()));
        }
    }

    #[test]
    fn names_that_leave_or_cannot_be_are_refused() {
        let long = "x".repeat(256);
        let deep = "x/".repeat(2046) + "xxx";
        for (name, problem) in [
            ("", InvalidObjectName::Empty),
            ("/etc/passwd", InvalidObjectName::Absolute),
            ("a//b", InvalidObjectName::EmptyComponent),
            ("a/", InvalidObjectName::EmptyComponent),
            ("..", InvalidObjectName::Dots),
            ("a/../b", InvalidObjectName::Dots),
            ("./a", InvalidObjectName::Dots),
            ("a\0b", InvalidObjectName::Nul),
            (&long, InvalidObjectName::LongComponent),
            (&deep, InvalidObjectName::LongPath),
            (".ossc", InvalidObjectName::Reserved),
            (".ossc/ready/x", InvalidObjectName::Reserved),
            (".osscar", InvalidObjectName::Reserved),
        ] {
            assert_eq!(ObjectPath::new(name, 10), Err(problem), "{name:?}");
        }
    }

    #[test]
    fn a_listing_becomes_files_in_order_and_directories() {
        let marker = Object { key: "m/".to_owned(), name: String::new(), ..object("", 0) };
        let objects = ["b-10-of-11", "a/x", "d/", "b-9-of-11", "a-"].map(|name| object(name, 0));
        let tree = check([objects.to_vec(), vec![marker]].concat(), 1).unwrap();
        let names: Vec<_> = tree.files.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(names, ["a-", "a/x", "b-9-of-11", "b-10-of-11"]);
        assert_eq!(tree.directories, [("m/d/".to_owned(), ObjectPath::new("d", 0).unwrap())]);
    }

    #[test]
    fn objects_that_exclude_each_other_are_refused() {
        for names in [
            ["a", "a"].as_slice(),
            &["a", "a/b"],
            &["a/b/c", "a-", "a"],
            &["a/b", "a/b/c/d/e"],
            &["a", "a/"],
            &["a/b/", "a"],
        ] {
            let objects = names.iter().map(|name| object(name, 0)).collect();
            std::assert_matches!(check(objects, 1), Err(Error::Conflict { .. }), "{names:?}");
        }
        assert!(check(vec![object("a/", 0), object("a/", 0), object("a/b", 1)], 1).is_ok());
        std::assert_matches!(
            check(vec![object("a/", 1)], 1),
            Err(Error::InvalidName { problem: InvalidObjectName::DirectoryWithContents, .. })
        );
    }

    #[test]
    fn parts_of_a_name() {
        let name = ObjectPath::new("a/b/c", 1).unwrap();
        assert_eq!((name.parent(), name.file_name()), ("a/b", "c"));
        assert_eq!(name.ancestors().collect::<Vec<_>>(), ["a", "a/b"]);
        assert_eq!(name.hash().len(), 32);
        assert_eq!(ObjectPath::new("c", 1).unwrap().parent(), "");
    }
}
