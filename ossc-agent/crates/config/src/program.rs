//! Describes the user's program to this crate, without naming an engine.
//!
//! The command that ossc starts for the user is called the PROGRAM. It usually starts an inference *engine*, whose
//! command line may name the model. The crate `engines` reads that command line, and fills in a [`CommandReading`].

use std::ffi::OsString;

use serde::{Deserialize, Serialize};

use crate::{Environment, LocalCopy, Unreadable};
use ossc_spec::{ProgramMemory, Weights};

/// All that the PROGRAM's command line and environment tell.
pub struct CommandReading {
    /// How the program reads models.
    pub program: Program,
    /// The models that the command names, the main model first.
    pub models: Result<Vec<NamedModel>, NoModel>,
    /// The *companions* that the command names by a URL. A companion is an additional model: the projector that encodes
    /// images for a multimodal model, a draft model for speculative decoding, or an adapter.
    pub companions: Vec<NamedModel>,
    /// The command, for paths in place of the URLs that the settings name. `None` if the program could not use a folder
    /// of this user on this machine.
    pub source_copy: Option<LocalCopy>,
    /// Set if the program must not start.
    pub unreadable: Option<Unreadable>,
}

impl CommandReading {
    /// The reading for settings that concern no program.
    pub(crate) fn without_program(env: &Environment) -> Self {
        let program = Program { env: env.clone(), ..Program::default() };
        Self {
            program,
            models: Err(NoModel::default()),
            companions: Vec::new(),
            source_copy: None,
            unreadable: None,
        }
    }
}

/// How a PROGRAM reads models.
#[derive(Default, Clone, Serialize, Deserialize)]
pub struct Program {
    /// The program's environment, with its settings translated into the variables of huggingface_hub. These variables
    /// name the cache, the hub and the token.
    pub env: Environment,
    /// Which of the model's weight files the program reads.
    pub weights: Weights,
    /// Whether the engine downloads without `huggingface_hub`, and so ignores the locks of that client.
    pub has_own_client: bool,
    /// How to rewrite the command, so that it names a local folder in place of a URL. This crate sets it if the command
    /// names the model by an object store URL, and no setting of ossc names a model.
    pub local_copy: Option<LocalCopy>,
    /// Like `local_copy`, if the settings name the model. The command may repeat their URL, or name a path below it.
    pub source_copy: Option<LocalCopy>,
    /// What ossc's `LD_PRELOAD` library can do for the program. Only the process that starts the program needs it.
    #[serde(skip)]
    pub preload: Preload,
    /// What the command and its environment say about other machines that run the engine.
    pub nodes: Nodes,
    /// How the program uses memory, which decides whether the model may be kept in memory too.
    pub memory: ProgramMemory,
    /// Environment variables to set for the engine, so that it does not time out while its model is still loading.
    #[serde(skip)]
    pub variables: Vec<(&'static str, OsString)>,
}

impl Program {
    /// Whether the model to load is one of [`CommandReading::companions`].
    pub(crate) fn is_companion(&self) -> bool {
        self.local_copy.as_ref().is_some_and(|copy| copy.is_companion)
    }
}

/// What the preloaded library can do for the user's program.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Preload {
    /// ossc does not know the program, the tool that starts it, or the format in which it loads weights.
    #[default]
    Unknown,
    /// The program runs in an Apptainer container. ossc does not know whether the library works with that image.
    InApptainer,
    /// The program may open a weight file and read its header before the rest has arrived. That is safe because the
    /// program reads and maps its weights through the C library, whose calls the preloaded library intercepts.
    Headers,
    /// The program reads through other calls, such as io_uring, so open(2) must wait until the whole file has arrived.
    WholeFiles,
    /// The engine runs its workers through the cluster framework Ray. The workers inherit the environment of
    /// `ray start`, so they load the library only if `run` started Ray.
    RayWorkers,
    /// The library cannot serve the program, for this reason.
    Impossible(&'static str),
}

/// What the program's command and environment say about other machines.
#[derive(Default, Clone, Serialize, Deserialize)]
pub struct Nodes {
    /// Name or IP address of the first node, which may be this one.
    pub first: Option<String>,
    /// Whether the engine also runs on other machines.
    pub has_others: bool,
    /// Whether the program is `ray start`, which starts a node of a Ray cluster.
    pub is_ray_node: bool,
}

/// A model that the PROGRAM's command line names.
pub struct NamedModel {
    /// The URL of the model, in the form that `--from` takes.
    pub url: String,
    /// The words of the command that name the model, for the log.
    pub argument: String,
    /// The rule by which the engine chooses among the model's weight files.
    pub weights: Weights,
    /// How to point the command to a local folder. `None` unless the command names the model by an object store URL.
    pub local_copy: Option<LocalCopy>,
}

/// Why the user's command has no model that ossc can load.
#[derive(Debug, Default)]
pub struct NoModel {
    /// The explanation for the user.
    pub reason: String,
    /// True if the command names a model on a hub, but the engine would not read that model from the hub's cache.
    pub is_hub_model: bool,
    /// Whether the command names a URL that must not become a folder. No option of ossc would help then, so the error
    /// gives no advice.
    pub is_final: bool,
    /// What the user can do, if the general advice does not fit.
    pub advice: Option<String>,
}

impl NoModel {
    /// The error with this reason, and with the general advice.
    #[must_use]
    pub fn because(reason: String) -> Self {
        Self { reason, ..Self::default() }
    }
}
