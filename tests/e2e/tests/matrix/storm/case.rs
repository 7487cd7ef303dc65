//! The cases of the storm, and how a seed selects one.

use std::fmt;

use crate::matrix::cell::User;

/// How the user asks for the model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Entrance {
    /// An engine that downloads with huggingface_hub.
    RunHub,
    /// llama-server, which has its own code for the hub's cache.
    RunLlama,
    RunUrl,
    RunFolder,
    Connector,
    DownloadFolder,
    DownloadHub,
}

/// Where the model should go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Medium {
    Disk,
    /// The model exceeds the kernel's limit for dirty pages, so ossc may choose memory.
    ChosenMemory,
    /// The disk is full, so ossc can only choose memory.
    OnlyMemory,
    /// `--in-memory`, which the Connector's variables imply.
    RequestedMemory,
}

/// How the starts are interrupted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Plot {
    /// A few starts are stopped at any moment, and the next one is left alone.
    RandomStops,
    /// Each start is stopped after a part of the download, as by an impatient health check.
    HealthCheck,
}

/// What the machine has before the first interrupted start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Load {
    First,
    /// The disk has the earlier version.
    Update,
}

/// The program that is installed as `llama-server`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Llama {
    StandIn,
    Real,
}

/// All that is fixed for a case. Its moments and stops are drawn from the seed as it runs.
#[derive(Debug, Clone, Copy)]
pub(super) struct Case {
    pub(super) seed: usize,
    pub(super) entrance: Entrance,
    pub(super) user: User,
    pub(super) medium: Medium,
    pub(super) plot: Plot,
    pub(super) load: Load,
    pub(super) llama: Llama,
}

/// Seeds go round this table. Continuous integration runs its first part.
const SETUPS: &[(Entrance, User, Medium, Plot)] = {
    use Entrance::{Connector, DownloadFolder, DownloadHub, RunFolder, RunHub, RunLlama, RunUrl};
    use Medium::{ChosenMemory, Disk, OnlyMemory, RequestedMemory};
    use Plot::{HealthCheck, RandomStops};
    use User::{Ordinary, Root};
    &[
        (RunHub, Ordinary, Disk, RandomStops),
        (RunHub, Ordinary, ChosenMemory, RandomStops),
        (RunHub, Ordinary, RequestedMemory, RandomStops),
        (RunLlama, Ordinary, Disk, RandomStops),
        (RunLlama, Ordinary, ChosenMemory, HealthCheck),
        (RunLlama, Ordinary, ChosenMemory, RandomStops),
        (RunLlama, Ordinary, RequestedMemory, RandomStops),
        (RunLlama, Ordinary, OnlyMemory, RandomStops),
        (RunUrl, Ordinary, Disk, RandomStops),
        (RunUrl, Ordinary, ChosenMemory, HealthCheck),
        (RunUrl, Ordinary, ChosenMemory, RandomStops),
        (RunUrl, Ordinary, RequestedMemory, RandomStops),
        (RunFolder, Ordinary, Disk, RandomStops),
        (RunFolder, Ordinary, ChosenMemory, RandomStops),
        (RunFolder, Ordinary, ChosenMemory, HealthCheck),
        (RunFolder, Ordinary, RequestedMemory, RandomStops),
        (Connector, Ordinary, RequestedMemory, RandomStops),
        (DownloadFolder, Ordinary, Disk, RandomStops),
        (DownloadHub, Ordinary, Disk, RandomStops),
        (RunHub, Root, Disk, RandomStops),
        (RunLlama, Root, Disk, RandomStops),
        (RunFolder, Root, Disk, RandomStops),
        (RunFolder, Root, RequestedMemory, RandomStops),
        (RunUrl, Root, ChosenMemory, RandomStops),
        // The second part.
        (RunHub, Ordinary, Disk, HealthCheck),
        (RunHub, Ordinary, ChosenMemory, HealthCheck),
        (RunHub, Ordinary, OnlyMemory, RandomStops),
        (RunLlama, Ordinary, Disk, HealthCheck),
        (RunUrl, Ordinary, Disk, HealthCheck),
        (RunUrl, Ordinary, OnlyMemory, RandomStops),
        (RunFolder, Ordinary, Disk, HealthCheck),
        (RunFolder, Ordinary, OnlyMemory, RandomStops),
        (Connector, Ordinary, OnlyMemory, RandomStops),
        (DownloadFolder, Ordinary, Disk, HealthCheck),
        (DownloadHub, Ordinary, Disk, HealthCheck),
        (RunHub, Root, ChosenMemory, RandomStops),
        (RunHub, Root, ChosenMemory, HealthCheck),
        (RunHub, Root, RequestedMemory, RandomStops),
        (RunLlama, Root, Disk, HealthCheck),
        (RunLlama, Root, ChosenMemory, RandomStops),
        (RunLlama, Root, ChosenMemory, HealthCheck),
        (RunLlama, Root, RequestedMemory, RandomStops),
        (RunUrl, Root, Disk, RandomStops),
        (RunUrl, Root, ChosenMemory, HealthCheck),
        (RunUrl, Root, RequestedMemory, RandomStops),
        (RunFolder, Root, Disk, HealthCheck),
        (RunFolder, Root, ChosenMemory, RandomStops),
        (RunFolder, Root, ChosenMemory, HealthCheck),
    ]
};

impl Case {
    pub(super) fn from_seed(seed: usize, llama: Llama) -> Self {
        let round = seed / SETUPS.len();
        let row = seed % SETUPS.len();
        let (entrance, user, medium, plot) = SETUPS[row];

        // Neighboring rows differ, and so do the rounds of one row.
        let load = if (row + round).is_multiple_of(2) { Load::First } else { Load::Update };
        Self { seed, entrance, user, medium, plot, load, llama }
    }
}

impl Entrance {
    /// Whether the model is in the hub's cache, where the engine can also download it alone.
    pub(super) fn uses_hub(self) -> bool {
        matches!(self, Self::RunHub | Self::RunLlama | Self::DownloadHub)
    }

    /// Whether the command only downloads, and starts no engine.
    pub(super) fn is_download(self) -> bool {
        matches!(self, Self::DownloadFolder | Self::DownloadHub)
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let load = match self.load {
            Load::First => "a first load",
            Load::Update => "an update",
        };
        let entrance = match self.entrance {
            Entrance::RunHub => "`run vllm serve ORG/NAME`",
            Entrance::RunLlama => "`run llama-server -hf ORG/NAME`",
            Entrance::RunUrl => "`run vllm serve URL`",
            Entrance::RunFolder => "`run --from URL --model-dir DIR`",
            Entrance::Connector => "the Connector's variables",
            Entrance::DownloadFolder => "`download URL DIR`",
            Entrance::DownloadHub => "`download hf://ORG/NAME`",
        };
        let user = match self.user {
            User::Ordinary => "an ordinary user",
            User::Root => "root",
        };
        let medium = match self.medium {
            Medium::Disk => "to the disk",
            Medium::ChosenMemory => "above the dirty limit",
            Medium::OnlyMemory => "with a full disk",
            Medium::RequestedMemory => "into memory on request",
        };
        let plot = match self.plot {
            Plot::RandomStops => "stopped at random",
            Plot::HealthCheck => "stopped by a health check",
        };
        write!(f, "OSSC_TEST_SEED={}: {load} by {entrance} as {user}, {medium}, {plot}", self.seed)
    }
}
