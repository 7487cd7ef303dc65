//! Runs `ossc-agent run` for the coordinator, and stops the processes that it leaves.
//!
//! A program that is configured for the OSS Connector starts without `ossc-agent run`. It asks its
//! [coordinator](crate::run::preload::coordinator) for its model and waits. The coordinator then executes `run` on the
//! program's behalf.
//!
//! That launcher starts a downloader in the background, reports through its standard output that the model can be used,
//! and exits.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::process::Command;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;

use ossc_preload::protocol::{attached, tree};
use ossc_sys::{procfs, unix_socket};

/// How a launcher has exited.
pub(super) enum Launched {
    /// Each file of the model exists, at least as a placeholder. The downloader runs while this socket is open.
    Ready { downloader: Option<OwnedFd> },
    /// The launcher has failed with this exit status.
    Failed(u8),
}

/// Runs the launcher until it exits. Stops the launcher if the process that waits for the model closes its
/// `connection`.
pub(super) fn run(mut command: Command, connection: BorrowedFd<'_>) -> io::Result<Launched> {
    let (own_end, launcher_end) = unix_socket::pair()?;
    let mut launcher = command.stdout(launcher_end).spawn()?;
    // The command still owns a copy of the launcher's end of the socket. Close that copy, so that the launcher's exit
    // can be detected.
    drop(command);

    // Wait until either socket is closed by its other side. poll(2) reports a hang-up even if no event is requested.
    // The call is repeated if a signal interrupts it.
    let mut ends = [own_end.as_fd(), connection].map(|socket| PollFd::new(socket, PollFlags::empty()));
    while poll(&mut ends, PollTimeout::NONE).is_err() {}
    let has_launcher_exited = is_closed(&own_end);
    if !has_launcher_exited {
        // The waiting process is gone. This counts as a failure even if the launcher has just reported a success,
        // because its downloader is stopped as well.
        stop_children();
        return Ok(Launched::Failed(1));
    }

    let status = launcher.wait().ok().and_then(|status| u8::try_from(status.code()?).ok());
    let mut message = [0];
    let mut downloader = None;
    // Read the messages that the launcher has left. Each is one byte, and a length of 0 means that no message is left.
    // `NOT_YET` is an interim message, which may carry the downloader's socket. Any other message means success.
    while let (1, mut descriptors) = unix_socket::receive(own_end.as_fd(), &mut message)? {
        if message != [attached::NOT_YET] {
            return Ok(Launched::Ready { downloader });
        }
        downloader = descriptors.pop();
    }
    // The launcher has not reported a success. Limit its status to the range that the protocol uses for failures.
    Ok(Launched::Failed(status.unwrap_or(1).clamp(1, tree::MAX_STATUS)))
}

/// Stops the launcher and its loader. Waits until they exit.
///
/// This process is a subreaper: when a child exits, it adopts that child's children. So the loop searches again each
/// time.
pub(super) fn stop_children() {
    let is_child = |pid: &u32| procfs::parent_pid(*pid).is_ok_and(|parent| parent == std::process::id());

    // waitpid(2) fails when no child is left.
    while waitpid(None, Some(WaitPidFlag::WNOHANG)).is_ok() {
        let Some(child) = procfs::process_ids().into_iter().flatten().find(is_child) else { return };
        let child = Pid::from_raw(child.cast_signed());
        // The child may have exited by itself.
        kill(child, Signal::SIGTERM).and_then(|()| waitpid(child, None)).ok();
    }
}

/// Whether the other end of a socket is closed.
pub(super) fn is_closed(socket: &OwnedFd) -> bool {
    unix_socket::wait_closed(socket.as_fd(), Duration::ZERO)
}
