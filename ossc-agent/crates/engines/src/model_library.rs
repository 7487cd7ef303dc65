//! Finds the URL of a library of models in an engine's command.
//!
//! llama-server's router takes a folder of models, as in `--models-dir s3://models/library/`.

use super::start::Start;
use crate::command_line;
use ossc_config::{Environment, Flags};

/// A library of models that an engine's settings name.
#[derive(Debug)]
pub struct NamedLibrary {
    /// The URL, as the user wrote it.
    pub url: String,
    /// The option that overrides the URL, if that is not in the command, but in an environment variable.
    pub option: Option<&'static str>,
}

/// The library of models that the PROGRAM gets by a URL, if it is a known engine.
#[must_use]
pub fn named_library(flags: &Flags, env: &Environment) -> Option<NamedLibrary> {
    let words = command_line::words(&flags.command);
    let start = Start::find(&words, flags.subcommand, env)?;
    let mention = start.mentions(start.engine.models_folder.as_ref()?).pop()?;

    let option = mention.position.is_none().then_some(mention.option);
    Some(NamedLibrary { url: mention.url, option })
}
