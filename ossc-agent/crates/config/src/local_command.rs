//! Puts local paths into the program's command, in place of the URLs of its model.
//!
//! The crate `engines` says where a command may have a path ([`LocalCopy`]). This module finds the paths. It does so
//! just before the program starts, because only the model's folder shows whether a URL has named a folder or a file.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use walkdir::{DirEntry, WalkDir};

use crate::{Error, source_url};
use ossc_formats::gguf;

/// Stands for the local path of [`LocalCopy::url`] in a [`Word`]. No argument of a program can contain this character.
pub const PATH_MARK: &str = "\0";

/// A command that can read a local copy of its model.
#[derive(Debug, Default, Clone, Serialize, Deserialize)]
pub struct LocalCopy {
    /// The words of the command.
    pub words: Vec<Word>,
    /// The URL that a known engine was given.
    pub url: Option<String>,
    /// Whether the engine needs the path of a GGUF file, also if the URL names a folder.
    pub needs_gguf: bool,
    /// Whether the URL names one of [`crate::CommandReading::companions`].
    pub is_companion: bool,
    /// Whether the engine could also read the URL itself.
    pub can_read_url: bool,
}

/// A word of a [`LocalCopy`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Word {
    /// A text, in which [`PATH_MARK`] may stand for the path.
    Text(String),
    /// Like `Text`, but the word contains JSON, so the path must be escaped.
    Json(String),
    /// An option of a container runtime, such as `--bind=`, that is followed by the folder to mount.
    Mount(String),
    /// A word of unknown meaning. If it is `URL` or `NAME=URL`, and the model has that file or folder, it gets the path.
    Argument(OsString),
}

/// A [`LocalCopy`], and the load that provides its files.
#[derive(Debug)]
pub struct LocalCommand {
    /// The command.
    pub copy: LocalCopy,
    /// The URLs that are loaded.
    pub sources: Vec<String>,
    /// The absolute path of their folder. A wrapper script may change the working directory.
    pub folder: PathBuf,
}

impl LocalCommand {
    /// Returns the words with their paths, or `None` if the command names nothing of the model.
    ///
    /// # Errors
    /// If the engine needs one GGUF model, and its folder has none or several.
    pub fn words(&self) -> Result<Option<Vec<OsString>>, Error> {
        let has_path = |word: &Word| matches!(word, Word::Argument(text) if self.with_path(text).is_some());
        let path = match &self.copy.url {
            Some(url) => self.path_for_engine(url)?,
            None if self.copy.words.iter().any(has_path) => self.folder.clone(),
            None => return Ok(None),
        };
        Ok(Some(self.copy.words.iter().filter_map(|word| self.fill_in(word, &path)).collect()))
    }

    /// Completes a word, in which the mark stands for `path`. Returns `None` to drop the word.
    fn fill_in(&self, word: &Word, path: &Path) -> Option<OsString> {
        match word {
            Word::Text(text) => Some(match text.split_once(PATH_MARK) {
                Some((head, tail)) => OsString::from_iter([OsStr::new(head), path.as_ref(), tail.as_ref()]),
                None => text.into(),
            }),
            Word::Json(text) => {
                let quoted = |text: &str| serde_json::Value::from(text).to_string();
                Some(text.replace(&quoted(PATH_MARK), &quoted(&path.to_string_lossy())).into())
            }
            // A list of mounts cannot express a comma or a colon in a path. The engine finds such a folder only if the
            // container mounts it anyway.
            Word::Mount(_) if self.folder.to_string_lossy().contains([',', ':']) => None,
            Word::Mount(option) => Some(OsString::from_iter([OsStr::new(option), self.folder.as_ref()])),
            Word::Argument(text) => Some(self.with_path(text).unwrap_or_else(|| text.clone())),
        }
    }

    /// Replaces the URL in an argument.
    ///
    /// A URL for which the model has no file stays. It may be the place for the program's results, which must not end
    /// up in a cache.
    fn with_path(&self, argument: &OsStr) -> Option<OsString> {
        let argument = argument.to_str()?;
        let (before_scheme, _) = argument.split_once("://")?;
        let (head, url) = argument.split_at(before_scheme.rfind('=').map_or(0, |at| at + 1));

        let path = self.path_of(url).filter(|path| path.symlink_metadata().is_ok())?;
        // The program may append a file's name.
        let slash = if url.ends_with('/') { "/" } else { "" };
        Some(OsString::from_iter([OsStr::new(head), path.as_ref(), slash.as_ref()]))
    }

    /// The path that a known engine gets for its URL.
    fn path_for_engine(&self, url: &str) -> Result<PathBuf, Error> {
        let path = self.path_of(url).unwrap_or_else(|| self.folder.clone());
        if !self.copy.needs_gguf || !path.is_dir() {
            return Ok(path);
        }

        let files = files_in(&path);
        match gguf::only_model(&Vec::from_iter(files.iter().map(String::as_str))) {
            Ok(model) => Ok(path.join(model)),
            Err(choices) => Err(Error::NoGgufModel { url: source_url::shown(url), choices }),
        }
    }

    /// Where the file or folder of a URL is. `None` if the URL is outside of the sources.
    fn path_of(&self, url: &str) -> Option<PathBuf> {
        let below = self.sources.iter().find_map(|source| source_url::path_below(url, source))?;
        if !below.is_empty() {
            return Some(self.folder.join(below));
        }

        let file = source_url::last_name(url).filter(|name| self.is_single_file(name));
        Some(file.map_or_else(|| self.folder.clone(), |name| self.folder.join(name)))
    }

    /// Whether a source whose URL ends with this name is one file, rather than a folder.
    fn is_single_file(&self, name: &str) -> bool {
        // An incomplete file may be a placeholder, which is a symbolic link that leads nowhere.
        let is_file = self.folder.join(name).symlink_metadata().is_ok_and(|found| !found.is_dir());
        // A folder may contain a file of its own name, such as a program.
        is_file && (name.contains('.') || files_in(&self.folder).len() == 1)
    }
}

/// The paths of the files below a folder, sorted. Hidden names, such as that of ossc's state, are left out.
fn files_in(folder: &Path) -> Vec<String> {
    let is_shown = |entry: &DirEntry| !entry.file_name().as_encoded_bytes().starts_with(b".");
    let entries = WalkDir::new(folder).min_depth(1).sort_by_file_name().into_iter().filter_entry(is_shown);

    let files = entries.flatten().filter(|entry| !entry.file_type().is_dir());
    files.filter_map(|file| Some(file.path().strip_prefix(folder).ok()?.to_str()?.to_owned())).collect()
}
