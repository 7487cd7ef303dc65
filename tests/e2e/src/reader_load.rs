//! Runs a load with many concurrent readers. Readers of every kind start at random moments while the agent fills the
//! files, and each reports how it ended.
//!
//! The `readers` and `ways_in` tests use it, and so do those in `kernel`, with a small model and few readers
//! because they run on emulated machines. A seed determines which reader starts when. `content` computes the expected
//! bytes.

use std::path::PathBuf;

use anyhow::Context as _;
use oss_server::Config;

use crate::agent::{ALL_COMPLETE, AgentCommand, FILES_VISIBLE, PROBES_ATTACHED, TIMEOUT, exit};
use crate::events::{Event, text};
use crate::origin::{ModelFile, shards};
use crate::reader::{Outcome, ReaderCommand, SAFETENSORS, SLOW_KINDS};
use crate::safetensors::write_safetensors;
use crate::scratch::{FileSystem, Scratch};
use crate::test_node::TestNode;

/// Readers start at random moments up to this share of the load, so that the last ones still meet missing bytes.
const LATEST_START_PERCENT: u64 = 90;

/// A load and its readers.
#[derive(Debug, Clone)]
pub struct ReaderLoad {
    /// The reader binary.
    pub reader: PathBuf,
    /// File system of the model directory.
    pub file_system: FileSystem,
    /// Size of each of two shards.
    pub shard_bytes: u64,
    /// Number of tensors of 1 MiB in a third file.
    pub tensors: usize,
    /// Rate limit of the server in bytes per second. The load must last until all readers have started.
    pub rate: u64,
    /// Kinds of readers.
    pub kinds: Vec<&'static str>,
    /// Number of readers of each kind.
    pub readers_per_kind: u64,
    /// Number of reads per thread of a fast reader.
    pub reads_per_thread: u64,
    /// Seed for start times, files and offsets.
    pub seed: u64,
}

/// Result of a [`ReaderLoad`].
#[derive(Debug)]
pub struct ReaderLoadResult {
    /// Name and outcome of each reader.
    pub outcomes: Vec<(String, Outcome)>,
    /// The agent's log.
    pub log: Vec<Event>,
}

impl ReaderLoadResult {
    /// The readers that did not see only correct bytes.
    #[must_use]
    pub fn incorrect(&self) -> Vec<&(String, Outcome)> {
        self.outcomes.iter().filter(|(_, outcome)| *outcome != Outcome::Correct).collect()
    }
}

impl ReaderLoad {
    /// Loads the model under these readers. `adapt` changes the agent's command. Fails if the load itself fails.
    pub fn run(&self, adapt: impl FnOnce(AgentCommand) -> AgentCommand) -> anyhow::Result<ReaderLoadResult> {
        let references = Scratch::directory()?;
        let reference = references.path().join("reference");
        write_safetensors(&reference, self.seed, self.tensors, 1 << 20)?;
        let mut files = shards(2, self.shard_bytes);
        files.push(ModelFile::from_file("model.safetensors", reference)?);

        let node = TestNode::new(self.file_system, Config { rate: self.rate, ..Config::default() }, files)?;
        let safetensors_index = node.origin().files().len() - 1;
        let copies = node.scratch_dir();
        let targets = node.targets();

        let agent = adapt(node.agent()).spawn()?;
        agent.wait_for(FILES_VISIBLE)?;

        let mut readers = Vec::new();
        for (moment, kind, seed) in self.schedule() {
            let targets = if kind == SAFETENSORS { &targets[safetensors_index..] } else { &targets[..] };
            let reading = ReaderCommand::new(&self.reader, kind).scratch(&copies).seed(seed);
            let reading = match kind {
                "cp" | "sha256sum" => reading.ops(1),
                kind if kind == SAFETENSORS || SLOW_KINDS.contains(&kind) => {
                    reading.ops(3.min(self.reads_per_thread))
                }
                _ => reading.ops(self.reads_per_thread).threads(2),
            };
            node.wait_sent_percent(moment, TIMEOUT)?;
            readers.push((format!("{kind} from {moment} % on, seed {seed}"), reading.spawn(targets)?));
        }

        let outcomes = readers
            .into_iter()
            .map(|(name, reader)| {
                let log = || format!("the agent's log:\n{}", text(&agent.log().snapshot()));
                Ok((name, reader.wait(TIMEOUT).with_context(log)?))
            })
            .collect::<anyhow::Result<_>>()?;

        agent.wait_for(ALL_COMPLETE)?;
        // The agent attaches the probes during the load, and a small load may end first.
        agent.wait_for(PROBES_ATTACHED)?;
        node.verify_files()?;

        let ended = agent.terminate()?;
        ended.expect_status(exit::OK)?;
        Ok(ReaderLoadResult { outcomes, log: ended.log })
    }

    /// Start time in percent of the load, kind and seed of each reader, in order of time.
    fn schedule(&self) -> Vec<(u64, &'static str, u64)> {
        let mut rng = fastrand::Rng::with_seed(self.seed);
        let mut plan = Vec::new();
        for &kind in &self.kinds {
            for _ in 0..self.readers_per_kind {
                let moment = rng.u64(0..=LATEST_START_PERCENT);
                let seed = rng.u64(..);
                plan.push((moment, kind, seed));
            }
        }

        plan.sort_unstable();
        plan
    }
}
