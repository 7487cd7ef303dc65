//! Recognizes running engines by the command lines of their processes.
//!
//! To find out when an engine is ready, the crate `trace` polls its [`HealthRoute`]. These requests must go only to the
//! port of the engine's HTTP API. An engine also opens ports for its workers, for example through the communication
//! library Gloo. Those servers may fail on unexpected bytes.

use std::ffi::OsString;
use std::path::Path;

use crate::arguments::Arguments;
use crate::command_line::program_name;
use crate::engine::{ApiPort, Engine, HealthRoute};
use crate::table::ENGINES;

/// Who listens on a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortOwner {
    /// The HTTP API of a known engine.
    Api(&'static HealthRoute),
    /// A child of a known engine, on a port that is not for clients.
    Worker,
    /// Any other server.
    Other,
}

impl PortOwner {
    /// Finds out who owns `port`, from the command line of the listening process followed by those of its ancestors.
    ///
    /// The first command line that starts a known server decides.
    pub fn of(port: u16, command_lines: impl Iterator<Item = Vec<String>>) -> Self {
        for (generation, words) in command_lines.enumerate() {
            let Some((health, arguments)) = find_server(&words) else { continue };
            if health.absent_with.iter().any(|option| arguments.has(option)) {
                return Self::Other;
            }
            // Generation 0 is the listening process, 1 is its parent, and so on.
            let is_listener = generation == 0;

            // If an option names the port, a descendant of the engine may be the listener. For example, when vLLM runs
            // several API servers, its children listen on a socket that their parent created.
            let is_api = match health.port {
                ApiPort::Any => is_listener,
                ApiPort::Option { name, default } => {
                    port == arguments.value(name).and_then(|text| text.parse().ok()).unwrap_or(default)
                }
            };

            return match (is_api, is_listener) {
                (true, _) => Self::Api(health),
                // The engine itself listens on an unexpected port, which a configuration file may have chosen for the
                // API. So the port is neither surely the API nor surely a worker's.
                (false, true) => Self::Other,
                (false, false) => Self::Worker,
            };
        }
        Self::Other
    }
}

/// The health route and the arguments of the server that a process with this command line is.
fn find_server(words: &[String]) -> Option<(&'static HealthRoute, Arguments)> {
    let command = without_interpreter(words);
    ENGINES.iter().find_map(|engine| {
        let health = engine.health.as_ref()?;
        let (_, arguments) = engine.strip(command)?;
        Some((health, Arguments::parse(arguments, &engine.syntax)))
    })
}

/// Skips Python and its options, such as `-m`.
fn without_interpreter(words: &[String]) -> &[String] {
    match words {
        [program, rest @ ..] if program_name(program).starts_with("python") => {
            let options = rest.iter().take_while(|word| word.starts_with('-')).count();
            &rest[options..]
        }
        _ => words,
    }
}

/// Whether the process with this command line is known to read the file's header, and never to map the file.
#[must_use]
pub fn reads_only_header(command_line: &[OsString], file: &Path) -> bool {
    let words: Vec<String> = command_line.iter().map(|word| word.to_string_lossy().into_owned()).collect();

    let is_reader = |engine: &'static Engine| {
        let Some(reader) = &engine.header_reader else { return false };
        let has_title = words.first().is_some_and(|title| title.starts_with(reader.title));
        // Search all words, because the program's name may follow an interpreter and its options.
        let has_command = (0..words.len()).any(|at| engine.strip(&words[at..]).is_some());

        file.extension().is_some_and(|extension| extension == reader.extension) && (has_title || has_command)
    };
    ENGINES.iter().any(is_reader)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `lineage` separates the command lines of the listener and its ancestors by ` < `.
    fn owner(lineage: &str, port: u16) -> &'static str {
        let words = |line: &str| line.split(' ').map(str::to_owned).collect();
        match PortOwner::of(port, lineage.split(" < ").map(words)) {
            PortOwner::Api(health) => health.path,
            PortOwner::Worker => "worker",
            PortOwner::Other => "other",
        }
    }

    #[test]
    fn only_the_api_port_of_a_known_engine_is_asked() {
        for (lineage, port, expected) in [
            ("/opt/llama-server -m a.gguf < bash", 40_000, "/health"),
            ("/opt/llama serve -m a.gguf", 8080, "/health"),
            ("llama server -hf a/b", 8080, "/health"),
            ("llama-cli -hf a/b", 8080, "other"),
            ("node tool.js < llama-server", 8080, "worker"),
            ("/env/bin/python3.12 /env/bin/vllm serve m", 8000, "/health"),
            ("python -u -m vllm.entrypoints.openai.api_server --port 1 --port=9", 9, "/health"),
            ("python -m vllm.entrypoints.launchers.api_server.entry", 8000, "/health"),
            ("python -m vllm.entrypoints.cli.main serve m", 8000, "/health"),
            ("python vllm serve m --port 9", 8000, "other"),
            ("python vllm serve m --grpc", 8000, "other"),
            ("VLLM::APIServer_0 < python vllm serve m", 8000, "/health"),
            ("VLLM::Worker < VLLM::EngineCore < python vllm serve m", 29_500, "worker"),
            ("python vllm bench throughput", 8000, "other"),
            ("python3 -m sglang.launch_server --model-path m", 30_000, "/health"),
            ("python3 -m sglang.launch_server --smg-grpc-mode", 30_000, "other"),
            ("python3 -m dynamo.sglang --model-path m", 30_000, "other"),
            ("text-generation-router --port 80 < text-generation-launcher", 80, "/health"),
            ("python text-generation-server serve < text-generation-launcher", 29_500, "worker"),
            ("python transformers serve m", 8000, "/health"),
            ("python trtllm-serve m --port 9", 9, "/health"),
            ("python lmdeploy serve api_server m", 23_333, "/health"),
            ("python lmdeploy serve api_server m --server-port 9", 9, "/health"),
            ("python < python lmdeploy serve api_server m --proxy-url http://p", 40_000, "other"),
            ("tritonserver --http-port=9000", 9000, "/v2/health/ready"),
            ("tritonserver", 8001, "other"),
            ("/usr/bin/ollama runner --port 41000 < ollama serve", 41_000, "/health"),
            ("/usr/lib/ollama/llama-server --port 41000 < ollama serve", 41_000, "/health"),
            ("ollama serve", 11_434, "other"),
            ("python app.py --port 8000 --like vllm serve", 8000, "other"),
        ] {
            assert_eq!(owner(lineage, port), expected, "{lineage}");
        }
    }

    #[test]
    fn only_the_server_process_of_vllm_is_known_to_read() {
        for (line, is_server) in [
            ("/usr/bin/python3 /usr/local/bin/vllm serve /models/q --port 1", true),
            ("vllm serve /models/q", true),
            ("python3 -u -m vllm.entrypoints.openai.api_server --model /models/q", true),
            ("VLLM::APIServer_0", true),
            ("VLLM::EngineCore", false),
            ("VLLM::Worker_TP0", false),
            ("/usr/bin/python3 /usr/local/bin/vllm bench latency", false),
            ("/usr/bin/python3 -c from multiprocessing.spawn import spawn_main", false),
            ("python3 -m dynamo.vllm --model /models/q", false),
            ("python3 serve.py", false),
            ("", false),
        ] {
            let words: Vec<OsString> = line.split(' ').map(Into::into).collect();
            assert_eq!(reads_only_header(&words, "m.safetensors".as_ref()), is_server, "{line}");
            assert!(!reads_only_header(&words, "m.gguf".as_ref()), "{line}");
        }
    }
}
