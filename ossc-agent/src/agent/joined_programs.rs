//! Lets the program of a second `run` keep the agent of the first one alive.
//!
//! That program inherits a shared flock(2) of the model directory. Any user can take it, and it ends with the program's last process.

use std::fs::{File, TryLockError};
use std::path::Path;

use nix::fcntl::{FcntlArg, FdFlag, fcntl};

use ossc_modeldir::UsageLock;

/// Joins the load that another process has in this directory, if there is one. The descriptor stays open across execve(2).
pub fn join_load(model_dir: &Path) -> Option<File> {
    let directory = File::open(model_dir).ok().filter(|_| UsageLock::is_held(model_dir))?;
    directory.try_lock_shared().ok()?;
    fcntl(&directory, FcntlArg::F_SETFD(FdFlag::empty())).ok()?;
    Some(directory)
}

/// Whether a program has joined the load in this directory, and is alive.
pub fn has_joined_program(model_dir: &Path) -> bool {
    File::open(model_dir).is_ok_and(|directory| matches!(directory.try_lock(), Err(TryLockError::WouldBlock)))
}
