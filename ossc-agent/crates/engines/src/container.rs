//! Builds the `docker run` or `podman run` line that starts ossc inside the container.
//!
//! A user may type `ossc-agent run docker run vllm/vllm-openai MODEL`. ossc then cannot speed up the inference engine,
//! because the engine runs inside the container. So ossc starts the command unchanged, and suggests a better line.
//!
//! The suggested line mounts `ossc-agent` as the container's entry point, and keeps the cache on a volume.
//! docs/guides/containers.md has the same recipe.

use std::ffi::OsString;
use std::path::Path;

use super::start::Start;
use super::table::ENGINES;
use crate::command_line::{self, program_name};
use ossc_config::{Environment, Subcommand};

/// The programs that take Docker's command line.
const CLIENTS: [&str; 3] = ["docker", "podman", "nerdctl"];
/// The clients that let a daemon start the container, which is then not their descendant.
const DAEMON_CLIENTS: [&str; 2] = ["docker", "nerdctl"];
/// The options of these programs themselves that take no value (docker(1), podman(1)).
const CLIENT_SWITCHES: [&str; 6] = ["-D", "--debug", "--tls", "--tlsverify", "-r", "--remote"];
/// Where the container finds ossc.
const MOUNTED_PROGRAM: &str = "/ossc-agent";
/// The folder in which the container's root user has the caches of the model hubs and of ossc.
const CACHE: &str = "/root/.cache";
/// The name of the volume for that folder.
const CACHE_VOLUME: &str = "ossc-cache";
/// The placeholder for an entry point that ossc does not know. The user has to replace it.
const UNKNOWN_ENGINE: &str = "ENGINE";
/// The short options that take no value (docker-run(1), podman-run(1)).
const SHORT_SWITCHES: &str = "diPqt";
/// The long options that take no value, from the same pages.
const LONG_SWITCHES: [&str; 24] = [
    "--detach",
    "--disable-content-trust",
    "--env-host",
    "--help",
    "--http-proxy",
    "--init",
    "--interactive",
    "--no-healthcheck",
    "--no-hostname",
    "--no-hosts",
    "--oom-kill-disable",
    "--passwd",
    "--privileged",
    "--publish-all",
    "--quiet",
    "--read-only",
    "--read-only-tmpfs",
    "--replace",
    "--rm",
    "--rmi",
    "--rootfs",
    "--sig-proxy",
    "--tls-verify",
    "--tty",
];

/// Returns a command that starts ossc inside the container of `command`, in front of the engine.
///
/// `program` is the path of ossc on the host, and `run_arguments` are `run [OPTIONS]`. Returns `None` if `command` starts
/// no new container, or already starts ossc in the container.
#[must_use]
pub fn container_command_with_ossc(
    command: &[String],
    program: &Path,
    run_arguments: &[String],
    env: &Environment,
) -> Option<Vec<String>> {
    ContainerRun::parse(command)?.with_ossc(program, run_arguments, env)
}

/// Returns `command` with the option that puts its container below the cgroup `parent`. Returns `None` unless a daemon
/// starts a new container for the command.
#[must_use]
pub fn container_command_in_cgroup(command: &[OsString], parent: &str) -> Option<Vec<OsString>> {
    let is_client = |word: &OsString| DAEMON_CLIENTS.contains(&program_name(&word.to_string_lossy()));
    let subcommand = command.iter().position(is_client)? + 1;
    let options = end_of_run(command, subcommand)?;

    let mut words = command.to_vec();
    words.insert(options, format!("--cgroup-parent={parent}").into());
    Some(words)
}

/// The position after `run` or `container run`, if that is the subcommand at the position `subcommand`.
fn end_of_run<Word: PartialEq<str>>(command: &[Word], subcommand: usize) -> Option<usize> {
    match command.get(subcommand..)? {
        [run, ..] if run == "run" => Some(subcommand + 1),
        [container, run, ..] if container == "container" && run == "run" => Some(subcommand + 2),
        _ => None,
    }
}

/// A command that starts a new container.
struct ContainerRun<'a> {
    /// The words up to `run`.
    client: &'a [String],
    options: Vec<ClientOption<'a>>,
    image: &'a str,
    arguments: &'a [String],
}

/// An option of `docker run`.
struct ClientOption<'a> {
    name: String,
    value: &'a str,
    /// The one or two words, as the user typed them.
    words: &'a [String],
}

impl<'a> ContainerRun<'a> {
    fn parse(command: &'a [String]) -> Option<Self> {
        let program = command.iter().position(|word| CLIENTS.contains(&program_name(word)))?;

        // The client's own options, such as `--context NAME`, come before its subcommand.
        let mut subcommand = program + 1;
        while let Some(option) = command.get(subcommand).filter(|word| word.starts_with('-')) {
            let takes_next_word = !option.contains('=') && !CLIENT_SWITCHES.contains(&option.as_str());
            subcommand += if takes_next_word { 2 } else { 1 };
        }

        let length = end_of_run(command, subcommand)?;
        let (client, mut rest) = command.split_at(length);

        let mut options = Vec::new();
        while rest.first()?.starts_with('-') {
            let option = ClientOption::parse(rest)?;
            rest = &rest[option.words.len()..];
            options.push(option);
        }

        let (image, arguments) = rest.split_first()?;
        Some(Self { client, options, image, arguments })
    }

    /// The values of an option with these spellings.
    fn values(&self, names: &[&str]) -> Vec<&'a str> {
        let options = self.options.iter().filter(|option| names.contains(&option.name.as_str()));
        options.map(|option| option.value).collect()
    }

    /// Returns a command that starts the engine through ossc, or `None` if this command already does so.
    ///
    /// `program` is the path of ossc on the host, and `run_arguments` are `run [OPTIONS]`.
    fn with_ossc(&self, program: &Path, run_arguments: &[String], env: &Environment) -> Option<Vec<String>> {
        let engine = self.engine_command();
        if engine.iter().any(|word| program_name(word) == program_name(MOUNTED_PROGRAM)) {
            return None;
        }

        let mut words = self.client.to_vec();
        for option in self.options.iter().filter(|option| option.name != "--entrypoint") {
            words.extend_from_slice(option.words);
        }

        for name in self.missing_variables(env) {
            words.extend(["-e".to_owned(), name.to_owned()]);
        }
        if self.needs_cache_volume() {
            words.extend(["-v".to_owned(), format!("{CACHE_VOLUME}:{CACHE}")]);
        }
        words.extend(["-v".to_owned(), format!("{}:{MOUNTED_PROGRAM}:ro", program.display())]);
        words.extend(["--entrypoint", MOUNTED_PROGRAM, self.image].map(str::to_owned));

        Some([words, run_arguments.to_vec(), engine].concat())
    }

    /// What the container runs: its entry point, and the arguments.
    fn engine_command(&self) -> Vec<String> {
        let known =
            ENGINES.iter().flat_map(|engine| engine.images).find(|image| self.image.contains(image.name));
        let arguments: Vec<_> = self.arguments.iter().map(OsString::from).collect();
        let has_engine =
            Start::find(&command_line::words(&arguments), Subcommand::Run, &Environment::default()).is_some();

        let entry_point = match (self.values(&["--entrypoint"]).pop(), known) {
            // `--entrypoint ""` removes the image's entry point.
            (Some(""), _) => Vec::new(),
            // Podman also accepts a JSON array.
            (Some(given), _) => serde_json::from_str(given).unwrap_or_else(|_| vec![given.to_owned()]),
            (None, Some(image)) => image.entry_point.iter().copied().map(str::to_owned).collect(),
            // The arguments themselves are the engine's command.
            (None, None) if has_engine => Vec::new(),
            (None, None) => vec![UNKNOWN_ENGINE.to_owned()],
        };
        [&entry_point, self.arguments].concat()
    }

    /// Returns the environment variables that the container needs, but that the command does not pass to it.
    ///
    /// These are the credentials and the endpoint for each URL among the arguments, if they are set on the host.
    fn missing_variables(&self, env: &Environment) -> Vec<&'static str> {
        let passed = self.values(&["-e", "--env"]);
        let is_passed = |name: &str| passed.iter().any(|value| value.split('=').next() == Some(name));

        let mut names = Vec::new();
        // A URL may be inside a word, as in `--model=URL`, a list or JSON.
        let parts = self.arguments.iter().flat_map(|word| word.split(['=', ',', '"', ' ']));
        for (kind, _) in parts.filter(|part| part.contains("://")).filter_map(ossc_origin::parse_url) {
            for &name in kind.key_variables.iter().chain(kind.endpoint_variables) {
                if env.get(name).is_some() && !is_passed(name) && !names.contains(&name) {
                    names.push(name);
                }
            }
        }
        names
    }

    /// Whether to add a volume at [`CACHE`].
    ///
    /// No volume is added if the command already mounts something there or at `/root`. None is added with `--user`
    /// either, because that user may be unable to write in root's folder.
    fn needs_cache_volume(&self) -> bool {
        let mounts = self.values(&["-v", "--volume", "--mount", "--tmpfs"]);
        let mut paths = mounts.iter().flat_map(|mount| mount.split([':', ',', '=']));
        let has_mount = paths.any(|path| ["/root", CACHE].contains(&path.trim_end_matches('/')));

        !has_mount && self.values(&["-u", "--user"]).is_empty()
    }
}

impl<'a> ClientOption<'a> {
    /// Parses the option with which `words` begin. `None` if its value is missing.
    fn parse(words: &'a [String]) -> Option<Self> {
        let word = words.first()?.as_str();
        let in_one_word = |name: &str, value| Some(Self { name: name.to_owned(), value, words: &words[..1] });

        let name = if word.starts_with("--") {
            match word.split_once('=') {
                Some((name, value)) => return in_one_word(name, value),
                None if word == "--" || LONG_SWITCHES.contains(&word) => return in_one_word(word, ""),
                None => word.to_owned(),
            }
        } else {
            // Switches may share a word with each other, and with one further option, as in `-itp8000:8000`.
            let mut letters = word[1..].trim_start_matches(|letter| SHORT_SWITCHES.contains(letter)).chars();
            let Some(letter) = letters.next() else { return in_one_word(word, "") };
            let name = format!("-{letter}");
            if !letters.as_str().is_empty() {
                return in_one_word(&name, letters.as_str().trim_start_matches('='));
            }
            name
        };

        Some(Self { name, value: words.get(1)?, words: &words[..2] })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(command: &str) -> Option<String> {
        let command: Vec<_> = command.split(' ').map(str::to_owned).collect();
        let env = [("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")].into();
        let words = ContainerRun::parse(&command)?.with_ossc("/bin/o".as_ref(), &["run".to_owned()], &env)?;

        let line = words.join(" ").replace("-v /bin/o:/ossc-agent:ro --entrypoint /ossc-agent", "OSSC");
        Some(line.replace("-v ossc-cache:/root/.cache", "CACHE"))
    }

    #[test]
    fn the_line_keeps_the_options_and_names_the_engine_of_the_image() {
        for (typed, suggested) in [
            (
                "docker run --gpus all --ipc=host --rm -itp 80:80 vllm/vllm-openai:latest --model a/b",
                "docker run --gpus all --ipc=host --rm -itp 80:80 CACHE OSSC vllm/vllm-openai:latest run vllm serve --model a/b",
            ),
            (
                "sudo podman container run -u1000 ghcr.io/ggml-org/llama.cpp:server-cuda -hf a/b",
                "sudo podman container run -u1000 OSSC ghcr.io/ggml-org/llama.cpp:server-cuda run /app/llama-server -hf a/b",
            ),
            (
                "docker run -v /c:/root/.cache/ -e AWS_ACCESS_KEY_ID=x lmsysorg/sglang sglang serve s3://abc/m",
                "docker run -v /c:/root/.cache/ -e AWS_ACCESS_KEY_ID=x -e AWS_SECRET_ACCESS_KEY OSSC lmsysorg/sglang run sglang serve s3://abc/m",
            ),
            (
                "docker run --entrypoint python3 -d vllm/vllm-openai serve.py",
                "docker run -d CACHE OSSC vllm/vllm-openai run python3 serve.py",
            ),
            ("docker -D --context x run ours", "docker -D --context x run CACHE OSSC ours run ENGINE"),
            ("docker run ours --model a/b", "docker run CACHE OSSC ours run ENGINE --model a/b"),
        ] {
            assert_eq!(line(typed).as_deref(), Some(suggested));
        }
    }

    #[test]
    fn other_commands_get_no_line() {
        for typed in [
            "docker",
            "docker run",
            "docker --context",
            "docker run --name",
            "docker compose run a",
            "docker run --entrypoint /ossc-agent image run vllm serve a/b",
        ] {
            assert_eq!(line(typed), None, "{typed}");
        }
    }
}
