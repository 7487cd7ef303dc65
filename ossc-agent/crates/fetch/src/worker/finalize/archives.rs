//! Verifies files that have no checksum except the digest of their tar archive.
//!
//! Some sources store several files of a model in one tar archive, and state a digest only for the whole archive. The
//! files, the archive's *members*, are downloaded separately. But they can only be verified together.
//!
//! A file is *full* when all its blocks have arrived. It must then be *finalized*, which normally includes verifying
//! it, before it counts as *complete*. Each member gets a task when it becomes full. The task of the last member hashes
//! the whole archive and finalizes all members. The other tasks wait.

use std::sync::Arc;
use std::time::Duration;

use super::outcome::{fail_to_finalize, refetch_or_fail, try_finalize};
use crate::context::{FetchContext, ShutdownPhase};
use crate::progress::FileState;
use ossc_modeldir::File;
use ossc_origin::Archive;

/// How often the task of a full file checks whether the archive's other files can still be fetched.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Finalizes a full file that is a member of `archive`.
///
/// The archive's digest cannot be calculated if another member is excluded from the load or cannot be fetched. The
/// file then becomes complete without verification.
pub(super) async fn finalize(shared: Arc<FetchContext>, file: Arc<File>, archive: Arc<Archive>) {
    let Some(members) = find_members(&shared, &file, &archive) else {
        try_finalize(&shared, &file).await;
        return;
    };

    let waiting = &shared.checksums.in_archives;
    let is_last = waiting.with(|waiting| {
        waiting.insert(file.id());
        members.iter().all(|member| waiting.contains(&member.id()) || member.is_complete())
    });
    // Release the readers that wait for this file's completion. They need not wait for the archive's digest.
    shared.notify_completion(file.id());
    if !is_last {
        return wait_for_others(&shared, &file, &members).await;
    }

    // No result arrives if the hashing threads are stopped first. The members then stay incomplete.
    let Ok(hashed) = shared.hashers.hash_archive(Arc::clone(&archive), members.clone()).await else { return };
    // Only the members that are still waiting are finalized here. The other members have been finalized already.
    let mut waiting_members = Vec::new();
    waiting.with(|waiting| {
        for member in members {
            let was_waiting = waiting.remove(&member.id());
            if was_waiting {
                waiting_members.push(member);
            }
        }
    });

    for member in &waiting_members {
        match &hashed {
            Ok(found) if *found == archive.digest => {
                member.set_verified();
                try_finalize(&shared, member).await;
            }
            // Any member could be the cause, so all are fetched again, or all fail.
            Ok(found) => {
                shared.checksums.record_mismatch(member.id(), found);
                refetch_or_fail(&shared, member, archive.digest.clone(), found.clone());
            }
            Err(error) => fail_to_finalize(&shared, member, ossc_base::error_chain(error).into()),
        }
    }
}

/// Returns the members of `archive` in their order there. Returns `None` if the load does not include all of them.
fn find_members(shared: &FetchContext, file: &File, archive: &Archive) -> Option<Vec<Arc<File>>> {
    let source = file.object().source;
    let find = |key: &String| {
        shared
            .model
            .files()
            .iter()
            .find(|other| other.object().key == *key && other.object().source == source)
    };
    archive.parts.iter().map(|(_, key)| find(key).cloned()).collect()
}

/// Waits until the task of the archive's last file has hashed the archive. If another file of the archive cannot be
/// fetched, finalizes `file` without verification instead.
async fn wait_for_others(shared: &Arc<FetchContext>, file: &Arc<File>, members: &[Arc<File>]) {
    let checksums = &shared.checksums;
    while checksums.in_archives.with(|waiting| waiting.contains(&file.id())) {
        let states = shared.queue.file_states();
        let is_lost = |member: &Arc<File>| {
            let has_failed = matches!(states.get(member.id().index()), Some(FileState::Failed(_)));
            let has_unavailable_block = || checksums.unavailable.with(|files| files.contains(&member.id()));
            has_failed || (has_unavailable_block() && !member.ready().is_full())
        };
        if members.iter().any(is_lost) {
            // Removing the file from `in_archives` also ends the loop. If the file is no longer in that set, another
            // task is finalizing it.
            let was_waiting = checksums.in_archives.with(|waiting| waiting.remove(&file.id()));
            if was_waiting {
                try_finalize(shared, file).await;
            }
        }

        // Sleep until the next check, unless the load shuts down first.
        let shutdown = shared.reached(ShutdownPhase::Draining);
        let is_shutting_down = tokio::time::timeout(POLL_INTERVAL, shutdown).await.is_ok();
        if is_shutting_down {
            return;
        }
    }
}
