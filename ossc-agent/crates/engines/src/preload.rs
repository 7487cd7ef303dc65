//! Decides from a command line whether ossc's `LD_PRELOAD` library can serve the program.
//!
//! `ossc-agent run` can start an inference engine before its model is downloaded, with this library preloaded. When the
//! engine accesses an incomplete file, the library blocks the call until the bytes have arrived.
//!
//! That works only if the library reaches the engine's process. A wrapper in front of the engine, such as `sudo`,
//! `env -i` or a container runtime, may prevent that. The engine would then fail on the incomplete files.

use std::ffi::OsString;

use super::apptainer::{Apptainer, Isolation};
use super::nodes::is_ray_start;
use super::start::{Start, environment};
use crate::command_line::{self, Wrapper, program_name};
use ossc_config::{Environment, Preload, Subcommand};

/// Programs that start an engine on this machine, and pass their environment on.
const LAUNCHERS: [&str; 6] = ["uv", "uvx", "conda", "micromamba", "pixi", "poetry"];

/// What the library can do for a process with these arguments.
#[must_use]
pub fn preload_of(command: &[OsString]) -> Preload {
    let words = command_line::words(command);
    let env = Environment::default();
    of(&words, Start::find(&words, Subcommand::Run, &env).as_ref(), &env)
}

/// Whether a process with these arguments starts its program without the library.
///
/// That is true of sudo, which removes `LD_PRELOAD` even with `-E` (sudoers(5), "Command environment").
#[must_use]
pub fn removes_library(command: &[OsString]) -> bool {
    command.first().is_some_and(|program| program_name(&program.to_string_lossy()) == "sudo")
}

/// Decides for the command `words`. `start` describes the known engine in the command, if there is such an engine.
pub(super) fn of(words: &[String], start: Option<&Start<'_>>, env: &Environment) -> Preload {
    let (wrappers, rest) = command_line::split_wrappers(words);
    // Pass a dummy value through the wrappers, to see whether one of them replaces or removes `LD_PRELOAD`.
    let inherited: Environment = [("LD_PRELOAD", "ossc")].into_iter().collect();

    if matches!(
        command_line::wrapper(rest),
        Some((Wrapper::OtherUser | Wrapper::Scheduler | Wrapper::Elsewhere, _))
    ) {
        return Preload::Impossible(
            "the program may run in a container, on another machine or as another user",
        );
    }
    if is_hidden_by_apptainer(rest, &environment(wrappers, env), env) {
        return Preload::Impossible("the container is too isolated to load the library");
    }
    if environment(wrappers, &inherited).get("LD_PRELOAD") != Some("ossc") {
        return Preload::Impossible(
            "the command replaces LD_PRELOAD; set that variable in front of ossc-agent",
        );
    }

    if is_ray_start(rest) {
        // It is not known how Ray's workers will read their files, so they wait for whole files.
        return Preload::WholeFiles;
    }

    let (Some(start), Some(first)) = (start, rest.first().map(|word| program_name(word))) else {
        return Preload::Unknown;
    };
    if start.engine.only_downloads {
        return Preload::Impossible("the program is a download");
    }
    if start.has_ray_workers() {
        return Preload::RayWorkers;
    }
    // `first` is the first program after the wrappers. It must be the engine itself, Python, or a tool that is
    // known to pass `LD_PRELOAD` on to the engine.
    let has_known_launcher =
        first == start.program || first.starts_with("python") || LAUNCHERS.contains(&first);
    if !has_known_launcher {
        let is_in_apptainer = Apptainer::find(rest, env).is_some();
        return if is_in_apptainer { Preload::InApptainer } else { Preload::Unknown };
    }

    match start.arguments.value("--load-format").unwrap_or("auto") {
        "auto" | "hf" | "safetensors" | "mistral" | "pt" | "gguf" | "bitsandbytes" => Preload::Headers,
        "runai_streamer" | "fastsafetensors" => Preload::WholeFiles,
        _ => Preload::Unknown,
    }
}

/// Whether the command runs the program in an Apptainer container that cannot load the library.
///
/// `env` is the environment that Apptainer gets, and `own_env` is the environment of ossc.
fn is_hidden_by_apptainer(words: &[String], env: &Environment, own_env: &Environment) -> bool {
    let Some(call) = Apptainer::find(words, env) else { return false };

    // The library is a file in the user's cache, or in /tmp if there is no cache. Only the home directory and /tmp are
    // certain to be visible in the container.
    let is_library_visible = match (own_env.cache_home(), own_env.home_dir()) {
        (Some(cache), Some(home)) => cache.starts_with(home),
        (Some(_), None) => false,
        (None, _) => true,
    };
    call.isolation > Isolation::None || !is_library_visible
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_engines_are_served_by_default() {
        for (line, expected) in [
            ("vllm serve /m", "Headers"),
            ("env A=1 numactl -i all /opt/llama-server -m /m/a.gguf", "Headers"),
            ("python3.12 -m sglang.launch_server --model-path /m --nnodes 1", "Headers"),
            ("uvx vllm@latest serve /m", "Headers"),
            ("vllm serve /m --load-format runai_streamer", "WholeFiles"),
            ("vllm serve /m --load-format tensorizer", "Unknown"),
            ("python3 serve.py", "Unknown"),
            ("hf download a/b", "download"),
            ("llama download -hf a/b", "download"),
            ("tritonserver --model-repository /m", "Unknown"),
            ("apptainer exec a.sif vllm serve /m", "InApptainer"),
            ("apptainer exec --cleanenv a.sif python3 serve.py", "isolated"),
            ("mpirun -n 2 trtllm-serve /m", "Unknown"),
            ("docker run image vllm serve /m", "container"),
            ("nice gosu app python3 serve.py", "another user"),
            ("env LD_PRELOAD=a.so vllm serve /m", "LD_PRELOAD"),
            ("env -i vllm serve /m", "LD_PRELOAD"),
            ("vllm serve /m --distributed-executor-backend ray", "RayWorkers"),
            ("vllm serve /m -dpb ray", "RayWorkers"),
            ("sglang serve --use-ray /m", "RayWorkers"),
            ("ray start --head", "WholeFiles"),
            ("sglang serve /m --nnodes 2", "Headers"),
        ] {
            let found = preload_of(&Vec::from_iter(line.split(' ').map(OsString::from)));
            assert!(format!("{found:?}").contains(expected), "{line}: {found:?}");
        }
    }
}
