//! Recognizes known inference servers by their command lines.
//!
//! To find out when a server (an *engine*) is ready, ossc polls the engine's *health route*, an HTTP path such as
//! `/health`. These requests must go only to the port of the engine's HTTP API. An engine also opens ports for its
//! workers, for example through the communication library Gloo. Those servers may fail on unexpected bytes.

use ossc_sys::procfs;

/// An inference server.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Engine {
    /// The ways to start the server, each given by the first words of its command line. A Python interpreter and the
    /// interpreter's options may precede these words.
    commands: &'static [&'static [&'static str]],
    api_port: ApiPort,
    /// The path of its health route.
    pub(super) route: &'static str,
    pub(super) while_starting: WhileStarting,
    /// Whether the route may also succeed before any model is loaded. If so, a success counts only after the engine has
    /// accessed weights.
    pub(super) runs_without_model: bool,
}

/// Which port serves the HTTP API.
#[derive(Debug, PartialEq, Eq)]
enum ApiPort {
    /// Whichever port the server's own process listens on, because it opens only one.
    Any,
    /// The port that this command line option names, or `default` if the option is absent.
    Option { name: &'static str, default: u16 },
}

/// How the health route answers until the server is ready. Afterwards, it answers with status 200.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WhileStarting {
    /// With this HTTP status.
    Status(u16),
    /// With HTTP status 200, as afterwards. Only the field `status` in the JSON body tells whether an Ollama runner is
    /// ready.
    RunnerStatus,
}

static ENGINES: [&Engine; 6] = [&LLAMA_SERVER, &VLLM, &SGLANG, &TGI, &TRITON, &OLLAMA_RUNNER];

/// llama.cpp's server listens before it loads the model. If it is started without a model, it acts as a router, and
/// passes requests to child processes that each load one model.
pub(super) static LLAMA_SERVER: Engine = Engine {
    commands: &[&["llama-server"], &["llama", "serve"], &["llama", "server"]],
    api_port: ApiPort::Any,
    route: "/health",
    while_starting: WhileStarting::Status(503),
    runs_without_model: true,
};

/// vLLM listens after its warm-up (vllm/entrypoints/serve/instrumentator/health.py).
pub(super) static VLLM: Engine = Engine {
    commands: &[&["vllm", "serve"], &["vllm.entrypoints.openai.api_server"]],
    api_port: ApiPort::Option { name: "--port", default: 8000 },
    route: "/health",
    while_starting: WhileStarting::Status(503),
    runs_without_model: false,
};

/// `SGLang` listens before its warm-up. Its first successful health check generates a token, and so takes a second
/// (python/sglang/srt/entrypoints/http_server.py).
static SGLANG: Engine = Engine {
    commands: &[&["sglang", "serve"], &["sglang.launch_server"]],
    api_port: ApiPort::Option { name: "--port", default: 30000 },
    route: "/health",
    while_starting: WhileStarting::Status(503),
    runs_without_model: false,
};

/// Text Generation Inference. Its launcher passes `--port` on to its router, which serves the API. The router's first
/// health check runs the model once (backends/v3/src/backend.rs).
static TGI: Engine = Engine {
    commands: &[&["text-generation-router"], &["text-generation-launcher"]],
    api_port: ApiPort::Option { name: "--port", default: 3000 },
    route: "/health",
    while_starting: WhileStarting::Status(503),
    runs_without_model: false,
};

/// NVIDIA's Triton server. Its health route is implemented by `HandleServerHealth` in src/http_server.cc.
static TRITON: Engine = Engine {
    commands: &[&["tritonserver"]],
    api_port: ApiPort::Option { name: "--http-port", default: 8000 },
    route: "/v2/health/ready",
    while_starting: WhileStarting::Status(400),
    runs_without_model: false,
};

/// `ollama serve` has no health route. But it starts a runner process for each model, and the runner has such a route
/// (llm/server.go).
static OLLAMA_RUNNER: Engine = Engine {
    commands: &[&["ollama", "runner"]],
    api_port: ApiPort::Any,
    route: "/health",
    while_starting: WhileStarting::RunnerStatus,
    runs_without_model: true,
};

/// Who listens on a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Owner {
    /// The HTTP API of a known engine.
    Api(&'static Engine),
    /// A child of a known engine, on a port that is not for clients.
    Worker,
    /// Any other server.
    Other,
}

impl Owner {
    /// Finds out who owns a port on which the process `pid` listens, from the command lines of that process and its
    /// ancestors.
    pub(super) fn of_port(pid: u32, port: u16) -> Self {
        let lineage = std::iter::successors(Some(pid), |pid| procfs::parent_pid(*pid).ok());
        Self::of_command_lines(lineage.map(command_line), port)
    }

    /// Finds out who owns `port`, from the command line of the listening process followed by those of its ancestors.
    ///
    /// The first command line that starts a known engine decides.
    fn of_command_lines(command_lines: impl Iterator<Item = Vec<String>>, port: u16) -> Self {
        for (generation, words) in command_lines.enumerate() {
            let Some(engine) = ENGINES.into_iter().find(|engine| engine.is_started_by(&words)) else {
                continue;
            };
            // Generation 0 is the listening process, 1 is its parent, and so on.
            let is_listener = generation == 0;

            // If an option names the port, a descendant of the engine may be the listener. For example, when vLLM runs
            // several API servers, its children listen on a socket that their parent created.
            let is_api = match engine.api_port {
                ApiPort::Any => is_listener,
                ApiPort::Option { name, default } => port == port_option(&words, name).unwrap_or(default),
            };

            return match (is_api, is_listener) {
                (true, _) => Self::Api(engine),
                // The engine itself listens on an unexpected port, which a configuration file may have chosen for the
                // API. So the port is neither surely the API nor surely a worker's.
                (false, true) => Self::Other,
                (false, false) => Self::Worker,
            };
        }
        Self::Other
    }
}

impl Engine {
    /// Whether this command line starts the engine. Directories in the words are ignored.
    fn is_started_by(&self, command_line: &[String]) -> bool {
        let mut words = command_line.iter().map(|word| file_name(word)).peekable();
        let interpreter = words.next_if(|word| word.starts_with("python"));
        if interpreter.is_some() {
            // Skip the options of the interpreter, such as `-m`.
            while words.next_if(|word| word.starts_with('-')).is_some() {}
        }

        // No entry of `commands` has more than two words.
        let words: Vec<_> = words.take(2).collect();
        self.commands.iter().any(|command| words.starts_with(command))
    }
}

/// Returns the command line of a process, which is empty if the process has exited.
fn command_line(pid: u32) -> Vec<String> {
    let bytes = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    String::from_utf8_lossy(&bytes).split_terminator('\0').map(str::to_owned).collect()
}

fn file_name(path: &str) -> &str {
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}

/// Returns the port that the option `name` sets, as `NAME VALUE` or `NAME=VALUE`. The last occurrence wins.
fn port_option(words: &[String], name: &str) -> Option<u16> {
    // Split `NAME=VALUE` into two parts, so that both forms become a name followed by its value.
    let parts: Vec<_> = words.iter().flat_map(|word| word.splitn(2, '=')).collect();
    let option = parts.windows(2).rfind(|pair| pair[0] == name)?;
    option[1].parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `lineage` separates the command lines of the listener and its ancestors by ` < `.
    fn owner(lineage: &str, port: u16) -> &'static str {
        let words = |line: &str| line.split(' ').map(str::to_owned).collect();
        match Owner::of_command_lines(lineage.split(" < ").map(words), port) {
            Owner::Api(engine) => engine.commands[0][0],
            Owner::Worker => "worker",
            Owner::Other => "other",
        }
    }

    #[test]
    fn only_the_api_port_of_a_known_engine_is_asked() {
        for (lineage, port, expected) in [
            ("/opt/llama-server -m a.gguf < bash", 40_000, "llama-server"),
            ("/opt/llama serve -m a.gguf", 8080, "llama-server"),
            ("llama server -hf a/b", 8080, "llama-server"),
            ("node tool.js < llama-server", 8080, "worker"),
            ("/env/bin/python3.12 /env/bin/vllm serve m", 8000, "vllm"),
            ("python -u -m vllm.entrypoints.openai.api_server --port 1 --port=9", 9, "vllm"),
            ("python vllm serve m --port 9", 8000, "other"),
            ("VLLM::APIServer_0 < python vllm serve m", 8000, "vllm"),
            ("VLLM::Worker < VLLM::EngineCore < python vllm serve m", 29_500, "worker"),
            ("python vllm bench throughput", 8000, "other"),
            ("python3 -m sglang.launch_server --model-path m", 30_000, "sglang"),
            ("text-generation-router --port 80 < text-generation-launcher", 80, "text-generation-router"),
            ("python text-generation-server serve < text-generation-launcher", 29_500, "worker"),
            ("tritonserver --http-port=9000", 9000, "tritonserver"),
            ("tritonserver", 8001, "other"),
            ("/usr/bin/ollama runner --port 41000 < ollama serve", 41_000, "ollama"),
            ("ollama serve", 11_434, "other"),
            ("python app.py --port 8000 --like vllm serve", 8000, "other"),
        ] {
            assert_eq!(owner(lineage, port), expected, "{lineage}");
        }
    }
}
