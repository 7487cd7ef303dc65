//! Starts the program through each entrance, as the manual tells users to, and ends it.

use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::FILES_VISIBLE;
use e2e::events::{Event, EventLog, named, text};
use e2e::fake_systemd::FakeSystemd;
use e2e::origin::REPOSITORY;
use e2e::user;
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use serde_json::json;

use super::cell::{Cell, Entrance, History, Place, Program, User};
use super::model::{EDITED_FILE, FIRST_GGUF_SHARD, SHARDS, TRAINER_FILE, Version};
use super::node::{CONNECTOR_LIBRARY, Node, Running, TIME_LIMIT, retry};
use super::rules::private::UMASK_OF_SERVICE;
use super::volume::Mount;

/// The program reports that it has read the configuration and one shard.
pub(super) const FIRST_SHARD_READ: &str = "first_shard_read";
/// The program reports that it has read the model or failed.
pub(super) const SERVER_DONE: &str = "serve_done";
/// The program's worker reports that it has read the model or failed.
const WORKER_DONE: &str = "worker_done";

/// One start of the program.
pub(super) struct Start<'a> {
    node: &'a Node,
    pub(super) cell: Cell,
    /// The service or the driver, which runs before the program does.
    daemon: Option<Running>,
    systemd: Option<FakeSystemd>,
    mount: Option<Mount>,
    /// The program, with the commands that lead to it.
    program: Option<Running>,
    /// The daemon has ended or refused the volume, so that no program starts.
    is_refused: bool,
    /// The number of workers that the server was told to start.
    workers: usize,
}

/// The names of the files that the program reads. Only an entrance that knows of an engine may leave one out.
pub(super) fn wanted_files(cell: Cell) -> impl Iterator<Item = &'static str> {
    let is_for_engine =
        matches!(cell.entrance, Entrance::DownloadCache | Entrance::RunUrl | Entrance::RunHub);
    Version::One
        .files()
        .iter()
        .map(|file| file.name)
        .filter(|name| *name != EDITED_FILE)
        .filter(move |name| !is_for_engine || *name != TRAINER_FILE)
        .filter(move |name| !cell.program.reads_gguf() || SHARDS.contains(name))
}

/// Does what an administrator does once for the entrance of this cell.
pub(super) fn prepare(node: &Node, cell: Cell) -> anyhow::Result<()> {
    if cell.entrance == Entrance::Connector {
        let expire_seconds = u8::from(cell.history == History::ExpiredFile);
        node.install_connector(&json!({"logFormat": "json", "expireTimeSec": expire_seconds}))?;
    }
    Ok(())
}

/// The options of the service and of `run`.
fn options(node: &Node, cell: Cell) -> Vec<String> {
    let in_memory = cell.place == Place::MemoryWithCopy || cell.has_tmpfs();

    let options = [
        (true, "--log-format=json".to_owned()),
        (true, format!("--request-timeout={}", node.request_timeout_sec)),
        // The probes change no byte, and would slow down the reads of all other cells.
        (cell.has_agent(), "--no-observe".to_owned()),
        (cell.has_model_dir(), format!("--from={}", node.source.url())),
        (cell.has_model_dir(), format!("--model-dir={}", node.model_dir().display())),
        (in_memory, "--in-memory".to_owned()),
        (cell.has_copy_dir(), format!("--copy-dir={}", node.copy_dir().display())),
        (cell.history == History::ExpiredFile, "--expire-time=1".to_owned()),
        (cell.program == Program::OtherWithLibrary, "--ld-preload=on".to_owned()),
        (cell.program == Program::EngineWithoutLibrary, "--ld-preload=off".to_owned()),
    ];
    options.into_iter().filter_map(|(is_given, option)| is_given.then_some(option)).collect()
}

/// The command that leads to the program.
fn program_command(node: &Node, cell: Cell, mount: Option<&Mount>) -> Command {
    let url = node.source.url();
    let folder = mount.map_or_else(|| node.model_dir().display().to_string(), Mount::target);

    let with = |user, words: &[&str]| {
        let mut command = node.command(user, words[0]);
        command.args(&words[1..]).env("FILES", Vec::from_iter(wanted_files(cell)).join(" "));
        // ossc has not started this program, and can know of it only by its mappings.
        if matches!(cell.entrance, Entrance::Service | Entrance::Download | Entrance::DownloadCache) {
            command.env("KEEPS_MAPPED", "1");
        }
        command
    };

    let run = |model: &str| {
        let options = options(node, cell);
        let file = format!("{model}{FIRST_GGUF_SHARD}");
        let adapter = format!("sql={model}");
        let program: &[&str] = match cell.program {
            Program::Engine | Program::EngineWithoutLibrary => &["vllm", "serve", model],
            Program::Other | Program::OtherWithLibrary => &["server", "serve", model],
            Program::GgufModel => &["llama-server", "-m", &file],
            Program::GgufDraft => &["llama-server", "-md", &file, "-m", "/base.gguf"],
            Program::Adapter => &["vllm", "serve", "/base", "--lora-modules", &adapter],
        };
        let options = Vec::from_iter(options.iter().map(String::as_str));
        with(cell.user, &[&["ossc-agent", "run"], &options[..], program].concat())
    };

    let download = |target: &str| {
        // Only the last line of a complete download names the folder.
        let script = r#"lines=$(ossc-agent download --json --log-format=json "$0" "$1")
            folder=${lines##*'"model_dir":"'}; exec vllm serve "${folder%%'"'*}""#;
        with(cell.user, &["sh", "-ec", script, &url, target])
    };
    match cell.entrance {
        Entrance::Service | Entrance::Volume => with(User::Ordinary, &["vllm", "serve", &folder]),
        Entrance::Download => download(&folder),
        Entrance::DownloadCache => download("--cache"),
        Entrance::Python => with(cell.user, &["env", &format!("PYTHON_LOADS={url}"), "server", "serve", "-"]),
        Entrance::RunFolder => run(&folder),
        Entrance::RunUrl => run(&url),
        Entrance::RunHub => run(REPOSITORY),
        Entrance::Connector => {
            let mut command = with(cell.user, &["bash", "-c", "server; exit $?"]);
            command.env("LD_PRELOAD", CONNECTOR_LIBRARY).env("ENABLE_CONNECTOR", "1");
            command.env("OSS_PATH", url).env("MODEL_DIR", folder);
            command
        }
    }
}

fn find(log: &EventLog, name: &str) -> Option<Event> {
    named(&log.snapshot(), name).next().cloned()
}

impl<'a> Start<'a> {
    fn new(node: &'a Node, cell: Cell) -> Self {
        Self {
            node,
            cell,
            daemon: None,
            systemd: None,
            mount: None,
            program: None,
            is_refused: false,
            workers: 0,
        }
    }

    /// Begins a start, and returns at once.
    pub(super) fn begin(node: &'a Node, cell: Cell) -> anyhow::Result<Self> {
        let mut start = Self::new(node, cell);
        match cell.entrance {
            Entrance::Service => {
                let mut service = node.command(User::Root, "ossc-agent");
                service.env("NOTIFY_SOCKET", start.systemd.insert(FakeSystemd::start()?).socket());
                service.args(options(node, cell)).gid(user::ID);
                start.daemon = Some(node.spawn_with_umask(&mut service, UMASK_OF_SERVICE)?);
            }
            Entrance::Volume => {
                let (driver, mount) = Mount::begin(node, cell)?;
                start.daemon = Some(driver);
                start.mount = Some(mount);
            }
            _ => start.program = Some(node.spawn(&mut program_command(node, cell, None))?),
        }
        Ok(start)
    }

    /// Begins a start of the program on the model directory, as the last arguments of the command `wrapper`.
    pub(super) fn on_folder(node: &'a Node, cell: Cell, wrapper: &[&str]) -> anyhow::Result<Self> {
        let folder = node.model_dir().display().to_string();
        let words = [wrapper, &["vllm", "serve", &folder]].concat();
        let mut command = node.command(cell.user, words[0]);
        command.args(&words[1..]).env("FILES", Vec::from_iter(wanted_files(cell)).join(" "));

        Ok(Self { program: Some(node.spawn(&mut command)?), ..Self::new(node, cell) })
    }

    /// Begins a second start of the same model. A node has only one service and one driver.
    pub(super) fn begin_another(&self) -> anyhow::Result<Self> {
        let cell = self.cell;
        match &self.mount {
            Some(mount) => Ok(Self { mount: Some(mount.again()?), ..Self::new(self.node, cell) }),
            None if cell.entrance == Entrance::Service => {
                let entrance = Entrance::RunFolder;
                Self::begin(self.node, Cell { entrance, place: Place::Disk, history: History::First, ..cell })
            }
            None => Self::begin(self.node, cell.after_upload()),
        }
    }

    /// Starts the program if its daemon has become ready, as systemd and the kubelet do. Returns whether the start has
    /// ended.
    fn advance(&mut self) -> anyhow::Result<bool> {
        if self.program.is_none() && !self.is_refused {
            let answer = match (&mut self.mount, &mut self.daemon) {
                (Some(mount), _) => mount.answer(),
                (None, Some(daemon)) if find(&daemon.log, FILES_VISIBLE).is_some() => Some(true),
                (None, Some(daemon)) => (!daemon.process.is_running()?).then_some(false),
                (None, None) => Some(false),
            };
            self.is_refused = answer == Some(false);
            if answer == Some(true) {
                self.program =
                    Some(self.node.spawn(&mut program_command(self.node, self.cell, self.mount.as_ref()))?);
            }
        }

        match &mut self.program {
            Some(program) => Ok(!program.process.is_running()?),
            None => Ok(self.is_refused),
        }
    }

    /// Waits until `check` finds something. Returns `None` if the start has ended without it.
    pub(super) fn wait<T>(
        &mut self,
        what: &str,
        check: impl Fn(&Self) -> Option<T>,
    ) -> anyhow::Result<Option<T>> {
        retry(TIME_LIMIT, || {
            let has_ended = self.advance()?;
            let found = check(self);
            ensure!(found.is_some() || has_ended, "still waiting for {what}");
            Ok(found)
        })
    }

    /// The program's report of this name so far.
    pub(super) fn report(&mut self, name: &str) -> anyhow::Result<Option<Event>> {
        self.advance()?;
        Ok(self.program.as_ref().and_then(|program| find(&program.output, name)))
    }

    /// Waits for a report of the program. Returns `None` if the start has ended without it.
    pub(super) fn wait_for_report(&mut self, name: &str) -> anyhow::Result<Option<Event>> {
        self.wait_for_nth_report(name, 0)
    }

    fn wait_for_nth_report(&mut self, name: &str, index: usize) -> anyhow::Result<Option<Event>> {
        let nth = |reports: Vec<Event>| named(&reports, name).nth(index).cloned();
        let found = self.wait(name, |start| nth(start.program.as_ref()?.output.snapshot()))?;

        // The thread that reads the reports may not have the last one yet.
        Ok(found.or_else(|| nth(self.program.as_ref()?.output.wait_for_end(TIME_LIMIT))))
    }

    /// Tells the server to start a worker, and returns the worker's report. Returns `None` if the server has ended.
    pub(super) fn run_worker(&mut self) -> anyhow::Result<Option<Event>> {
        let input = self.program.as_mut().and_then(|program| program.process.child().stdin.as_mut());
        if input.is_none_or(|input| input.write_all(b"\n").is_err()) {
            return Ok(None);
        }

        self.workers += 1;
        self.wait_for_nth_report(WORKER_DONE, self.workers - 1)
    }

    /// The process of the command that leads to the program.
    pub(super) fn pid(&self) -> anyhow::Result<Pid> {
        self.program.as_ref().context("no program runs")?.process.pid()
    }

    /// What ossc and the program have written to standard error so far.
    pub(super) fn log(&self) -> String {
        Vec::from_iter(self.daemon.iter().chain(&self.program).map(|running| text(&running.log.snapshot())))
            .join("\n")
    }

    /// Ends the program and its pod. Returns whether the program has succeeded.
    pub(super) fn end_program(&mut self) -> anyhow::Result<bool> {
        let mut has_succeeded = self.program.is_some();
        if let Some(program) = &mut self.program {
            program.process.child().stdin.take();
            has_succeeded = program.process.wait(TIME_LIMIT)?.success();
        }

        if let Some(mount) = self.mount.take() {
            mount.delete_pod()?;
        }
        Ok(has_succeeded)
    }

    /// Ends the program and then its daemon, and waits until no process is left. Returns whether all have succeeded.
    pub(super) fn end(mut self) -> anyhow::Result<bool> {
        let mut has_succeeded = self.end_program()?;

        if let Some(daemon) = &mut self.daemon
            && daemon.process.is_running()?
        {
            if has_succeeded {
                daemon.process.signal(Signal::SIGTERM)?;
                has_succeeded = daemon.process.wait(TIME_LIMIT)?.success();
            } else if self.cell.entrance == Entrance::Volume {
                // After SIGTERM, the keeper of an incomplete copy waits for the next driver. It dies with the pod.
                self.node.kill("")?;
            } else {
                daemon.process.signal(Signal::SIGINT)?;
            }
        }

        self.node.wait_until_idle()?;
        Ok(has_succeeded)
    }
}
