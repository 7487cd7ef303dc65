//! Reads ahead the own files of the program of `run`, in a process beside it.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use crate::agent::RUN_TARGET;
use ossc_base::command_line::{self, is_shell};
use ossc_config::Environment;
use ossc_order::{Error, PlanStore, StartRecord};
use ossc_sys::process::find_program;
use ossc_sys::{small_file, standard_error};
use ossc_warm::start::{StartReport, observe};

/// Largest shell script that is read; a larger file is a compiled program.
const MAX_SCRIPT_BYTES: u64 = 256 << 10;

/// The start records of this user.
pub(crate) fn start_records() -> Option<PlanStore> {
    PlanStore::of_starts(&Environment::from_process().state_home()?)
}

/// Serves the start of the process `pid`. Does nothing without a place for records.
pub(crate) fn read_ahead(
    words: &[OsString],
    pid: u32,
    report: impl FnOnce(StartReport),
) -> Result<(), Error> {
    let found = start_records().and_then(|store| Some((last_record(&store, words)?, store)));
    // Otherwise its file system could not be unmounted.
    std::env::set_current_dir("/").ok();
    found.map_or(Ok(()), |(last, store)| observe(&store, last, pid, report))
}

/// The record of the program behind the wrappers of a command. It is empty if the store has none, or a damaged one.
fn last_record(store: &PlanStore, command: &[OsString]) -> Option<StartRecord> {
    let folders = std::env::var_os("PATH").unwrap_or_default();
    let find = |name: &Path| find_program(name, &folders, "".as_ref());
    let load = |empty: &StartRecord| store.load_start(&empty.id()).ok().flatten();
    let words = command_line::words(command);
    let (_, words) = command_line::split_wrappers(&words);
    let by_path = StartRecord::new(words, find)?;
    // A record under the path of a script, as earlier releases name it, stays in use.
    load(&by_path).or_else(|| {
        let Some(of_script) = record_of_script(words, find) else { return Some(by_path) };
        load(&of_script).or(Some(of_script))
    })
}

/// The empty record of the shell script that the words run. One in a folder `bin` is an installed program, whose path stays.
fn record_of_script(words: &[String], find: impl Fn(&Path) -> Option<PathBuf>) -> Option<StartRecord> {
    let read =
        |path: PathBuf| String::from_utf8(small_file::read(&path, MAX_SCRIPT_BYTES).ok()?.to_vec()).ok();
    let (program, arguments) = words.split_first()?;
    if is_shell(program) {
        let words = &arguments[arguments.iter().position(|word| !word.starts_with('-'))?..];
        // It is the text itself after `-c`.
        let text = Some(PathBuf::from(&words[0])).filter(|path| path.is_file()).and_then(read);
        return Some(StartRecord::of_script(text.as_ref().unwrap_or(&words[0]), words));
    }
    let text = read(find(program.as_ref()).filter(|path| !path.with_file_name("").ends_with("bin"))?)?;
    let has_shell = text.lines().next()?.strip_prefix("#!")?.split_whitespace().any(is_shell);
    has_shell.then(|| StartRecord::of_script(&text, words))
}

/// Logs the report of a cold start, and closes the standard error, for whose end the caller of `run` may wait. After the program's
/// end only a log file gets the line, because a terminal shows the next prompt by then.
pub(crate) fn log(report: StartReport) {
    if report.has_ended {
        standard_error::close();
    }
    if report.is_cold {
        tracing::info!(target: RUN_TARGET, event = "program_read_ahead", "{}", report.summary);
    }
    standard_error::close();
}
