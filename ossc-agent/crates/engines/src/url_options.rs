//! Finds the URLs in the options of an inference engine's command.
//!
//! ossc downloads a model that is given by a URL, and passes the engine a local path instead. For example,
//! `--lora-modules sql=s3://bucket/sql` becomes `--lora-modules sql=PATH`. The path is not known yet at this point, so
//! each rewritten word has a mark in its place.

use serde_json::Value;

use super::arguments::option_name;
use super::engine::{UrlOption, ValueSyntax};
use super::start::Start;
use ossc_config::{PATH_MARK, Word, source_url};

/// One URL in the value of an option.
pub(super) struct Mention {
    pub(super) option: &'static str,
    pub(super) url: String,
    /// The index of the command's word that contains the URL. `None` if the value comes from an environment variable.
    pub(super) position: Option<usize>,
    /// The rewritten word, with `PATH_MARK` in place of the URL.
    pub(super) replacement: Word,
}

/// A value of an option.
pub(super) struct OptionValue<'a> {
    position: Option<usize>,
    /// What precedes the value in its word: `--option=`, or nothing.
    head: &'a str,
    pub(super) text: &'a str,
}

impl Start<'_> {
    /// The URLs in the values of an option, from left to right.
    pub(super) fn mentions(&self, option: &UrlOption) -> Vec<Mention> {
        let mut mentions = Vec::new();
        for OptionValue { position, head, text } in self.values(option) {
            let found = match option.syntax {
                ValueSyntax::File => Vec::from_iter(url_in_file(text)),
                ValueSyntax::FileList => urls_in_file_list(text),
                ValueSyntax::Adapters { path_key } => Vec::from_iter(url_in_adapter(text, path_key)),
                ValueSyntax::AdapterFolders => {
                    Vec::from_iter(url_in_file(text).or_else(|| url_after_name(text)))
                }
            };

            for (url, mut replacement) in found {
                if let Word::Text(value) | Word::Json(value) = &mut replacement {
                    value.insert_str(0, head);
                }
                mentions.push(Mention { option: option.long_name(), url, position, replacement });
            }
        }
        mentions
    }

    /// Returns the values that the command gives to an option, without those that a later value overrides.
    pub(super) fn values(&self, option: &UrlOption) -> Vec<OptionValue<'_>> {
        let mut values = Vec::new();
        let mut expects_value = false;

        // Skip the wrapper programs, such as env(1), and the engine's own name.
        for (at, word) in self.words.iter().enumerate().skip(self.wrappers.len() + 1) {
            if !word.starts_with('-') {
                if expects_value {
                    values.push(OptionValue { position: Some(at), head: "", text: word });
                }
                // Only an option for adapters takes several words. Any other option ends after one value.
                if !option.syntax.takes_adapters() {
                    expects_value = false;
                }
                continue;
            }

            let name = word.split('=').next().unwrap_or(word);
            expects_value = option.names.contains(&option_name(name).as_str());
            // The split succeeds only for the form `--option=value`.
            if expects_value && let Some((head, text)) = word.split_at_checked(name.len() + 1) {
                values.push(OptionValue { position: Some(at), head, text });
                expects_value = false;
            }
        }

        if option.syntax != ValueSyntax::File {
            return values;
        }
        // The last file on the command line wins. Without one, an environment variable may name the file.
        let default = self.arguments.value(option.long_name());
        let default = default.map(|text| OptionValue { position: None, head: "", text });
        Vec::from_iter(values.pop().or(default))
    }
}

/// Whether the text begins with a scheme. A plain path is no URL.
pub(super) fn is_url(text: &str) -> bool {
    text.split_once("://")
        .is_some_and(|(scheme, _)| scheme.chars().all(|letter| letter.is_ascii_alphanumeric()))
}

/// A URL from an option's value, and that value with [`PATH_MARK`] in place of the URL.
type Found = (String, Word);

/// Finds the URL in a value that is a single path.
fn url_in_file(value: &str) -> Option<Found> {
    is_url(value).then(|| (value.to_owned(), Word::Text(PATH_MARK.to_owned())))
}

/// Finds the URLs in a list of the form `PATH,PATH:SCALE`, where a scale is an optional number.
fn urls_in_file_list(value: &str) -> Vec<Found> {
    let entries: Vec<_> = value.split(',').collect();
    let mut found = Vec::new();

    for (at, entry) in entries.iter().enumerate() {
        let url = match entry.rsplit_once(':') {
            Some((url, scale)) if scale.parse::<f32>().is_ok() => url,
            _ => entry,
        };
        if is_url(url) {
            let marked = entry.replacen(url, PATH_MARK, 1);
            let mut rewritten = entries.clone();
            rewritten[at] = &marked;
            found.push((url.to_owned(), Word::Text(rewritten.join(","))));
        }
    }
    found
}

/// Finds the URL in an adapter: `NAME=PATH`, `PATH`, or a JSON object with the path at `path_key`.
fn url_in_adapter(value: &str, path_key: &str) -> Option<Found> {
    if let Ok(Value::Object(mut adapter)) = value.parse() {
        let path = adapter.insert(path_key.to_owned(), PATH_MARK.into())?;
        let url = path.as_str().filter(|path| is_url(path))?;
        return Some((url.to_owned(), Word::Json(Value::Object(adapter).to_string())));
    }

    // The engine serves an unnamed adapter under its path. Clients must still find the adapter under the URL, so make
    // the URL its name. `shown` removes any secrets from the URL.
    if is_url(value) {
        return Some((value.to_owned(), Word::Text(format!("{}={PATH_MARK}", source_url::shown(value)))));
    }
    url_after_name(value)
}

/// Finds the URL in `NAME=PATH`.
fn url_after_name(value: &str) -> Option<Found> {
    let (name, url) = value.split_once('=')?;
    is_url(url).then(|| (url.to_owned(), Word::Text(format!("{name}={PATH_MARK}"))))
}
