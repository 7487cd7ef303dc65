//! Starts, runs and stops the agent, which lets programs read a model during its download.
//!
//! `cli` calls [`run`] with a validated config. That function builds every part, runs one event loop, and then shuts
//! the parts down. This module decides only the order of the steps.
//!
//! Two parts protect the readers: the [gate](ossc_gate), and the [keeper](ossc_keeper) while the agent restarts.
//!
//! The order of the steps keeps readers from seeing holes, which are bytes that are not fetched yet and read as zeros.
//! Files are created hidden, then marked with fanotify for the gate, and only then made visible. Before the first mark,
//! the keeper receives copies of the descriptors that keep readers blocked.
//!
//! Shutdown reverses that order: the agent hides the incomplete files, fails the waiting readers, and then tells the
//! keeper that it is exiting. A shutdown for a restart leaves files and readers as they are, and hands them over to the
//! keeper.

pub(crate) mod boot_rule;
mod checkpoint;
mod command;
mod comparison;
mod copy;
pub(crate) mod dependents;
mod disk;
pub(crate) mod download;
mod evictor;
mod first_line;
pub(crate) mod header_prefetch;
mod holes;
mod in_memory;
mod launcher;
pub(crate) mod learn;
mod load;
mod load_parts;
pub mod manifest;
mod model_dirs;
pub(crate) mod monitor;
mod network_wait;
pub(crate) mod observe;
mod outcome;
mod protection;
mod reexec;
mod service;
pub(crate) mod shared_order;
mod startup;
pub(crate) mod status_server;
mod target_filter;
pub(crate) mod telemetry;
mod verify;
mod warmup;

pub use crate::error::{Error, ManifestError};
pub(crate) use first_line::FirstLine;
pub use first_line::RUN_TARGET;
pub use launcher::FromLauncher;
pub(crate) use launcher::{READY_LINE, RUN_VARIABLES};
pub use model_dirs::{HideOutcome, hide_and_link, hide_incomplete, recorded_model_dirs};
pub use outcome::Outcome;
pub(crate) use reexec::is_restarted;
pub use service::ListenFds;
pub use verify::{FileReport, Finding, Report, Status, is_loaded, is_whole_in_memory, verify};

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use self::in_memory::TmpfsModelDir;
use self::telemetry::Telemetry;
use ossc_config::Config;
use ossc_keeper::{Inherited, Takeover};
use ossc_load::Destination;
use ossc_sys::log_file::LogFile;
use ossc_sys::{kernel_lock, mlock, privileges};

/// How long to retry a takeover, in which a new agent receives the blocked readers from the keeper.
///
/// The keeper may refuse for a moment, for example while the previous agent is still exiting.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between two attempts at a takeover.
const TAKEOVER_RETRY: Duration = Duration::from_millis(50);

/// The result of a load that ran to its end.
#[derive(Clone, Copy)]
struct FinishedLoad {
    outcome: Outcome,
    /// Whether the model may be removed from memory, because no later agent and no later reader needs it.
    is_model_unneeded: bool,
}

/// Runs the load until a signal arrives, the PROGRAM exits, or, if the config says so, all files are complete.
///
/// PROGRAM is the command that the user asked the agent to start.
///
/// If an object changed in the object store and the config asks for a restart, this function re-executes the agent and
/// does not return.
///
/// - `listen_fds` are the descriptors that the service manager kept while neither agent nor keeper ran.
/// - `log` is the log file, which is reopened on SIGHUP.
/// - `has_started` is an output. It is set if the files were visible at any time, in which case the PROGRAM may have
///   run.
pub fn run(
    config: &Config,
    launcher: FromLauncher,
    listen_fds: ListenFds,
    log: Option<Arc<LogFile>>,
    has_started: &mut bool,
) -> Result<Outcome, Error> {
    // If the agent has re-executed itself, the files were already visible before.
    *has_started = is_restarted();

    for warning in &config.warnings {
        tracing::warn!(event = "needless_setting_found", "{warning}");
    }
    if let Some(argument) = &config.run.named_by {
        let from = config.url();
        let model_dir = config.files.model_dir.display();
        tracing::info!(event = "model_named_by_command", argument, from, %model_dir, "loading the model that the command names");
    }

    // Try to create a fanotify group first, so that the error names the missing privilege or kernel feature.
    drop(ossc_gate::new_group()?);
    let destination = Destination::for_readers(config)?;
    let model_dir = destination.model_dir();
    // Fail early if the directory is on a FUSE mount whose server has exited.
    ossc_modeldir::check_mount(model_dir)?;

    if !config.in_memory {
        // A tmpfs that an earlier agent has left would put the model into memory all the same.
        in_memory::warn_of_old_mount(model_dir);
    }

    let in_memory = if config.in_memory {
        match mount_tmpfs(config, &destination) {
            Ok(in_memory) => Some(in_memory),
            Err(error) => {
                // Files of an earlier load on the disk may be visible and incomplete. `take_over` hides them unless a
                // keeper guards them.
                take_over(model_dir, listen_fds)?;
                return Err(error);
            }
        }
    } else {
        None
    };
    let destination = match &in_memory {
        // Use the canonical path, because a relative path may still lead to the directory underneath the tmpfs.
        Some(in_memory) => destination.by_path(in_memory.model_dir()),
        None => destination,
    };

    // A model in a tmpfs disappears when the tmpfs is unmounted. So remember which version the destination had before
    // this load, in order to return to that version at the end. If an earlier agent mounted the tmpfs, there is nothing
    // to return to, because the earlier files are in that tmpfs too.
    let earlier_version = match &in_memory {
        Some(in_memory) if in_memory.is_new_mount => destination.version(),
        _ => None,
    };

    let mut is_visible = false;
    let result = load(config, launcher, &destination, listen_fds, log, &mut is_visible);

    *has_started |= is_visible;
    // Decide what happens to the tmpfs, if there is one.
    match (&result, in_memory) {
        (Err(_), Some(in_memory)) if !is_visible => in_memory.roll_back(),
        (Ok(finished), Some(in_memory)) if finished.is_model_unneeded => in_memory.unmount(),
        (Ok(FinishedLoad { outcome: Outcome::CommandExited(_), .. }), Some(_)) => tracing::info!(
            target: RUN_TARGET,
            event = "model_kept_in_memory",
            model_dir = %destination.model_dir().display(),
            "the model stays in memory because other programs are using it; hint: `umount` the model directory \
             after they exit"
        ),
        _ => {}
    }
    // If the destination is a hub's cache, clean it up, and point its branch back to the earlier version.
    destination.close(config, earlier_version.as_deref());

    if let Err(Error::Interrupted(signal)) = result {
        // Let the parent see the signal as the cause of the exit. The call returns only in the first process of a pid
        // namespace, which the kernel protects from such signals.
        ossc_sys::process::end_by_signal(signal as i32);
        return Ok(Outcome::Interrupted(signal));
    }

    if let Err(Error::Load(ossc_load::Error::Cancelled)) = result {
        tracing::info!(event = "load_cancelled", "load cancelled by an operator");
        // An agent that should exit after the download reports a cancellation like Ctrl-C. Any other agent just stops.
        let interrupted = Outcome::Interrupted(nix::sys::signal::Signal::SIGINT);
        return Ok(if config.agent.exit_when_complete { interrupted } else { Outcome::Stopped });
    }

    Ok(result?.outcome)
}

/// Mounts a tmpfs at the model directory, unless the directory is already on one.
fn mount_tmpfs(config: &Config, destination: &Destination) -> Result<TmpfsModelDir, Error> {
    let numa_nodes = config.program_memory.numa_nodes.as_deref();
    TmpfsModelDir::mount_if_needed(destination.model_dir(), destination.open()?, numa_nodes)
}

/// Takes over the readers and files that the keeper of this model directory has kept. Without a keeper, hides
/// incomplete files.
fn take_over(model_dir: &Path, listen_fds: ListenFds) -> Result<Option<Inherited>, Error> {
    // A killed agent may have left a kernel lock, a set of eBPF programs that deny all other processes access to the
    // incomplete files. Exempt this process from it.
    kernel_lock::exempt(model_dir);

    // Take over before anything else opens descriptors. The fanotify event of each blocked reader is identified by a
    // descriptor number, and these numbers must be free in this process.
    let mut restored = listen_fds.for_model_dir(model_dir);

    let deadline = Instant::now() + TAKEOVER_TIMEOUT;
    loop {
        match ossc_keeper::take_over(model_dir, &mut restored)? {
            Takeover::Inherited(inherited) => return Ok(Some(inherited)),
            Takeover::NoKeeper => break,
            Takeover::Refused if Instant::now() >= deadline => {
                return Err(ossc_keeper::Error::Refused { model_dir: model_dir.to_owned() }.into());
            }
            // `check_unlocked` returns an error if the keeper's own agent is still alive. If it succeeds, that agent is
            // exiting, or another process is talking to the keeper. Both are temporary, so retry.
            Takeover::Refused => ossc_modeldir::check_unlocked(model_dir, ossc_modeldir::LOCK_TIMEOUT)?,
        }
        std::thread::sleep(TAKEOVER_RETRY);
    }

    // No process blocks the readers of visible incomplete files, so hide these files now, even if the object store
    // turns out to be down.
    ossc_modeldir::hide_incomplete(model_dir, ossc_modeldir::LOCK_TIMEOUT)?;
    boot_rule::remove_abandoned(model_dir, model_dir);
    Ok(None)
}

/// Runs the load from the takeover to its end. Sets `is_visible` once the files are visible.
fn load(
    config: &Config,
    launcher: FromLauncher,
    destination: &Destination,
    listen_fds: ListenFds,
    log: Option<Arc<LogFile>>,
    is_visible: &mut bool,
) -> Result<FinishedLoad, Error> {
    let inherited = take_over(destination.model_dir(), listen_fds)?;
    let is_takeover = inherited.is_some();
    // The targets are the processes whose order of reads the agent should learn (`--pid`, `--cgroup`).
    target_filter::warn_of_missing(&config.agent.targets);

    // Raise the limit on locked memory now. The thread that attaches the eBPF programs would raise it too, but at an
    // unknown moment. The PROGRAM would then inherit either the old or the new limit, depending on timing.
    ossc_bpf::raise_memlock_limit();
    // The download fills the page cache, which could evict the agent's own code. Readers would then wait while the code
    // is read back.
    if let Err(error) = mlock::lock_code() {
        tracing::debug!(event = "code_not_locked", %error, "cannot lock the agent's code in memory");
    }

    // The open descriptor keeps an exiting agent from unmounting the tmpfs that this agent is about to fill.
    let _in_use = if config.in_memory {
        let directory = File::open(destination.model_dir());
        Some(directory.map_err(ossc_sys::Error::context("open the model directory"))?)
    } else {
        None
    };

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        // The runtime's blocking threads need these capabilities. They write the records of downloaded blocks, and hide
        // the files whose data the disk has lost.
        .on_thread_start(|| privileges::retain_capabilities(privileges::AGENT))
        .build()
        .map_err(ossc_sys::Error::context("start the event loop"))?;

    let mut telemetry = Telemetry::new(log);
    telemetry.open_audit_log(config)?;
    telemetry.start_trace(config)?;

    let end = runtime.block_on(async {
        telemetry.reopen_on_hangup()?;
        download::catch_file_signals()?;
        let prepare =
            startup::prepare(config, launcher.answer, destination, inherited, telemetry.observers.clone());
        // Keep the service manager from timing out while the startup is still running.
        let (load, parts) = service::extend_start_timeout(prepare).await?;
        *is_visible = true;
        load::run(config, launcher.pid, load, parts).await
    });
    drop(telemetry);

    if !*is_visible && !is_takeover {
        // The startup has failed. Hand any files that it has created as root over to the destination's user.
        destination.release(None);
    }

    match end? {
        load::LoadEnd::Finished { outcome, is_model_unneeded } => {
            Ok(FinishedLoad { outcome, is_model_unneeded })
        }
        load::LoadEnd::ObjectChanged { command } => Err(reexec::execute(config, command)),
    }
}
