//! Provides the model to a program that is configured for the OSS Connector.
//!
//! The OSS Connector is another model loader, which ossc can replace. Its users set `LD_PRELOAD`, `OSS_PATH` and
//! `MODEL_DIR`, and then start their program directly instead of through `run`. So nothing has started the download.
//! ossc's preloaded library therefore starts a coordinator, which starts the downloader.
//!
//! One coordinator serves one [tree](ossc_preload::protocol::tree). A tree gets further coordinators if it uses another
//! `MODEL_DIR` or another choice of files. Each process asks the coordinator before it uses the directory, even if the
//! process runs as another user. `request` parses these requests, and `model` decides whether the directory is first
//! compared with its source. `ossc_preload::protocol::tree` defines the messages.
//!
//! The coordinator lives as long as the tree. It keeps the downloader alive, because the downloader's memory may hold
//! the only copy of the model.

mod comparison;
mod launcher;
mod model;
mod request;
mod users;

use std::io::{self, Write as _};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::process::Stdio;

use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::wait::{WaitPidFlag, waitpid};

use self::launcher::is_closed;
use self::model::{Answer, Model};
use self::request::{AccessRequest, NoRequest};
use super::connector::{Settings, StartLog, without_library};
use crate::run::caller::Caller;
use crate::run::program;
use ossc_config::Environment;
use ossc_preload::protocol::{PROGRAM_VARIABLE, tree};
use ossc_sys::unix_socket::WhenFull;
use ossc_sys::{procfs, standard_error, unix_socket};

/// How often to poll the processes of the tree, in milliseconds.
const POLL_INTERVAL_MS: u16 = 200;

/// Runs the coordinator, whose standard input is the listening socket.
///
/// The process that the library has started only spawns a detached copy of itself. That copy does the work.
pub(crate) fn coordinate(start_log: StartLog) -> io::Result<()> {
    let environment = Environment::from_process();
    // Only the detached copy finds the variable that `detach` sets.
    let Caller::Library { program } = Caller::from_environment(&environment) else { return detach() };

    // Adopt the loader as a child when it detaches, so that this process can stop it.
    nix::sys::prctl::set_child_subreaper(true)?;
    // Each process of the tree takes a descriptor. If the limit cannot be raised, the usual limit is still enough for
    // most trees.
    ossc_sys::process::raise_nofile_limit().ok();

    let model_dir = environment.get("MODEL_DIR").unwrap_or_default().into();
    let coordinator = Coordinator { program, model_dir, start_log, served: None, members: Vec::new() };
    coordinator.serve(io::stdin().as_fd())
}

/// Starts the detached copy of this process. An environment variable tells the copy which program it serves.
fn detach() -> io::Result<()> {
    let program = std::os::unix::process::parent_id();
    let (name, role) = Caller::Library { program }.variable();

    let mut detached = without_library()?;
    detached.args(["connector", "coordinate"]).env(name, role).stdout(Stdio::null());
    // With this variable, the coordinator counts as a process of the program. The loader runs until all such processes
    // have exited, so it now runs for as long as the coordinator does.
    detached.env(PROGRAM_VARIABLE, program.to_string());
    ossc_sys::spawn::spawn_detached(&mut detached)
}

/// Ends the process of a library with another protocol, and tells its user why.
fn refuse_library(connection: BorrowedFd<'_>) {
    /// The exit status for wrong settings.
    const STATUS: u8 = 2;

    // The log starts only with the first valid request. Nobody is left to tell of a failed write.
    writeln!(
        io::stderr(),
        "ossc-agent: the library in LD_PRELOAD is from another release of ossc; \
         hint: replace it with `ossc-agent connector install`"
    )
    .ok();

    unix_socket::send(connection, &[STATUS], &[], WhenFull::Fail).ok();
}

struct Coordinator {
    /// The process that has started the coordinator.
    program: u32,
    model_dir: PathBuf,
    start_log: StartLog,
    /// `None` until the first request.
    served: Option<Served>,
    /// The connections of the processes that have asked for the model. A connection stays open until its process and
    /// all children that inherited the connection have closed it.
    members: Vec<OwnedFd>,
}

/// What the coordinator serves. The first request decides this.
struct Served {
    tree: String,
    model: Model,
}

/// What the coordinator does after a request.
#[derive(PartialEq, Eq)]
enum Next {
    Serve,
    /// Exit. The next process with a request then starts a new coordinator, which uses the settings of that process.
    Exit,
}

impl Coordinator {
    /// Answers requests until the tree has exited.
    fn serve(mut self, listener: BorrowedFd<'_>) -> io::Result<()> {
        loop {
            let has_request = self.wait(listener);

            self.members.retain(|member| !is_closed(member));
            // Reaps a child that has exited, if there is one.
            waitpid(None, Some(WaitPidFlag::WNOHANG)).ok();
            if let Some(served) = &mut self.served {
                served.model.poll();
            }

            if has_request {
                let connection = unix_socket::accept(listener)?;
                let next = self.answer(connection)?;
                if next == Next::Exit {
                    return Ok(());
                }
            } else if !self.is_needed() {
                return Ok(());
            }
        }
    }

    /// Waits for a connection, the exit of a member, or the next poll. Returns whether a process has connected.
    fn wait(&self, listener: BorrowedFd<'_>) -> bool {
        let mut sockets = vec![PollFd::new(listener, PollFlags::POLLIN)];
        // poll(2) reports a closed connection even if no event is requested.
        sockets.extend(self.members.iter().map(|member| PollFd::new(member.as_fd(), PollFlags::empty())));

        // A signal only ends the wait early.
        poll(&mut sockets, POLL_INTERVAL_MS).ok();
        let listener_poll = &sockets[0];
        listener_poll.any() == Some(true)
    }

    /// Whether a process of the tree is alive.
    ///
    /// The processes are found by searching /proc for the tree's environment variable. But /proc shows only the
    /// environment with which a process started, and the tree's first process has set the variable later. So that
    /// process is found by its pid, which begins the tree's name (`PID-RANDOM`).
    fn is_needed(&self) -> bool {
        if procfs::is_alive(self.program) {
            return true;
        }

        // The program has exited. Its caller may read the program's output until end of file, so the coordinator must
        // not be the only process that keeps the pipe open.
        if standard_error::is_last_writer() {
            standard_error::close();
        }

        let has_process = |Served { tree, .. }: &Served| {
            let root_pid: Option<u32> = tree.split('-').next().and_then(|root| root.parse().ok());
            root_pid.is_some_and(procfs::is_alive)
                || program::has_process_with(&format!("{}={tree}\0", tree::VARIABLE))
        };
        !self.members.is_empty() || self.served.as_ref().is_some_and(has_process)
    }

    fn answer(&mut self, connection: OwnedFd) -> io::Result<Next> {
        let request = match AccessRequest::receive(connection.as_fd()) {
            Ok(request) => request,
            Err(NoRequest::Silence) => return Ok(Next::Serve),
            Err(NoRequest::OtherProtocol) => {
                refuse_library(connection.as_fd());
                return Ok(Next::Serve);
            }
        };

        // Every user can connect, so check the sender. The first request must come from this process's own user. Later
        // requests must carry the same secret tree name, which only the processes of the tree know.
        let is_member = match &self.served {
            Some(served) => served.tree == request.tree,
            None => request.is_from_own_user(),
        };
        if !is_member {
            return Ok(Next::Serve);
        }

        // The settings come from the command in the first request, because another user must not choose them.
        let served = self.served.get_or_insert_with(|| {
            let settings = Settings::new(self.program, request.command.clone(), self.start_log);
            let model = Model::new(self.model_dir.clone(), settings);
            Served { tree: request.tree.clone(), model }
        });

        let answer = served.model.provide(&request, connection.as_fd())?;
        if !request.is_from_own_user() {
            // Let the sender's group connect to the downloader's socket. This fails for a complete model, which has no
            // socket. All users can read such a model anyway.
            ossc_modeldir::admit_group(&self.model_dir, request.sender.gid()).ok();
        }

        // If no load has ever started, exit after a failure, so that the next process can try with its own settings.
        let (reply, lock, next) = match answer {
            Answer::Ready(lock) => (request.ready(), lock, Next::Serve),
            Answer::Failed(status) if served.model.has_started() => (status, None, Next::Serve),
            Answer::Failed(status) => (status, None, Next::Exit),
        };
        // A process that opens weights also receives a lock, which prevents an update of the model.
        let descriptors: Vec<_> = lock.iter().map(AsFd::as_fd).collect();
        // A failure is ignored, because the process may have exited meanwhile.
        unix_socket::send(connection.as_fd(), &[reply], &descriptors, WhenFull::Fail).ok();

        self.members.push(connection);
        Ok(next)
    }
}
