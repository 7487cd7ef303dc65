//! Serde definitions for the types of `ossc-spec` that describe the user's program.
//!
//! With them, the launcher of `run` passes these values to its helper processes.

use serde::{Deserialize, Serialize};

use ossc_spec::{MemoryUse, ProgramMemory, Weights};

#[derive(Serialize, Deserialize)]
#[serde(remote = "Weights")]
pub(super) enum WeightsForm {
    Unknown,
    Consolidated,
    Indexed,
    AllSafetensors,
    Gguf { tag: Option<String>, has_projector: bool },
    AllFormats,
    All,
    Other,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "ProgramMemory")]
pub(super) struct ProgramMemoryForm {
    #[serde(with = "MemoryUseForm")]
    usage: MemoryUse,
    can_stream: bool,
    job_limit: Option<u64>,
    numa_nodes: Option<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "MemoryUse")]
enum MemoryUseForm {
    Gpu,
    Copy,
    Conversion,
    AllFree,
}
