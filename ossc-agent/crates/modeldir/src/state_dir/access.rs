//! Decides whether other users may read the state directory. They may when it has no hidden file: `cp -r`, `tar`,
//! `find` and every program that walks through a complete model then meet no closed directory. It is closed again before
//! a file is hidden in it.
//!
//! What it has then are ready files, which describe files that everybody may read, the lock file, and sockets, which stay
//! closed to other users.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex, MutexGuard};

use nix::sys::stat::{FchmodatFlags, Mode, fchmod, fchmodat};

use super::lock::LOCK_FILE;
use super::{DIRECTORY_MODE, file_names};
use ossc_base::lock;

/// Modes while other users may read everything.
const SHARED_DIRECTORY_MODE: Mode = Mode::from_bits_truncate(0o755);
pub(super) const SHARED_FILE_MODE: Mode = Mode::from_bits_truncate(0o644);

/// The directories whose modes change.
#[derive(Debug)]
pub(super) struct Access {
    dir: Arc<File>,
    incoming: Arc<File>,
    ready: Arc<File>,
    /// Whether other users may read everything. Locked while a file is hidden.
    is_shared: Mutex<bool>,
}

impl Access {
    /// `mode` is that of `dir`.
    pub(super) fn new(dir: Arc<File>, incoming: Arc<File>, ready: Arc<File>, mode: u32) -> Self {
        Self { dir, incoming, ready, is_shared: Mutex::new(mode & 0o077 != 0) }
    }

    /// Whether other users may read new files.
    pub(super) fn is_shared(&self) -> bool {
        *lock(&self.is_shared)
    }

    /// Lets other users read everything, unless a file is hidden here.
    pub(super) fn share(&self) -> io::Result<()> {
        let mut is_shared = lock(&self.is_shared);
        if *is_shared || !file_names(&self.incoming)?.is_empty() {
            return Ok(());
        }
        let names = file_names(&self.ready)?;
        let names = names.iter().map(|name| (&self.ready, name.as_str())).chain([(&self.dir, LOCK_FILE)]);
        for (dir, name) in names {
            fchmodat(dir.as_fd(), name, SHARED_FILE_MODE, FchmodatFlags::FollowSymlink)?;
        }
        *is_shared = true;
        self.set_modes(SHARED_DIRECTORY_MODE)
    }

    /// Closes the directories to other users, for as long as the caller keeps the guard. A process that has opened one of
    /// them can open no file in it any more.
    pub(super) fn close(&self) -> io::Result<MutexGuard<'_, bool>> {
        let mut is_shared = lock(&self.is_shared);
        if *is_shared {
            self.set_modes(DIRECTORY_MODE)?;
            *is_shared = false;
        }
        Ok(is_shared)
    }

    fn set_modes(&self, mode: Mode) -> io::Result<()> {
        [&self.dir, &self.incoming, &self.ready].into_iter().try_for_each(|dir| Ok(fchmod(dir, mode)?))
    }
}
