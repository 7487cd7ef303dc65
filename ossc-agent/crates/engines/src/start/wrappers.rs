//! Decides whether an engine behind a wrapper, such as gosu, finds the loaded model.
//!
//! In `gosu app vllm serve org/name`, the wrapper gosu starts the inference engine vLLM as the user `app`. The engine
//! looks for the model in that user's cache. A download into any other cache would be wasted.
//!
//! So ossc loads the model only if it can fill the cache that the engine will read. Behind a job scheduler, for
//! example, the cache must be on a shared file system. `crate::command_line` lists the known wrappers.

use std::fs::File;
use std::os::unix::fs::MetadataExt;

use nix::unistd::User;

use super::Start;
use crate::arguments::Arguments;
use crate::command_line::{self, Wrapper, program_name};
use ossc_config::{Environment, Subcommand};
use ossc_origin::{HUGGING_FACE, MODELSCOPE};
use ossc_sys::file::FileSystem;

/// Variables that give huggingface_hub a cache outside of the home directory.
const CACHE_VARIABLES: [&str; 3] = ["HF_HUB_CACHE", "HF_HOME", "XDG_CACHE_HOME"];

impl Start<'_> {
    /// Returns the name of the first wrapper that may keep the engine from finding the downloaded model.
    pub(crate) fn foreign_wrapper(&self) -> Option<&'static str> {
        known_wrappers(self.wrappers).find_map(|(wrapper, name, arguments)| {
            let finds_cache = match wrapper {
                Wrapper::Local(_) => true,
                Wrapper::OtherUser => user_finds_cache(user_of(arguments), &self.env),
                // A scheduler may start the engine on another machine, where only a shared cache is visible. With any
                // other cache, `ossc-agent run` starts the engine without a download. But if ossc runs as a service,
                // downloading is its only purpose, so it downloads in any case.
                Wrapper::Scheduler => {
                    let is_service = !self.subcommand.is_run();
                    is_service || self.has_shared_cache()
                }
                Wrapper::Elsewhere => false,
            };
            if finds_cache { None } else { Some(name) }
        })
    }

    /// The first wrapper that may start the engine as another user or on another machine.
    pub(crate) fn nonlocal_wrapper(&self) -> Option<&'static str> {
        let (_, name, _) =
            known_wrappers(self.wrappers).find(|(wrapper, ..)| !matches!(wrapper, Wrapper::Local(_)))?;
        Some(name)
    }

    /// Whether the engine's cache is on a file system that other machines can mount.
    fn has_shared_cache(&self) -> bool {
        let kind = if self.uses_modelscope() { &MODELSCOPE } else { &HUGGING_FACE };
        let home = self.env.home_dir();

        // Ask where the hub's client would store a model. All models share one cache, so any name will do.
        let folder = kind.hub.and_then(|clients| (clients.folder)("org/name", &self.env, home.as_deref()));
        let Some(folder) = folder.and_then(|folder| std::path::absolute(folder).ok()) else {
            return false;
        };

        // The cache may not exist yet, so examine its nearest existing ancestor.
        let Some(existing) = folder.ancestors().find(|path| path.is_dir()) else {
            return false;
        };
        File::open(existing).and_then(FileSystem::of).is_ok_and(FileSystem::is_shared)
    }
}

/// Applies the arguments of each env(1) command among the `wrappers` to `env`, and returns the result.
pub(crate) fn environment(wrappers: &[String], env: &Environment) -> Environment {
    let mut words = wrappers.iter().map(String::as_str);
    let mut env = env.clone();
    // Whether the current word is an argument of an env(1) command.
    let mut is_inside_env = false;

    while let Some(word) = words.next() {
        match (word, word.split_once('=')) {
            ("-u" | "--unset", _) if is_inside_env => env = env.without(words.next().unwrap_or_default()),
            (_, Some(("--unset", name))) if is_inside_env => env = env.without(name),
            // This option does not affect the environment. Skip its value.
            ("-C" | "--chdir", _) if is_inside_env => _ = words.next(),
            // These options clear the environment. Keep `HOME` anyway: without the variable, the program looks up the
            // user's home directory, and so normally finds the same cache.
            ("-i" | "-" | "--ignore-environment", _) if is_inside_env => {
                let home_variable = env.get("HOME").map(|home| ("HOME", home));
                env = home_variable.into_iter().collect();
            }
            (_, Some((name, value))) if is_inside_env => env = env.with(name, value),
            _ => {
                let is_env_option = is_inside_env && word.starts_with('-');
                is_inside_env = program_name(word) == "env" || is_env_option;
            }
        }
    }
    env
}

/// The environment that the engine inherits from its wrappers: env(1) changes variables, and gosu sets `HOME`.
pub(super) fn engine_environment(
    wrappers: &[String],
    inherited: &Environment,
    subcommand: Subcommand,
) -> Environment {
    let env = environment(wrappers, inherited);
    // If env(1) sets `HOME` explicitly, use that value.
    if env.get("HOME") != inherited.get("HOME") {
        return env;
    }

    let change_of_user =
        known_wrappers(wrappers).filter(|(wrapper, ..)| *wrapper == Wrapper::OtherUser).last();
    let Some(user) = change_of_user.and_then(|(_, _, arguments)| user_of(arguments)) else {
        return env;
    };

    // Decide whether `HOME` becomes the home directory of the wrapper's target user.
    // - If a variable such as `HF_HOME` names the cache, `HOME` only selects the stored access token. `ossc-agent run`
    //   uses the target user's token, whereas a service keeps its own token.
    // - Otherwise `HOME` also selects the cache, so the target user must really have a home directory.
    let uses_target_home = if names_cache(&env) { subcommand.is_run() } else { owns_home(&user) };
    if uses_target_home { env.with("HOME", &user.dir.to_string_lossy()) } else { env }
}

/// If the words begin with a wrapper such as gosu, sets `HOME` to the home directory of that wrapper's target user.
pub(crate) fn with_home(words: &[String], env: Environment) -> Environment {
    if matches!(command_line::wrapper(words), Some((Wrapper::OtherUser, _)))
        && let Some(user) = user_of(&words[1..])
    {
        return env.with("HOME", &user.dir.to_string_lossy());
    }
    env
}

/// Each known wrapper among these words, with its name and the words that follow its program.
fn known_wrappers(words: &[String]) -> impl Iterator<Item = (Wrapper, &'static str, &[String])> {
    (0..words.len()).filter_map(|at| {
        let (wrapper, name) = command_line::wrapper(&words[at..])?;
        Some((wrapper, name, &words[at + 1..]))
    })
}

/// The user that the arguments of a wrapper such as gosu name.
fn user_of(arguments: &[String]) -> Option<User> {
    let options = Arguments::new(arguments);
    let named = options.value("-u").or_else(|| options.value("--user")).or_else(|| options.positional())?;
    // The argument has the form `USER[:GROUP]`, where the user is a name or a number.
    let name = named.split(':').next()?;

    let user = match name.parse::<u32>() {
        Ok(id) => User::from_uid(id.into()),
        Err(_) => User::from_name(name),
    };
    user.ok()?
}

/// Whether the engine, when it runs as this user, reads the same cache that `env` selects.
fn user_finds_cache(user: Option<User>, env: &Environment) -> bool {
    names_cache(env) || user.is_some_and(|user| env.home_dir() == Some(user.dir))
}

/// Whether a variable puts the hub's cache outside of the home directory.
pub(crate) fn names_cache(env: &Environment) -> bool {
    CACHE_VARIABLES.iter().any(|name| env.get(name).is_some())
}

/// Whether the user owns the home directory. False for a system account such as nobody, whose home directory is missing
/// or belongs to root.
fn owns_home(user: &User) -> bool {
    user.dir.metadata().is_ok_and(|home| home.is_dir() && home.uid() == user.uid.as_raw())
}
