//! Parses the arguments of an inference engine, including those in its `--config` file.
//!
//! In `ossc-agent run vllm serve Qwen/Qwen3-8B --revision v2`, ossc must learn from the engine's command which model to
//! download. ossc does not know all options of all engines, so no command line is an error. It assumes that an option takes
//! one value, unless its [`Syntax`] says otherwise.

use std::error::Error;
use std::path::Path;

use serde_json::Value;
use yaml_rust2::{Yaml, YamlLoader};

use ossc_base::{hint, text};
use ossc_sys::small_file;

/// Size limit of an engine's `--config` file. No real configuration file is larger.
const MAX_CONFIG_BYTES: u64 = 1 << 20;
/// Prefixes of the options that take no value in any engine.
const USUAL_SWITCHES: [&str; 4] = ["--enable-", "--disable-", "--no-", "--trust-remote-code"];

/// The options of a program that do not simply take one value.
pub(super) struct Syntax {
    /// Prefixes of further options that take no value. Without this list, a model's name after such an option would be
    /// mistaken for the option's value.
    pub(super) switches: &'static [&'static str],
    /// Prefixes of the options that take all words up to the next option.
    pub(super) lists: &'static [&'static str],
    /// The options that name a YAML file with further options.
    pub(super) config_file: &'static [&'static str],
}

impl Syntax {
    pub(super) const USUAL: Self = Self { switches: &[], lists: &[], config_file: &["--config"] };
}

/// A parsed command line: options and positional arguments.
#[derive(Default)]
pub(super) struct Arguments {
    /// The options on the command line, as pairs of a name and a value. An option without a value has an empty string.
    options: Vec<(String, String)>,
    /// Options from the file and from environment variables, which the command line overrides.
    defaults: Vec<(String, String)>,
    positionals: Vec<Positional>,
    /// Why the `--config` file is not understood. Its options, and so the model, are then unknown.
    pub(super) file_problem: Option<String>,
}

/// A word that is not the value of an option.
struct Positional {
    word: String,
    /// Whether the word comes before all options. A later word could instead be a second value of an option.
    precedes_options: bool,
}

/// Normalizes the name of an option: engines accept `_` for `-`.
pub(super) fn option_name(word: &str) -> String {
    word.replace('_', "-")
}

/// Records an option. vLLM treats `--option '{"KEY": "VALUE"}'` like `--option.KEY VALUE`, so each string in a JSON
/// object is also recorded in the second form.
fn push_option(options: &mut Vec<(String, String)>, name: String, value: &str) {
    if let Ok(Value::Object(object)) = value.parse() {
        let dotted_option =
            |(key, value): (&String, &Value)| Some((format!("{name}.{key}"), value.as_str()?.to_owned()));
        options.extend(object.iter().filter_map(dotted_option));
    }
    options.push((name, value.to_owned()));
}

/// Turns an engine's YAML file into options, as vLLM does (`load_config_file` in vllm/utils/argparse_utils.py).
fn options_of_file(bytes: &[u8]) -> Result<Vec<(String, String)>, Box<dyn Error>> {
    let documents = YamlLoader::load_from_str(&text::decode(bytes)?)?;
    let entries = documents.first().and_then(Yaml::as_hash).into_iter().flatten();

    let mut options = Vec::new();
    for (key, value) in entries {
        if let (Some(key), Some(value)) = (key.as_str(), option_value(value)) {
            push_option(&mut options, format!("--{}", option_name(key)), &value);
        }
    }
    Ok(options)
}

/// The value that an entry of the file would have on the command line, or `None` if it sets no option.
fn option_value(yaml: &Yaml) -> Option<String> {
    match yaml {
        // The engines read YAML 1.1, in which these words are `false` too.
        Yaml::String(text) if ["no", "off"].contains(&text.to_ascii_lowercase().as_str()) => None,
        Yaml::String(text) | Yaml::Real(text) => Some(text.clone()),
        Yaml::Integer(number) => Some(number.to_string()),
        Yaml::Boolean(true) => Some(String::new()),
        // As on the command line, only the first value of a list is kept.
        Yaml::Array(items) => option_value(items.first()?),
        Yaml::Hash(entries) => {
            let entry = |(key, value): (&Yaml, &Yaml)| Some((key.as_str()?.to_owned(), option_value(value)?));
            Some(entries.iter().filter_map(entry).collect::<Value>().to_string())
        }
        Yaml::Boolean(false) | Yaml::Null | Yaml::Alias(_) | Yaml::BadValue => None,
    }
}

impl Arguments {
    /// Parses the arguments of a program that is no known engine.
    pub(super) fn new(words: &[String]) -> Self {
        Self::parse(words, &Syntax::USUAL)
    }

    /// Parses `--option VALUE` and `--option=VALUE`. An unknown option takes a value if one follows.
    pub(super) fn parse(words: &[String], syntax: &Syntax) -> Self {
        let mut parsed = Self::default();
        let is_value = |word: &&str| !word.starts_with('-');

        let mut words = words.iter().map(String::as_str).peekable();
        while let Some(word) = words.next() {
            if is_value(&word) {
                let precedes_options = parsed.options.is_empty();
                parsed.positionals.push(Positional { word: word.to_owned(), precedes_options });
                continue;
            }

            let (name, value) = match word.split_once('=') {
                Some((name, value)) => (name, Some(value)),
                None => (word, None),
            };
            let name = option_name(name);
            let is_one_of = |starts: &[&str]| starts.iter().any(|start| name.starts_with(start));
            let is_switch = is_one_of(&USUAL_SWITCHES) || is_one_of(syntax.switches);
            // Without `=`, the next word is the value, unless that word is an option or this option takes no value.
            let value = value.or_else(|| words.next_if(|next| is_value(next) && !is_switch));
            // Only the first value of a list is kept. Skip the others, so that they are not mistaken for positional
            // arguments.
            let takes_several_values = is_one_of(syntax.lists) && !word.contains('=');
            if takes_several_values {
                while words.peek().is_some_and(is_value) {
                    words.next();
                }
            }
            push_option(&mut parsed.options, name, value.unwrap_or_default());
        }
        parsed
    }

    /// Parses the words, and adds the options of the YAML file that `--config` names. An unreadable file is ignored
    /// here, because the engine reports it.
    pub(super) fn with_config_file(words: &[String], syntax: &Syntax) -> Self {
        let parsed = Self::parse(words, syntax);
        let named = syntax.config_file.iter().find_map(|option| parsed.value(option));

        // Read only a regular file. A pipe can be read only once, and the engine needs its contents.
        let Some(path) = named.map(Path::new).filter(|path| path.is_file()) else {
            return parsed;
        };
        let bytes = small_file::read(path, MAX_CONFIG_BYTES).unwrap_or_default();

        match options_of_file(&bytes) {
            Ok(defaults) => Self { defaults, ..parsed },
            Err(error) => {
                let problem =
                    format!("{} is not valid YAML: {}", path.display(), hint::problem(&error.to_string()));
                Self { file_problem: Some(problem), ..parsed }
            }
        }
    }

    pub(super) fn set_default(&mut self, option: &str, value: &str) {
        self.defaults.push((option.to_owned(), value.to_owned()));
    }

    /// The value of an option. The last occurrence wins.
    pub(super) fn value(&self, option: &str) -> Option<&str> {
        let found = self.defaults.iter().chain(&self.options).rfind(|(name, _)| name == option);
        found.map(|(_, value)| value.as_str())
    }

    pub(super) fn has(&self, option: &str) -> bool {
        self.value(option).is_some()
    }

    /// Whether the option is on the command line itself, and not merely in the `--config` file or a variable.
    pub(super) fn is_given(&self, option: &str) -> bool {
        self.options.iter().any(|(name, _)| name == option)
    }

    /// Whether the command has one positional argument (the model's name), and no option with a value except `options`.
    pub(super) fn has_only_name_and(&self, options: &[&str]) -> bool {
        self.positionals.len() == 1
            && self.options.iter().all(|(name, value)| value.is_empty() || options.contains(&name.as_str()))
    }

    /// Returns the first word, unless it is an option.
    pub(super) fn leading_word(&self) -> Option<&str> {
        let first = self.positionals.first().filter(|first| first.precedes_options)?;
        Some(&first.word)
    }

    /// Returns the positional argument, which is usually the model's name.
    ///
    /// A word after an option is accepted only if it has a letter, unlike a number, and no other word could be the
    /// argument.
    pub(super) fn positional(&self) -> Option<&str> {
        let words = self.positionals.iter().map(|positional| positional.word.as_str());
        let names: Vec<_> = words.filter(|word| word.contains(char::is_alphabetic)).collect();

        let only_name = if let [name] = names[..] { Some(name) } else { None };
        self.leading_word().or(only_name)
    }
}
