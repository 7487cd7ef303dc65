//! Tells what Apptainer, or Singularity, hides from the program in its container.
//!
//! In `ossc-agent run apptainer exec IMAGE PROGRAM`, ossc downloads the model outside the container. By default, the
//! container has the user's home directory and environment. The program therefore finds ossc's caches, and loads the
//! library that ossc names in `LD_PRELOAD`. Options such as `--cleanenv` and `--contain` break this.
//!
//! The options and their environment variables are those of `apptainer exec --help`.

use crate::command_line::program_name;
use ossc_config::Environment;

const PROGRAMS: [&str; 2] = ["apptainer", "singularity"];
/// The subcommands that start a program in a new container.
const SUBCOMMANDS: [&str; 2] = ["exec", "run"];
/// The options that isolate the container, by their long and their short name.
const OPTIONS: [(&str, Option<char>, Isolation); 9] = [
    ("cleanenv", Some('e'), Isolation::Environment),
    ("fakeroot", Some('f'), Isolation::Environment),
    ("pid", Some('p'), Isolation::Environment),
    ("compat", None, Isolation::Home),
    ("contain", Some('c'), Isolation::Home),
    ("containall", Some('C'), Isolation::Home),
    ("home", Some('H'), Isolation::Home),
    ("no-home", None, Isolation::Home),
    ("oci", None, Isolation::Home),
];
/// The options that mount folders of the user's choice, by their long and their short name. `bindpath` exists only as
/// a variable.
const MOUNT_OPTIONS: [(&str, Option<char>); 4] =
    [("bind", Some('B')), ("bindpath", None), ("home", Some('H')), ("mount", None)];

/// How far a container is isolated from its user. Each level includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Isolation {
    None,
    /// The program has other variables, or sees other paths or processes, so the preloaded library does not work.
    Environment,
    /// The program does not find the user's home directory.
    Home,
}

/// A call of Apptainer in a command.
pub(super) struct Apptainer {
    /// The position in the command at which the subcommand's options begin.
    pub(super) options_start: usize,
    pub(super) isolation: Isolation,
    /// Whether the user mounts folders of their own choice into the container.
    pub(super) has_mounts: bool,
}

impl Apptainer {
    /// Finds the call among these words. `env` is the environment of Apptainer.
    pub(super) fn find(words: &[String], env: &Environment) -> Option<Self> {
        let program = words.iter().position(|word| PROGRAMS.contains(&program_name(word)))?;
        // The subcommand is the first word after the program that is not an option.
        let subcommand = (program + 1..words.len()).find(|at| !words[*at].starts_with('-'))?;
        if !SUBCOMMANDS.contains(&words[subcommand].as_str()) {
            return None;
        }

        let options_start = subcommand + 1;
        let options = leading_options(&words[options_start..]);
        let levels = OPTIONS.into_iter().filter_map(|(name, letter, isolation)| {
            let is_given = options.iter().any(|word| is_option(word, name, letter));
            let is_set = variable(env, name).is_some_and(|value| !["0", "false"].contains(&value));
            (is_given || is_set).then_some(isolation)
        });

        let isolation = if omits_home_mount(options, env) { Some(Isolation::Home) } else { levels.max() };
        let has_mounts = MOUNT_OPTIONS.into_iter().any(|(name, letter)| {
            options.iter().any(|word| is_option(word, name, letter)) || variable(env, name).is_some()
        });
        Some(Self { options_start, isolation: isolation.unwrap_or(Isolation::None), has_mounts })
    }
}

/// Returns the options at the start of `words`, together with their values.
///
/// Any word that follows an option is assumed to be its value. So in `--nv image.sif`, the image is included too.
fn leading_options(words: &[String]) -> &[String] {
    let may_be_value = |at: usize| at > 0 && words[at - 1].starts_with('-');
    let end = (0..words.len()).find(|at| !words[*at].starts_with('-') && !may_be_value(*at));
    &words[..end.unwrap_or(words.len())]
}

/// Whether the word is this option. Several short options may share one word, as in `-eC`.
fn is_option(word: &str, name: &str, letter: Option<char>) -> bool {
    if let Some(long) = word.strip_prefix("--") {
        return long.split('=').next() == Some(name);
    }

    let letters = word.strip_prefix('-').unwrap_or_default();
    letters.chars().take_while(char::is_ascii_alphabetic).any(|given| Some(given) == letter)
}

/// Whether `home` is among the mounts that `--no-mount` turns off.
fn omits_home_mount(options: &[String], env: &Environment) -> bool {
    let given = options.windows(2).filter(|pair| pair[0] == "--no-mount").map(|pair| pair[1].as_str());
    let attached = options.iter().filter_map(|word| word.strip_prefix("--no-mount="));
    let lists = given.chain(attached).chain(variable(env, "no-mount"));
    lists.flat_map(|list| list.split(',')).any(|mount| mount == "home")
}

/// The value of the environment variable that stands for an option, such as `APPTAINER_NO_HOME` for `no-home`.
fn variable<'a>(env: &'a Environment, option: &str) -> Option<&'a str> {
    let name = |program| format!("{program}_{}", option.replace('-', "_")).to_ascii_uppercase();
    PROGRAMS.into_iter().find_map(|program| env.get(&name(program)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_and_variables_isolate_a_container() {
        for (line, variable, expected) in [
            ("apptainer exec --nv -B /scratch a.sif sh -c true", "A", Some(Isolation::None)),
            ("apptainer exec --no-mount hostfs a.sif true", "A", Some(Isolation::None)),
            ("apptainer --quiet run --cleanenv a.sif", "A", Some(Isolation::Environment)),
            ("apptainer exec a.sif true", "APPTAINER_CLEANENV", Some(Isolation::Environment)),
            ("nice /bin/singularity exec --bind /a -eC a.sif true", "A", Some(Isolation::Home)),
            ("apptainer exec --no-mount tmp,home a.sif true", "A", Some(Isolation::Home)),
            ("singularity exec a.sif true", "SINGULARITY_NO_HOME", Some(Isolation::Home)),
            ("apptainer pull -C a.sif", "A", None),
            ("apptainer", "A", None),
        ] {
            let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
            let found = Apptainer::find(&words, &[(variable, "1")].into());
            assert_eq!(found.map(|call| call.isolation), expected, "{line}");
        }
    }
}
