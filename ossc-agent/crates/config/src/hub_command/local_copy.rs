//! Gives an engine a local folder in place of the URL of a store.

use std::ffi::OsString;
use std::path::Path;

use super::Start;
use crate::source_url;

/// The option by which vLLM and SGLang keep the name that their clients use.
const SERVED_NAME: &str = "--served-model-name";
/// The URLs that vLLM and SGLang can read by themselves, through Run:ai's streamer.
const STREAMED_URLS: [&str; 3] = ["s3://", "gs://", "az://"];

/// A command in which a folder replaces a URL.
pub(crate) struct LocalCopy {
    /// The words of the command, each with whether the folder is appended to it.
    words: Vec<(String, bool)>,
    /// Whether the engine could also start on the URL.
    pub(crate) can_stream: bool,
}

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

        let can_stream = STREAMED_URLS.iter().any(|scheme| url.starts_with(scheme));
        Self { words, can_stream }
    }

    /// The command that reads the model from this folder.
    pub(crate) fn command(&self, folder: &Path) -> Vec<OsString> {
        let tail = |has_folder| if has_folder { folder.as_os_str() } else { "".as_ref() };
        self.words
            .iter()
            .map(|(word, has_folder)| OsString::from_iter([word.as_ref(), tail(*has_folder)]))
            .collect()
    }
}

/// Whether env(1) would run the program that follows these words.
fn is_of_env(words: &[(String, bool)]) -> bool {
    words.iter().rfind(|(word, _)| !word.contains('=')).is_some_and(|(word, _)| word == "env")
}
