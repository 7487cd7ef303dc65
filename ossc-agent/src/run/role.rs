//! The processes of `ossc-agent run`.
//!
//! The launcher starts the others with its own arguments, and tells them their role in an environment variable. It first moves the
//! program's words into another variable, so that `pgrep -f` finds only the program.

use std::convert::Infallible;
use std::ffi::{CString, OsString};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::{env, io};

use percent_encoding::{CONTROLS, percent_decode_str, percent_encode};

use crate::agent::{BEGAN_VARIABLE, COMMAND_VARIABLE};
use ossc_config::{Environment, RunProcess};
use ossc_sys::start_state;

const VARIABLE: &str = "OSSC_RUN_ROLE";
/// The word that stands for the program's words in the arguments.
const PLACEHOLDER: &str = "PROGRAM";

/// The job of a process that a launcher has started. Each has the process id of that launcher.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// Downloads the model with this index among those of the command into the cache of a hub.
    Downloader(u32, usize),
    /// Downloads into a directory, and answers the preloaded library.
    PreloadDownloader(u32),
    /// The agent behind sudo. Its standard input and output are pipes to the launcher.
    Elevated(u32),
    /// Reads ahead the own files of the program, and records them.
    Readahead(u32),
    /// Removes the earlier versions of the program's URL when their programs have ended.
    Cleaner(u32),
    /// Serves the complete model to peers while the program runs.
    Seeder(u32),
    /// Downloads the model for `run --sidecar`, and serves it to peers.
    SidecarLoader(u32),
    /// Reports a kill for lack of memory, after so many earlier ones, while so many files of the model are in memory.
    OomWatcher { program: u32, files: usize, earlier_kills: u64 },
    /// Says when the program is ready.
    Timer(u32),
    /// The launcher of a program that runs already, and whose library has started it. It has the process id of that program.
    Attached(u32),
}

impl Role {
    /// `None` for the launcher, which the user has started.
    pub(crate) fn of(environment: &Environment) -> Option<Self> {
        let mut parts = environment.get(VARIABLE)?.split(':');
        let (role, pid) = (parts.next()?, parts.next()?.parse().ok()?);
        match role {
            "downloader" => Some(Self::Downloader(pid, parts.next()?.parse().ok()?)),
            "preload" => Some(Self::PreloadDownloader(pid)),
            "elevated" => Some(Self::Elevated(pid)),
            "readahead" => Some(Self::Readahead(pid)),
            "cleaner" => Some(Self::Cleaner(pid)),
            "seeder" => Some(Self::Seeder(pid)),
            "sidecar-loader" => Some(Self::SidecarLoader(pid)),
            "oom-watcher" => Some(Self::OomWatcher {
                program: pid,
                files: parts.next()?.parse().ok()?,
                earlier_kills: parts.next()?.parse().ok()?,
            }),
            "timer" => Some(Self::Timer(pid)),
            "attached" => Some(Self::Attached(pid)),
            _ => None,
        }
    }

    /// The job for which the process resolves its settings.
    pub(crate) fn process(self) -> RunProcess {
        match self {
            // The mode of the load decides which files of a hub belong to the model.
            Self::Downloader(..) | Self::Seeder(_) | Self::SidecarLoader(_) => RunProcess::Downloader,
            Self::PreloadDownloader(_) => RunProcess::PreloadDownloader,
            Self::Elevated(_) => RunProcess::ElevatedAgent,
            Self::Readahead(_)
            | Self::Cleaner(_)
            | Self::OomWatcher { .. }
            | Self::Timer(_)
            | Self::Attached(_) => RunProcess::Launcher,
        }
    }

    /// The environment variable for [`Self::of`].
    pub(super) fn variable(self) -> (&'static str, String) {
        let value = match self {
            Self::Downloader(pid, model) => format!("downloader:{pid}:{model}"),
            Self::PreloadDownloader(pid) => format!("preload:{pid}"),
            Self::Elevated(pid) => format!("elevated:{pid}"),
            Self::Readahead(pid) => format!("readahead:{pid}"),
            Self::Cleaner(pid) => format!("cleaner:{pid}"),
            Self::Seeder(pid) => format!("seeder:{pid}"),
            Self::SidecarLoader(pid) => format!("sidecar-loader:{pid}"),
            Self::OomWatcher { program, files, earlier_kills } => {
                format!("oom-watcher:{program}:{files}:{earlier_kills}")
            }
            Self::Timer(pid) => format!("timer:{pid}"),
            Self::Attached(pid) => format!("attached:{pid}"),
        };
        (VARIABLE, value)
    }
}

/// The process id of the launcher's program.
pub(super) fn program() -> u32 {
    match Role::of(&Environment::from_process()) {
        Some(Role::Attached(pid)) => pid,
        _ => std::process::id(),
    }
}

/// The arguments of this process as the user has typed them.
pub(crate) fn arguments() -> Vec<OsString> {
    let mut arguments: Vec<_> = env::args_os().collect();
    if let Ok(words) = env::var(COMMAND_VARIABLE)
        && arguments.pop_if(|last| last == PLACEHOLDER).is_some()
    {
        arguments
            .extend(words.split('\n').map(|word| OsString::from_vec(percent_decode_str(word).collect())));
    }
    arguments
}

/// Executes this program again without the `command` in its arguments, unless that has happened. Returns if it fails, as with more
/// than 128 KiB (`MAX_ARG_STRLEN`, execve(2)).
pub(crate) fn hide_command(command: &[OsString]) {
    if env::var_os(COMMAND_VARIABLE).is_some() {
        return;
    }
    let own = env::args_os().rev().skip(command.len()).rev();
    let encode = |word: &OsString| percent_encode(word.as_bytes(), const { &CONTROLS.add(b'%') }).to_string();
    let words = command.iter().map(encode).collect::<Vec<_>>().join("\n");
    execute_again(own.chain([PLACEHOLDER.into()]), COMMAND_VARIABLE, &words).ok();
}

/// Executes this program again with these arguments and a further variable.
pub(super) fn execute_again(
    mut arguments: impl Iterator<Item = OsString>,
    variable: &str,
    value: &str,
) -> io::Result<Infallible> {
    let mut again = Command::new(env::current_exe()?);
    again.arg0(arguments.next().unwrap_or_default()).args(arguments).env(variable, value);
    again.env(
        BEGAN_VARIABLE,
        env::var(BEGAN_VARIABLE).unwrap_or(ossc_sys::process::monotonic_ns().to_string()),
    );
    let error = start_state::restore(&mut again).exec();
    ossc_sys::signals::unblock().ok();
    Err(error)
}

/// Starts this program with the same arguments in another role, detached from this process.
pub(crate) fn spawn_beside(role: Role, input: Option<OwnedFd>) -> io::Result<()> {
    spawn_with_variables(role, input, Vec::new())
}

/// Like [`spawn_beside`], with further environment variables.
pub(super) fn spawn_with_variables(
    role: Role,
    input: Option<OwnedFd>,
    mut variables: Vec<(OsString, OsString)>,
) -> io::Result<()> {
    let (name, value) = role.variable();
    variables.push((name.into(), value.into()));
    // By its path, because ps(1) shows the name of the link otherwise.
    let (program, arguments) = (env::current_exe()?.into_os_string(), env::args_os().skip(1));
    if std::process::id() == 1 {
        let variables = variables.into_iter().chain(env::vars_os());
        let environment = variables.map(|(name, value)| [name, value].join("=".as_ref()));
        let arguments = c_strings([program].into_iter().chain(arguments))?;
        return ossc_sys::spawn::spawn_detached_from_init(&arguments, &c_strings(environment)?, input);
    }
    ossc_sys::spawn::spawn_detached(
        Command::new(program)
            .args(arguments)
            .envs(variables)
            .stdin(input.map_or(Stdio::null(), Stdio::from))
            .stdout(Stdio::null()),
    )
}

fn c_strings(words: impl Iterator<Item = OsString>) -> io::Result<Vec<CString>> {
    words.map(|word| Ok(CString::new(word.into_vec())?)).collect()
}
