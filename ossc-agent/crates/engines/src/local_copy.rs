//! Rewrites an engine's command to name a local path instead of an object store URL.
//!
//! For example, `vllm serve s3://bucket/model` becomes `vllm serve FOLDER`, where ossc downloads the model into FOLDER.

use super::apptainer::Apptainer;
use super::start::Start;
use super::url_options::Mention;
use ossc_config::{GgufUrl, LocalCopy, PATH_MARK, Word, source_url};

/// The option of vLLM and SGLang that sets the model's name in their API. It lets API clients keep using the URL as the
/// name.
pub(super) const SERVED_NAME: &str = "--served-model-name";
/// The URLs that vLLM and SGLang can read by themselves, through Run:ai's streamer.
const STREAMED_URLS: [&str; 3] = ["s3://", "gs://", "az://"];

/// Replaces the URL of the model's folder, wherever the engine's arguments have it.
pub(super) fn of_folder(start: &Start<'_>, url: &str) -> LocalCopy {
    let mut words = Vec::new();
    let mut has_path = false;
    // Whether the current word belongs to `--served-model-name`. A URL there is only a name, so it is not replaced.
    let mut is_served_name = false;
    for (at, word) in start.words.iter().enumerate() {
        if word.starts_with('-') {
            is_served_name = word.replace('_', "-").starts_with(SERVED_NAME);
        }
        // The URL is a word of its own, or the value in `--option=URL`.
        let before_url = word.strip_suffix(url).filter(|head| head.is_empty() || head.ends_with('='));
        // The wrappers come first, then the engine's program, and then its arguments.
        let is_engine_argument = at > start.wrappers.len();
        match before_url {
            Some(head) if is_engine_argument && !is_served_name => {
                words.push(Word::Text(format!("{head}{PATH_MARK}")));
                has_path = true;
            }
            _ => words.push(Word::Text(word.clone())),
        }
    }

    // If no word contains the URL, it comes from the engine's `--config` file. Override that file by appending the
    // engine's model option.
    if !has_path && let Some(option) = start.engine.model.first() {
        words.push(Word::Text(format!("{option}={PATH_MARK}")));
    }

    // The engine would now name the model after the folder. Keep the URL as its name in the API, if the engine
    // accepts such a name and the user has chosen none.
    let is_served_url = start.engine.served_urls.iter().any(|prefix| url.starts_with(prefix));
    if is_served_url && !start.arguments.has(SERVED_NAME) {
        words.push(Word::Text(format!("{SERVED_NAME}={}", source_url::shown(url))));
    }

    let can_stream = STREAMED_URLS.iter().any(|scheme| url.starts_with(scheme));
    LocalCopy { can_stream, ..from_words(start, words) }
}

/// Replaces the URL of the model's file. `mention` says where the command has that URL.
pub(super) fn of_file(start: &Start<'_>, mention: &Mention, file: GgufUrl) -> LocalCopy {
    let mut words = replace(start, mention);

    // Keep the URL as the model's name in the API, unless the user has set such an alias. llama.cpp takes no
    // `--option=VALUE`, so the option and its value are two words.
    let alias = start.engine.alias;
    if let (Some(option), None) = (alias.first(), start.setting(alias)) {
        words.push(Word::Text((*option).to_owned()));
        words.push(Word::Text(source_url::shown(&mention.url)));
    }
    LocalCopy { file: Some(file), ..from_words(start, words) }
}

/// Replaces the URL of a companion.
pub(super) fn of_companion(start: &Start<'_>, mention: &Mention, file: Option<GgufUrl>) -> LocalCopy {
    LocalCopy { file, is_companion: true, ..from_words(start, replace(start, mention)) }
}

/// Builds the command from `words`, which must begin with the wrappers of `start`.
fn from_words(start: &Start<'_>, mut words: Vec<Word>) -> LocalCopy {
    // ossc has already rewritten `sh -c 'exec ENGINE ...'` to `env exec ENGINE ...`. Drop the `exec`, because it is
    // a shell builtin, which env(1) cannot run.
    let mut wrappers = start.wrappers.to_vec();
    if let Some(at) = (0..wrappers.len()).find(|at| wrappers[*at] == "exec" && ends_in_env(&wrappers[..*at]))
    {
        wrappers.remove(at);
        words.remove(at);
    }

    // Apptainer's container may lack the folder, so have it mounted.
    if let Some(call) = Apptainer::find(&wrappers, &start.env) {
        words.insert(call.options_start, Word::Mount("--bind=".to_owned()));
    }
    LocalCopy { words, ..LocalCopy::default() }
}

/// The words of the command, with the path in place of one URL.
fn replace(start: &Start<'_>, mention: &Mention) -> Vec<Word> {
    let mut words: Vec<_> = start.words.iter().cloned().map(Word::Text).collect();
    let replacement = mention.replacement.clone();

    match mention.position {
        Some(at) => words[at] = replacement,
        // An environment variable has the URL, and the option overrides it.
        None => words.extend([Word::Text(mention.option.to_owned()), replacement]),
    }
    words
}

/// Whether the words end with `env`, followed only by assignments such as `NAME=VALUE`. env(1) would then run the next
/// word as a program.
fn ends_in_env(words: &[String]) -> bool {
    words.iter().rfind(|word| !word.contains('=')).is_some_and(|word| word == "env")
}
