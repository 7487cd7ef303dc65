//! Reports an out-of-memory (OOM) kill that happens while the model is in memory.
//!
//! `ossc-agent run` may keep a model in memory, which leaves less memory for the user's program. If the kernel then
//! kills the program, the user sees no reason. So a phase of the loader, the *watcher*, logs the kill with a hint.
//!
//! The model consists of anonymous files (memfds). A program that maps these files keeps them in memory after the
//! download has ended. So the watcher lasts until inotify(7) reports that the files are freed.
//!
//! The watcher also updates a marker file (`ossc_load::setback`). After a kill, the marker makes the next `run` load
//! the model to the disk. The marker holds the machine's count of kills. So the next `run` notices a kill even if the
//! loader was killed too.
//!
//! No watcher is needed with an agent. The launcher then outlives the program, and checks for a kill itself.

use std::io;
use std::path::Path;

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};

use super::loader::needs::{Need, Needs};
use super::program::POLL_INTERVAL;
use ossc_config::Config;
use ossc_load::setback;
use ossc_modeldir::ModelFiles;
use ossc_sys::memory::OomCounter;
use ossc_sys::procfs;

/// The number of bytes that inotify(7) delivers when a file is freed. There are two events, `IN_DELETE_SELF` and
/// `IN_IGNORED`, with 16 bytes each.
const EVENT_BYTES_PER_FILE: usize = 32;

/// Starts the watcher of the anonymous files of `model`, before the program reads them.
pub(super) fn begin(model: &ModelFiles, program: u32, needs: &Needs) -> io::Result<()> {
    let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?;
    let mut files = 0;
    for file in model.files().iter().filter(|file| file.is_anonymous()) {
        inotify.add_watch(&procfs::fd_path(file.open()?), AddWatchFlags::IN_DELETE_SELF)?;
        files += 1;
    }

    let model_dir = std::path::absolute(model.model_dir())?;
    // There are two counts of kills. The watcher compares the count of this cgroup, and the marker holds the count of
    // the whole machine.
    let earlier_kills = OomCounter::find().kills();
    setback::record_memory_in_use(&model_dir, OomCounter::for_machine().kills());

    needs
        .spawn("ossc-oom", Need::Output, move |_| watch(&model_dir, program, &inotify, files, earlier_kills))
        .inspect_err(|_| setback::record_memory_released(model.model_dir()))
}

/// Runs the watcher, until the process `program` has exited or the model's files are freed.
///
/// `inotify` watches those files, and `files` is their number. `earlier_kills` is the
/// cgroup's count of kills before the program started.
fn watch(model_dir: &Path, program: u32, inotify: &Inotify, files: usize, earlier_kills: u64) {
    let counter = OomCounter::find();
    let mut recorded_kills = None;
    let mut events = [0; 4096];
    let mut outstanding_event_bytes = files.saturating_mul(EVENT_BYTES_PER_FILE);

    loop {
        // The read fails if no event is pending.
        let event_bytes = nix::unistd::read(inotify, &mut events).unwrap_or(0);
        outstanding_event_bytes = outstanding_event_bytes.saturating_sub(event_bytes);

        // The kernel counts a kill before the victim exits. Reading the counters after this check therefore cannot miss
        // the kill that ended the program.
        let is_over = outstanding_event_bytes == 0 || !procfs::is_alive(program);
        let machine_kills = OomCounter::for_machine().kills();
        if counter.kills() > earlier_kills {
            setback::record_kill(model_dir);
            return report();
        }
        if is_over {
            return setback::record_memory_released(model_dir);
        }

        // This cgroup has had no kill, so any rise of the machine's count comes from another cgroup. Record the new
        // count, so that the next `run` does not blame this model for that kill.
        if recorded_kills != Some(machine_kills) {
            setback::record_memory_in_use(model_dir, machine_kills);
            recorded_kills = Some(machine_kills);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Runs a program whose model the privileged agent serves. Reports an OOM kill during that time, if the model was in
/// memory.
pub(super) fn around_agent<T, E>(
    config: &Config,
    run_program: impl FnOnce() -> Result<T, E>,
) -> Result<T, E> {
    let counter = OomCounter::find();
    let earlier_kills = counter.kills();
    let result = run_program()?;

    if config.in_memory && counter.kills() > earlier_kills {
        report();
    }
    Ok(result)
}

/// Logs the kill. The victim is not named, because it may be any worker of the program. Only the kernel's log tells.
fn report() {
    tracing::error!(
        event = "killed_for_memory",
        "the kernel has killed a process for lack of memory while the model was in memory; \
         hint: `ossc-agent run --on-disk` leaves that memory to the program"
    );
}
