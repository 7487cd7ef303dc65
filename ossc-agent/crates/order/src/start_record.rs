//! The record of the files that a program reads while it starts.
//!
//! A program such as vLLM reads many files of its own installation, such as libraries. ossc records these reads. At the
//! next start, it reads the same bytes into the page cache ahead of the program.
//!
//! Each file is divided into pieces of 128 KiB, called *grains*. A record is a list of *steps*, and each step names one
//! grain that was read. For example, `("/usr/lib/libc.so.6", 2)` is the third grain of that file. A record never
//! contains file contents. The module `plan_store` saves it as one JSON object.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::{ModelId, PlanFileError, command_name};

const FORMAT: &str = "ossc-start-1";

/// The path of a file, and the index of a grain in that file.
pub type StartStep = (String, u32);

/// The grains that one command read, in the order of first access.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartRecord {
    format: String,
    /// The name of the record. For a program, this is its path followed by its subcommand, script or module. For a
    /// shell script, it is the word `script` followed by a hash.
    pub command: String,
    /// The grains that the program read the last time that it started.
    pub steps: Vec<StartStep>,
    /// Grains that the program read during its second-to-last startup, but not during its last startup.
    ///
    /// These grains are kept only if there are many of them. If the last startup skipped that many, it probably failed
    /// early, and the next startup will need them again.
    pub earlier: Vec<StartStep>,
}

impl StartRecord {
    /// Size of a grain in bytes. With the default setting of `read_ahead_kb`, the kernel reads this much for each page
    /// fault, so a finer record would save nothing.
    pub const GRAIN: u64 = 128 << 10;
    /// The limits `(max_steps, max_path_len)`, which together keep the saved file below 64 MiB.
    ///
    /// `max_steps` applies to `steps` and to `earlier` separately. `max_path_len` is in bytes.
    pub const LIMITS: (usize, usize) = (60_000, 512);

    /// Creates an empty record for the command line `words`. Returns `None` if the program is not found.
    ///
    /// `words` must not begin with a wrapper such as `env`. `find` resolves a program's name to its path.
    pub fn new(words: &[String], find: impl FnOnce(&Path) -> Option<PathBuf>) -> Option<Self> {
        let name = name_of(words)?;
        let program = find(words.first()?.as_ref())?;

        // For an interpreter, `name` has two parts: the interpreter, and its script or module. Other programs have a
        // name of one word.
        let script_or_subcommand = match name.split_once(' ') {
            Some((_interpreter, script)) => script,
            None => subcommand(words),
        };
        Some(Self::named(&format!("{} {script_or_subcommand}", program.display())))
    }

    /// Creates an empty record for a shell script, which the command line `words` runs. `commands` are the script's
    /// commands without their wrappers.
    ///
    /// The record is named after the programs that the script calls, so that the same job finds its record again. The
    /// script's path would not work as the name, because job schedulers give each job's script a new path. Its whole
    /// text would not work either, because jobs differ in their arguments. The name contains only a hash of the
    /// programs, because a line of the script may contain a secret.
    pub fn for_script(commands: &[Vec<String>], words: &[String]) -> Self {
        // `ModelId::of` is reused as the hash function. It takes pairs of a name and a size, so each program is listed
        // with a dummy size of 0.
        let programs: Vec<_> = commands.iter().filter_map(|command| Some((name_of(command)?, 0))).collect();
        let hash = ModelId::of(&programs);
        Self::named(&format!("script {} {}", hash.as_str(), subcommand(words)))
    }

    fn named(command: &str) -> Self {
        Self { format: FORMAT.to_owned(), command: command.trim_end().to_owned(), ..Self::default() }
    }

    /// Returns the id that names the record's file. It is a hash of `command`, with a dummy size of 0.
    pub fn id(&self) -> ModelId {
        ModelId::of(&[(self.command.clone(), 0)])
    }

    /// Encodes the record as JSON.
    pub fn encode(&self) -> Vec<u8> {
        // Serializing strings and numbers into memory cannot fail.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Parses and checks the JSON.
    pub fn parse(text: &[u8]) -> Result<Self, PlanFileError> {
        let record: Self = serde_json::from_slice(text)?;

        let (max_steps, max_path_len) = Self::LIMITS;
        let is_valid_step = |(path, _): &StartStep| path.starts_with('/') && path.len() <= max_path_len;
        let are_valid = |steps: &[StartStep]| steps.len() <= max_steps && steps.iter().all(is_valid_step);
        let is_valid = record.format == FORMAT && are_valid(&record.steps) && are_valid(&record.earlier);
        if !is_valid {
            return Err(PlanFileError::Invalid(
                "its format is not ossc-start-1, or it has too many steps, or a relative or overlong path",
            ));
        }

        Ok(record)
    }
}

fn name_of(words: &[String]) -> Option<String> {
    let os_words: Vec<std::ffi::OsString> = words.iter().map(Into::into).collect();
    command_name(&os_words)
}

/// Returns the second word of a command line if it looks like a subcommand, such as `serve`, and otherwise an empty
/// string. Only a short lowercase word counts. Any other word may be a secret, which must not be stored in the record.
fn subcommand(words: &[String]) -> &str {
    match words.get(1) {
        Some(word) if word.len() <= 16 && word.bytes().all(|byte| byte.is_ascii_lowercase()) => word,
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<String> {
        line.split_whitespace().map(Into::into).collect()
    }

    fn record(line: &str) -> Option<StartRecord> {
        StartRecord::new(&words(line), |name| Some(Path::new("/bin").join(name)))
    }

    #[test]
    fn a_record_is_named_by_program_and_subcommand_without_other_arguments() {
        for (line, name) in [
            ("/v/vllm serve org/name", Some("/v/vllm serve")),
            ("server --key secret", Some("/bin/server")),
            ("python3 -u -m sglang.launch_server secret", Some("/bin/python3 -m sglang.launch_server")),
            ("python3 /a/b.py", Some("/bin/python3 b.py")),
            ("", None),
        ] {
            assert_eq!(record(line).map(|record| record.command).as_deref(), name);
        }
    }

    #[test]
    fn a_script_is_named_by_its_programs() {
        let name = |lines: &[&str]| {
            let commands: Vec<_> = lines.iter().copied().map(words).collect();
            StartRecord::for_script(&commands, &[]).command
        };
        let first = name(&["cd /jobs/1", "python3 train.py 1"]);
        assert_eq!(first, name(&["", "cd /jobs/2", "python3 /jobs/2/train.py 2"]));
        assert_ne!(first, name(&["cd /jobs/1", "python3 serve.py"]));
    }

    #[test]
    fn only_records_within_the_limits_are_parsed() {
        let (with, (steps, path)) =
            (|steps| StartRecord { steps, ..record("cat").unwrap() }, StartRecord::LIMITS);
        let valid = with(vec![("/a".to_owned(), u32::MAX); steps]);
        assert_eq!(StartRecord::parse(&valid.encode()).unwrap(), valid);
        for record in [
            with(vec![("/a".to_owned(), 0); steps + 1]),
            with(vec![("a".to_owned(), 0)]),
            with(vec![("/".repeat(path + 1), 0)]),
            StartRecord::default(),
        ] {
            assert!(StartRecord::parse(&record.encode()).is_err());
        }
    }
}
