//! Recognizes programs that only read a file, so that their open(2) need not wait.
//!
//! The agent blocks a program's reads with fanotify until the bytes have arrived. Before Linux 6.14, and on some file
//! systems, fanotify cannot block mmap(2). The agent then has to block open(2) until the whole file is complete.
//!
//! A program that is known not to map the file may open it at once. The crate `engines` knows these programs. If the
//! program maps the file after all, an eBPF program refuses the mapping (module `lock`), and the program fails. The wrong
//! guess is logged and recorded in the agent's state directory, so that later opens by that program wait.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use crate::agent::learn::command_line;
use ossc_base::lock;

/// File in the state directory with the names of programs that mapped a file, one per line.
const MAPPING_PROGRAMS: &str = "mapping-programs";

/// The programs that are known to read certain files without mapping them.
#[derive(Debug)]
pub(super) struct ReadOnlyPrograms {
    /// The path of the file [`MAPPING_PROGRAMS`].
    record: PathBuf,
    /// Names of the programs that mapped a file after all.
    mapping: Mutex<BTreeSet<String>>,
}

impl ReadOnlyPrograms {
    /// Reads from the state directory which programs mapped a file during earlier loads.
    pub(super) fn new(state_dir: &Path) -> Self {
        let record = state_dir.join(MAPPING_PROGRAMS);
        // An error is tolerable: without the record, a program may fail once more.
        let names = fs::read(&record).unwrap_or_default();
        let mapping = String::from_utf8_lossy(&names).lines().map(str::to_owned).collect();
        Self { record, mapping: Mutex::new(mapping) }
    }

    /// Returns the program name of the process `pid` if that process only reads this file. Returns `None` if it may map
    /// the file.
    pub(super) fn name_of_reader(&self, pid: u32, file: &Path) -> Option<String> {
        let words = command_line(pid);
        if !ossc_engines::reads_only_header(&words, file) {
            return None;
        }

        let name = ossc_order::command_name(&words)?;
        let has_mapped = lock(&self.mapping).contains(&name);
        if has_mapped { None } else { Some(name) }
    }

    /// Records that a program mapped a file.
    pub(super) fn on_mapped(&self, name: &str) {
        let mut mapping = lock(&self.mapping);
        let is_new = mapping.insert(name.to_owned());
        if !is_new {
            return;
        }
        let names: String = mapping.iter().flat_map(|name| [name, "\n"]).collect();

        let save = || {
            fs::create_dir_all(self.record.parent().unwrap_or(Path::new("/")))?;
            ossc_sys::file::replace(&self.record, |new| fs::write(new, names))
        };
        if let Err(error) = save() {
            tracing::warn!(
                event = "mapping_program_unsaved",
                %error,
                path = %self.record.display(),
                "cannot record a program that maps files; it may fail in the next load, too"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_guess_is_not_made_again() {
        let state = tempfile::tempdir().unwrap();
        let state = state.path().join("new");
        let programs = ReadOnlyPrograms::new(&state);
        programs.on_mapped("python3 vllm");
        programs.on_mapped("a\u{fffd}");
        let expected = BTreeSet::from(["python3 vllm".to_owned(), "a\u{fffd}".to_owned()]);
        assert_eq!(*lock(&ReadOnlyPrograms::new(&state).mapping), expected);
    }
}
