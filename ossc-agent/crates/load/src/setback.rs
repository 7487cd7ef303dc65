//! Remembers that keeping a model in memory failed, so that the next start avoids it.
//!
//! ossc may download a model into memory, which is faster than a slow disk. If memory then runs out, the kernel kills
//! the program. A restarted container would make the same choice, and be killed again.
//!
//! The kernel may kill the whole container at once, so no process can be relied on to record the kill. Instead, a load
//! writes a [marker](ossc_modeldir::Marker) before it fills the memory, and removes the marker once nothing can go
//! wrong anymore. The next start examines the markers that are left behind.
//!
//! Errors in reading and writing the markers are ignored. Without a marker, the next load merely makes the same choice
//! as the first load did.

use std::path::Path;

use ossc_modeldir::Marker;
use ossc_sys::file::boot_id;
use ossc_sys::memory::OomCounter;

/// The marker that exists while a model is in memory. It holds the boot ID and the machine's count of out-of-memory
/// (OOM) kills, or [`KILLED`].
const OOM: Marker = Marker::Oom;
/// The text of the [`OOM`] marker after a kill was observed.
const KILLED: &str = "killed";

/// The marker that holds the number of loads into memory that began since the last complete load.
const ATTEMPTS: Marker = Marker::MemoryAttempts;
/// The number of interrupted loads after which memory is avoided.
///
/// A single interruption is often caused by a typo in the engine's options, and memory is then still the fastest
/// choice. Repeated interruptions suggest that a health check kills the program. Each restart would then spend its time
/// refilling memory, and the load might never finish.
const MAX_ATTEMPTS: u32 = 2;

/// What went wrong with earlier loads into memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Setback {
    /// The kernel killed a process for lack of memory.
    Killed,
    /// Several loads in a row ended before all files had arrived.
    Interrupted,
}

impl Setback {
    /// The setback of the earlier loads into this directory, if any.
    pub(crate) fn find(model_dir: &Path) -> Option<Self> {
        if OOM.read(model_dir).is_some_and(|text| shows_kill(&text)) {
            Some(Self::Killed)
        } else if attempts(model_dir) >= MAX_ATTEMPTS {
            Some(Self::Interrupted)
        } else {
            None
        }
    }

    /// Tells the user why this start does not load the model into memory.
    pub(crate) fn log(self, model_dir: &Path) {
        let (reason, marker) = match self {
            Self::Killed => ("the kernel killed a process for lack of memory while it was there", OOM),
            Self::Interrupted => {
                ("the last loads were interrupted, and the disk keeps more progress", ATTEMPTS)
            }
        };
        tracing::warn!(
            event = "memory_avoided",
            "not loading the model into memory again: {reason}; hint: to try again, pass --in-memory or remove {}",
            marker.path(model_dir).display()
        );
    }
}

/// Whether the text of the [`OOM`] marker shows a kill.
///
/// The text has one of two forms:
///
/// - [`KILLED`]: an ossc process survived, and recorded the kill.
/// - `BOOT_ID COUNT`: the machine's count of kills from before the load. There was a kill if the machine has not
///   rebooted and its count is higher now.
fn shows_kill(text: &str) -> bool {
    let Some((boot, recorded_kills)) = text.split_once(' ') else { return text == KILLED };
    let Ok(recorded_kills) = recorded_kills.parse::<u64>() else { return false };

    let is_same_boot = boot_id().is_ok_and(|id| id == boot);
    is_same_boot && OomCounter::for_machine().kills() > recorded_kills
}

/// Records that the model is in memory. `machine_kills` is the machine's count of OOM kills so far, so that only later
/// kills are blamed on the model.
pub fn record_memory_in_use(model_dir: &Path, machine_kills: u64) {
    if let Ok(boot) = boot_id() {
        OOM.write(model_dir, &format!("{boot} {machine_kills}")).ok();
    }
}

/// Records that the memory was freed, or its program exited, without a kill.
pub fn record_memory_released(model_dir: &Path) {
    OOM.remove(model_dir).ok();
}

/// Records a kill while the model was in memory.
pub fn record_kill(model_dir: &Path) {
    OOM.write(model_dir, KILLED).ok();
}

fn attempts(model_dir: &Path) -> u32 {
    ATTEMPTS.read(model_dir).and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Records that a load into memory begins.
pub(crate) fn record_attempt(model_dir: &Path) {
    let count = attempts(model_dir).saturating_add(1);
    ATTEMPTS.write(model_dir, &count.to_string()).ok();
}

/// Records that all files have arrived, in memory or on the disk.
pub(crate) fn record_completion(model_dir: &Path) {
    ATTEMPTS.remove(model_dir).ok();
}
