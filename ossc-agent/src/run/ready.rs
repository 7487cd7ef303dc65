//! Logs how long the program of `ossc-agent run PROGRAM` took to become ready.
//!
//! The line looks like `ready after 41.2 s: the program listens on port 8000`. It comes from the *timer*, a
//! phase of the loader. The timer uses these modules:
//! - [`sample`] reads from /proc whether the program is busy, and whether it has the weights open.
//! - [`ports`] finds the ports on which the program listens.
//! - [`wait_mark`] shows when the program waits for the model. The downloading process signals such a wait with a file
//!   lock.
//! - [`bytecode`] finds out whether Python had to compile its modules.
//!
//! [`Readiness`] decides from these observations when the program is ready. If the program exits first, nothing is
//! logged, because the terminal already shows the next prompt.
//!
//! Each kind of poll has its own [`Pace`], which makes the pause after a poll proportional to the time that the poll
//! took. So a program with many processes is polled less often.

mod bytecode;
mod ports;
mod sample;
pub(super) mod wait_mark;

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use self::ports::Ports;
use self::sample::Sample;
use self::wait_mark::Wait;
use crate::agent::RUN_TARGET;
use ossc_base::env_vars::OSSC_READY_COMMAND;
use ossc_sys::process::monotonic_ns;
use ossc_sys::process_tree::ProcessTree;
use ossc_sys::procfs;
use ossc_trace::pace::Pace;
use ossc_trace::readiness::{Activity, Guess, Readiness, State};
use ossc_trace::ready_command::ReadyCommand;

/// How often to check whether the program has exited. The timer must end soon after the program, because the loader
/// shares the program's standard error, and the program's caller may be waiting for that to close.
const TICK: Duration = Duration::from_millis(20);
/// Minimum pause between two polls of the program's files and threads, or of its ports.
const MIN_PAUSE: Duration = Duration::from_millis(100);
/// Maximum pause between two polls of the ports. It bounds the error of the reported time.
const MAX_PORT_PAUSE: Duration = Duration::from_millis(300);
/// The pause after a sample, as a multiple of the time that the sample took. Sampling thus takes about 1 % of the time.
const SAMPLE_PAUSE_RATIO: u32 = 100;
/// The pause after a poll of the ports, as a multiple of the time that the poll took.
const PORT_PAUSE_RATIO: u32 = 200;
/// The pause after a poll of the wait marks, as a multiple of the time that the poll took.
const MARK_PAUSE_RATIO: u32 = 400;
/// How long the timer waits for readiness, not counting waits for the model. After this time, the timer assumes that
/// the program is not a server, and ends.
const MAX_STARTUP_TIME: Duration = Duration::from_secs(3600);

/// Runs the timer for the process `program`, whose model is in `folder`. `run` started at `began_ns`.
pub(super) fn report(folder: &Path, program: u32, began_ns: u64) {
    Timer::new(folder, program, began_ns).run();
}

/// Why the program counts as ready.
#[derive(Debug, Clone, Copy)]
enum Evidence {
    /// The health route of the server on this port has succeeded.
    HealthRoute(u16),
    /// The program listens on this port, and seems ready.
    Guess(u16),
    /// The user's command has succeeded.
    Command,
}

/// Observes one program. Times count from the start of `run`.
struct Timer {
    program: u32,
    /// The folder of the model.
    folder: PathBuf,
    /// When `run` started, by `CLOCK_MONOTONIC`.
    began_ns: u64,

    /// The program's process and its descendants.
    tree: ProcessTree,
    /// The latest snapshot of what these processes are doing.
    sample: Sample,
    sample_pace: Pace,
    ports: Ports,
    port_pace: Pace,
    /// Whether a downloader has marked a process as waiting for the model.
    is_marked: bool,
    mark_pace: Pace,

    activity: Activity,
    readiness: Readiness,
    /// The user's own readiness check, from `OSSC_READY_COMMAND`. If it is set, the ports are not polled.
    command: Option<ReadyCommand>,
    /// How long the program has waited for the model.
    waited: Duration,
    /// Whether `waited` is accurate. It is not if the program shares the download of another `run`, because that
    /// download cannot tell which program is waiting.
    is_wait_known: bool,
    /// The port that was last logged as an unconfirmed guess. It prevents a second line for the same port.
    guessed_port: Option<u16>,
}

impl Timer {
    fn new(folder: &Path, program: u32, began_ns: u64) -> Self {
        let now = elapsed_since(began_ns);
        let command_line = std::env::var_os(OSSC_READY_COMMAND).filter(|line| !line.is_empty());

        Self {
            program,
            folder: folder.to_owned(),
            began_ns,
            tree: ProcessTree::new(program),
            sample: Sample::default(),
            sample_pace: Pace::new(SAMPLE_PAUSE_RATIO, MIN_PAUSE..=Duration::MAX),
            ports: Ports::default(),
            port_pace: Pace::new(PORT_PAUSE_RATIO, MIN_PAUSE..=MAX_PORT_PAUSE),
            is_marked: false,
            mark_pace: Pace::new(MARK_PAUSE_RATIO, Duration::ZERO..=Duration::MAX),
            activity: Activity { now, ..Activity::default() },
            readiness: Readiness::new(began_ns),
            command: command_line.map(|line| ReadyCommand::new(&line, OSSC_READY_COMMAND)),
            // All the time so far counts as waiting, because `run` spent it listing or downloading the model.
            waited: now,
            is_wait_known: true,
            guessed_port: None,
        }
    }

    /// Polls until the program is ready or exits.
    fn run(mut self) {
        loop {
            std::thread::sleep(TICK);
            let working_time = self.activity.now.saturating_sub(self.waited);
            if !procfs::is_alive(self.program) || working_time >= MAX_STARTUP_TIME {
                return;
            }

            self.advance_clock();
            if self.command.is_none() && self.port_pace.is_due() {
                self.poll_ports();
            }
            if self.sample_pace.is_due() {
                self.take_sample();
            }

            if self.command.as_mut().is_some_and(ReadyCommand::poll) {
                return self.log(self.activity.now, Evidence::Command);
            }
            match self.readiness.poll(&self.activity) {
                State::Starting => {}
                State::Listening(guess) => self.log_guess(guess),
                State::Settled(guess) => return self.log_guess(guess),
                State::Ready { port, at, .. } => return self.log(at, Evidence::HealthRoute(port)),
                State::TimedOut => return,
            }
        }
    }

    /// Sets the current time, and adds the last tick to the waiting time if the program is waiting for the model.
    fn advance_clock(&mut self) {
        if self.mark_pace.is_due() {
            self.mark_pace.run(|| {
                self.is_marked = self.sample.members.iter().any(|pid| Wait::Model.is_marked(*pid));
                self.is_wait_known &= !Wait::Unknown.is_marked(self.program);
            });
        }

        let now = elapsed_since(self.began_ns);
        let before = std::mem::replace(&mut self.activity.now, now);
        if self.is_marked || self.sample.is_waiting {
            self.waited += now - before;
            // A program that waits for the model is quiet, but not ready. So its idle period starts over.
            self.activity.idle = now..now;
        }
    }

    fn poll_ports(&mut self) {
        let new_ports = self.port_pace.run(|| {
            let new_sockets = self.ports.new_sockets(self.program);
            if new_sockets.is_empty() {
                return Vec::new();
            }

            // The listening process may be newer than the last sample.
            let members = sample::members_of(self.tree.poll());
            ports::owned_by(&members, new_sockets)
        });

        let now = self.activity.now;
        for (pid, port) in new_ports {
            self.readiness.record_listen(pid, port, now);
            self.activity.idle = now..now;
        }
    }

    fn take_sample(&mut self) {
        let had_weights = self.activity.weights_at.is_some();
        let sample = self.sample_pace.run(|| Sample::take(self.tree.poll(), &self.folder, had_weights));
        let previous = std::mem::replace(&mut self.sample, sample);

        record_sample(&mut self.activity, &previous, &self.sample);
    }

    /// Logs a guess, once for each port.
    fn log_guess(&mut self, guess: Guess) {
        let previous_port = self.guessed_port.replace(guess.port);
        if previous_port != Some(guess.port) {
            self.log(guess.idle_since.unwrap_or(guess.listens_at), Evidence::Guess(guess.port));
        }
    }

    fn log(&self, took: Duration, evidence: Evidence) {
        let reason = match evidence {
            Evidence::HealthRoute(port) => format!(": the program listens on port {port}"),
            Evidence::Guess(port) => format!(" (unconfirmed): the program listens on port {port}"),
            Evidence::Command => format!(": the program passes the check of {OSSC_READY_COMMAND}"),
        };
        let wait = if self.is_wait_known {
            format!(", and has waited {:.1} s of that for the model", self.waited.min(took).as_secs_f64())
        } else {
            String::new()
        };
        let began = SystemTime::now() - elapsed_since(self.began_ns);
        // If Python had to compile modules during this start, suggest compiling them in advance.
        let advice = bytecode::advice(&self.sample.members, began).unwrap_or_default();

        tracing::info!(
            target: RUN_TARGET,
            event = "program_ready",
            "ready after {:.1} s{reason}{wait}{advice}",
            took.as_secs_f64(),
        );
    }
}

/// Records when the program first used the weights, and for how long it has been idle.
///
/// An open file or a running thread counts only if two consecutive samples show it. This ignores brief activity, such
/// as reading a file's header or a timer firing in an idle server.
fn record_sample(activity: &mut Activity, previous: &Sample, sample: &Sample) {
    let now = activity.now;
    let has_weights = sample.maps_weights || (previous.has_open_weights && sample.has_open_weights);
    if has_weights && activity.weights_at.is_none() {
        activity.weights_at = Some(now);
        activity.idle.start = now;
    }

    if previous.is_active && sample.is_active {
        activity.idle.start = now;
    }
    activity.idle.end = now;
}

fn elapsed_since(began_ns: u64) -> Duration {
    Duration::from_nanos(monotonic_ns().saturating_sub(began_ns))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The second of the weights and that since which the program is idle. Each word is the sample of one second: the
    /// program is **a**ctive, or has weights **o**pen or **m**apped.
    fn play(seconds: &str) -> (Option<u64>, u64) {
        let mut activity = Activity::default();
        let mut previous = Sample::default();

        for (second, word) in (0..).zip(seconds.split(' ')) {
            let sample = Sample {
                is_active: word.contains('a'),
                has_open_weights: word.contains('o'),
                maps_weights: word.contains('m'),
                ..Sample::default()
            };
            activity.now = Duration::from_secs(second);
            record_sample(&mut activity, &previous, &sample);
            previous = sample;
        }
        (activity.weights_at.map(|at| at.as_secs()), activity.idle.start.as_secs())
    }

    #[test]
    fn a_single_sample_proves_only_a_mapping() {
        for (seconds, expected, case) in [
            ("a am a a - -", (Some(1), 3), "a loader that maps"),
            ("a ao ao a - -", (Some(2), 3), "a loader that reads"),
            ("a am a - a -", (Some(1), 2), "a timer of an idle server"),
            ("a ao a - - -", (None, 2), "a look at a header"),
        ] {
            assert_eq!(play(seconds), expected, "{case}");
        }
    }
}
