//! Plan of a test with random failures, and the random plans of the soak test. A plan can be printed as one line.

use std::fmt;
use std::time::Duration;

use oss_server::{Fault, Operation, Rule};

use crate::origin::{ModelFile, PREFIX};
use crate::reader::{KINDS, SLOW_KINDS};
use crate::scratch::FileSystem;

const MIB: u64 = 1 << 20;
/// Largest number of files of a model, and largest file. A step should take only seconds.
const MAX_FILES: u64 = 6;
const MAX_FILE_BYTES: u64 = 64 * MIB;
/// Rate limits of the server in bytes per second.
const RATES: std::ops::Range<u64> = 20_000_000..200_000_000;
/// Longest time between two actions in milliseconds.
const MAX_PAUSE_MS: u64 = 900;
/// Number of reads of each reader.
const READS: u64 = 6;

/// A model, its readers, and what happens while it is loaded.
#[derive(Debug)]
pub struct Plan {
    /// File system of the model directory. `None` is the machine's own disk.
    pub file_system: Option<FileSystem>,
    /// The model.
    pub files: Vec<ModelFile>,
    /// Rate limit of the server in bytes per second.
    pub rate: u64,
    /// Fault rules of the server, each also in the form of its command line.
    pub faults: Vec<(String, Rule)>,
    /// Whether agents run under a supervisor in containers. Readers are outside, and use the link in `/run/ossc`.
    pub in_containers: bool,
    /// Fetch threads of the agent, and connections of each. `None` leaves the defaults.
    pub connections: Option<(u64, u64)>,
    /// The readers.
    pub readers: Readers,
    /// What happens, in order. An agent must run at the end, and completes the load.
    pub actions: Vec<Action>,
    /// Seed for the readers.
    pub seed: u64,
}

/// The readers of a plan. When one ends, another one starts.
#[derive(Debug)]
pub struct Readers {
    /// Number of concurrent readers.
    pub count: usize,
    /// Number of reads of each.
    pub reads: u64,
    /// Each reads in one of these ways.
    pub kinds: Vec<&'static str>,
}

impl Readers {
    /// Readers of all kinds that start no program.
    #[must_use]
    pub fn of_fast_kinds(count: usize, reads: u64) -> Self {
        Self { count, reads, kinds: KINDS.into_iter().filter(|kind| !SLOW_KINDS.contains(kind)).collect() }
    }
}

/// Something that happens during a load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Keeps the number of readers constant for this time.
    Read(Duration),
    /// Starts the missing readers once, and lets this time pass.
    Sleep(Duration),
    /// Starts the missing readers once, and waits until the server has sent this many more bytes. A model that becomes
    /// complete before is loaded again.
    Fetch(u64),
    /// Starts an agent.
    Start,
    /// Waits until the files of the agent are visible.
    AwaitFiles,
    /// Kills the agent with SIGKILL. In a container, the supervisor starts another one.
    KillAgent,
    /// Kills the keeper with SIGKILL. The agent starts a new one.
    KillKeeper,
    /// Stops the agent with SIGTERM. The keeper holds its readers.
    StopAgent,
    /// Drops the pages of every file from the page cache.
    Evict,
    /// Stops the agent, and removes the model directory.
    Remove,
    /// If the model is complete, verifies it, removes it, and starts another agent.
    ReloadIfComplete,
    /// Replaces an object by a new version, and stops the agent.
    Replace,
    /// Whether the server accepts connections from here on.
    Network(bool),
    /// Starts the keeper service in a container.
    StartService,
    /// Sends SIGTERM to the container of the agent, and SIGKILL after this time.
    StopContainer(Duration),
    /// Kills all containers and readers, empties `/run`, and hides incomplete files as a boot does.
    Reset,
}

impl Plan {
    /// The plan of one step of the soak test.
    #[must_use]
    pub fn random(seed: u64, step: u64) -> Self {
        // Any odd constant gives each step its own sequence. This one is 2^64 divided by the golden ratio.
        let mut rng = fastrand::Rng::with_seed(seed.wrapping_add(step.wrapping_mul(0x9E37_79B9_7F4A_7C15)));
        let file_system = match rng.u8(..8) {
            0 => Some(FileSystem::Ext4),
            1 => Some(FileSystem::Xfs),
            2 => Some(FileSystem::Btrfs),
            _ => None,
        };
        let files = (0..rng.u64(1..=MAX_FILES)).map(|file| random_file(&mut rng, seed, step, file)).collect();
        let faults = (0..rng.u8(..8).saturating_sub(4)).map(|_| random_fault(&mut rng)).collect();

        let mut actions = vec![Action::Start, Action::AwaitFiles];
        for _ in 0..rng.u64(..6) {
            actions.push(Action::Read(Duration::from_millis(rng.u64(20..MAX_PAUSE_MS))));
            match random_action(&mut rng) {
                action @ (Action::KillKeeper | Action::Evict) => actions.push(action),
                action => actions.extend([action, Action::Start, Action::AwaitFiles]),
            }
        }

        let rate = rng.u64(RATES);
        actions.push(Action::Read(Duration::from_millis(rng.u64(..MAX_PAUSE_MS))));
        Self {
            file_system,
            files,
            rate,
            faults,
            in_containers: false,
            readers: Readers::of_fast_kinds(rng.usize(1..=10), READS),
            connections: Some((rng.u64(1..=3), rng.u64(1..=6))),
            actions,
            seed: rng.u64(..),
        }
    }

    /// Whether a reader may get an errno: if the server has faults, or if an object is replaced.
    pub(super) fn allows_errno(&self) -> bool {
        !self.faults.is_empty() || self.actions.contains(&Action::Replace)
    }
}

fn random_file(rng: &mut fastrand::Rng, seed: u64, step: u64, file: u64) -> ModelFile {
    let size = match rng.u8(..8) {
        0 => 0,
        1 => rng.u64(1..5000),
        // At the edge of a block.
        2 => (rng.u64(1..16) * 2 * MIB).saturating_add_signed(rng.i64(-1..=1)),
        _ => rng.u64(1..MAX_FILE_BYTES),
    };
    let folder = if rng.u8(..4) == 0 { "sub dir/" } else { "" };
    // The name determines the content, so each step needs new names.
    ModelFile::synthetic(&format!("{folder}m-{seed}-{step}-{file}.gguf"), size)
}

fn random_action(rng: &mut fastrand::Rng) -> Action {
    match rng.u8(..12) {
        0..=4 => Action::KillAgent,
        5..=6 => Action::KillKeeper,
        7 => Action::StopAgent,
        8..=9 => Action::Evict,
        10 => Action::Remove,
        _ => Action::Replace,
    }
}

/// A transient fault. The load must recover from it, or report what has failed.
fn random_fault(rng: &mut fastrand::Rng) -> (String, Rule) {
    let after = rng.u64(..4 * MIB);
    let text = match rng.u8(..14) {
        0 => "error=503:ServiceUnavailable".to_owned(),
        1 => "error=503:DownloadQpsLimitExceeded".to_owned(),
        2 => "error=500:InternalError".to_owned(),
        3 => "error=403:AccessDenied,op=get".to_owned(),
        4 => format!("short={after}"),
        5 => format!("reset={after}"),
        6 => format!("stall={}@{after}", rng.u64(1..3000)),
        7 => "wrong-range=4096,op=get".to_owned(),
        8 => "full-body,op=get".to_owned(),
        9 => format!("drip={},op=get", rng.u64(1 << 20..4 << 20)),
        10 => "close".to_owned(),
        11 => "close-after".to_owned(),
        12 => format!("excess={}", rng.u64(1..5000)),
        _ => "replaced,op=get".to_owned(),
    };

    let times = rng.u64(1..12);
    let skip = rng.u64(..6);
    let text = format!("{text},key={PREFIX}*,times={times},skip={skip}");
    let rule =
        text.parse().unwrap_or_else(|_| Rule::new(Fault::Close).operation(Operation::Get).times(times));
    (text, rule)
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sizes: Vec<_> = self.files.iter().map(|file| file.size).collect();
        let file_system = self.file_system.map_or("own disk", FileSystem::name);
        write!(
            f,
            "{file_system}, files {sizes:?}, {} MB/s, {} readers, ",
            self.rate / 1_000_000,
            self.readers.count
        )?;
        write!(f, "threads and connections {:?}, actions {:?}", self.connections, self.actions)?;

        let faults: Vec<_> = self.faults.iter().map(|(text, _)| text.as_str()).collect();
        if faults.is_empty() { Ok(()) } else { write!(f, ", faults {faults:?}") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn soak_plans_are_reproducible_and_every_fault_parses() {
        let mut kinds = std::collections::BTreeSet::new();
        for step in 0..2000 {
            let plan = Plan::random(7, step);
            assert_eq!(plan.to_string(), Plan::random(7, step).to_string());
            for (text, rule) in &plan.faults {
                assert_eq!(text.parse::<Rule>().ok().as_ref(), Some(rule), "{text}");
                kinds.insert(text.split(['=', ',']).next().unwrap_or_default().to_owned());
            }
        }
        assert_eq!(kinds.len(), 11, "{kinds:?}");
    }
}
