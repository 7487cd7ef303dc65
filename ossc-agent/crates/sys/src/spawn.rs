//! Spawns a program that is paused before its first instruction, or detached from this process.
//!
//! In the pause, the probes receive its pid. A program that cannot be executed gives the usual error of a spawn.

use std::io::{self, Read, Write, pipe};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};

use nix::errno::Errno;
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use nix::unistd::{ForkResult, fork, getpid, getppid, setsid};

/// Sent instead of a pid if no child was created.
const SPAWN_FAILED: u32 = 0;

/// Spawns `command`; `on_pid` runs with its pid after fork(2) and before execve(2).
///
/// # Errors
/// Those of [`Command::spawn`], and of pipe(2).
pub fn spawn_paused(command: &mut Command, on_pid: impl FnOnce(u32) + Send) -> io::Result<Child> {
    let (mut pids, mut report) = pipe()?;
    let (mut go, mut release) = pipe()?;
    let mut end = report.try_clone()?;
    let hold = move || {
        report.write_all(&std::process::id().to_ne_bytes())?;
        go.read_exact(&mut [0])
    };
    // SAFETY: between fork and exec the closure only calls getpid(2), write(2) and read(2) on descriptors
    // made before the fork: all are async-signal-safe, and nothing is allocated.
    unsafe { command.pre_exec(hold) };
    super::start_state::restore(command);
    std::thread::scope(|scope| {
        let releaser = scope.spawn(move || -> io::Result<()> {
            let mut pid = [0; size_of::<u32>()];
            pids.read_exact(&mut pid)?;
            match u32::from_ne_bytes(pid) {
                SPAWN_FAILED => Ok(()),
                pid => {
                    on_pid(pid);
                    release.write_all(&[1])
                }
            }
        });
        // Returns only after the child's execve, for which `releaser` must release the child.
        let child = command.spawn();
        // Wakes the releaser if no child did. Otherwise the releaser has closed its end, and this write fails.
        end.write_all(&SPAWN_FAILED.to_ne_bytes()).ok();
        match releaser.join() {
            Ok(Ok(())) => child,
            Ok(Err(error)) => Err(error),
            Err(_) => Err(io::Error::other("the thread that releases the command panicked")),
        }
    })
}

/// Has the kernel kill the program of `command` when the thread that spawns it ends (`PR_SET_PDEATHSIG`, prctl(2)).
pub(super) fn kill_with_parent(command: &mut Command) {
    let parent = getpid();
    let arm = move || {
        set_pdeathsig(Signal::SIGKILL)?;
        if getppid() == parent { Ok(()) } else { Err(Errno::ESRCH.into()) }
    };
    // SAFETY: the closure only makes system calls, and allocates nothing.
    unsafe { command.pre_exec(arm) };
}

/// Spawns `command` as a daemon (daemon(7)): it is no child of this process, gets no signals from the terminal, and has no
/// descriptors but the standard streams.
///
/// # Errors
/// Those of [`Command::spawn`].
pub fn spawn_detached(command: &mut Command) -> io::Result<()> {
    let detach = || {
        // SAFETY: this child has one thread, and both processes only make system calls until they exit or execute.
        if let ForkResult::Parent { .. } = unsafe { fork() }? {
            // SAFETY: the call ends the process without running any code of it.
            unsafe { libc::_exit(0) }
        }
        // SAFETY: the call only sets flags of descriptors. Before Linux 5.11 it fails, and they stay open.
        unsafe { libc::syscall(libc::SYS_close_range, 3, libc::c_uint::MAX, libc::CLOSE_RANGE_CLOEXEC) };
        Ok(setsid().map(drop)?)
    };
    // SAFETY: the closure only makes system calls, and allocates nothing.
    unsafe { command.pre_exec(detach) };
    // Fails if SIGCHLD is ignored, which leaves no zombie either.
    command.spawn()?.wait().ok();
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[test]
    fn the_pid_is_known_before_the_program_runs() {
        let seen = AtomicU32::new(0);
        let mut command = Command::new("true");
        let mut child = spawn_paused(&mut command, |pid| seen.store(pid, Ordering::SeqCst)).unwrap();
        assert_eq!(seen.load(Ordering::SeqCst), child.id());
        assert!(child.wait().unwrap().success());
    }

    #[test]
    fn a_missing_program_is_an_error_and_not_a_hang() {
        let error = spawn_paused(&mut Command::new("/nonexistent/program"), |_| {}).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
    }
}
