//! Divides a program's startup time into categories, based on the states of its threads.
//!
//! A "start" is the time from the launch of a program until the program is ready. A [`Row`] is a category of that time,
//! named after its row in the report. This module only computes, and does no I/O.
//!
//! Each moment belongs to exactly one row. The first of these conditions that is true decides the row:
//! - A thread waits for bytes of the model.
//! - A thread waits for the disk.
//! - A thread runs.
//! - A thread could run, but waits for a CPU.
//! - A thread is blocked in the kernel for another reason. This counts as waiting for the disk.
//!
//! If no condition is true, the program is idle. Waits come first, because the other threads of an inference engine
//! often spin until the waiting thread continues. A blocked thread comes last, because it may only be waiting for a
//! lock that a running thread holds. Threads of ossc itself count as asleep.
//!
//! The times are summed in short consecutive intervals, so that the report can show how they change during the start.
//! To "cut" is to end the current interval and begin the next.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use super::readiness::Activity;
use super::rows::{Interval, Row, Times};
use super::start::{End, Process, Python, Server, Start};
use ossc_bpf::{Step, ThreadEvent, ThreadState};

/// The prefix of the names of ossc's own processes.
pub(super) const OSSC_PREFIX: &str = "ossc-";

const MS: u64 = 1_000_000;
/// Makes intervals longer as the start goes on, which keeps their number small.
///
/// An interval lasts the elapsed time divided by this number, but at least 10 ms. A start of one hour has 2,100
/// intervals.
const INTERVAL_DIVISOR: u64 = 256;
/// Maximum number of processes whose times are kept separately. The threads of further processes count only towards the
/// times of the whole program.
const PROCESSES_MAX: usize = 4096;
/// The longest computing time between the opens of two Python modules that still counts as time spent on imports. Even
/// loading PyTorch's libraries takes less, so a longer time is taken to be other work.
const IMPORT_MAX_NS: u64 = 1000 * MS;
/// The length of the window in which an idle program may work for [`IDLE_WORK_NS`].
const IDLE_WINDOW_NS: u64 = 2000 * MS;
/// How long a program may work within [`IDLE_WINDOW_NS`] and still count as idle. Even an idle program runs timers and
/// answers health checks.
const IDLE_WORK_NS: u64 = 40 * MS;
/// How long other threads may stay busy after the main thread has gone to sleep, and still count as merely spinning.
///
/// Spinning does not delay the end of the start. The workers of LLVM's and Intel's OpenMP spin for 200 ms after their
/// last job (the default of `KMP_BLOCKTIME`).
const SPIN_NS: u64 = 250 * MS;

/// A process of the program began to listen on a TCP port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Listen {
    pub(super) pid: u32,
    /// The port number, or 0 if the kernel chose the port in listen(2).
    pub(super) port: u16,
    pub(super) at_ns: u64,
}

/// The thread states and the times of one process, or of the whole program.
#[derive(Debug, Default)]
struct Lane {
    /// Number of threads in each [`ThreadState`], except for the threads that have exited.
    threads: [u32; 6],
    /// The moment up to which elapsed time has been added to `times`.
    counted_ns: u64,
    /// Times of the current interval.
    times: Times,
    intervals: Vec<Interval>,
}

impl Lane {
    /// Returns the row to which the present moment belongs. `computing` is the row to return if a thread runs.
    fn row(&self, computing: Row) -> Row {
        let has_thread_in = |state: ThreadState| self.threads[state as usize] > 0;

        if has_thread_in(ThreadState::Model) {
            Row::Model
        } else if has_thread_in(ThreadState::Disk) {
            Row::Disk
        } else if has_thread_in(ThreadState::Running) {
            computing
        } else if has_thread_in(ThreadState::Runnable) {
            Row::Processor
        } else if has_thread_in(ThreadState::Blocked) {
            Row::Disk
        } else {
            Row::Idle
        }
    }

    /// Like [`Self::row`], but if `awaits_ossc` is set, idle time counts as waiting for the model. In that case ossc is
    /// still preparing the model, and has not started the program yet.
    fn row_or_model(&self, computing: Row, awaits_ossc: bool) -> Row {
        match self.row(computing) {
            Row::Idle if awaits_ossc => Row::Model,
            row => row,
        }
    }

    /// Adds the time from `counted_ns` to `now_ns` to `row`, and returns the added time.
    fn count(&mut self, now_ns: u64, row: Row) -> u64 {
        let elapsed = now_ns.saturating_sub(self.counted_ns);
        self.times[row] += elapsed;
        self.counted_ns += elapsed;
        elapsed
    }

    /// Moves one thread to another state. `ThreadState::Ended` has no element in `threads`, so a change from that state
    /// only adds a thread, and a change to that state only removes a thread.
    fn change(&mut self, from: ThreadState, to: ThreadState) {
        if let Some(count) = self.threads.get_mut(from as usize) {
            *count = count.saturating_sub(1);
        }
        if let Some(count) = self.threads.get_mut(to as usize) {
            *count += 1;
        }
    }

    /// Ends the current interval, and stores it unless it was entirely idle. Returns how much of it was not idle.
    fn cut(&mut self) -> u64 {
        let times = std::mem::take(&mut self.times);
        let busy_ns = times.total() - times[Row::Idle];
        if busy_ns > 0 {
            self.intervals.push(Interval::new(self.counted_ns - times.total(), times));
        }
        busy_ns
    }
}

/// A period in which the program is almost idle.
#[derive(Debug, Default)]
struct IdlePeriod {
    since_ns: u64,
    /// When the current window of [`IDLE_WINDOW_NS`] began.
    window_ns: u64,
    /// How long the program has worked in the current window.
    work_ns: u64,
}

impl IdlePeriod {
    fn since(since_ns: u64) -> Self {
        Self { since_ns, window_ns: since_ns, work_ns: 0 }
    }
}

/// The state of all threads, and the times so far. Times are nanoseconds since the start of the trace.
#[derive(Debug, Default)]
pub(super) struct Timeline {
    /// The lane of all processes together.
    program: Lane,
    processes: Vec<(Process, Lane)>,
    /// For the pid of each live process, its index in `processes`.
    indexes: HashMap<u32, usize>,
    /// The state of each live thread, by thread id.
    threads: HashMap<u32, ThreadState>,
    /// When the first thread was seen.
    begin_ns: Option<u64>,
    /// When the current interval began.
    cut_ns: u64,
    /// When the program first accessed weights.
    weights_ns: Option<u64>,
    /// Whether the program is waiting for ossc: ossc has started, and no thread of the program has run since then. This
    /// is the case while `ossc-agent run` downloads the model before it starts the program.
    pub(super) awaits_ossc: bool,
    /// The process that the trace itself has started.
    pub(super) started_pid: Option<u32>,
    /// How long the program has computed since it last opened a Python module. `None` if it has opened no module in
    /// this phase (before or after the first access to weights).
    since_import_ns: Option<u64>,
    /// The threads that are compiling a Python module, because they found no cached bytecode for it.
    compilers: HashSet<u32>,
    /// The time that Python spent on loading modules. Element 0 is the time before the first access to weights, and
    /// element 1 is the time after it.
    python: [Python; 2],
    /// The new ports that [`Self::take_listens`] has not returned yet.
    listens: Vec<Listen>,
    idle: IdlePeriod,
    /// When the main thread of any process was last seen awake. This is checked only at the end of each interval.
    main_awake_ns: u64,
    /// When and why the start ended, once that is decided.
    end: Option<(u64, End)>,
}

impl Timeline {
    /// Records an event that happened at `at_ns`.
    pub(super) fn record(&mut self, event: &ThreadEvent, at_ns: u64) {
        if self.begin_ns.is_none() {
            self.begin_ns = Some(at_ns);
            self.cut_ns = at_ns;
            self.program.counted_ns = at_ns;
        }
        self.advance(at_ns);

        match event.step {
            Step::State(state, name) => self.set_state(event, state, &name),
            Step::Listens(port) if !self.is_ossc(event.pid) && self.is_running_at(at_ns) => {
                self.record_listen(Listen { pid: event.pid, port: port.try_into().unwrap_or(0), at_ns });
            }
            Step::OpensBytecode => self.count_python(event.tid),
            Step::LacksBytecode => {
                self.compilers.insert(event.tid);
            }
            // The thread has moved on to another call, so it has finished compiling.
            Step::OtherCall | Step::OpensLock(_) if self.compilers.contains(&event.tid) => {
                self.count_python(event.tid)
            }
            _ => {}
        }
    }

    /// Records a new listening port, and restarts the idle period at that moment.
    fn record_listen(&mut self, listen: Listen) {
        self.cut();
        self.idle = IdlePeriod::since(self.cut_ns);
        self.listens.push(listen);
    }

    /// Takes the ports on which the program began to listen since the last call.
    pub(super) fn take_listens(&mut self) -> Vec<Listen> {
        std::mem::take(&mut self.listens)
    }

    /// Returns the observations from which `readiness` decides whether the program is ready at `now_ns`.
    pub(super) fn activity(&self, now_ns: u64) -> Activity {
        Activity {
            now: Duration::from_nanos(now_ns),
            weights_at: self.weights_ns.map(Duration::from_nanos),
            idle: Duration::from_nanos(self.idle.since_ns)..Duration::from_nanos(self.cut_ns),
        }
    }

    /// The time up to which all events are counted.
    pub(super) fn now_ns(&self) -> u64 {
        self.program.counted_ns
    }

    /// Records the program's first access to weights. Later accesses, and accesses after the start, are ignored.
    pub(super) fn access_weights(&mut self, at_ns: u64) {
        if self.weights_ns.is_none() && self.is_running_at(at_ns) {
            self.advance(at_ns);
            self.cut();
            self.weights_ns = Some(self.cut_ns);
            self.since_import_ns = None;
            self.idle = IdlePeriod::since(self.cut_ns);
        }
    }

    /// Ends the start at `at_ns`, unless it ended earlier. If more time has already been counted, the start ends at the
    /// end of the counted time. Events that arrive later are still counted if they happened before the end.
    pub(super) fn end(&mut self, at_ns: u64, end: End) {
        self.end_in_retrospect(at_ns.max(self.program.counted_ns), end);
    }

    /// Like [`Self::end`], but `at_ns` may lie within the time that has already been counted.
    ///
    /// `at_ns` must be a boundary between two intervals, because a finished interval cannot be split. The beginning of
    /// an idle period is always such a boundary.
    pub(super) fn end_in_retrospect(&mut self, at_ns: u64, end: End) {
        if self.is_running_at(at_ns) {
            self.end = Some((at_ns, end));
        }
    }

    /// Whether the start is still in progress at `at_ns`.
    pub(super) fn is_running_at(&self, at_ns: u64) -> bool {
        self.end.is_none_or(|(end_ns, _)| at_ns < end_ns)
    }

    /// Whether the end of the start is still undecided.
    pub(super) fn is_starting(&self) -> bool {
        self.is_running_at(u64::MAX)
    }

    /// Whether a live process is one of ossc's.
    pub(super) fn is_ossc(&self, pid: u32) -> bool {
        self.indexes.get(&pid).is_some_and(|index| self.processes[*index].0.is_ossc)
    }

    /// The live processes of the program.
    pub(super) fn program_pids(&self) -> Vec<u32> {
        self.indexes.keys().copied().filter(|pid| !self.is_ossc(*pid)).collect()
    }

    /// The live processes of ossc.
    pub(super) fn ossc_pids(&self) -> Vec<u32> {
        self.indexes.keys().copied().filter(|pid| self.is_ossc(*pid)).collect()
    }

    /// Counts the time up to `now_ns`, and cuts each interval that becomes full on the way. All events before `now_ns`
    /// must have been recorded.
    pub(super) fn advance(&mut self, now_ns: u64) {
        let Some(begin_ns) = self.begin_ns else { return };
        loop {
            // No time is counted after the end of the start.
            let now_ns = self.end.map_or(now_ns, |(end_ns, _)| end_ns.min(now_ns));
            let next_cut_ns = self.cut_ns + ((self.cut_ns - begin_ns) / INTERVAL_DIVISOR).max(10 * MS);

            let row = self.program.row_or_model(self.computing(), self.awaits_ossc);
            let elapsed = self.program.count(now_ns.min(next_cut_ns), row);
            if row == self.computing() {
                self.since_import_ns = self.since_import_ns.map(|ns| ns + elapsed);
            }

            if now_ns < next_cut_ns {
                return;
            }
            self.cut();
        }
    }

    /// Returns the row for computing time, which depends on whether the program has accessed weights yet.
    fn computing(&self) -> Row {
        if self.weights_ns.is_some() { Row::Afterwards } else { Row::BeforeWeights }
    }

    /// Ends the current interval of all lanes.
    fn cut(&mut self) {
        let now_ns = self.program.counted_ns;
        let computing = self.computing();

        for (pid, index) in &self.indexes {
            // The id of a process's main thread is the pid.
            if self.threads.get(pid).is_some_and(|state| *state != ThreadState::Asleep) {
                self.main_awake_ns = now_ns;
            }
            let (process, lane) = &mut self.processes[*index];
            lane.count(now_ns, lane.row_or_model(computing, self.awaits_ossc && process.is_ossc));
            lane.cut();
        }

        let busy_ns = self.program.cut();
        self.update_idle_period(now_ns, busy_ns);
        self.cut_ns = now_ns;
    }

    /// Restarts the idle period if the program was busy in the interval that ends at `now_ns`.
    fn update_idle_period(&mut self, now_ns: u64, busy_ns: u64) {
        self.idle.work_ns += busy_ns;

        let was_mostly_busy = busy_ns > (now_ns - self.cut_ns) / 2;
        if was_mostly_busy || self.idle.work_ns > IDLE_WORK_NS {
            // If the main thread went to sleep only recently, the busy threads may just be spinning. The idle period
            // then begins when the main thread was last awake, but never earlier than it began before.
            let may_spin = now_ns - self.main_awake_ns <= SPIN_NS;
            let since_ns = if may_spin { self.main_awake_ns.max(self.idle.since_ns) } else { now_ns };
            self.idle = IdlePeriod::since(since_ns);
        } else if now_ns - self.idle.window_ns >= IDLE_WINDOW_NS {
            self.idle.window_ns = now_ns;
            self.idle.work_ns = 0;
        }
    }

    /// Records the new state of a thread. `name` is the name of its process, which ends at the first zero byte.
    fn set_state(&mut self, event: &ThreadEvent, mut state: ThreadState, name: &[u8]) {
        let now_ns = self.program.counted_ns;
        let computing = self.computing();
        let name = String::from_utf8_lossy(name.split(|byte| *byte == 0).next().unwrap_or_default());

        if !self.indexes.contains_key(&event.pid) && self.processes.len() < PROCESSES_MAX {
            self.indexes.insert(event.pid, self.processes.len());
            let process = Process { pid: event.pid, begin_ns: now_ns, ..Process::default() };
            self.processes.push((process, Lane { counted_ns: now_ns, ..Lane::default() }));
        }

        // ossc starts its keeper (a helper process that outlives the agent) by executing /proc/self/exe. That renames
        // the process to `exe`, but it still belongs to ossc.
        let is_ossc = name.starts_with(OSSC_PREFIX) || (name == "exe" && self.is_ossc(event.pid));
        if is_ossc && state != ThreadState::Ended {
            state = ThreadState::Asleep;
        }
        let was_awaiting_ossc = self.awaits_ossc;
        if state == ThreadState::Running {
            self.awaits_ossc = false;
        }

        let previous_state = if state == ThreadState::Ended {
            self.compilers.remove(&event.tid);
            self.threads.remove(&event.tid)
        } else {
            self.threads.insert(event.tid, state)
        };
        // A new thread comes from `Ended`, the state that the lanes do not count.
        let previous_state = previous_state.unwrap_or(ThreadState::Ended);
        self.program.change(previous_state, state);

        let Some(index) = self.indexes.get(&event.pid) else { return };
        let (process, lane) = &mut self.processes[*index];
        lane.count(now_ns, lane.row_or_model(computing, was_awaiting_ossc && process.is_ossc));

        if process.name != name && !name.is_empty() {
            // The program waits for ossc only if a process turns into ossc during the trace. An agent that was already
            // running, such as the service, does not delay the program. Such an agent is recognized by having ossc's
            // name in its very first event. The exception is the child that the trace itself started: its first event
            // has ossc's name too, if the child did not sleep before its exec.
            let was_there_before = process.name.is_empty() && self.started_pid != Some(event.pid);
            let becomes_ossc = is_ossc && !process.is_ossc && !was_there_before;
            if becomes_ossc && self.weights_ns.is_none() {
                self.awaits_ossc = true;
            }
            process.name = name.into_owned();
            process.is_ossc = is_ossc;
        }

        lane.change(previous_state, state);
        let has_exited = lane.threads.iter().all(|count| *count == 0);
        if has_exited {
            lane.cut();
            self.indexes.remove(&event.pid);
        }
    }

    /// Adds the computing time since the last open of a Python module to the time for compiling or for imports.
    ///
    /// The time counts as compiling if any thread is compiling. Afterwards, the thread `tid` no longer counts as
    /// compiling.
    fn count_python(&mut self, tid: u32) {
        let python = &mut self.python[usize::from(self.weights_ns.is_some())];
        let computed_ns = self.since_import_ns.replace(0).unwrap_or(0);
        if !self.compilers.is_empty() {
            python.compiling_ns += computed_ns;
        } else if computed_ns < IMPORT_MAX_NS {
            python.imports_ns += computed_ns;
        }

        self.compilers.remove(&tid);
    }

    /// Returns the measured start. The caller fills in the fields that the timeline does not know, such as the waits.
    /// Returns `None` if no thread was seen, or if the start has not ended.
    pub(super) fn finish(mut self) -> Option<Start> {
        self.advance(self.end?.0);
        self.cut();

        let begin_ns = self.begin_ns?;
        let (end_ns, end) = self.end?;
        // Completes a process with the times of its lane, without the intervals that lie after the end of the start.
        let add_times = |process: Process, mut lane: Lane| {
            lane.intervals.retain(|interval| interval.begin_ns < end_ns);
            let duration_ns = lane.counted_ns.min(end_ns).saturating_sub(process.begin_ns);
            let times = Times::sum(&lane.intervals, duration_ns);
            Process { duration_ns, times, intervals: lane.intervals, ..process }
        };

        let program = add_times(Process { begin_ns, ..Process::default() }, self.program);
        let listed =
            self.processes.into_iter().filter(|(process, _)| !process.is_ossc && process.begin_ns < end_ns);
        Some(Start {
            begin_ns,
            duration_ns: program.duration_ns,
            end,
            server: Server::default(),
            weights_ns: self.weights_ns,
            times: program.times,
            python: self.python,
            intervals: program.intervals,
            processes: listed.map(|(process, lane)| add_times(process, lane)).collect(),
            waits: Vec::new(),
            causes: Vec::new(),
            programs: Vec::new(),
            has_room_for_cache: false,
        })
    }
}

#[cfg(test)]
mod tests {
    use ossc_bpf::ThreadState::{Asleep, Blocked, Disk, Ended, Model, Runnable, Running};

    use super::*;

    fn state(state: ThreadState, name: &str) -> Option<Step> {
        Some(Step::State(state, std::array::from_fn(|at| name.as_bytes().get(at).copied().unwrap_or(0))))
    }

    /// A step has milliseconds and a thread, whose last digit is its process. `None` accesses weights.
    fn play(steps: &[(u64, u32, Option<Step>)], end_ms: u64) -> Timeline {
        let mut timeline = Timeline::default();
        for (ms, tid, step) in steps.iter().cloned() {
            match step {
                Some(step) => timeline.record(&ThreadEvent { pid: tid % 10, tid, at_ns: 0, step }, ms * MS),
                None => timeline.access_weights(ms * MS),
            }
        }
        timeline.advance(end_ms * MS);
        timeline
    }

    fn start(steps: &[(u64, u32, Option<Step>)], end_ms: u64) -> Start {
        let mut timeline = play(steps, end_ms);
        timeline.end(end_ms * MS, End::Exited);
        timeline.finish().unwrap()
    }

    fn ms(times: &Times) -> [u64; 6] {
        Row::MEASURED.map(|row| times[row] / MS)
    }

    #[test]
    fn each_moment_has_one_row_and_waits_come_first() {
        let steps = [
            (5, 1, state(Runnable, "a")),
            (15, 2, state(Running, "b")),
            (35, 1, state(Disk, "a")),
            (75, 2, state(Model, "b")),
            (155, 1, state(Ended, "a")),
            (155, 2, None),
            (155, 2, state(Running, "b")),
            (200, 3, state(Blocked, "c")),
            (315, 2, state(Asleep, "b")),
            (320, 3, state(Ended, "c")),
        ];
        let start = start(&steps, 635);
        assert_eq!((ms(&start.times), start.duration_ns), ([80, 45, 10, 20, 160, 315], 630 * MS));
        let processes: Vec<_> = start.processes.iter().map(|process| ms(&process.times)).collect();
        assert_eq!(processes, [[0, 120, 30, 0, 0, 0], [80, 0, 0, 60, 160, 320], [0, 120, 0, 0, 0, 0]]);
    }

    #[test]
    fn ossc_counts_only_until_the_program_runs() {
        let steps = [
            (0, 1, state(Running, "sh")),
            (0, 1, state(Running, "ossc-agent")),
            (10, 2, state(Disk, "ossc-agent")),
            (100, 1, state(Running, "vllm")),
            (150, 1, state(Asleep, "vllm")),
            (150, 1, None),
            (160, 2, Some(Step::Listens(80))),
        ];
        assert_eq!(ms(&start(&steps[1..], 400).times), [0, 0, 0, 50, 0, 350]);
        assert_eq!(play(&steps, 400).take_listens(), []);
        let start = start(&steps, 400);
        assert_eq!((ms(&start.times), start.end), ([100, 0, 0, 50, 0, 250], End::Exited));
        assert_eq!(start.processes.len(), 1);
    }

    #[test]
    fn ossc_delays_the_program_if_the_trace_has_started_it() {
        let mut timeline = Timeline { started_pid: Some(1), ..Timeline::default() };
        for (at_ms, name) in [(0, "ossc-agent"), (100, "vllm")] {
            let step = state(Running, name).unwrap();
            timeline.record(&ThreadEvent { pid: 1, tid: 1, at_ns: 0, step }, at_ms * MS);
        }
        timeline.end(150 * MS, End::Exited);

        let start = timeline.finish().unwrap();
        assert_eq!(ms(&start.times), [100, 0, 0, 50, 0, 0]);
        assert_eq!(ms(&start.processes[0].times), ms(&start.times));
    }

    #[test]
    fn an_idle_period_allows_timers_and_restarts_with_work_or_a_port() {
        let idle_since_ms = |steps: &[_]| play(steps, 30_000).activity(0).idle.start.as_millis();
        let mut steps = vec![(0, 1, state(Running, "a")), (10, 1, None), (700, 1, state(Asleep, "a"))];
        assert_eq!(idle_since_ms(&steps), 700);

        for second in 1..20 {
            steps.push((second * 1000, 1, state(Running, "a")));
            steps.push((second * 1000 + 4, 1, state(Asleep, "a")));
        }
        assert_eq!(idle_since_ms(&steps), 700);

        steps.push((21_000, 1, Some(Step::Listens(80))));
        assert_eq!(idle_since_ms(&steps), 21_000);
        assert_eq!(play(&steps, 30_000).take_listens(), [Listen { pid: 1, port: 80, at_ns: 21_000 * MS }]);

        steps.push((22_000, 1, state(Running, "a")));
        steps.push((23_000, 1, state(Asleep, "a")));
        assert!((22_900..23_100).contains(&idle_since_ms(&steps)));
    }

    #[test]
    fn a_worker_that_spins_after_the_main_thread_does_not_delay_the_end() {
        for (worker_ms, ready_ms) in [(300, 400), (600, 400), (900, 900)] {
            let mut steps = [
                (0, 1, state(Running, "a")),
                (5, 1, Some(Step::Listens(80))),
                (10, 1, None),
                (20, 11, state(Running, "a")),
                (400, 1, state(Asleep, "a")),
                (worker_ms, 11, state(Asleep, "a")),
            ];
            steps.sort_by_key(|step| step.0);
            let mut timeline = play(&steps, 9000);
            timeline.end_in_retrospect(timeline.idle.since_ns, End::Idle);
            let start = timeline.finish().unwrap();
            assert_eq!((start.end, start.times.total()), (End::Idle, ready_ms * MS));
        }
    }

    #[test]
    fn imports_and_compiling_are_parts_of_computing() {
        let steps = [
            (0, 1, state(Running, "python3")),
            (10, 1, Some(Step::OpensBytecode)),
            (30, 1, Some(Step::OpensBytecode)),
            (30, 1, Some(Step::LacksBytecode)),
            (31, 1, Some(Step::OpensSource)),
            (330, 1, Some(Step::OtherCall)),
            (370, 1, Some(Step::OpensBytecode)),
            (5000, 1, Some(Step::OpensBytecode)),
        ];
        let [before, _] = start(&steps, 6000).python;
        assert_eq!((before.imports_ns, before.compiling_ns), (60 * MS, 300 * MS));
    }
}
