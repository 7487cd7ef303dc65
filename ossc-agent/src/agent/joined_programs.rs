//! Lets the program of a second `run` keep the agent of the first one alive.
//!
//! That program inherits a shared flock(2) of the model directory. Any user can take it, and it ends with the program's last process.

use std::fs::{File, TryLockError};
use std::path::Path;
use std::time::Duration;

use nix::fcntl::{FcntlArg, FdFlag, fcntl};

use ossc_modeldir::UsageLock;

/// Tries to join, and the time between them. [`has_joined_program`] has the lock for a moment.
const TRIES: u32 = 100;
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Joins the load that another process has in this directory, if there is one. The descriptor stays open across execve(2).
pub fn join_load(model_dir: &Path) -> Option<File> {
    let directory = File::open(model_dir).ok().filter(|_| UsageLock::is_held(model_dir))?;
    let is_joined = |_| {
        let result = directory.try_lock_shared();
        if matches!(result, Err(TryLockError::WouldBlock)) {
            std::thread::sleep(RETRY_INTERVAL);
        }
        result.is_ok()
    };
    (0..TRIES).any(is_joined).then_some(())?;
    fcntl(&directory, FcntlArg::F_SETFD(FdFlag::empty())).ok()?;
    Some(directory)
}

/// Whether a program has joined the load in this directory, and is alive.
pub fn has_joined_program(model_dir: &Path) -> bool {
    File::open(model_dir).is_ok_and(|directory| matches!(directory.try_lock(), Err(TryLockError::WouldBlock)))
}
