//! Rewrites an engine's command to name a local folder instead of an object store URL.

use std::ffi::OsString;
use std::path::Path;

use super::start::Start;
use crate::source_url;

/// The option of vLLM and SGLang that sets the model's name in their API. It lets API clients keep using the URL as the
/// name.
const SERVED_NAME: &str = "--served-model-name";
/// The URLs that vLLM and SGLang can read by themselves, through Run:ai's streamer.
const STREAMED_URLS: [&str; 3] = ["s3://", "gs://", "az://"];

/// A command in which a folder replaces a URL.
#[derive(Clone, serde::Serialize, serde::Deserialize)]
pub(crate) struct LocalCopy {
    words: Vec<Word>,
    /// Whether the engine could also read the model directly from the original URL.
    pub(crate) can_stream: bool,
}

/// A word of the rewritten command.
#[derive(Clone, serde::Serialize, serde::Deserialize)]
struct Word {
    text: String,
    /// Whether the folder's path is appended to `text`. The path is filled in later, by [`LocalCopy::command`].
    has_folder: bool,
}

impl Word {
    fn literal(text: String) -> Self {
        Self { text, has_folder: false }
    }

    fn before_folder(text: String) -> Self {
        Self { text, has_folder: true }
    }
}

impl LocalCopy {
    pub(super) fn new(start: &Start<'_>, url: &str) -> Self {
        let mut words = Vec::new();
        // Whether the current word belongs to `--served-model-name`. A URL there is only a name, so it is not replaced.
        let mut is_served_name = false;
        for (at, word) in start.words.iter().enumerate() {
            if word.starts_with('-') {
                is_served_name = word.replace('_', "-").starts_with(SERVED_NAME);
            }
            // The URL is a word of its own, or the value in `--option=URL`.
            let before_url = word.strip_suffix(url).filter(|head| head.is_empty() || head.ends_with('='));
            let is_engine_argument = at > start.wrappers.len();
            match before_url {
                Some(head) if is_engine_argument && !is_served_name => {
                    words.push(Word::before_folder(head.to_owned()));
                }
                // A `sh -c` command has been rewritten to start with env(1). Drop its `exec`, because that is a shell
                // builtin, which env(1) cannot run.
                _ if word == "exec" && ends_in_env(&words) => {}
                _ => words.push(Word::literal(word.clone())),
            }
        }

        // If no word contains the URL, it comes from the engine's `--config` file. Override that file by appending the
        // engine's model option.
        if !words.iter().any(|word| word.has_folder)
            && let Some(option) = start.engine.model.first()
        {
            words.push(Word::before_folder(format!("{option}=")));
        }

        let is_served_url = start.engine.served_urls.iter().any(|prefix| url.starts_with(prefix));
        if is_served_url && !start.arguments.has(SERVED_NAME) {
            words.push(Word::literal(format!("{SERVED_NAME}={}", source_url::shown(url))));
        }

        let can_stream = STREAMED_URLS.iter().any(|scheme| url.starts_with(scheme));
        Self { words, can_stream }
    }

    /// The command that reads the model from this folder.
    pub(crate) fn command(&self, folder: &Path) -> Vec<OsString> {
        let expand = |word: &Word| {
            let tail = if word.has_folder { folder.as_os_str() } else { "".as_ref() };
            OsString::from_iter([word.text.as_ref(), tail])
        };
        self.words.iter().map(expand).collect()
    }
}

/// Whether the words end with `env`, followed only by assignments such as `NAME=VALUE`. env(1) would then run the next
/// word as a program.
fn ends_in_env(words: &[Word]) -> bool {
    words.iter().rfind(|word| !word.text.contains('=')).is_some_and(|word| word.text == "env")
}
