//! Examines a load by what every user can see of its closed state directory.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::unistd::{AccessFlags, eaccess, geteuid};

use crate::error::Error;
use ossc_modeldir::{STATE_DIR, UsageLock};

/// Mode bits of a state directory that other users may enter, which it gets when its load is complete.
const OPEN_TO_OTHERS: u32 = 0o001;

/// Whether a load has not been completed, and neither an agent nor a keeper looks after it.
pub(crate) fn is_abandoned(model_dir: &Path) -> bool {
    fs::metadata(model_dir.join(STATE_DIR)).is_ok_and(|state| state.mode() & OPEN_TO_OTHERS == 0)
        && !UsageLock::is_held(model_dir)
}

/// Whether the state directory belongs to another user and is closed, which it is from the start of a load until its completion.
/// Only that user can ask its agent.
pub(crate) fn is_loaded_by_other_user(model_dir: &Path) -> bool {
    let state = model_dir.join(STATE_DIR);
    fs::metadata(&state).is_ok_and(|state| state.uid() != geteuid().as_raw()) && fs::read_dir(state).is_err()
}

/// Whether a load of this user was killed before it had removed its hidden files, and this process could do that.
pub(super) fn has_own_leftovers(model_dir: &Path) -> bool {
    let state = model_dir.join(STATE_DIR);
    is_abandoned(model_dir)
        && fs::metadata(&state).is_ok_and(|state| state.uid() == geteuid().as_raw())
        && eaccess(&state, AccessFlags::W_OK).is_ok()
}

/// Replaces the error of a download that the closed state directory of an abandoned load has caused.
pub(crate) fn explain(error: Error, model_dir: &Path) -> Error {
    match error {
        Error::Store(_) if is_loaded_by_other_user(model_dir) && is_abandoned(model_dir) => {
            Error::AbandonedLoad { model_dir: model_dir.to_owned() }
        }
        error => error,
    }
}
