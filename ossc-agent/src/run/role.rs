//! The processes of `ossc-agent run`.
//!
//! The launcher starts the others with its own arguments, and tells them their role in an environment variable.

use std::ffi::{CString, OsString};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::process::{Command, Stdio};

use ossc_config::Environment;

const VARIABLE: &str = "OSSC_RUN_ROLE";

/// The job of a process that a launcher has started. Each has the process id of that launcher.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// Downloads into the cache of a hub while the program runs.
    Downloader(u32),
    /// The agent behind sudo. Its standard input and output are pipes to the launcher.
    Elevated(u32),
    /// Reads ahead the own files of the program, and records them.
    Readahead(u32),
}

impl Role {
    /// `None` for the launcher, which the user has started.
    pub(crate) fn of(environment: &Environment) -> Option<Self> {
        let (role, pid) = environment.get(VARIABLE)?.split_once(':')?;
        let role = match role {
            "downloader" => Self::Downloader,
            "elevated" => Self::Elevated,
            "readahead" => Self::Readahead,
            _ => return None,
        };
        pid.parse().ok().map(role)
    }

    /// The environment variable for [`Self::of`].
    pub(super) fn variable(self) -> (&'static str, String) {
        let value = match self {
            Self::Downloader(pid) => format!("downloader:{pid}"),
            Self::Elevated(pid) => format!("elevated:{pid}"),
            Self::Readahead(pid) => format!("readahead:{pid}"),
        };
        (VARIABLE, value)
    }
}

/// Starts this program with the same arguments in another role, detached from this process. Process 1 passes no `input`.
pub(crate) fn spawn_beside(role: Role, input: Stdio) -> io::Result<()> {
    let (name, value) = role.variable();
    // By its path, because ps(1) shows the name of the link otherwise.
    let (program, arguments) = (std::env::current_exe()?.into_os_string(), std::env::args_os().skip(1));
    if std::process::id() == 1 {
        let variables = [(name.into(), value.into())].into_iter().chain(std::env::vars_os());
        let environment = variables.map(|(name, value)| [name, value].join("=".as_ref()));
        let arguments = c_strings([program].into_iter().chain(arguments))?;
        return ossc_sys::spawn::spawn_detached_from_init(&arguments, &c_strings(environment)?);
    }
    ossc_sys::spawn::spawn_detached(
        Command::new(program).args(arguments).env(name, value).stdin(input).stdout(Stdio::null()),
    )
}

fn c_strings(words: impl Iterator<Item = OsString>) -> io::Result<Vec<CString>> {
    words.map(|word| Ok(CString::new(word.into_vec())?)).collect()
}
