//! Detects a PROGRAM that forbids the hub's client any request.
//!
//! Such a program cannot fetch a file that the load leaves out, and does not wait at the client's locks. A false alarm costs only the
//! files that the program does not read, so any assignment counts, whatever condition it stands under.

use std::ffi::OsString;
use std::path::Path;

use ossc_base::text::parse_bool;
use ossc_sys::{small_file, user_path};

/// Largest script that is searched; a larger file is a compiled program.
const MAX_SCRIPT_BYTES: u64 = 256 << 10;

/// Whether a word of the command, or a script that it names, sets one of these names to true.
pub(crate) fn sets_any(command: &[OsString], names: &[&str]) -> bool {
    let sets = |text: &str| text.lines().any(|line| names.iter().any(|name| sets(line, name)));
    command.iter().enumerate().any(|(at, word)| {
        let text = word.to_string_lossy();
        let is_script = at == 0 && text.contains('/') || text.ends_with(".sh") || text.ends_with(".py");
        sets(&text) || is_script && read_script(word.as_ref()).is_some_and(|script| sets(&script))
    })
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
