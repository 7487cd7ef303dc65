//! The common interface of all holders of readers. Each covers another end of the agent:
//!
//! | holder | holds readers | until |
//! |---|---|---|
//! | kernel lock | by errors, when no process has the fanotify group | the machine stops |
//! | gate | until their bytes are there | the agent ends |
//! | keeper | for the next agent | the deadline, or the end of its container |
//! | descriptor store of systemd | for the next agent | the unit stops |

use std::sync::Arc;

use super::lock::FileLock;
use crate::agent::Error;
use crate::agent::service::FdStore;
use ossc_gate::Gate;
use ossc_keeper::Keeper;
use ossc_modeldir::File;

/// Holds the readers of the files that it was given.
pub(super) trait Holder {
    /// Adds a complete file that is about to be emptied.
    fn hold(&self, file: &Arc<File>) -> Result<(), Error>;

    /// Removes a complete file. Never blocks, and may be repeated.
    fn release(&self, file: &File);
}

/// The gate, whose files consult the lock.
pub(super) struct LockedGate {
    pub(super) gate: Gate,
    pub(super) lock: Arc<FileLock>,
}

impl Holder for FileLock {
    fn hold(&self, file: &Arc<File>) -> Result<(), Error> {
        self.add_complete(file);
        Ok(())
    }

    fn release(&self, file: &File) {
        Self::release(self, file);
    }
}

impl Holder for LockedGate {
    fn hold(&self, file: &Arc<File>) -> Result<(), Error> {
        Ok(self.gate.gate_file(self.lock.wrap(file))?)
    }

    fn release(&self, file: &File) {
        self.gate.release(file);
    }
}

impl Holder for Keeper {
    fn hold(&self, file: &Arc<File>) -> Result<(), Error> {
        Ok(Self::hold(self, file.fd())?)
    }

    fn release(&self, file: &File) {
        Self::release(self, file.inode());
    }
}

impl Holder for FdStore {
    fn hold(&self, file: &Arc<File>) -> Result<(), Error> {
        Self::hold(self, file);
        Ok(())
    }

    fn release(&self, file: &File) {
        Self::release(self, file.inode());
    }
}
