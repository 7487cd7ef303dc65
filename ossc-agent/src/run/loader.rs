//! Starts the loader, the background process of `ossc-agent run`, and hands it work.
//!
//! The launcher normally replaces itself with the user's program. Work that must continue beside the program runs in
//! the [`Loader`], a second `ossc-agent` process with the hidden command [`SUBCOMMAND`]. Each piece of work is a
//! [`Phase`]. This file is the launcher's side, and `phases` is the loader's.
//!
//! The loader's standard input is a socket. For each phase, the launcher passes a new socket through it, and writes the
//! [`Job`] to that new socket. Secrets travel only in jobs, never in the loader's arguments or environment.

pub(super) mod needs;
pub(crate) mod phases;

use std::cell::Cell;
use std::ffi::{CString, OsString};
use std::io::Write as _;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use std::{env, io};

use serde::{Deserialize, Serialize};

use super::catalog::job::CatalogJob;
use super::catalog::version::Version;
use ossc_base::env_vars::internal::{OSSC_RUN_COMMAND, OSSC_RUN_ROLE, OSSC_RUN_VERSION};
use ossc_config::{Log, ModelSettings};
use ossc_load::SavedListing;
use ossc_sys::unix_socket::WhenFull;
use ossc_sys::{spawn, unix_socket};

/// The hidden command of the loader. Its only argument is the process's name, for ps(1).
pub(crate) const SUBCOMMAND: &str = "run-helper";

const LOADER_NAME: &str = "loader";
/// The name of the process that [`Loader::for_readahead`] starts.
pub(crate) const READAHEAD_NAME: &str = "readahead";

/// One piece of the loader's work. Phases may overlap, and the loader exits when the last one has ended.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Phase {
    /// Download a model, and answer the preloaded library.
    Library(LoadJob),
    /// Download a model into the cache of `huggingface_hub`, and hold that client's lock files meanwhile.
    Locks(LoadJob),
    /// Show a library of models, and answer the preloaded library there.
    Catalog(CatalogJob),
    /// Download this version of one model for a [`Phase::Catalog`].
    CatalogModel { settings: Box<ModelSettings>, version: Version },
    /// Download a model for `run --sidecar`, and then serve it.
    Sidecar(Box<ModelSettings>),
    /// Serve the complete model to peers, and its metrics, while the program runs.
    Serve(Box<ModelSettings>),
    /// Remove a model's needless versions from the cache, once the programs that use those versions have exited.
    Clean(Box<ModelSettings>),
    /// Report when the program is ready. `began_ns` is the start of `run` on the monotonic clock.
    Time { folder: OsString, began_ns: u64 },
    /// Read ahead the files of the program itself (not those of its model), and record them for its next start.
    ReadAhead { command: Vec<OsString> },
}

/// A model to download.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LoadJob {
    pub(crate) settings: Box<ModelSettings>,
    /// The list of the model's files, or `None` if the launcher did not wait for the source to send that list.
    pub(crate) listing: Option<SavedListing>,
}

/// What all phases of one program have in common.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Context {
    /// The process id of the program. This is normally the launcher's own id, because the launcher becomes the program
    /// through execve(2). It differs if the program is already running.
    pub(crate) program: u32,
    pub(crate) log: Log,
    /// Whether the user passed a log level. If so, the loader writes the full log, and not the brief messages of `run`.
    pub(crate) is_level_given: bool,
}

/// The message that begins a phase. It is sent as one line of JSON.
#[derive(Debug, Serialize, Deserialize)]
struct Job {
    context: Context,
    phase: Phase,
}

/// The unprivileged process that works beside one program. It starts with its first phase.
///
/// The loader expects further phases until this value is dropped, or until the launcher executes the program.
pub(crate) struct Loader {
    name: &'static str,
    context: Context,
    /// The other end of the loader's standard input, once the loader has started.
    input: Cell<Option<UnixStream>>,
}

impl Loader {
    pub(crate) fn new(context: Context) -> Self {
        Self { name: LOADER_NAME, context, input: Cell::default() }
    }

    /// A process of its own for [`Phase::ReadAhead`].
    ///
    /// That phase must leave the processors to the program, whereas a download must not. The scheduler shares the
    /// processors among sessions first (sched(7), "The autogroup feature"), so one process cannot do both.
    pub(crate) fn for_readahead(context: Context) -> Self {
        Self { name: READAHEAD_NAME, ..Self::new(context) }
    }

    /// The process id of the program.
    pub(super) fn program(&self) -> u32 {
        self.context.program
    }

    /// Begins a phase, and does not wait for it. Returns the other end of the phase's
    /// [`Lifeline`](super::program::Lifeline).
    pub(crate) fn begin(&self, phase: Phase) -> io::Result<UnixStream> {
        // A loader that was killed is replaced.
        let running =
            self.input.take().filter(|input| !unix_socket::wait_closed(input.as_fd(), Duration::ZERO));
        let input = match running {
            Some(input) => input,
            None => self.spawn_detached()?,
        };

        let sent = self.send(&input, phase);
        self.input.set(Some(input));
        sent
    }

    /// Starts the loader as a child of this process, with only this phase. Also returns the phase's socket.
    pub(super) fn spawn_child(self, phase: Phase) -> io::Result<(Child, UnixStream)> {
        let (input, loader_end) = UnixStream::pair()?;
        let child = self.command(loader_end.into())?.spawn()?;
        Ok((child, self.send(&input, phase)?))
    }

    fn spawn_detached(&self) -> io::Result<UnixStream> {
        let (input, loader_end) = UnixStream::pair()?;

        // The loader is normally detached by making it an orphan. In a container, however, the launcher may be process
        // 1, which adopts all orphans. The loader would then become the launcher's child again.
        if std::process::id() == 1 {
            let arguments = [env::current_exe()?.into(), SUBCOMMAND.into(), self.name.into()];
            let environment = self.environment().map(|(name, value)| [name, value].join("=".as_ref()));
            spawn::spawn_detached_from_init(
                &c_strings(arguments)?,
                &c_strings(environment)?,
                Some(loader_end.into()),
            )?;
        } else {
            spawn::spawn_detached(self.command(loader_end.into())?.stdout(Stdio::null()))?;
        }
        Ok(input)
    }

    fn command(&self, input: OwnedFd) -> io::Result<Command> {
        // Start this executable by its real path, because ps(1) would otherwise show the name of a link. That path is
        // gone if ossc has been upgraded since this process started.
        let executable = env::current_exe()?;
        let mut command =
            Command::new(if executable.exists() { executable } else { "/proc/self/exe".into() });
        command.args([SUBCOMMAND, self.name]).env_clear().envs(self.environment()).stdin(input);
        Ok(command)
    }

    /// Returns the loader's environment, which is this process's environment without secrets.
    ///
    /// The added variable `OSSC_RUN_ROLE` has the loader's name and the program's process id, as in `loader:1234`.
    fn environment(&self) -> impl Iterator<Item = (OsString, OsString)> {
        let secrets = ossc_config::secret_variables();
        let is_inherited = move |(name, _): &(OsString, OsString)| {
            let is_secret = secrets.iter().any(|secret| secret.to_bytes() == name.as_bytes());
            // These variables are meant only for the launcher. One of them holds the program's command line, which may
            // contain a token.
            let is_for_launcher =
                [OSSC_RUN_COMMAND, OSSC_RUN_VERSION, OSSC_RUN_ROLE].iter().any(|variable| name == variable);
            !is_secret && !is_for_launcher
        };

        let label = format!("{}:{}", self.name, self.program());
        env::vars_os().filter(is_inherited).chain([(OSSC_RUN_ROLE.into(), label.into())])
    }

    /// Passes a new socket to the loader, and writes the job to it.
    fn send(&self, input: &UnixStream, phase: Phase) -> io::Result<UnixStream> {
        let mut line = serde_json::to_vec(&Job { context: self.context.clone(), phase })?;
        line.push(b'\n');

        let (mut socket, loader_end) = UnixStream::pair()?;
        // A stream socket passes descriptors only with data, so a dummy byte goes along.
        unix_socket::send(input.as_fd(), &[0], &[loader_end.as_fd()], WhenFull::Wait)?;
        // With this end still open here, the write would not notice the loader's death.
        drop(loader_end);

        socket.write_all(&line)?;
        Ok(socket)
    }
}

fn c_strings(words: impl IntoIterator<Item = OsString>) -> io::Result<Vec<CString>> {
    words.into_iter().map(|word| Ok(CString::new(word.into_vec())?)).collect()
}
