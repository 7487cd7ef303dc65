//! Says how long the program of `run` took until it was ready.
//!
//! The timer is a process beside the program. It needs no privileges, and changes nothing in the program: `sample` looks at /proc,
//! `wait_mark` tells it when the program waits for the model, and `bytecode` whether Python had to compile. "Ready" means the same
//! as for `trace` (docs/reference/trace.md). A program that ends first gets no line, because its terminal shows the next prompt.

mod bytecode;
mod sample;
pub(super) mod wait_mark;

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use self::sample::Sample;
use self::wait_mark::Wait;
use super::role::{Role, spawn_beside};
use crate::agent::{BEGAN_VARIABLE, RUN_TARGET};
use ossc_config::Config;
use ossc_sys::process::monotonic_ns;
use ossc_sys::process_tree::ProcessTree;
use ossc_sys::procfs;

/// Interval of looks at the waits, and at whether the program has ended. Its caller may wait for the standard error.
const TICK: Duration = Duration::from_millis(20);
/// Bounds of the interval of samples, which otherwise take a fiftieth of the time. [`IDLE_TIME`] must have several.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
const MAX_INTERVAL: Duration = Duration::from_millis(400);
/// A program that has listened before it had its weights is ready when it has been idle for so long.
const IDLE_TIME: Duration = Duration::from_secs(2);
/// A program that has worked for so long is no server.
const MAX_START: Duration = Duration::from_secs(3600);
/// The first port that the kernel chooses by itself (`ip_local_port_range`, ip(7)). NCCL and Gloo listen on such ports.
const FIRST_EPHEMERAL_PORT: u16 = 32768;

/// Starts the timer of this process, which is about to become the program. Without it, only the line is missing.
pub(super) fn start_timer() {
    spawn_beside(Role::Timer(std::process::id()), None).ok();
}

/// The work of the timer for the process `program`. Returns `None` if that has not become ready.
pub(crate) fn report(config: &Config, program: u32) -> Option<()> {
    let began: u64 = std::env::var(BEGAN_VARIABLE).ok()?.parse().ok()?;
    let elapsed = || Duration::from_nanos(monotonic_ns().saturating_sub(began));
    // The models of a hub's cache may share their blobs.
    let folder = config.hub_cache.as_ref().and_then(|cache| cache.folder.parent()).unwrap_or(config.folder());
    let folder = std::path::absolute(folder).ok()?;
    // Otherwise its file system could not be unmounted.
    std::env::set_current_dir("/").ok();
    let (mut tree, mut readiness) = (ProcessTree::new(program), Readiness::default());
    let (mut sample, mut sample_at) = (Sample::default(), Duration::ZERO);
    // Until now, the launcher has listed or downloaded the model.
    let (mut now, mut waited, mut is_counted) = (elapsed(), elapsed(), true);
    let (took, port) = loop {
        std::thread::sleep(TICK);
        let before = std::mem::replace(&mut now, elapsed());
        (procfs::is_alive(program) && now.saturating_sub(waited) < MAX_START).then_some(())?;
        if sample.is_waiting || sample.members.iter().any(|pid| Wait::Model.is_marked(*pid)) {
            waited += now - before;
            readiness.busy_at = now;
        }
        is_counted &= !Wait::Unknown.is_marked(program);
        if now >= sample_at {
            sample = Sample::take(tree.poll(), &folder, readiness.early_ports.is_some());
            sample_at = now + ((elapsed() - now) * 50).clamp(MIN_INTERVAL, MAX_INTERVAL);
            if let Some(ready) = readiness.update(now, &sample) {
                break ready;
            }
        }
    };
    let wait = format!(", and has waited {:.1} s of that for the model", waited.min(took).as_secs_f64());
    tracing::info!(
        target: RUN_TARGET,
        event = "program_ready",
        "ready after {:.1} s: the program listens on port {port}{}{}",
        took.as_secs_f64(),
        if is_counted { &wait } else { "" },
        bytecode::advice(&sample.members, SystemTime::now() - elapsed()).unwrap_or_default()
    );
    Some(())
}

/// Decides from the samples of a program when it is ready.
#[derive(Default)]
struct Readiness {
    /// The ports on which the program listened when it first had its weights. `None` before that.
    early_ports: Option<BTreeSet<u16>>,
    /// When the program has last worked, or waited for its model.
    busy_at: Duration,
    /// Facts of the last sample. A look at a header or the timer of an idle server is over before the next one.
    had_open_weights: bool,
    was_active: bool,
}

impl Readiness {
    /// Takes the sample of the time `now`. Returns since when the program is ready, and its port.
    fn update(&mut self, now: Duration, sample: &Sample) -> Option<(Duration, u16)> {
        let twice = |last: &mut bool, fact: bool| std::mem::replace(last, fact) && fact;
        let has_weights = twice(&mut self.had_open_weights, sample.has_open_weights) || sample.maps_weights;
        if twice(&mut self.was_active, sample.is_active)
            || self.early_ports.is_none()
            || sample.ports.is_empty()
        {
            self.busy_at = now;
        }
        self.early_ports = self.early_ports.take().or_else(|| has_weights.then(|| sample.ports.clone()));
        match sample.ports.difference(self.early_ports.as_ref()?).next() {
            Some(&port) if port < FIRST_EPHEMERAL_PORT => Some((now, port)),
            _ => Some((self.busy_at, *sample.ports.first()?)).filter(|_| now - self.busy_at >= IDLE_TIME),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The second and the port of a program that has one word for each second: it is **a**ctive, has weights **o**pen or
    /// **m**apped, and listens as a **s**erver or for **n**ccl.
    fn ready(seconds: &str) -> Option<(u64, u16)> {
        let mut readiness = Readiness::default();
        let update = |(second, word): (u64, &str)| {
            let ports = [('s', 8000), ('n', 40_000)].into_iter().filter(|it| word.contains(it.0));
            let sample = Sample {
                is_active: word.contains('a'),
                has_open_weights: word.contains('o'),
                maps_weights: word.contains('m'),
                ports: ports.map(|(_, port)| port).collect(),
                ..Sample::default()
            };
            readiness.update(Duration::from_secs(second), &sample)
        };
        (0..).zip(seconds.split(' ')).find_map(update).map(|(took, port)| (took.as_secs(), port))
    }

    #[test]
    fn a_program_is_ready_when_it_has_its_weights_and_listens() {
        for (seconds, expected, why) in [
            ("a am a as", Some((3, 8000)), "vLLM"),
            ("a ao ao a as", Some((4, 8000)), "a loader that reads"),
            ("an amn an an ans", Some((4, 8000)), "a port of PyTorch before the weights"),
            ("a am an an an ans", Some((5, 8000)), "a port of NCCL after the weights"),
            ("as ams as as s s", Some((3, 8000)), "llama-server"),
            ("as ams as s as", Some((2, 8000)), "a timer of an idle server"),
            ("am - - - n n", Some((3, 40_000)), "a server on any free port"),
            ("as aos as s s s", None, "a look at a header"),
            ("am - - - -", None, "no server"),
        ] {
            assert_eq!(ready(seconds), expected, "{why}");
        }
    }
}
