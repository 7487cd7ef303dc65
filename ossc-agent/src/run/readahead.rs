//! Speeds up a program's start by reading its libraries into the page cache early.
//!
//! `ossc-agent run PROGRAM` starts a helper process beside the program, and this code runs in the helper. A
//! [start record](ossc_order::StartRecord) leaves out the model's files. The helper reads the files in the record of
//! the previous start, so that the program finds them cached. Meanwhile the helper observes the program, and writes the
//! record for the next start.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use crate::agent::RUN_TARGET;
use ossc_base::error_chain;
use ossc_config::Environment;
use ossc_engines::command_line::{self, commands_of_script, is_shell};
use ossc_order::{Error, PlanStore, StartRecord};
use ossc_sys::process::find_program;
use ossc_sys::{small_file, standard_error};
use ossc_warm::start::{StartReport, observe};

/// The size limit of a shell script. A larger file is a compiled program.
const MAX_SCRIPT_BYTES: u64 = 256 << 10;

/// The store of this user's start records. `None` for a user without a home directory.
pub(crate) fn start_records() -> Option<PlanStore> {
    PlanStore::for_start_records(&Environment::from_process().state_home()?)
}

/// Runs the helper for the program of `run`. A failure is only logged.
pub(super) fn run(command: &[OsString], program: u32) {
    if let Err(error) = read_ahead(command, program, log) {
        let error = error_chain(&error);
        tracing::info!(event = "start_record_not_saved", error, "cannot save the record for the next start");
    }
}

/// Reads ahead for the process `pid`, which runs `command`, and records what that process reads.
///
/// Does nothing if this user has no place for start records.
pub(crate) fn read_ahead(
    command: &[OsString],
    pid: u32,
    report: impl FnOnce(StartReport),
) -> Result<(), Error> {
    let Some(store) = start_records() else { return Ok(()) };
    let Some(record) = last_record(&store, command) else { return Ok(()) };

    // Leave the working directory, so that its file system can be unmounted. Reading ahead works even if this fails.
    std::env::set_current_dir("/").ok();
    // Despite its name, this call does both the reading ahead and the recording.
    observe(&store, record, pid, report)
}

/// Returns the start record of the command's program. Wrappers such as `env` are skipped to find that program.
///
/// The result is a new, empty record if the store has no record for the program, or only a damaged one.
fn last_record(store: &PlanStore, command: &[OsString]) -> Option<StartRecord> {
    let words = command_line::words(command);
    let (_, words) = command_line::split_wrappers(&words);
    // A new, empty record serves as the key for the lookup: it has the same id as the stored record.
    let load = |empty: &StartRecord| store.load_start(&empty.id()).ok().flatten();

    // A program's record is stored under the program's path, and a shell script's record under the script's text. But
    // earlier releases of ossc used the path for scripts too. Try the path first, so that their records stay in use.
    let by_path = StartRecord::new(words, find_in_path)?;
    if let Some(record) = load(&by_path) {
        return Some(record);
    }

    match script_record(words) {
        Some(by_text) => load(&by_text).or(Some(by_text)),
        None => Some(by_path),
    }
}

/// Creates an empty record for a command line that runs a shell script. Returns `None` for any other command line.
///
/// The record's id is derived from the script's text, and not from the script's path.
fn script_record(words: &[String]) -> Option<StartRecord> {
    let (program, arguments) = words.split_first()?;
    if is_shell(program) {
        let first_operand = arguments.iter().position(|word| !word.starts_with('-'))?;
        let operands = &arguments[first_operand..];

        // The first operand is the path of the script. If it is not a file, as after `-c`, it is the script's text.
        let path = Path::new(&operands[0]);
        let text = if path.is_file() { read_script(path) } else { None };
        let commands = commands_of_script(text.as_ref().unwrap_or(&operands[0]));
        return Some(StartRecord::for_script(&commands, operands));
    }

    // A script in a folder `bin` is an installed program. Its path does not change, so the path identifies its record.
    let path = find_in_path(program.as_ref())?;
    let folder = path.with_file_name("");
    if folder.ends_with("bin") {
        return None;
    }

    let text = read_script(&path)?;
    let mut shebang_words = text.lines().next()?.strip_prefix("#!")?.split_whitespace();
    shebang_words.any(is_shell).then(|| StartRecord::for_script(&commands_of_script(&text), words))
}

fn find_in_path(name: &Path) -> Option<PathBuf> {
    let folders = std::env::var_os("PATH").unwrap_or_default();
    let working_directory = Path::new("");
    find_program(name, &folders, working_directory)
}

fn read_script(path: &Path) -> Option<String> {
    let bytes = small_file::read(path, MAX_SCRIPT_BYTES).ok()?;
    String::from_utf8(bytes.to_vec()).ok()
}

/// Logs the report if the start was cold, and then closes the standard error.
///
/// A start is cold if more than a tenth of the bytes came from a disk rather than from the page cache.
///
/// The helper shares its standard error with the program. The caller of `run` may read that stream until end of file,
/// and should not have to wait for the helper.
fn log(report: StartReport) {
    // If the program has exited, a terminal already shows the next prompt. So close the standard error first, and the
    // line below goes only to a log file.
    if report.has_ended {
        standard_error::close();
    }

    if report.is_cold {
        tracing::info!(target: RUN_TARGET, event = "program_read_ahead", "{}", report.summary);
    }
    standard_error::close();
}
