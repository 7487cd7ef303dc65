//! Verifies files whose only digest is that of the tar archive that contains them.
//!
//! A full file stays incomplete until the other files of its archive are full, too. The last one hashes all of them.

use std::sync::Arc;
use std::time::Duration;

use super::{fail_to_finalize, refetch_or_fail, try_finalize};
use crate::context::{FetchContext, ShutdownPhase};
use crate::progress::FileState;
use ossc_modeldir::File;
use ossc_origin::Archive;

/// Interval at which a full file checks whether the others can still be fetched.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Finalizes a full file. It is not verified if another file of its archive is filtered out or cannot be fetched.
pub(super) async fn finalize(shared: Arc<FetchContext>, file: Arc<File>, archive: Arc<Archive>) {
    let (held, source) = (&shared.checksums.in_archives, file.object().source);
    let find = |key: &String| {
        shared.model.files().iter().find(|it| it.object().key == *key && it.object().source == source)
    };
    let Some(members) = archive.parts.iter().map(|(_, key)| find(key).cloned()).collect::<Option<Vec<_>>>()
    else {
        try_finalize(&shared, &file).await;
        return;
    };
    let is_last = held.with(|held| {
        held.insert(file.id());
        members.iter().all(|member| held.contains(&member.id()) || member.is_complete())
    });
    shared.notify_completion(file.id());
    if !is_last {
        return wait_for_others(&shared, &file, &members).await;
    }

    let Ok(hashed) = shared.hashers.hash_archive(Arc::clone(&archive), members.clone()).await else { return };
    let members: Vec<_> = held.with(|held| members.into_iter().filter(|it| held.remove(&it.id())).collect());
    let is_first = !members.iter().any(|member| shared.checksums.has_mismatched(member.id()));

    for member in &members {
        match &hashed {
            Ok(found) if *found == archive.digest => {
                member.set_verified();
                try_finalize(&shared, member).await;
            }
            Ok(found) => {
                shared.checksums.record_mismatch(member.id(), found);
                refetch_or_fail(&shared, member, archive.digest.clone(), found.clone(), is_first);
            }
            Err(error) => fail_to_finalize(&shared, member, ossc_base::error_chain(error).into()),
        }
    }
}

/// Returns when the last file has decided, or finalizes `file` if another one cannot be fetched.
async fn wait_for_others(shared: &Arc<FetchContext>, file: &Arc<File>, members: &[Arc<File>]) {
    let checksums = &shared.checksums;
    while checksums.in_archives.with(|held| held.contains(&file.id())) {
        let states = shared.queue.file_states();
        let is_lost = |member: &Arc<File>| {
            matches!(states.get(member.id().index()), Some(FileState::Failed(_)))
                || checksums.unavailable.with(|files| files.contains(&member.id()))
                    && !member.ready().is_full()
        };
        if members.iter().any(is_lost) && checksums.in_archives.with(|held| held.remove(&file.id())) {
            try_finalize(shared, file).await;
        }

        if tokio::time::timeout(POLL_INTERVAL, shared.reached(ShutdownPhase::Draining)).await.is_ok() {
            return;
        }
    }
}
