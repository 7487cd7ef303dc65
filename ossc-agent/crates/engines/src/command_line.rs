//! Finds the program behind wrappers in a command line, such as env(1) and `sh -c`.
//!
//! A *wrapper* is a command that starts another command. In `env A=1 nice vllm serve`, the wrappers are `env` and
//! `nice`, and the program is `vllm`.

use std::ffi::OsString;

/// Where a wrapper starts its program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wrapper {
    /// On this machine, as the same user.
    ///
    /// The list names the wrapper's options that are followed by a value, so that the value is not mistaken for the
    /// program. Options whose value is always a number need not be listed, because numbers are skipped anyway.
    Local(&'static [&'static str]),
    /// On this machine, as another user, with the same environment variables except `HOME`.
    OtherUser,
    /// As a job, here or on another machine of the cluster.
    Scheduler,
    /// In a container, on another machine, or with another environment.
    Elsewhere,
}

/// The known wrappers. Each entry is a kind of wrapper, and the commands of that kind.
const WRAPPERS: &[(Wrapper, &[&str])] = &[
    (Wrapper::Local(&["-u", "--unset", "-C", "--chdir"]), &["env"]),
    (Wrapper::Local(&["-s", "--signal"]), &["timeout"]),
    (Wrapper::Local(&["-i", "--interleave", "-o", "-e"]), &["numactl", "stdbuf"]),
    (
        Wrapper::Local(&[]),
        &["exec", "nice", "ionice", "nohup", "setsid", "taskset", "time", "tini", "dumb-init"],
    ),
    (Wrapper::OtherUser, &["runuser", "gosu", "su-exec"]),
    (Wrapper::Scheduler, &["srun", "ray job submit", "systemd-run"]),
    (Wrapper::Elsewhere, &["sudo", "setpriv", "ssh"]),
    (Wrapper::Elsewhere, &["docker", "podman", "nerdctl", "crictl", "kubectl"]),
];
/// Characters with a special meaning in a shell. A line with any of them may contain several commands, or words that
/// only the shell can expand.
const SHELL_SYNTAX: &str = "$`;&|<>()~*?\n";

/// The name of a program, without its folder and without a version. For `vllm@latest`, as `uvx` accepts it, this is
/// `vllm`.
pub(crate) fn program_name(word: &str) -> &str {
    word.rsplit('/').next().and_then(|name| name.split('@').next()).unwrap_or(word)
}

/// Whether a word names a POSIX shell.
#[must_use]
pub fn is_shell(word: &str) -> bool {
    ["sh", "bash", "dash"].contains(&program_name(word))
}

/// If `words` begins with `command`, such as `vllm serve`, returns the remaining words.
pub(crate) fn strip_command<'a>(words: &'a [String], command: &str) -> Option<&'a [String]> {
    let mut remaining = words;
    for name in command.split_whitespace() {
        let (first, rest) = remaining.split_first()?;
        if program_name(first) != name {
            return None;
        }
        remaining = rest;
    }
    Some(remaining)
}

/// If `words` begins with a wrapper, returns the wrapper's kind and name.
pub(crate) fn wrapper(words: &[String]) -> Option<(Wrapper, &'static str)> {
    for (wrapper, names) in WRAPPERS {
        if let Some(name) = names.iter().find(|name| strip_command(words, name).is_some()) {
            return Some((*wrapper, *name));
        }
    }
    None
}

/// Returns the words of a command. A simple `sh -c` call is replaced by the command that it runs.
///
/// The call is simple if its argument is a single command without expansions. That command may begin with variable
/// assignments, so `env` is put before it. For example, `sh -c "A=1 vllm serve"` becomes `env A=1 vllm serve`.
#[must_use]
pub fn words(command: &[OsString]) -> Vec<String> {
    let words: Vec<String> = command.iter().map(|word| word.to_string_lossy().into_owned()).collect();
    for (at, call) in words.windows(3).enumerate() {
        if let Some(line_words) = split_shell_call(call) {
            return [&words[..at], &["env".to_owned()], &line_words].concat();
        }
    }
    words
}

/// The words of LINE, if `call` is `sh -c LINE` and LINE is one command without expansions.
fn split_shell_call(call: &[String]) -> Option<Vec<String>> {
    let [shell, option, line] = call else { return None };
    if !is_shell(shell) || option != "-c" {
        return None;
    }

    // Join the lines that end in a backslash, as the shell does.
    let line = line.replace("\\\n", "");
    if line.trim().contains(|letter| SHELL_SYNTAX.contains(letter)) {
        return None;
    }
    shlex::split(&line)
}

/// Splits `words` just before the program. The first part contains variable assignments and local wrappers, together
/// with the wrappers' options and numeric arguments.
#[must_use]
pub fn split_wrappers(words: &[String]) -> (&[String], &[String]) {
    let mut at = 0;
    // The options of the most recent wrapper that take a value, such as `-u` of `env`.
    let mut options_with_value: &[&str] = &[];

    while let Some(word) = words.get(at) {
        // This covers arguments such as `10s` of `timeout` and `0-3` of `taskset`, but not a path such as
        // `2024/run.sh`.
        let is_number = word.starts_with(|letter: char| letter.is_ascii_digit()) && !word.contains('/');
        let is_assignment = word.contains('=');
        let is_wrapper_argument = at > 0 && (is_number || word.starts_with('-'));

        if options_with_value.contains(&word.as_str()) {
            // Skip the option's value as well.
            at += 1;
        } else if let Some((Wrapper::Local(options), _)) = wrapper(&words[at..]) {
            options_with_value = options;
        } else if !is_assignment && !is_wrapper_argument {
            break;
        }
        at += 1;
    }

    words.split_at(at.min(words.len()))
}

/// Returns the words of each command in a shell script, without its local wrappers. Quotes are not understood.
#[must_use]
pub fn commands_of_script(text: &str) -> Vec<Vec<String>> {
    // Join the lines that a backslash continues, and skip the comments.
    let text = text.replace("\\\n", " ");
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));

    let without_wrappers = |command: &str| {
        let words: Vec<_> = command.split_whitespace().map(str::to_owned).collect();
        let (_, unwrapped) = split_wrappers(&words);
        unwrapped.to_vec()
    };
    lines.flat_map(|line| line.split([';', '&', '|'])).map(without_wrappers).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_program_follows_its_local_wrappers() {
        for (line, program) in [
            ("timeout 30 a 1", "a 1"),
            ("/usr/bin/timeout -s KILL -k 5 1.5m nice -n 5 a -s", "a -s"),
            ("env -u X -i A=/bin/env a", "a"),
            ("numactl -i all taskset -c 0-3,7 stdbuf -o L ./1.py", "./1.py"),
            ("tini -s -- sh -c 'A=1 exec a \"b c\"'", "a b c"),
            ("sh -c 'a && b'", "sh -c a && b"),
            ("srun a", "srun a"),
            ("7z x", "7z x"),
            ("env -u", ""),
        ] {
            let command: Vec<_> = shlex::split(line).unwrap().into_iter().map(OsString::from).collect();
            assert_eq!(split_wrappers(&words(&command)).1.join(" "), program, "{line}");
        }
    }

    #[test]
    fn a_script_has_commands_without_comments_and_wrappers() {
        let script = "#SBATCH -J one; a
KEY=secret
cd /jobs/1 && timeout 9 python3 train.py \
 1
";
        let commands = commands_of_script(script).into_iter().filter(|words| !words.is_empty());
        let lines: Vec<_> = commands.map(|words| words.join(" ")).collect();
        assert_eq!(lines, ["cd /jobs/1", "python3 train.py 1"]);
    }
}
