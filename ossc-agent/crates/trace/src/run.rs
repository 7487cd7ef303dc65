//! Runs a trace from start to end.
//!
//! The probes start first, then the command. A loop then writes the recorded accesses until a signal arrives, the
//! program is ready or exits, or the duration is over. The probes stop before the last line is written, so that no
//! recorded access is missing.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nix::sys::prctl;
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::files::{self, TracedFile};
use super::format_writer::{FormatWriter, TraceInfo};
use super::recorder::{Batch, Recorder};
use super::start::{End, Start};
use super::summary::Summary;
use super::timeline::{OSSC_PREFIX, Timeline};
use super::{
    Config, Error, Format, arrivals, html, json, load_poller, perfetto, ready_command, recorder, tensors,
    text,
};
use ossc_base::{error_chain, lock};
use ossc_bpf::{MAX_WATCHED_FILES, PermissionMarks, ProbeEvent, Probes};
use ossc_sys::command::{ChildProcess, OnParentDeath, shell_status};
use ossc_sys::process::monotonic_ns;
use ossc_sys::process_tree::ProcessTree;
use ossc_sys::procfs;
use ossc_sys::signals::Signals;

/// Interval between two batches of lines, short enough to feel live.
const TICK: Duration = Duration::from_millis(100);

/// Interval between two drawings of the table, long enough to read it.
const REDRAW_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum delay until an event of the probes reaches the recorder, in nanoseconds.
const EVENT_DELAY_NS: u64 = 500_000_000;

/// Traces until a signal arrives, the program is ready or exits, or the duration is over. Returns the exit status of
/// the command, if there is one.
///
/// The trace is written to `stdout`, unless it goes to a file; then the summary is. If the trace on `stdout` is in a
/// format for programs, the summary is written to `stderr`.
///
/// # Errors
/// If the trace cannot start, or cannot be written. A command that was started keeps running in that case.
pub fn run(config: &Config, stdout: &mut dyn Write, stderr: &mut dyn Write) -> Result<Option<u8>, Error> {
    let runtime = ossc_sys::wait::event_loop().map_err(ossc_sys::Error::context("start the event loop"))?;
    runtime.block_on(trace(config, stdout, stderr))
}

async fn trace<'a>(
    config: &Config,
    stdout: &'a mut dyn Write,
    stderr: &'a mut dyn Write,
) -> Result<Option<u8>, Error> {
    let files = files::collect_files(&config.paths, config.has_target())?;
    let output_error = |source| {
        let path = config.output.clone().unwrap_or_else(|| "-".into());
        Error::Output { path, source }
    };
    let mut file = match &config.output {
        Some(path) => Some(BufWriter::new(File::create(path).map_err(output_error)?)),
        None => None,
    };

    let mut recorder = Recorder::new(&files, recorder::resolve_thread);
    recorder.paths.clone_from(&config.paths);
    recorder.timeline = Timeline::new(config.ready.is_none());
    let recorder = Arc::new(Mutex::new(recorder));
    let probes = start_probes(config, &files, &recorder)?;

    // Until here, a signal kills the process at once, even if the kernel takes long to attach the probes.
    let mut signals = Signals::listen().map_err(ossc_sys::Error::context("receive signals"))?;
    lock(&recorder).timeline.awaits_ossc = config.pids.iter().copied().any(is_run_before_program);

    // The trace begins only here, because attaching the eBPF programs takes a few hundred milliseconds.
    let start_ns = monotonic_ns();
    let started = jiff::Timestamp::now().to_string();
    lock(&recorder).start(start_ns);

    let blind_spots = blind_spots(&probes);
    let info = TraceInfo { has_paths: !config.paths.is_empty(), ..TraceInfo::new(files, started, start_ns) };
    let mut writer = TraceOutput {
        format_writer: writer_for(config, &info),
        info,
        out: match &mut file {
            Some(file) => file,
            None => &mut *stdout,
        },
    };
    writer.begin().map_err(output_error)?;

    let mut command = start_command(config, &probes)?;
    let mut arrivals = arrivals::Arrivals::new();
    let follow_load = async {
        // Only these formats include the arrivals.
        if matches!(config.format, Format::Html | Format::Json) {
            load_poller::follow(&recorder, &config.paths, start_ns, &mut arrivals).await;
        }
        std::future::pending().await
    };
    let result = tokio::select! {
        result = event_loop(config, &mut signals, command.as_mut(), &recorder, &probes, &mut writer) => result,
        never = follow_load => never,
    };

    let duration_ns = monotonic_ns().saturating_sub(start_ns);
    let exited = result.as_ref().ok().copied().flatten();
    let end = if exited.is_some() { End::Exited } else { End::Stopped };
    lock(&recorder).timeline.end(duration_ns, end);

    let dropped = probes.dropped();
    if config.has_target() && probes.is_at_file_limit() {
        tracing::warn!(
            event = "trace_file_limit_reached",
            limit = MAX_WATCHED_FILES,
            "the trace has reached its limit of files; any weights that the program has opened after that are missing"
        );
    }
    // Dropping the probes delivers their remaining events to the recorder.
    drop(probes);
    let result = result.and_then(|status| writer.write(&lock(&recorder).take(u64::MAX)).map(|()| status));

    let mut summary = Summary { duration_ns, dropped, blind_spots, ..lock(&recorder).summary() };
    writer.info.tensors = tensors::read(&writer.info.files, &summary.files);
    writer.info.arrivals = arrivals;
    let waits = lock(&recorder).waits.longest(&writer.info);
    summary.start =
        std::mem::take(&mut lock(&recorder).timeline).finish().map(|start| Start { waits, ..start });

    let result = result.and_then(|status| writer.end(&summary).map(|()| status));
    let info = writer.info;
    let status = match result {
        // The reader of the output closed it.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => exited,
        other => other.map_err(output_error)?,
    };

    let summary_output = match (&config.output, config.format) {
        (Some(_), _) => Some(stdout),
        (None, Format::Text) => None,
        (None, _) => Some(stderr),
    };
    if let Some(out) = summary_output
        && let Err(error) = text::write_summary(&info, &summary, out).and_then(|()| out.flush())
    {
        tracing::debug!(event = "trace_summary_failed", %error, "cannot write the summary of the trace");
    }

    match (status, command) {
        // The command is no longer traced, but signals are still forwarded, and the agent exits with its status.
        (None, Some(mut command)) => Ok(Some(shell_status(command.wait_forwarding(&mut signals).await.0))),
        (status, _) => Ok(status),
    }
}

/// Starts the command, if there is one, and makes it a target of the probes.
fn start_command(config: &Config, probes: &Probes) -> Result<Option<ChildProcess>, Error> {
    let add_target = |pid| {
        if let Err(error) = probes.add_pid(pid) {
            tracing::warn!(
                event = "command_not_traced",
                pid,
                error = error_chain(&error),
                "cannot trace the command; it runs without being traced"
            );
        }
    };
    let start_error = |source| {
        let program = config.command.first().map(|word| word.to_string_lossy().into_owned());
        Error::Command { program: program.unwrap_or_default(), source }
    };

    // The child inherits this thread's name until its exec, and must not count as a process of ossc. The name only
    // affects how time is attributed, so a failure to set it is ignored.
    let own_name = prctl::get_name().unwrap_or_default();
    prctl::set_name(c"trace").ok();
    let command = ChildProcess::start(&config.command, &[], &[], OnParentDeath::Continue, add_target)
        .map_err(start_error)?;
    prctl::set_name(&own_name).ok();

    Ok(command)
}

/// The writer for a format.
fn writer_for(config: &Config, info: &TraceInfo) -> Box<dyn FormatWriter> {
    match config.format {
        Format::Text if config.top => Box::new(text::Top::default()),
        Format::Text => Box::new(text::Text),
        Format::Json => Box::new(json::Json),
        Format::Perfetto => Box::new(perfetto::Perfetto::default()),
        Format::Html => Box::new(html::Html::new(info)),
    }
}

/// Writes the recorded accesses until the trace ends. Returns the exit status of the command if it exited.
async fn event_loop(
    config: &Config,
    signals: &mut Signals,
    mut command: Option<&mut ChildProcess>,
    recorder: &Mutex<Recorder>,
    probes: &Probes,
    writer: &mut TraceOutput<'_>,
) -> io::Result<Option<u8>> {
    let mut tick = interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut redraw = interval(REDRAW_INTERVAL);
    redraw.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut time_limit = std::pin::pin!(sleep(config.duration.unwrap_or(Duration::MAX)));
    let mut ready = std::pin::pin!(ready_command::succeeds(config.ready.as_deref()));

    // Each start of a service creates a new cgroup of the same name, and the probes know only the old one.
    let inode_of = |path: &Path| path.metadata().map(|metadata| metadata.ino()).ok();
    let cgroups: Vec<_> = config.cgroups.iter().filter_map(|path| Some((path, inode_of(path)?))).collect();

    let start_ns = writer.info.start_ns;
    let elapsed_ns = || monotonic_ns().saturating_sub(start_ns);

    loop {
        tokio::select! {
            biased;
            caught = signals.next() => match &mut command {
                Some(command) => command.forward_signal(caught.0),
                None if caught.is_shutdown() => return Ok(None),
                None => {}
            },
            status = command_exit(command.as_deref_mut()) => return Ok(Some(status)),
            () = &mut time_limit => return Ok(None),
            () = &mut ready => {
                lock(recorder).timeline.end(elapsed_ns(), End::Command);
                return Ok(None);
            }
            _ = tick.tick() => {
                let batch = lock(recorder).take(monotonic_ns());
                writer.write(&batch)?;

                let has_exited = config.has_target()
                    && command.is_none()
                    && (config.pids.is_empty() || !probes.has_live_pid())
                    && cgroups.iter().all(|(path, before)| inode_of(path) != Some(*before));

                let timeline = &mut lock(recorder).timeline;
                timeline.advance(elapsed_ns().saturating_sub(EVENT_DELAY_NS));
                if has_exited {
                    timeline.end(elapsed_ns(), End::Exited);
                }

                // The accesses to named files are traced beyond the start.
                if has_exited || (config.paths.is_empty() && !timeline.is_running_at(u64::MAX)) {
                    return Ok(None);
                }
            }
            _ = redraw.tick(), if config.top => {
                let summary = Summary {
                    duration_ns: elapsed_ns(),
                    dropped: probes.dropped(),
                    ..lock(recorder).summary()
                };
                writer.format_writer.redraw(&writer.info, &summary, writer.out)?;
                writer.out.flush()?;
            }
        }
    }
}

/// Whether a process is an `ossc-agent run` that has yet to start its program.
fn is_run_before_program(pid: u32) -> bool {
    let is_ossc = |pid: &u32| procfs::name_of(*pid).is_ok_and(|name| name.starts_with(OSSC_PREFIX));
    let arguments = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    arguments.split(|byte| *byte == 0).nth(1).is_some_and(|word| word == b"run")
        && ProcessTree::new(pid).poll().iter().all(is_ossc)
}

/// Waits for the command to exit. Never returns if there is no command.
async fn command_exit(command: Option<&mut ChildProcess>) -> u8 {
    match command {
        Some(command) => shell_status(command.wait().await),
        None => std::future::pending().await,
    }
}

/// Starts the probes for these files, and connects them to the recorder.
fn start_probes(
    config: &Config,
    files: &[TracedFile],
    recorder: &Arc<Mutex<Recorder>>,
) -> Result<Probes, Error> {
    let starts = config.has_target();
    let targets = if starts {
        ossc_bpf::Targets::Selected { pids: config.pids.clone(), cgroups: config.cgroups.clone() }
    } else {
        ossc_bpf::Targets::AllProcesses
    };

    let recorder = Arc::clone(recorder);
    let sink = move |event| match event {
        ProbeEvent::Access(access) => lock(&recorder).record(access),
        ProbeEvent::Stall(stall) => lock(&recorder).record_stall(&stall),
        ProbeEvent::Thread(event) => lock(&recorder).record_step(&event),
        ProbeEvent::Holes(_) => {}
    };

    // One descriptor at a time, because the usual limit is 1024. An error recurs when the file is watched.
    let handles = files.iter().filter_map(|file| file.open_path().ok());
    // Files that are found later may be behind a gate, or on a tmpfs.
    let stalls = files.is_empty() || PermissionMarks::find().contains_any(handles);
    let probe_config = ossc_bpf::Config {
        targets,
        late_cgroups: 0,
        reads: config.reads,
        faults: config.faults,
        mappings: true,
        stalls,
        starts,
    };
    let probes = Probes::start(&probe_config, sink)?;

    if probes.summary().attached.is_empty() {
        let why = probes.summary().missing.first().map(|missing| missing.reason.clone());
        return Err(Error::NoProbes { why: why.unwrap_or_default() });
    }

    for (index, file) in (0..).zip(files) {
        probes.watch(file.open_path()?, ossc_base::FileId(index))?;
    }
    probes.find_mappings();
    probes.summary().log();
    Ok(probes)
}

/// What this machine does not show, a sentence each.
fn blind_spots(probes: &Probes) -> Vec<String> {
    let missing = &probes.summary().missing;
    missing
        .iter()
        .map(|missing| format!("{} ({}: {})", missing.consequence, missing.feature, missing.reason))
        .collect()
}

/// A writer with the data that it needs, and its output.
struct TraceOutput<'a> {
    format_writer: Box<dyn FormatWriter>,
    info: TraceInfo,
    out: &'a mut dyn Write,
}

impl TraceOutput<'_> {
    fn begin(&mut self) -> io::Result<()> {
        self.format_writer.begin(&self.info, self.out)?;
        self.out.flush()
    }

    fn write(&mut self, batch: &Batch) -> io::Result<()> {
        for (index, file) in (self.info.files.len()..).zip(&batch.files) {
            self.format_writer.file(index, file, self.out)?;
        }
        self.info.add_files(batch.files.iter().cloned());

        for thread in &batch.threads {
            self.info.threads.insert(thread.tid, thread.clone());
            self.format_writer.thread(thread, self.out)?;
        }

        for line in &batch.accesses {
            self.format_writer.access(&self.info, line, self.out)?;
        }
        self.out.flush()
    }

    fn end(&mut self, summary: &Summary) -> io::Result<()> {
        self.format_writer.end(&self.info, summary, self.out)?;
        self.out.flush()
    }
}
