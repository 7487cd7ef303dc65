//! Gives all processes of a tree with the OSS Connector's variables one start.
//!
//! The library starts one coordinator for a tree and a `MODEL_DIR`. The first request runs `ossc-agent run`. Each later
//! one joins that start without a question to the source, also if it comes from another user. If files of the model are
//! gone, or their downloader is, the start is repeated for the same version.
//!
//! The coordinator lives as long as the tree, and keeps the downloader alive, which may have the only copy of the
//! model. `ossc_preload::protocol::tree` has the messages.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{UnixCredentials, getsockopt, sockopt::PeerCredentials};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::{Pid, geteuid};

use super::connector::{command_of, run_for, without_library};
use crate::run::program;
use crate::run::role::Role;
use ossc_base::command_line::program_name;
use ossc_config::{ChosenVersion, Environment, Preload};
use ossc_modeldir::{INCOMING_DIR, NewFiles, STATE_DIR, reader_of_update, roll_back_update};
use ossc_preload::protocol::{PROGRAM_VARIABLE, attached, tree};
use ossc_sys::{procfs, standard_error, unix_socket};

/// Milliseconds between two looks at the processes of the tree.
const TREE_INTERVAL_MS: u16 = 200;
/// How long the coordinator waits for a request, which is due at once. The library repeats one that is too late.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest request of the library (`PATH_MAX`).
const MAX_REQUEST_BYTES: usize = 4096;

/// Detaches the coordinator from the program that has started this process, or does its work. The standard input is
/// the listening socket.
pub(crate) fn coordinate() -> io::Result<()> {
    let environment = Environment::from_process();
    let Some(Role::Attached(program)) = Role::of(&environment) else {
        let program = std::os::unix::process::parent_id();
        let (name, role) = Role::Attached(program).variable();
        let mut detached = without_library()?;
        detached.args(["connector", "coordinate"]).env(name, role).stdout(Stdio::null());
        // With this variable the coordinator counts as a process of the program, so a seeder stays for the tree.
        return ossc_sys::spawn::spawn_detached(detached.env(PROGRAM_VARIABLE, program.to_string()));
    };
    // The downloader and the seeder become children of this process, which so can stop them.
    nix::sys::prctl::set_child_subreaper(true)?;
    ossc_sys::process::raise_nofile_limit().ok();
    let model_dir = environment.get("MODEL_DIR").unwrap_or_default().into();
    Coordinator { program, model_dir, first: None, start: None, members: Vec::new() }
        .serve(io::stdin().as_fd())
}

struct Coordinator {
    /// The process that has started the coordinator.
    program: u32,
    model_dir: PathBuf,
    /// The request of the first start.
    first: Option<Request>,
    /// The result of the last start that has succeeded.
    start: Option<Start>,
    /// The connections of the processes that have joined. Their children inherit them.
    members: Vec<OwnedFd>,
}

/// The request of a process to join.
#[derive(Clone)]
struct Request {
    tree: String,
    source: String,
    sender: UnixCredentials,
    command: Vec<OsString>,
}

/// What a start has provided.
struct Start {
    version: String,
    files: Vec<PathBuf>,
    /// The downloader stays while this socket is open.
    downloader: Option<OwnedFd>,
}

impl Coordinator {
    /// Answers requests until the tree has ended.
    fn serve(mut self, listener: BorrowedFd<'_>) -> io::Result<()> {
        loop {
            let members = self.members.iter().map(|member| PollFd::new(member.as_fd(), PollFlags::empty()));
            let mut sockets =
                Vec::from_iter([PollFd::new(listener, PollFlags::POLLIN)].into_iter().chain(members));
            poll(&mut sockets, TREE_INTERVAL_MS).ok();
            let has_request = sockets[0].any() == Some(true);
            self.members.retain(|member| !is_closed(member));
            waitpid(None, Some(WaitPidFlag::WNOHANG)).ok();
            let goes_on =
                if has_request { self.answer(unix_socket::accept(listener)?)? } else { self.is_needed() };
            if !goes_on {
                return Ok(());
            }
        }
    }

    /// Whether a process of the tree is alive. /proc does not show the variable of the first process, which has set it.
    fn is_needed(&self) -> bool {
        if procfs::is_alive(self.program) {
            return true;
        }
        // The caller of that program may read its output up to the end.
        if standard_error::is_last_writer() {
            standard_error::close();
        }
        let has_process = |Request { tree, .. }: &Request| {
            tree.split('-').next().and_then(|root| root.parse().ok()).is_some_and(procfs::is_alive)
                || program::has_process_with(&format!("{}={tree}\0", tree::VARIABLE))
        };
        !self.members.is_empty() || self.first.as_ref().is_some_and(has_process)
    }

    /// Returns false if the next request needs a new coordinator, which has the settings of its process.
    fn answer(&mut self, connection: OwnedFd) -> io::Result<bool> {
        let Some(request) = Request::receive(connection.as_fd()) else { return Ok(true) };
        // Every user can connect, but only the processes of the tree know its name.
        if !self.first.as_ref().map_or(request.is_of_own_user(), |first| first.tree == request.tree) {
            return Ok(true);
        }
        let first = self.first.get_or_insert_with(|| request.clone());
        if first.source != request.source {
            stop_children();
            return Ok(false);
        }
        // The settings come from the first command, because another user must not choose them.
        let command = first.command.clone();
        let can_join = self.start.as_ref().is_some_and(|start| start.serves(&request, &self.model_dir));
        let failure = if can_join { None } else { self.run(&command, &request, connection.as_fd())? };
        if !request.is_of_own_user() {
            // A complete model has no socket, and is open to all users.
            ossc_modeldir::admit_group(&self.model_dir, request.sender.gid()).ok();
        }
        unix_socket::send(connection.as_fd(), &[failure.unwrap_or_else(|| request.ready())], &[], false).ok();
        self.members.push(connection);
        Ok(self.start.is_some())
    }

    /// Runs `ossc-agent run`, which stops if the waiting process leaves its `connection`. Returns the exit status of a
    /// failure.
    fn run(
        &mut self,
        command: &[OsString],
        request: &Request,
        connection: BorrowedFd<'_>,
    ) -> io::Result<Option<u8>> {
        let mut options = vec![if request.loses_library() { "--on-disk" } else { "--in-memory" }];
        // An emptied folder has no version to keep.
        let earlier = self
            .start
            .as_ref()
            .filter(|start| start.files.iter().any(|file| file.symlink_metadata().is_ok()));
        options.extend(earlier.map(|_| "--keep-edited"));
        let mut run = run_for(self.program, &options, command)?;
        if let Some(Start { version, .. }) = earlier {
            let chosen = ChosenVersion {
                model_dir: self.model_dir.clone(),
                version: version.clone(),
                is_offline: false,
                other_copies: Vec::new(),
            };
            run.env(ChosenVersion::VARIABLE, serde_json::to_string(&chosen)?);
        }
        // With this lock of a standby, the waiting readers of an earlier start ask the next downloader. The lock also
        // keeps the downloader of another tree alive, for whose end a first start may have to wait.
        let hidden_files =
            earlier.and_then(|_| File::open(self.model_dir.join(STATE_DIR).join(INCOMING_DIR)).ok());
        let _standby = hidden_files.filter(|folder| folder.lock_shared().is_ok());
        stop_children();
        let downloader = match wait_for_launcher(run, connection)? {
            Ok(downloader) => downloader,
            Err(status) => {
                // The downloader takes this process for a reader, but none has got an update that was stopped so early.
                if self.start.is_none() && reader_of_update(&self.model_dir).is_none() {
                    roll_back_update(&self.model_dir, "", NewFiles::Keep).ok();
                }
                return Ok(Some(status));
            }
        };
        // The state of another user's load is closed.
        let objects = ossc_modeldir::recorded_objects(&self.model_dir).unwrap_or_default();
        let files = objects.iter().map(|object| self.model_dir.join(&object.name));
        let files = files.filter(|file| file.symlink_metadata().is_ok()).collect();
        self.start = Some(Start { version: ossc_base::version_of(&objects), files, downloader });
        Ok(None)
    }
}

impl Request {
    fn receive(connection: BorrowedFd<'_>) -> Option<Self> {
        let mut bytes = [0; MAX_REQUEST_BYTES];
        unix_socket::set_timeout(connection, REQUEST_TIMEOUT).ok()?;
        let (length, _) = unix_socket::receive(connection, &mut bytes).ok()?;
        let text = String::from_utf8_lossy(bytes.get(..length)?);
        let (tree, source) = text.split_once(' ')?;
        let sender = getsockopt(&connection, PeerCredentials).ok()?;
        let command = command_of(sender.pid().unsigned_abs()).unwrap_or_default();
        Some(Self { tree: tree.to_owned(), source: source.to_owned(), sender, command })
    }

    fn is_of_own_user(&self) -> bool {
        self.sender.uid() == geteuid().as_raw()
    }

    /// Whether the process is sudo, which removes `LD_PRELOAD` even with `-E` (sudoers(5), "Command environment").
    fn loses_library(&self) -> bool {
        self.command.first().is_some_and(|program| program_name(&program.to_string_lossy()) == "sudo")
    }

    /// The answer with which the process goes on. Only the owner of a hidden file can open it early.
    fn ready(&self) -> u8 {
        let is_lazy = self.is_of_own_user() && Preload::of_command(&self.command) == Preload::Headers;
        if is_lazy { tree::READY_FOR_LAZY_OPEN } else { tree::READY }
    }
}

impl Start {
    /// Whether each file has its name, or a placeholder at which the process can wait.
    fn serves(&self, request: &Request, model_dir: &Path) -> bool {
        // The downloader of a failed update stays without its load.
        let has_load =
            self.downloader.as_ref().is_some_and(|it| !is_closed(it)) && ossc_modeldir::is_locked(model_dir);
        let can_wait = has_load && !request.loses_library();
        self.files.iter().all(|file| file.symlink_metadata().is_ok_and(|it| can_wait || !it.is_symlink()))
    }
}

/// Returns the socket of the launcher's downloader, if it has started one, or the exit status of its failure.
fn wait_for_launcher(
    mut run: Command,
    connection: BorrowedFd<'_>,
) -> io::Result<Result<Option<OwnedFd>, u8>> {
    let (own, other) = unix_socket::pair()?;
    let mut launcher = run.stdout(other).spawn()?;
    drop(run);
    let mut ends = [own.as_fd(), connection].map(|socket| PollFd::new(socket, PollFlags::empty()));
    while poll(&mut ends, PollTimeout::NONE).is_err() {}
    if !is_closed(&own) {
        // The launcher may have just reported a success, but its downloader ends here, too.
        stop_children();
        return Ok(Err(1));
    }
    let (mut message, mut downloader) = ([0], None);
    let status = launcher.wait().ok().and_then(|status| u8::try_from(status.code()?).ok());
    while let (1, mut descriptors) = unix_socket::receive(own.as_fd(), &mut message)? {
        if message != [attached::NOT_YET] {
            return Ok(Ok(downloader));
        }
        downloader = descriptors.pop();
    }
    Ok(Err(status.unwrap_or(1).clamp(1, tree::MAX_STATUS)))
}

/// Ends the launcher, the downloader and the seeder, and waits for that. The child of an ending one is adopted later.
fn stop_children() {
    // waitpid(2) fails when no child is left.
    while waitpid(None, Some(WaitPidFlag::WNOHANG)).is_ok() {
        let is_child = |pid: &u32| procfs::parent_pid(*pid).is_ok_and(|parent| parent == std::process::id());
        let Some(child) = procfs::process_ids().into_iter().flatten().find(is_child) else { return };
        let child = Pid::from_raw(child.cast_signed());
        kill(child, Signal::SIGTERM).and_then(|()| waitpid(child, None)).ok();
    }
}

fn is_closed(socket: &OwnedFd) -> bool {
    unix_socket::wait_closed(socket.as_fd(), Duration::ZERO)
}
