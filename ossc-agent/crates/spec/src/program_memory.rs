//! What the program of `run` does with memory, as far as its command shows.

/// How much host memory a program needs for a model, in addition to the model's files.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum MemoryUse {
    /// The weights go to a GPU with memory of its own.
    Gpu,
    /// The program may copy or repack the weights.
    Copy,
    /// The program may convert the weights to a wider type.
    Conversion,
    /// The program may convert the weights, and may size its cache by the free memory.
    #[default]
    AllFree,
}

/// The facts about a program that determine where in memory its model is placed.
#[derive(Debug, Clone, Default)]
pub struct ProgramMemory {
    /// How much memory the program may take.
    pub usage: MemoryUse,
    /// The program reads the URL in its command by itself if the load cannot start.
    pub can_stream: bool,
    /// Memory limit of the program's Slurm job, in bytes. It comes from environment variables, because a process in a
    /// container does not see the cgroup that enforces it.
    pub job_limit: Option<u64>,
    /// The NUMA nodes that numactl(8) names in the command, such as `0-1,3`.
    pub numa_nodes: Option<String>,
}
