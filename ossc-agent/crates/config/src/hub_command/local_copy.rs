//! Gives an engine a local folder in place of the URL of a store.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use super::Start;
use crate::{Environment, source_url};

/// The option by which vLLM and SGLang keep the name that their clients use.
const SERVED_NAME: &str = "--served-model-name";
/// Most letters of a URL in the name of its folder, which has at most 255 bytes (NAME_MAX).
const MAX_NAME_LETTERS: usize = 200;

/// The words of a command, each with whether the folder is appended to it.
pub(crate) struct LocalCopy(Vec<(String, bool)>);

impl LocalCopy {
    pub(super) fn new(start: &Start<'_>, url: &str) -> Self {
        let (mut words, mut is_name) = (Vec::new(), false);
        for (at, word) in start.words.iter().enumerate() {
            if word.starts_with('-') {
                is_name = word.replace('_', "-").starts_with(SERVED_NAME);
            }
            match word.strip_suffix(url).filter(|head| head.is_empty() || head.ends_with('=')) {
                Some(head) if !is_name && at > start.wrappers.len() => words.push((head.to_owned(), true)),
                // `sh -c` has become env(1), which cannot run this word of the shell.
                _ if word == "exec" && is_of_env(&words) => {}
                _ => words.push((word.clone(), false)),
            }
        }
        if !words.iter().any(|(_, has_folder)| *has_folder) {
            // The `--config` file names the model.
            words.extend(start.engine.model.first().map(|option| (format!("{option}="), true)));
        }
        if !start.arguments.has(SERVED_NAME) && start.engine.served_urls.iter().any(|it| url.starts_with(it))
        {
            words.push((format!("{SERVED_NAME}={}", source_url::shown(url)), false));
        }
        Self(words)
    }

    /// The command that reads the model from this folder.
    pub(crate) fn command(&self, folder: &Path) -> Vec<OsString> {
        let tail = |has_folder| if has_folder { folder.as_os_str() } else { "".as_ref() };
        self.0
            .iter()
            .map(|(word, has_folder)| OsString::from_iter([word.as_ref(), tail(*has_folder)]))
            .collect()
    }

    /// The folder for a source in the user's cache. Its name shows the URL, and a hash keeps servers and similar URLs apart.
    pub(crate) fn default_folder(source: &ossc_origin::Config, env: &Environment) -> Option<PathBuf> {
        let url = source.url();
        let url = url.trim_end_matches('/');
        let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
        let name = url.replace("://", "/").replace(|letter| !is_plain(letter), "--");
        let hash = xxhash_rust::xxh3::xxh3_64(format!("{} {url}", source.endpoint).as_bytes());
        Some(env.cache_home()?.join(format!("ossc/models/{name:.MAX_NAME_LETTERS$}--{hash:016x}")))
    }
}

/// Whether a program that follows these words is that of env(1).
fn is_of_env(words: &[(String, bool)]) -> bool {
    words.iter().rfind(|(word, _)| !word.contains('=')).is_some_and(|(word, _)| word == "env")
}
