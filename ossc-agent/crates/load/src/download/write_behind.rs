//! Continues a download whose files are all in memory.
//!
//! The copy to the disk begins only then, so that it takes nothing from the load. Without a copy, the download lasts as long as its
//! programs, because the files would end with it.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::observer::DownloadObserver;
use crate::error::{Error, Result};
use crate::handle::{Load, LoadEvent};
use crate::runtime::on_thread;
use ossc_base::{ByteSize, error_chain};
use ossc_modeldir::EvictOutcome;
use ossc_sys::io_priority::IoPriority;

/// Returns whether the model directory has all files.
pub(super) async fn run(
    load: &mut Load,
    has_room: bool,
    idle_timeout: Option<Duration>,
    observer: &mut impl DownloadObserver,
) -> Result<bool> {
    tracing::info!(event = "memory_load_completed", has_room, "all files are in memory");
    if has_room {
        match copy(load, observer).await {
            Err(error @ Error::ModelDir(_)) => tracing::warn!(
                event = "disk_copy_failed",
                error = error_chain(&error),
                "cannot copy the model to the disk; it stays in memory, and the next start fetches the rest again"
            ),
            result => return result,
        }
    }
    let mut last_uses = vec![Instant::now(); load.model.files().len()];
    loop {
        tokio::select! {
            biased;
            names = observer.next_demand() => if names.is_none() {
                return Ok(false);
            },
            event = load.next_event() => match event {
                LoadEvent::Cancelled => return Ok(false),
                LoadEvent::Fetch(event) => load.pending.on_event(event).iter().for_each(|file| observer.completed(file.object())),
                LoadEvent::Tick => idle_timeout.iter().for_each(|timeout| evict_idle(load, &mut last_uses, *timeout, observer)),
            },
        }
    }
}

async fn copy(load: &Load, observer: &mut impl DownloadObserver) -> Result<bool> {
    let (stand_in, model) = (Arc::clone(&load.model), Arc::clone(&load.placement.model));
    let is_cancelled = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_cancelled);
    let mut copied = pin!(on_thread(move || {
        IoPriority::Idle.apply().ok();
        model.write_behind(&stand_in, &flag).map(|()| model.is_complete())
    }));
    tokio::select! {
        result = &mut copied => Ok(result??),
        () = observer.stopped() => {
            is_cancelled.store(true, Ordering::Relaxed);
            Ok(matches!(copied.await, Ok(Ok(true))))
        }
    }
}

/// Frees the anonymous files that no program has used for `timeout`. The next program that opens one has it fetched again.
fn evict_idle(
    load: &Load,
    last_uses: &mut [Instant],
    timeout: Duration,
    observer: &mut impl DownloadObserver,
) {
    for (file, last_use) in
        load.model.files().iter().zip(last_uses).filter(|(file, _)| file.is_only_in_memory())
    {
        if !file.is_complete() || file.take_use() {
            *last_use = Instant::now();
        } else if last_use.elapsed() >= timeout {
            load.fetcher.suspend_file(file.id());
            let outcome = file.evict();
            load.fetcher.resume_file(file.id());
            if let Ok(EvictOutcome::Freed(freed)) = outcome {
                tracing::info!(event = "file_evicted", file = file.name(), freed = %ByteSize(freed), "file evicted");
            } else {
                // A program may have found the file incomplete meanwhile.
                observer.completed(file.object());
            }
        }
    }
}
