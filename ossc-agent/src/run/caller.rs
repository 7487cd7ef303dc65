//! Tells who has started this `ossc-agent run`, and with which arguments.
//!
//! `ossc-agent run -- vllm serve` loads a model and starts the user's program, here `vllm serve`. Sometimes `run` stays
//! alive while the program runs. `pgrep -f "vllm serve"` would then find both processes. So `run` moves the program's
//! command from its own arguments into an environment variable.

use std::env;
use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::process::CommandExt;
use std::process::Command;

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};

use ossc_base::env_vars::internal::{OSSC_RUN_COMMAND, OSSC_RUN_ROLE};
use ossc_config::Environment;
use ossc_sys::start_state;

/// The argument that takes the place of the program's command.
const PLACEHOLDER: &str = "PROGRAM";
/// The bytes that are percent-encoded in each word of the command. They include the newline, because a newline
/// separates the words in the environment variable.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

/// Who has started this process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Caller {
    /// The user, or a script.
    User,
    /// ossc's `LD_PRELOAD` library, from inside the process with the id `program`. That process is already running, and
    /// waits for its model.
    Library { program: u32 },
    /// sudo, on behalf of the unprivileged process `launcher`. This process only loads the model, and the launcher
    /// starts the program, if there is one. The two communicate through the standard input and output of this process.
    Sudo { launcher: u32 },
}

impl Caller {
    pub(crate) fn from_environment(environment: &Environment) -> Self {
        let role = environment.get(OSSC_RUN_ROLE).and_then(|role| role.split_once(':'));
        match role.map(|(name, pid)| (name, pid.parse())) {
            Some(("attached", Ok(program))) => Self::Library { program },
            Some(("elevated", Ok(launcher))) => Self::Sudo { launcher },
            _ => Self::User,
        }
    }

    /// Returns the name and the value of the environment variable that [`Self::from_environment`] reads.
    pub(crate) fn variable(self) -> (&'static str, String) {
        let role = match self {
            Self::User => String::new(),
            Self::Library { program } => format!("attached:{program}"),
            Self::Sudo { launcher } => format!("elevated:{launcher}"),
        };
        (OSSC_RUN_ROLE, role)
    }
}

/// The arguments of this process as the user typed them. This undoes [`hide_command`].
pub(crate) fn arguments() -> Vec<OsString> {
    let mut arguments: Vec<_> = env::args_os().collect();
    if let Ok(words) = env::var(OSSC_RUN_COMMAND)
        && arguments.pop_if(|last| last == PLACEHOLDER).is_some()
    {
        let decode = |word| OsString::from_vec(percent_decode_str(word).collect());
        arguments.extend(words.split('\n').map(decode));
    }
    arguments
}

/// Re-executes `ossc-agent`, with the `command` moved from its arguments into an environment variable.
///
/// The function returns only if the command is already hidden, or if the execution fails. The execution fails if the
/// command is longer than 128 KiB (`MAX_ARG_STRLEN`, execve(2)).
pub(crate) fn hide_command(command: &[OsString]) {
    if env::var_os(OSSC_RUN_COMMAND).is_some() {
        return;
    }

    let mut arguments: Vec<_> = env::args_os().collect();
    arguments.truncate(arguments.len().saturating_sub(command.len()));
    let Ok(program) = env::current_exe() else { return };
    let [name, options @ ..] = &arguments[..] else { return };

    let encode = |word: &OsString| percent_encode(word.as_bytes(), ESCAPED).to_string();
    let words: Vec<_> = command.iter().map(encode).collect();

    let mut relaunch = Command::new(program);
    relaunch.arg0(name).args(options).arg(PLACEHOLDER).env(OSSC_RUN_COMMAND, words.join("\n"));
    // Give the new program the state with which this process was started, such as its signal mask. `exec` returns only
    // on an error. The error is ignored, because `run` also works with a visible command.
    drop(start_state::restore(&mut relaunch).exec());

    // The failed call has restored the initial signal mask, so unblock the signals again. If that fails too, `run`
    // still works with the initial mask.
    ossc_sys::signals::unblock().ok();
}
