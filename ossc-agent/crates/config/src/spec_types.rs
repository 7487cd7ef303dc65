//! Serde definitions for the types of `ossc-spec` that describe the user's program.
//!
//! `ossc-agent run` sends these values to its helper processes, but `ossc-spec` does not depend on serde. So each type
//! has a copy here, from which serde's `remote` attribute derives the code. The original types document the fields.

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
