//! Starts the eBPF programs that observe how programs read the model's files.
//!
//! The [probes](ossc_bpf) report each access to the [learner](super::learn), which records the order in which blocks
//! are read. A later load can then download the blocks in that order.
//!
//! A load works without the probes, so a failure is only logged. The probes are detached when they can reveal nothing
//! more about the order, so that they cost nothing after the load.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock, Weak, mpsc};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use super::holes::HoleSearchLog;
use super::learn::AccessLearner;
use super::target_filter;
use ossc_base::{error_chain, lock};
use ossc_bpf::{ProbeEvent, Probes};
use ossc_config::Config;
use ossc_modeldir::{File, ModelFiles};
use ossc_sys::privileges;

/// How long the probes stay attached after the load is complete, if no new block is accessed.
///
/// The timeout is meant to include the first request to a server that has just started. That request may access blocks
/// that the server's startup did not access.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// The probes of a load.
pub(super) struct ProbeSession {
    /// The attached probes. `None` if they are disabled, are not attached yet, have failed to start, or are detached.
    probes: Option<Probes>,
    /// Receives the probes once the kernel has attached them.
    attaching: Option<oneshot::Receiver<Option<Probes>>>,
    /// Sends the model's files to the thread that attaches the probes. `None` once the files are sent.
    observed: Option<mpsc::Sender<Observed>>,
    /// Processes to observe as soon as the probes are attached. The thread that attaches them adds these itself, because
    /// the event loop may be busy until a short program has ended.
    added_pids: Arc<Mutex<Vec<u32>>>,
    /// The cgroups of `--cgroup`. The probes keep a table of cgroups, and each cgroup has the same index there as here.
    cgroups: Vec<NamedCgroup>,
    /// The number of blocks that were accessed so far.
    touched_blocks: u64,
    /// When `touched_blocks` last changed.
    last_new_touch: Instant,
}

/// A cgroup that the user named. It may come and go, because systemd creates a service's cgroup each time the service
/// starts, and removes it when the service stops.
struct NamedCgroup {
    path: PathBuf,
    /// The inode of the cgroup's directory when it was last given to the probes. A new inode means that the cgroup was
    /// created again.
    inode: Option<u64>,
}

/// What the probes observe.
///
/// The references are weak, because the load may end before the probes are attached. Strong references would keep its
/// files open until then.
struct Observed {
    model: Weak<ModelFiles>,
    learner: Weak<AccessLearner>,
    /// Whether a program can open an incomplete file. With `SEEK_HOLE`, it could then mistake the missing bytes for the
    /// holes of a sparse file, so the probes report such searches.
    shows_holes: bool,
}

/// Loads and attaches the probes on another thread.
///
/// The kernel needs a few hundred milliseconds for that, and much longer on a busy machine. Call this before the files
/// are created, while no fetch needs the CPUs.
pub(super) fn start(config: &Config) -> ProbeSession {
    if !config.agent.observe {
        return ProbeSession::new(/* probes */ None);
    }

    // Omit the processes that do not exist, so that the probes still observe the other targets.
    let named = &config.agent.targets;
    let targets = if config.observes_all_processes() {
        ossc_bpf::Targets::AllProcesses
    } else {
        let pids = named.pids.iter().copied().filter(|pid| target_filter::process_exists(*pid)).collect();
        ossc_bpf::Targets::Selected { pids, cgroups: Vec::new() }
    };
    let cgroup_paths = target_filter::observable_cgroups(named);
    // The cgroups may not exist yet, so only reserve room for them. `poll_cgroups` adds each one later.
    let probe_config =
        ossc_bpf::ProbeConfig { late_cgroups: cgroup_paths.len(), ..ossc_bpf::ProbeConfig::new(targets) };

    // Use a new thread, because the threads of the async runtime lack the capabilities for loading eBPF programs.
    let (sender, attaching) = oneshot::channel();
    let (observed_sender, observed_receiver) = mpsc::channel();
    let added_pids = Arc::new(Mutex::new(Vec::new()));
    let early_pids = Arc::clone(&added_pids);
    let attach_and_send = move || {
        let probes = attach(&probe_config, &observed_receiver, &early_pids);
        // This thread needs no capability any more, so drop them all.
        privileges::retain_capabilities(privileges::NONE);
        // If the load is over, the send fails and drops the probes, which detaches them.
        sender.send(probes).ok();
    };
    let started = std::thread::Builder::new().name("ossc-attach".into()).spawn(attach_and_send);
    if let Err(error) = started {
        tracing::warn!(
            event = "probes_failed",
            %error,
            "cannot start the thread of the eBPF probes; the load continues without them"
        );
        return ProbeSession::new(/* probes */ None);
    }

    let cgroups = cgroup_paths.into_iter().map(|path| NamedCgroup { path, inode: None }).collect();
    ProbeSession {
        attaching: Some(attaching),
        observed: Some(observed_sender),
        added_pids,
        cgroups,
        ..ProbeSession::new(/* probes */ None)
    }
}

/// Attaches the probes, waits until [`ProbeSession::watch`] sends the model's files, and adds these files to the
/// probes. Returns `None` if the probes cannot be attached, or if the load ended.
fn attach(
    config: &ossc_bpf::ProbeConfig,
    observed_receiver: &mpsc::Receiver<Observed>,
    added_pids: &Mutex<Vec<u32>>,
) -> Option<Probes> {
    // The probes need their event handler, `sink`, before the files exist. So the handler finds the files in this cell,
    // and drops events until the cell is filled below.
    let observed = Arc::new(OnceLock::<Observed>::new());
    let mut hole_searches = HoleSearchLog::default();
    let sink_observed = Arc::clone(&observed);
    let sink = move |event| {
        let Some(Observed { model, learner, .. }) = sink_observed.get() else { return };
        match event {
            ProbeEvent::Access(access) if let Some(learner) = learner.upgrade() => {
                learner.on_probe_access(access)
            }
            ProbeEvent::Holes(search) if let Some(model) = model.upgrade() => {
                hole_searches.log_once(&model, search)
            }
            // Stall events are not enabled here, because the agent measures the waits of blocked readers itself.
            _ => {}
        }
    };

    let started = Probes::start(config, sink);
    // Wait for the files before looking at the result. If the load ends first, a failure is not logged.
    let received = observed_receiver.recv().ok()?;
    let Observed { model, shows_holes, .. } = observed.get_or_init(|| received);
    let probes = match started {
        Ok(probes) => probes,
        Err(error) => {
            tracing::warn!(
                event = "probes_failed",
                error = error_chain(&error),
                "cannot attach the eBPF probes; the load continues without them"
            );
            return None;
        }
    };

    if *shows_holes {
        probes.report_hole_searches();
    }

    // Hold a strong reference to only one file at a time, so that this loop does not keep the files of an ended load
    // open.
    let files: Vec<Weak<File>> = model.upgrade()?.files().iter().map(Arc::downgrade).collect();
    for file in files {
        let file = file.upgrade()?;
        if let Err(error) = probes.watch(file.fd(), file.id()) {
            tracing::warn!(
                event = "file_not_observed",
                file = %file.name(),
                error = error_chain(&error),
                "the eBPF probes cannot observe the file; its read order may not be learned"
            );
        }
    }

    for pid in std::mem::take(&mut *lock(added_pids)) {
        observe_process(&probes, pid);
    }

    // A program may have mapped a file before the probes watched it.
    probes.find_mappings();
    probes.summary().log();
    Some(probes)
}

/// Lets the probes observe a process and its descendants.
fn observe_process(probes: &Probes, pid: u32) {
    if let Err(error) = probes.add_pid(pid) {
        tracing::warn!(
            event = "process_not_observed",
            pid,
            error = error_chain(&error),
            "the eBPF probes cannot observe the process; its read order may not be learned"
        );
    }
}

impl ProbeSession {
    fn new(probes: Option<Probes>) -> Self {
        Self {
            probes,
            attaching: None,
            observed: None,
            added_pids: Arc::default(),
            cgroups: Vec::new(),
            touched_blocks: 0,
            last_new_touch: Instant::now(),
        }
    }

    /// Tells the probes to observe the files of a load. For `shows_holes`, see [`Observed::shows_holes`].
    pub(super) fn watch(&mut self, model: &Arc<ModelFiles>, learner: &Arc<AccessLearner>, shows_holes: bool) {
        let model = Arc::downgrade(model);
        let learner = Arc::downgrade(learner);
        if let Some(sender) = self.observed.take() {
            // The send fails only after a panic of the thread, which `attached` reports.
            sender.send(Observed { model, learner, shows_holes }).ok();
        }
    }

    /// Waits until the probes are attached or fail to attach. Later calls wait forever. Cancel safe.
    pub(super) async fn attached(&mut self) {
        let Some(attaching) = &mut self.attaching else { return std::future::pending().await };
        let probes = attaching.await;
        self.attaching = None;
        self.probes = probes.unwrap_or_else(|error| {
            tracing::error!(
                event = "probes_failed",
                %error,
                "the thread that attaches the eBPF probes failed; the load continues without them"
            );
            None
        });

        let added_pids = std::mem::take(&mut *lock(&self.added_pids));
        for pid in added_pids {
            self.add_pid(pid);
        }
        self.poll_cgroups();
    }

    /// Tells the probes to observe each named cgroup that was created since the last call.
    pub(super) fn poll_cgroups(&mut self) {
        let Some(probes) = &self.probes else { return };

        for (slot, cgroup) in (0..).zip(&mut self.cgroups) {
            let Ok(metadata) = cgroup.path.metadata() else { continue };
            if cgroup.inode == Some(metadata.ino()) {
                continue;
            }
            cgroup.inode = Some(metadata.ino());

            let path = cgroup.path.display();
            match probes.set_cgroup(slot, &cgroup.path) {
                Ok(()) => {
                    tracing::info!(event = "cgroup_observed", %path, "the eBPF probes are observing the cgroup")
                }
                Err(error) => tracing::warn!(
                    event = "cgroup_not_observed",
                    %path,
                    error = error_chain(&error),
                    "the eBPF probes cannot observe the cgroup; its read order may not be learned"
                ),
            }
        }
    }

    /// Whether the probes are still being attached.
    pub(super) fn is_attaching(&self) -> bool {
        self.attaching.is_some()
    }

    /// Whether the probes of a complete load can be detached. Call this every few seconds.
    ///
    /// `touched` is the number of blocks accessed so far. The probes are finished if every block has been accessed, or
    /// if no new block has been accessed for `IDLE_TIMEOUT`.
    pub(super) fn is_finished(&mut self, touched: u64, total_blocks: u64, now: Instant) -> bool {
        if touched != self.touched_blocks {
            self.touched_blocks = touched;
            self.last_new_touch = now;
        }
        let is_idle = now.duration_since(self.last_new_touch) >= IDLE_TIMEOUT;
        self.probes.is_some() && (touched == total_blocks || is_idle)
    }

    /// Ends the session. Dropping the result detaches the probes, which waits for the kernel.
    pub(super) fn take(&mut self) -> Option<Probes> {
        // The probes may have been attached so recently that `attached` has not received them.
        self.probes.take().or_else(|| self.attaching.take()?.try_recv().ok()?)
    }

    /// Also observes this process and its descendants, as soon as the probes are attached.
    pub(super) fn add_pid(&mut self, pid: u32) {
        if self.is_attaching() {
            lock(&self.added_pids).push(pid);
        } else if let Some(probes) = &self.probes {
            observe_process(probes, pid);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probes_finish_when_all_blocks_are_touched_or_none_is_new_for_long() {
        // Without targets, only the probes that every session needs are attached.
        let targets = ossc_bpf::Targets::Selected { pids: Vec::new(), cgroups: Vec::new() };
        let probes = Probes::start(&ossc_bpf::ProbeConfig::new(targets), drop).unwrap();
        let mut session = ProbeSession::new(Some(probes));
        let start = session.last_new_touch;
        let at = |seconds| start + Duration::from_secs(seconds);
        assert!(!session.is_finished(0, 9, at(299)));
        assert!(!session.is_finished(5, 9, at(299)));
        assert!(!session.is_finished(5, 9, at(598)));
        assert!(session.is_finished(5, 9, at(599)));
        assert!(session.is_finished(9, 9, at(0)));
        session.probes = None;
        assert!(!session.is_finished(9, 9, at(0)), "the probes are detached already");
    }
}
