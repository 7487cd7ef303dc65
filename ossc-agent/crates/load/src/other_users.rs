//! Finds out whether another process or user is downloading into a model directory.
//!
//! A load keeps its records in the state directory `.ossc` of the model directory. Other users cannot enter that folder
//! until the load is complete. So this module mostly judges from outside, by the folder's owner, its mode, and the
//! locks.
//!
//! The other process may be an agent, which answers queries on a socket. It may also be the keeper of an agent that is
//! restarting.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use std::time::Duration;

use nix::errno::Errno;
use nix::unistd::{AccessFlags, Uid, eaccess, geteuid};

use crate::error::Error;
use ossc_modeldir::{Error as DirError, FINISHED_BITS, STATE_DIR, UsageLock};

/// How often to poll another download.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Whether a load started but did not complete.
pub fn is_unfinished(model_dir: &Path) -> bool {
    fs::metadata(model_dir.join(STATE_DIR)).is_ok_and(|state| state.mode() & FINISHED_BITS == 0)
}

/// Whether the directory contains weights, and has no unfinished load that could have put them there.
#[must_use]
pub fn has_earlier_weights(model_dir: &Path) -> bool {
    !is_unfinished(model_dir)
        // The size 0 makes `is_weights` judge by the name alone.
        && ossc_modeldir::all_files(model_dir).any(|name| ossc_formats::is_named_like_weights(&name))
}

fn owner_of(path: &Path) -> Option<Uid> {
    Some(path.metadata().ok()?.uid().into())
}

/// Whether a load has not been completed, and neither an agent nor a keeper is running for it.
pub fn is_abandoned(model_dir: &Path) -> bool {
    // Each process of ossc that manages the directory holds a `UsageLock`, which every user can see.
    is_unfinished(model_dir) && !UsageLock::is_held(model_dir)
}

/// Whether the state directory belongs to another user and is inaccessible, as it is from the start of a load until its
/// completion.
///
/// Only that user can then reach the agent's socket, which is in the state directory.
pub fn is_loaded_by_other_user(model_dir: &Path) -> bool {
    let state = model_dir.join(STATE_DIR);
    let has_other_owner = owner_of(&state).is_some_and(|owner| owner != geteuid());
    has_other_owner && is_unfinished(model_dir) && fs::read_dir(state).is_err()
}

/// Whether a load of this user was killed before it cleaned up its state directory, and this process may do the
/// cleanup.
pub(super) fn has_own_leftovers(model_dir: &Path) -> bool {
    let state = model_dir.join(STATE_DIR);
    is_abandoned(model_dir)
        && owner_of(&state) == Some(geteuid())
        && eaccess(&state, AccessFlags::W_OK).is_ok()
}

/// Whether this process may change the model directory and its state, or create them.
#[must_use]
pub fn is_writable(model_dir: &Path) -> bool {
    let is_writable_or_absent =
        |path: &Path| matches!(eaccess(path, AccessFlags::W_OK), Ok(()) | Err(Errno::ENOENT));
    is_writable_or_absent(model_dir) && is_writable_or_absent(&model_dir.join(STATE_DIR))
}

/// Whether another process occupies the model directory.
///
/// That is the case while an unfinished load is running. It is also the case if the directory is locked by a process
/// that has no socket in the state directory, and so cannot be queried.
pub(super) fn is_occupied(model_dir: &Path) -> bool {
    let state = model_dir.join(STATE_DIR);
    let is_loading = is_unfinished(model_dir) && UsageLock::is_held(model_dir);
    let has_socket = || {
        // An unreadable directory or entry is skipped.
        let mut entries = fs::read_dir(&state).into_iter().flatten().flatten();
        // Count only the sockets of the directory's owner. A keeper that ran as root leaves its socket behind when it
        // returns the state directory to a user.
        let owner = owner_of(&state).map(Uid::as_raw);
        entries.any(|entry| {
            let Ok(metadata) = entry.metadata() else { return false };
            metadata.file_type().is_socket() && Some(metadata.uid()) == owner
        })
    };
    is_loading || (ossc_modeldir::is_locked(model_dir) && !has_socket())
}

/// Waits until the other download that caused this error ends. Returns false if no other download caused the error.
///
/// `is_served` says whether an agent is serving the directory and answers queries. This function does not wait for such
/// an agent.
pub(super) async fn wait_for_other_download(
    error: &Error,
    model_dir: &Path,
    is_served: impl AsyncFn(&Path) -> bool,
) -> bool {
    let Error::ModelDir(error) = error else { return false };

    // The agent of another user cannot be queried, so it counts as a download until its load is complete.
    let has_other_download = async || is_occupied(model_dir) && !is_served(model_dir).await;
    if !has_other_download().await {
        // No other download is running now, but one may have caused the error and ended since. So after an error about
        // the lock, retry if the lock is free now. Also retry if the other download has reappeared: in a hub's cache, a
        // download releases the lock briefly between two steps.
        let is_lock_error = matches!(error, DirError::Busy { .. } | DirError::HeldByKeeper { .. });
        let should_retry =
            is_lock_error && (!ossc_modeldir::is_locked(model_dir) || has_other_download().await);
        tokio::time::sleep(if should_retry { POLL_INTERVAL } else { Duration::ZERO }).await;
        return should_retry;
    }

    tracing::warn!(
        event = "other_download_awaited",
        model_dir = %model_dir.display(),
        "another ossc-agent is loading into this directory; waiting for it to finish"
    );
    while has_other_download().await {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    true
}

/// Replaces a download's error with a clearer one, if another user's state directory caused it.
pub fn explain(error: Error, model_dir: &Path) -> Error {
    match error {
        Error::ModelDir(_) if is_loaded_by_other_user(model_dir) && is_abandoned(model_dir) => {
            Error::AbandonedLoad { model_dir: model_dir.to_owned() }
        }
        Error::ModelDir(DirError::Io { .. }) if is_loaded_by_other_user(model_dir) => {
            Error::OtherUserIsLoading { model_dir: model_dir.to_owned() }
        }
        Error::ModelDir(DirError::UntrustedStateDir { path, .. })
            if !geteuid().is_root() && owner_of(&path).is_some_and(|owner| owner != geteuid()) =>
        {
            let cause = if UsageLock::is_held(model_dir) {
                "another ossc-agent serves it, with sudo or as another user; hint: restart that process"
            } else if eaccess(model_dir, AccessFlags::W_OK).is_err() {
                "this user may not write in it; hint: ask its owner to update it"
            } else if owner_of(&path).is_some_and(Uid::is_root) {
                "root loaded it; hint: update it with sudo"
            } else {
                "another user loaded it; hint: ask that user to update it or to share it with your group \
                 (chgrp -R, chmod -R g+rwX, chmod g+s)"
            };
            Error::OwnedByOtherUser { model_dir: model_dir.to_owned(), cause }
        }
        error => error,
    }
}
