//! Reads the user's command, and describes its program to the crate `config`.

use std::ffi::OsString;

use super::start::{Start, environment, with_home};
use super::table::LLAMA_CPP;
use super::{local_copy, memory, nodes, preload};
use crate::command_line::{self, Wrapper, program_name};
use ossc_base::text::escape_control;
use ossc_config::{CommandReading, Config, Environment, Error, Flags, NoModel, Program};

/// Builds the configuration from the flags, the PROGRAM's command line, the environment and the configuration file.
///
/// # Errors
/// If nothing names a model, or a setting is invalid.
pub fn resolve(flags: &Flags, env: &Environment) -> Result<Config, Error> {
    ossc_config::resolve_for(flags, env, read(flags, env))
}

/// Finds out how the PROGRAM reads models, and which models it names.
///
/// Without a PROGRAM, the environment may still describe a job: its memory limit, and its other machines.
#[must_use]
pub fn read(flags: &Flags, env: &Environment) -> CommandReading {
    let words = command_line::words(&flags.command);
    let start = Start::find(&words, flags.subcommand, env);
    let gpu_count = if flags.subcommand.is_run() { ossc_sys::gpus::count_discrete() } else { 0 };

    let program = Program {
        preload: preload::of(&words, start.as_ref(), env),
        nodes: nodes::of(&words, start.as_ref(), env),
        memory: memory::of(&words, start.as_ref(), env, gpu_count),
        ..Program::default()
    };
    match start {
        Some(start) => read_engine(&start, env, program),
        None => read_unknown_program(&flags.command, &words, env, program),
    }
}

/// Completes the description of a `program` that is a known engine.
fn read_engine(start: &Start<'_>, env: &Environment, program: Program) -> CommandReading {
    // A tag, as in `ORG/NAME:Q4_K_M`, may select the weights. If the command names no model, the empty name leaves that
    // choice to the engine's options.
    let (_, weights) = start.split_tag(start.named().map_or("", |(named, _)| named));

    // Behind a foreign wrapper, the folders in the engine's settings may not be valid here, so ignore these settings.
    let env = match start.foreign_wrapper() {
        Some(_) => {
            let (_, unwrapped) = command_line::split_wrappers(start.words);
            with_home(unwrapped, env.clone())
        }
        None => start.env.clone(),
    };

    // A limit that the user has set stays.
    let timeout = start.engine.start_timeout.filter(|(name, _)| start.env.get(name).is_none());
    let variables = Vec::from_iter(timeout.map(|(name, seconds)| (name, OsString::from(seconds))));

    let program = Program { env, weights, variables, has_own_client: start.engine.has_own_client, ..program };
    let models = start.models();
    let unreadable = start.unreadable(&models);

    let keeps_url = models.is_err() && !start.model_urls().is_empty();
    let can_use_folder = start.nonlocal_wrapper().is_none() && !keeps_url;
    let source_copy = can_use_folder.then(|| local_copy::of_arguments(start));
    CommandReading { program, models, companions: start.companions(), source_copy, unreadable }
}

/// Completes the description of a `program` that is no known engine.
fn read_unknown_program(
    command: &[OsString],
    words: &[String],
    env: &Environment,
    program: Program,
) -> CommandReading {
    let (wrappers, rest) = command_line::split_wrappers(words);
    let env = with_home(rest, environment(wrappers, env));

    // Other programs of llama.cpp take the same model options as its server, and scripts may forward these options. So
    // an option such as `-hf` shows that llama.cpp's own client will download the model.
    let has_own_client = words.iter().any(|word| LLAMA_CPP.model.contains(&word.as_str()));

    let is_local =
        !rest.is_empty() && matches!(command_line::wrapper(rest), None | Some((Wrapper::Local(_), _)));
    let source_copy = is_local.then(|| local_copy::of_unknown_program(command, words, &env));

    CommandReading {
        program: Program { env, has_own_client, ..program },
        models: Err(NoModel::because(unknown_engine_reason(rest))),
        companions: Vec::new(),
        source_copy,
        unreadable: None,
    }
}

/// Explains that the program of this command is not a known engine.
fn unknown_engine_reason(command: &[String]) -> String {
    // Show only the program's name. The user may have quoted a whole command line as one word, and its arguments may
    // contain a secret.
    let word = command.first().map_or("", String::as_str);
    let name = match word.split(' ').next() {
        Some(first) if !first.contains('/') => first,
        _ => program_name(word),
    };
    let name = escape_control(if name.is_empty() { "the command" } else { name });

    format!("{name} is not a known engine, such as `vllm serve` or llama-server")
}
