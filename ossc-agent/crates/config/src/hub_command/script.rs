//! Finds the settings of a hub's client that a PROGRAM makes itself.
//!
//! An offline program cannot fetch a file that the load leaves out, and one with another cache does not find the load. A false alarm
//! costs only time, so any assignment counts, whatever condition it stands under.

use std::ffi::OsString;
use std::path::Path;

use crate::Environment;
use ossc_base::text::parse_bool;
use ossc_sys::{small_file, user_path};

/// Largest script that is searched; a larger file is a compiled program.
const MAX_SCRIPT_BYTES: u64 = 256 << 10;
/// The argument of huggingface_hub and transformers that forbids requests.
pub(crate) const LOCAL_FILES_ONLY: &str = "local_files_only";
/// Arguments of huggingface_hub and transformers, and options of `hf download` and the engines, that replace the cache.
const FOLDERS: [&str; 5] = ["cache_dir", "local_dir", "--cache-dir", "--local-dir", "--download-dir"];

/// Whether a word of the command, or a script that it names, sets one of these names to true.
pub(crate) fn sets_any(command: &[OsString], names: &[&str]) -> bool {
    lines(command).iter().any(|line| names.iter().any(|name| sets(line, name)))
}

/// Whether the command asks the client for local files only, and has no second call of the same function for the case that this fails.
pub(crate) fn reads_only_local_files(command: &[OsString]) -> bool {
    sets_any(command, &[LOCAL_FILES_ONLY]) && !has_fallback(&lines(command).join("\n"))
}

/// Whether each Python call with that argument is followed by an `except`, and then by a call of its function without it.
fn has_fallback(text: &str) -> bool {
    let is_repeated = |(at, _): (usize, &str)| {
        let (before, after) = text.split_at_checked(at)?;
        let mut depth = 0;
        let is_opening = |letter| {
            depth += i32::from(letter == ')') - i32::from(letter == '(');
            depth < 0
        };
        let called = before.get(..before.rfind(is_opening)?)?;
        let function = called.rsplit(|it: char| !it.is_alphanumeric() && it != '_').next()?;
        let (call, handler) = (format!("{function}("), after.split_once("except")?.1);
        let is_online = |arguments: &str| !arguments.lines().any(|line| sets(line, LOCAL_FILES_ONLY));
        handler.split(&call).nth(1).map(is_online)
    };
    let is_set = |(at, _): &(usize, &str)| {
        text.get(*at..).and_then(|rest| rest.lines().next()).is_some_and(|line| sets(line, LOCAL_FILES_ONLY))
    };
    text.match_indices(LOCAL_FILES_ONLY).filter(is_set).all(|found| is_repeated(found) == Some(true))
}

/// The first of these variables to which the command gives another value than `env`. If `env` has the variable, only a literal value
/// counts.
pub(crate) fn changed<'a>(command: &[OsString], names: &[&'a str], env: &Environment) -> Option<&'a str> {
    let lines = lines(command);
    names.iter().copied().find(|name| lines.iter().any(|line| changes(line, name, env.get(name))))
}

/// The first argument or option by which the command gives its client a folder. `cache` is one that the load uses.
pub(crate) fn own_folder(command: &[OsString], cache: Option<&str>) -> Option<&'static str> {
    let lines = lines(command);
    FOLDERS.into_iter().find(|name| lines.iter().any(|line| names_folder(line, name, cache)))
}

/// Takes `NAME=VALUE` in a call of Python, and `--NAME VALUE` of a shell.
fn names_folder(line: &str, name: &str, cache: Option<&str>) -> bool {
    let is_option = name.starts_with("--");
    let (line, cache) = (line.trim_start(), cache.filter(|_| !name.contains("local")));
    if is_option && line == name {
        // The value is the next word of the command.
        return cache.is_none();
    }
    let line =
        if is_option { line.replace(&format!("{name} "), &format!("{name}=")) } else { line.to_owned() };
    changes(&line.replace(&format!("{name}=None"), ""), name, cache)
}

/// The words of the command, and the lines of the scripts that it names.
fn lines(command: &[OsString]) -> Vec<String> {
    let mut lines = Vec::new();
    for (at, word) in command.iter().enumerate() {
        let text = word.to_string_lossy();
        let is_script = at == 0 && text.contains('/') || text.ends_with(".sh") || text.ends_with(".py");
        let find =
            || if at == 0 && !text.contains('/') { read_from_path(word) } else { read_script(word.as_ref()) };
        let script = is_script.then(find).flatten().unwrap_or_default();
        lines.extend(text.lines().chain(script.lines()).map(str::to_owned));
    }
    lines
}

/// Takes `NAME=VALUE` of a shell, and `["NAME"] = "VALUE"` of Python.
fn changes(line: &str, name: &str, current: Option<&str>) -> bool {
    let differs = |(at, _): (usize, &str)| {
        let (before, rest) = (line.get(..at)?, line.get(at + name.len()..)?);
        let value = rest
            .strip_prefix('=')
            .or_else(|| rest.strip_prefix(['"', '\''])?.strip_prefix(']')?.trim_start().strip_prefix('='))?;
        let is_assignment =
            !value.starts_with('=') && !before.ends_with(|it: char| it.is_alphanumeric() || it == '_');
        let value = value.trim_start_matches(['"', '\'', ' ']);
        let is_literal = value.starts_with('/') && !value.contains('$') || value.starts_with("http");
        let is_current = |current: &str| {
            value
                .strip_prefix(current)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with(['"', '\'', ' ', ';']))
        };
        // `echo "NAME=$NAME"` and `NAME=${NAME}` change nothing.
        let is_itself = value
            .trim_start_matches(['$', '{'])
            .strip_prefix(name)
            .is_some_and(|rest| !rest.starts_with(':'));
        Some(is_assignment && !is_itself && current.is_none_or(|current| is_literal && !is_current(current)))
    };
    !line.trim_start().starts_with('#') && line.match_indices(name).any(|found| differs(found) == Some(true))
}

/// The script that execvp(3) finds by this name.
fn read_from_path(name: &OsString) -> Option<String> {
    std::env::split_paths(&std::env::var_os("PATH")?).find_map(|folder| read_script(&folder.join(name)))
}

fn read_script(path: &Path) -> Option<String> {
    // A pipe can be read only once.
    let file = user_path::open(Some(path).filter(|path| path.is_file())?).ok()?;
    let bytes = small_file::read_open(&file, MAX_SCRIPT_BYTES).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Takes `NAME=1` of a shell, and `["NAME"] = "1"` and `("NAME", "1")` of Python.
fn sets(line: &str, name: &str) -> bool {
    let is_true = |rest: &str| {
        let rest = rest.trim_start_matches(['"', '\'', ']', ' ']).strip_prefix(['=', ','])?;
        let mut words = rest.trim_start_matches(['"', '\'', ' ']).split(|it: char| !it.is_alphanumeric());
        parse_bool(words.next()?)
    };
    !line.trim_start().starts_with('#') && line.split(name).skip(1).any(|rest| is_true(rest) == Some(true))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_value_is_a_change() {
        for (line, current, expected) in [
            ("export DIR=/scratch/hf", None, true),
            ("DIR=$SCRATCH/hf python x.py", None, true),
            ("export DIR=${DIR:-/a}", None, true),
            (r#"os.environ["DIR"] = "/ab""#, Some("/a"), true),
            ("export DIR='/a'; python x.py", Some("/a"), false),
            ("export DIR=$SCRATCH/hf", Some("/a"), false),
            (r#"echo "DIR=$DIR""#, None, false),
            (r#"DIR = os.environ.get("DIR", "/a")"#, None, false),
            (r#"if os.environ["DIR"] == "/a":"#, None, false),
            ("MY_DIR=/a", None, false),
            ("# DIR=/a", None, false),
        ] {
            assert_eq!(changes(line, "DIR", current), expected, "{line}");
        }
    }

    #[test]
    fn a_folder_counts_unless_it_is_the_cache_of_the_load() {
        for (line, cache, expected) in [
            ("load(name, cache_dir=args.cache)", None, Some("cache_dir")),
            ("load(name, cache_dir='/a')", Some("/b"), Some("cache_dir")),
            ("load(name, cache_dir='/a')", Some("/a"), None),
            ("load(name, local_dir='/a')", Some("/a"), Some("local_dir")),
            ("load(name, cache_dir=None, compile_cache_dir='/a')", None, None),
            ("vllm serve a/b --download-dir /a", None, Some("--download-dir")),
            ("vllm serve a/b --download-dir /a", Some("/a"), None),
            ("--local-dir", None, Some("--local-dir")),
            ("parser.add_argument('--cache-dir')", None, None),
            ("# load(name, cache_dir='/a')", None, None),
        ] {
            assert_eq!(own_folder(&[line.into()], cache), expected, "{line}");
        }
    }

    #[test]
    fn a_fallback_repeats_the_call_without_the_argument() {
        let first = "try:\n  m = A.load(name(),\n    local_files_only=True)\n";
        for (rest, expected) in [
            ("except OSError:\n  m = A.load(name())", true),
            ("except OSError:\n  m = A.load(name(), local_files_only=False)", true),
            ("except OSError:\n  m = B.load(other, local_files_only=True)", false),
            ("except OSError:\n  exit('download it first')", false),
            ("finally:\n  A.load(other)", false),
            ("except OSError:\n  A.load(name())\nA.load(other)\nfind(other, local_files_only=True)", false),
        ] {
            assert_eq!(has_fallback(&format!("{first}{rest}")), expected, "{rest}");
        }
    }

    #[test]
    fn only_assignments_of_true_count() {
        for (line, expected) in [
            ("OFF=1", true),
            ("--env=OFF=true", true),
            ("export OFF='YES'; python x.py", true),
            (r#"os.environ["OFF"] = "1""#, true),
            ("os.environ.setdefault('OFF', '1')", true),
            ("OFF=0", false),
            ("OFF=", false),
            ("OFF=10", false),
            ("  # export OFF=1", false),
            (r#"if os.environ["OFF"] == "1":"#, false),
        ] {
            assert_eq!(sets(line, "OFF"), expected, "{line}");
        }
    }
}
