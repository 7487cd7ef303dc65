//! Implements `run --sudo`, which starts the agent as root and the user's program without privileges.
//!
//! The agent needs privileges to hold the program's reads in the kernel. So the launcher starts `ossc-agent` through
//! sudo ([`crate::sudo`]), and sends it the settings ([`Request`]).
//!
//! The agent prints a line when the model's files are visible, and the launcher then starts the program. The agent
//! exits when its standard input closes, so it does not outlive a launcher that is killed.

mod supervisor;

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdout};

use super::attempt::Attempt;
use crate::agent::{Outcome, READY_LINE};
use crate::error::Error;
use crate::run::model::Model;
use crate::run::oom_watcher;
use crate::run::reasons::NoAgent;
use crate::sudo::request::Request;
use crate::sudo::{self, Elevated, Failure, Task};
use ossc_base::error_chain;
use ossc_config::Config;
use ossc_load::SavedListing;
use ossc_modeldir::UsageLock;
use ossc_sys::command::shell_status;
use ossc_sys::file::FileSystem;
use ossc_sys::privileges::Capability;

/// Starts the agent and the program, and waits until both have exited.
///
/// `is_source_error` tells whether an exit status of the agent blames the model's source. In that case, `run` tries no
/// other way to load the model, because every way would fail.
pub(in crate::run) fn start(model: &mut Model, is_source_error: fn(u8) -> bool) -> Result<Attempt, Error> {
    let config = model.settings.for_agent()?;

    match start_agent(&config, model.listing()) {
        Ok(sudo) => {
            // The answer keeps the listing's connection open, and this process lives as long as the program.
            model.forget_answer();

            // Run the program. If the model is in memory, also report an out-of-memory kill during that time.
            let status = oom_watcher::around_agent(&config, || supervisor::run(sudo, &config))?;
            Ok(Attempt::Finished(Outcome::CommandExited(status)))
        }
        Err(Failure::Exited(status)) if is_source_error(status) => Ok(Attempt::Exited(status)),
        // A process that manages the model directory holds this lock.
        Err(Failure::Exited(_)) if UsageLock::is_held(&config.files.model_dir) => {
            Ok(Attempt::Unavailable("another process is loading this model".to_owned()))
        }
        Err(failure) => Ok(Attempt::Unavailable(error_chain(&failure))),
    }
}

/// Returns the process of sudo once the files are visible. sudo may ask for a password on the terminal.
fn start_agent(config: &Config, listing: Option<SavedListing>) -> Result<Child, Failure> {
    let request = Request::new(config.run.chosen_version.as_ref(), listing)?;
    let Elevated { mut process, socket } = sudo::start(Task::Run)?;

    if request.send(socket).is_ok()
        && let Some(output) = process.stdout.take()
        && wait_until_ready(output)?
    {
        return Ok(process);
    }
    Err(Failure::Exited(shell_status(process.wait()?)))
}

/// Reads the agent's output up to its [`READY_LINE`]. Returns false if the agent exits first.
///
/// Any other line is a line of the audit log (`--audit-path -`), and is copied to this process's standard output. After
/// the ready line, a thread goes on copying.
fn wait_until_ready(output: ChildStdout) -> io::Result<bool> {
    let mut output = BufReader::new(output);
    let mut line = Vec::new();

    while output.read_until(b'\n', &mut line)? > 0 {
        if line == READY_LINE.as_bytes() {
            std::thread::Builder::new().spawn(move || io::copy(&mut output, &mut io::stdout()))?;
            return Ok(true);
        }

        // Ignore an error, because a closed standard output must not keep the program from starting.
        io::stdout().write_all(&line).ok();
        line.clear();
    }
    Ok(false)
}

/// Explains why a launcher has no agent. Suggests `--sudo` only where that can work.
pub(in crate::run) fn why_no_agent(config: &Config) -> NoAgent {
    // The model directory may not exist yet, so examine the nearest folder that can be opened.
    let mut folders = config.files.model_dir.ancestors();
    let file_system = folders.find_map(|path| File::open(path).and_then(FileSystem::of).ok());
    // An agent can block readers only on the file systems that `FileSystem` names, or on the tmpfs that it mounts.
    let is_unsupported = matches!(file_system, Some(FileSystem::Other(_)));
    if is_unsupported && !config.in_memory {
        return NoAgent::Because("no agent can run on the folder's file system".to_owned());
    }

    if ossc_gate::new_group().is_ok() || sudo::can_provide(Capability::CAP_SYS_ADMIN) {
        NoAgent::NeedsSudo
    } else {
        NoAgent::Because("no agent can run here without CAP_SYS_ADMIN".to_owned())
    }
}
