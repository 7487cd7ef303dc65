//! Marks the places in a command at which a local path can replace a URL.
//!
//! For example, `vllm serve s3://bucket/model` becomes `vllm serve FOLDER`, where ossc downloads the model into FOLDER.

use std::ffi::OsString;

use super::apptainer::Apptainer;
use super::arguments::option_name;
use super::start::Start;
use super::url_options::Mention;
use ossc_config::{Environment, LocalCopy, PATH_MARK, Word, source_url};

/// The option of vLLM and SGLang that sets the model's name in their API. It lets API clients keep using the URL as the
/// name.
pub(super) const SERVED_NAME: &str = "--served-model-name";

/// The command of a program that is no known engine. Any word may be a URL. `words` is the command as ossc reads it.
pub(super) fn of_unknown_program(command: &[OsString], words: &[String], env: &Environment) -> LocalCopy {
    // `words` has lost the bytes that are no UTF-8, so take them only for the line of a shell.
    let is_as_typed = command.iter().map(|word| word.to_string_lossy()).eq(words.iter().map(String::as_str));
    let arguments = if is_as_typed { command.to_vec() } else { words.iter().map(OsString::from).collect() };
    from_words(words, env, arguments.into_iter().map(Word::Argument).collect())
}

/// The command of an engine whose model ossc does not copy. Its other arguments may be URLs.
pub(super) fn of_arguments(start: &Start<'_>) -> LocalCopy {
    from_words(start.wrappers, &start.env, arguments(start))
}

/// Replaces the URL of the model's folder, wherever the engine's arguments have it.
pub(super) fn of_folder(start: &Start<'_>, url: &str) -> LocalCopy {
    let mut words = arguments(start);
    let mut has_path = false;
    for (word, text) in words.iter_mut().zip(start.words) {
        // The URL is a word of its own, or the value in `--option=URL`.
        let before_url = text.strip_suffix(url).filter(|head| head.is_empty() || head.ends_with('='));
        if let (Word::Argument(_), Some(head)) = (&word, before_url) {
            *word = Word::Text(format!("{head}{PATH_MARK}"));
            has_path = true;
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
    for_url(start, url, words)
}

/// Replaces the URL of the model's file. `mention` says where the command has that URL.
pub(super) fn of_file(start: &Start<'_>, mention: &Mention) -> LocalCopy {
    let mut words = replace(arguments(start), mention);

    // Keep the URL as the model's name in the API, unless the user has set such an alias. llama.cpp takes no
    // `--option=VALUE`, so the option and its value are two words.
    let alias = start.engine.alias;
    if let (Some(option), None) = (alias.first(), start.setting(alias)) {
        words.push(Word::Text((*option).to_owned()));
        words.push(Word::Text(source_url::shown(&mention.url)));
    }
    LocalCopy { needs_gguf: true, ..for_url(start, &mention.url, words) }
}

/// Replaces the URL of a companion, and nothing else.
pub(super) fn of_companion(start: &Start<'_>, mention: &Mention) -> LocalCopy {
    let words = replace(start.words.iter().cloned().map(Word::Text).collect(), mention);
    LocalCopy { is_companion: true, ..for_url(start, &mention.url, words) }
}

/// The words of an engine's command. Any argument may be a URL, except for the model's name in the API.
fn arguments(start: &Start<'_>) -> Vec<Word> {
    let mut words = Vec::new();
    let mut is_name = false;
    for (at, word) in start.words.iter().enumerate() {
        if word.starts_with('-') {
            let option = option_name(word.split('=').next().unwrap_or(word));
            is_name = option == SERVED_NAME || start.engine.alias.contains(&option.as_str());
        }

        // The wrappers come first, then the engine's program, and then its arguments.
        let may_be_url = at > start.wrappers.len() && !is_name;
        words.push(if may_be_url { Word::Argument(word.into()) } else { Word::Text(word.clone()) });
    }
    words
}

/// Builds the command of an engine, in whose `words` the mark stands for `url`.
fn for_url(start: &Start<'_>, url: &str, words: Vec<Word>) -> LocalCopy {
    let copy = from_words(start.wrappers, &start.env, words);
    LocalCopy { url: Some(url.to_owned()), can_read_url: start.can_read(url), ..copy }
}

/// Builds the command from `words`, which must begin with the `wrappers`.
fn from_words(wrappers: &[String], env: &Environment, mut words: Vec<Word>) -> LocalCopy {
    // ossc has already rewritten `sh -c 'exec ENGINE ...'` to `env exec ENGINE ...`. Drop the `exec`, because it is
    // a shell builtin, which env(1) cannot run.
    let mut wrappers = wrappers.to_vec();
    if let Some(at) = (0..wrappers.len()).find(|at| wrappers[*at] == "exec" && ends_in_env(&wrappers[..*at]))
    {
        wrappers.remove(at);
        words.remove(at);
    }

    // Apptainer's container may lack the folder, so have it mounted.
    if let Some(call) = Apptainer::find(&wrappers, env) {
        words.insert(call.options_start, Word::Mount("--bind=".to_owned()));
    }
    LocalCopy { words, ..LocalCopy::default() }
}

/// Puts the mark into the words of a command, in place of one URL.
fn replace(mut words: Vec<Word>, mention: &Mention) -> Vec<Word> {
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
