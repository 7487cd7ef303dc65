//! Estimates from a command and its environment how the program will use memory.
//!
//! `ossc-agent run` can download a model into memory, which is faster than a slow disk. But the inference engine needs
//! host memory too, and the kernel would kill it if too little were left. An engine that puts all weights on a GPU
//! needs little, whereas an engine on the CPU may take all that is free. This module tells these cases apart. It also
//! finds the limits that Slurm and numactl(8) impose.

use super::arguments::Arguments;
use super::start::{Start, environment};
use crate::command_line::{self, program_name};
use ossc_config::Environment;
use ossc_spec::{MemoryUse, ProgramMemory};

/// The environment variables of CUDA and ROCm that list the GPUs that a program may use.
const VISIBLE_DEVICES: [&str; 3] = ["CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"];
/// The number of GPU layers that users commonly pass to llama.cpp to mean "all layers".
const ALL_LAYERS: u32 = 99;
/// The options of numactl(8) that name NUMA nodes, each in its short and long form. The first option of this list that
/// is present wins, so the memory options come before the CPU option.
const NUMA_OPTIONS: [(&str, &str); 6] = [
    ("-m", "--membind"),
    ("-i", "--interleave"),
    ("-w", "--weighted-interleave"),
    ("-p", "--preferred"),
    ("-P", "--preferred-many"),
    ("-N", "--cpunodebind"),
];

/// Describes how the command will use memory.
///
/// `start` describes how the command starts a known engine, if it does. `gpus` is the number of discrete GPUs that this
/// process may open.
pub(super) fn of(
    words: &[String],
    start: Option<&Start<'_>>,
    env: &Environment,
    gpus: usize,
) -> ProgramMemory {
    let (leading_wrappers, _) = command_line::split_wrappers(words);
    let wrappers = start.map_or(leading_wrappers, |start| start.wrappers);
    let env = environment(wrappers, env);
    let has_gpu = gpus > 0
        && VISIBLE_DEVICES.iter().filter_map(|name| env.get_raw(name)).all(|list| shows_a_gpu(list, gpus));

    let usage = match start {
        Some(start) if has_gpu && start.loads_to_gpu() => MemoryUse::Gpu,
        Some(start) => start.engine.host_memory,
        // The engine is unknown, but the command may be a script that starts an engine. With a GPU, an engine keeps its
        // cache on the GPU, so it does not take all free host memory. It may still need host memory to convert the
        // weights to a wider type.
        None if has_gpu => MemoryUse::Conversion,
        None => MemoryUse::AllFree,
    };

    // `can_stream` says whether the engine can read the model's URL itself. The crate `config` sets it later.
    ProgramMemory { usage, can_stream: false, job_limit: slurm_limit(&env), numa_nodes: numa_nodes(wrappers) }
}

/// Whether a list of visible devices exposes any GPU.
///
/// Only the first entry matters, because CUDA stops reading at an entry that is neither a GPU's index nor its UUID.
fn shows_a_gpu(list: &str, gpus: usize) -> bool {
    let first = list.split(',').next().unwrap_or_default().trim();
    // A UUID begins with `GPU-`, or with `MIG-` for a partition of a GPU.
    first.parse().is_ok_and(|index: usize| index < gpus)
        || first.starts_with("GPU-")
        || first.starts_with("MIG-")
}

impl Start<'_> {
    /// Whether the engine puts all weights on a GPU, if it finds one.
    fn loads_to_gpu(&self) -> bool {
        let is_all =
            |layers: &str| layers == "all" || layers.parse().is_ok_and(|count: u32| count >= ALL_LAYERS);
        let has_all_layers = |names| self.setting(names).is_some_and(|(_, layers)| is_all(layers));
        let uses_host_memory = self.setting(self.engine.offloading).is_some();
        let runs_on_cpu =
            self.setting(self.engine.device).is_some_and(|(_, device)| ["cpu", "none"].contains(&device));
        let offloads_all_layers = match self.engine.gpu_layers {
            Some(setting_names) => has_all_layers(setting_names),
            // An engine without a setting for the number of GPU layers always puts all layers on the GPU.
            None => true,
        };
        offloads_all_layers && !uses_host_memory && !runs_on_cpu && !self.engine.only_downloads
    }
}

/// Returns the memory limit of the Slurm job in bytes, or `None` if there is no limit.
///
/// Slurm counts in MiB, and 0 means all memory of the node (sbatch(1), `--mem`).
fn slurm_limit(env: &Environment) -> Option<u64> {
    let number = |name| env.get(name)?.parse::<u64>().ok().filter(|number| *number > 0);
    let total_for_cpus = || number("SLURM_MEM_PER_CPU")?.checked_mul(number("SLURM_CPUS_ON_NODE")?);
    let mebibytes = number("SLURM_MEM_PER_NODE").or_else(total_for_cpus)?;
    mebibytes.checked_mul(1 << 20)
}

/// The list of NUMA nodes that the command passes to numactl(8), if numactl is among its wrappers.
fn numa_nodes(wrappers: &[String]) -> Option<String> {
    let after_numactl = wrappers.iter().skip_while(|word| program_name(word) != "numactl").skip(1);
    // The arguments of numactl end at the next program, which is the first word that begins with a letter. `all` is an
    // exception, because it is a valid list of nodes.
    let numactl_arguments = Vec::from_iter(
        after_numactl.take_while(|word| !word.starts_with(char::is_alphabetic) || *word == "all").cloned(),
    );
    let options = Arguments::new(&numactl_arguments);

    let nodes = NUMA_OPTIONS.iter().find_map(|(short, long)| {
        // A short option may have its value attached, as in `-m0`.
        let attached_value = || numactl_arguments.iter().find_map(|word| word.strip_prefix(short));
        options.value(long).or_else(|| options.value(short)).or_else(attached_value)
    });
    nodes.map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::{MemoryUse::*, *};

    fn memory(line: &str, gpus: usize) -> ProgramMemory {
        let (words, env) = (Vec::from_iter(line.split(' ').map(str::to_owned)), Environment::default());
        of(&words, Start::find(&words, ossc_config::Subcommand::Run, &env).as_ref(), &env, gpus)
    }

    #[test]
    fn only_an_engine_that_sees_a_gpu_and_uses_it_leaves_the_memory_alone() {
        for (line, without_gpu, with_two_gpus) in [
            ("vllm serve /m", AllFree, Gpu),
            ("python3 -m sglang.launch_server --model-path /m --device cuda", AllFree, Gpu),
            ("env CUDA_VISIBLE_DEVICES=1,7 vllm serve /m", AllFree, Gpu),
            ("env CUDA_VISIBLE_DEVICES=GPU-38ab400c vllm serve /m", AllFree, Gpu),
            ("env CUDA_VISIBLE_DEVICES= vllm serve /m", AllFree, AllFree),
            ("env CUDA_VISIBLE_DEVICES=-1,0 vllm serve /m", AllFree, AllFree),
            ("env ROCR_VISIBLE_DEVICES=2 vllm serve /m", AllFree, AllFree),
            ("env VLLM_TARGET_DEVICE=cpu vllm serve /m", AllFree, AllFree),
            ("vllm serve /m --cpu_offload_gb 40", AllFree, AllFree),
            ("vllm serve /m --kv-offloading-size 8", AllFree, AllFree),
            ("vllm serve /m --enable-sleep-mode", AllFree, AllFree),
            ("python3 -m sglang.launch_server --model-path /m --enable-hierarchical-cache", AllFree, AllFree),
            ("llama-server -m a.gguf -ngl 99 --n-cpu-ffn 4", Copy, Copy),
            ("transformers serve /m", Conversion, Gpu),
            ("transformers serve /m --device cpu", Conversion, Conversion),
            ("llama-server -m a.gguf", Copy, Copy),
            ("llama-server -m a.gguf -ngl 20", Copy, Copy),
            ("llama-server -m a.gguf -ngl 99", Copy, Gpu),
            ("llama-server -m a.gguf --n-gpu-layers all --cpu-moe", Copy, Copy),
            ("hf download a/b", Copy, Copy),
            ("llama download -hf a/b -ngl 99", Copy, Copy),
            ("ray start --head", AllFree, Conversion),
            ("env CUDA_VISIBLE_DEVICES=NoDevFiles python3 serve.py", AllFree, AllFree),
        ] {
            assert_eq!([0, 2].map(|gpus| memory(line, gpus).usage), [without_gpu, with_two_gpus], "{line}");
        }
    }

    #[test]
    fn the_job_names_its_limit_and_numactl_its_nodes() {
        for (variables, mebibytes) in [
            ("SLURM_MEM_PER_NODE=512", Some(512)),
            ("SLURM_MEM_PER_CPU=100 SLURM_CPUS_ON_NODE=4", Some(400)),
            ("SLURM_MEM_PER_NODE=0", None),
            ("SLURM_MEM_PER_NODE=18446744073709551615", None),
        ] {
            assert_eq!(memory(&format!("env {variables} a"), 0).job_limit, mebibytes.map(|it: u64| it << 20));
        }
        for (line, nodes) in [
            ("numactl -N 0 --membind=1 llama-server -m a.gguf", Some("1")),
            ("nice numactl --cpunodebind 2-3 python3 -m vllm.entrypoints.openai.api_server", Some("2-3")),
            ("numactl -m0,2 a", Some("0,2")),
            ("numactl -N 1 -i all a", Some("all")),
            ("numactl -l taskset -p 1 a -m 1", None),
            ("env -i llama-server -m 1", None),
        ] {
            assert_eq!(memory(line, 0).numa_nodes.as_deref(), nodes, "{line}");
        }
    }
}
