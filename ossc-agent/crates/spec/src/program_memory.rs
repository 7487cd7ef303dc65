//! Describes how much memory a program will need besides its model's files.
//!
//! The command `ossc-agent run` starts a program, and may load the program's model into memory instead of onto the
//! disk. The model must leave enough memory for the program. These facts, which come from the program's command line
//! and environment, guide that decision.

use serde::{Deserialize, Serialize};

/// How much host memory a program needs for a model, in addition to the model's files.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemoryUse {
    /// The weights go to a GPU with memory of its own.
    Gpu,
    /// The program may copy or repack the weights.
    Copy,
    /// The program may convert the weights to a wider type.
    Conversion,
    /// The program may convert the weights, and may take all remaining free memory for its own cache. This most
    /// demanding case is the default.
    #[default]
    AllFree,
}

/// The facts about a program that determine where in memory its model is placed.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ProgramMemory {
    /// How much memory the program may take.
    pub usage: MemoryUse,
    /// Whether the program can read the model directly from the URL in its command. If so, it can run even if ossc
    /// cannot load the model.
    pub can_stream: bool,
    /// Memory limit of the program's Slurm job, in bytes.
    ///
    /// The value comes from environment variables, because a process in a container cannot see the job's cgroup.
    pub job_limit: Option<u64>,
    /// The NUMA nodes that the command passes to numactl(8), such as `0-1,3`.
    pub numa_nodes: Option<String>,
}
