//! The machine of a case, with the commands that its user types.

use std::fs;
use std::path::Path;
use std::process::{Command, ExitStatus};

use anyhow::Context;
use e2e::events::{Event, named};
use e2e::origin::{PREFIX, REPOSITORY};
use e2e::scratch::{run, unmount};
use nix::mount::{MsFlags, mount};
use oss_server::{Object, Server};
use serde_json::json;

use super::case::{Case, Entrance, Llama, Medium, Plot};
use super::model::Model;
use crate::matrix::cell::SourceKind;
use crate::matrix::entrance::SERVER_DONE;
use crate::matrix::model::Version;
use crate::matrix::node::{CONNECTOR_LIBRARY, Node, Running, TIME_LIMIT, install_script};
use crate::matrix::source::Source;
use crate::run::conda;

/// The smallest size, so that a shard has many blocks, as in a real model.
const BLOCK_SIZE: &str = "128K";

/// A node of the matrix, with the engine and the model of a case.
pub(super) struct Machine {
    pub(super) node: Node,
    pub(super) model: Model,
    case: Case,
}

/// How a command has ended.
pub(super) struct Outcome {
    pub(super) status: ExitStatus,
    /// What the engine has read, or its error. `None` if it has not come that far.
    pub(super) report: Option<Event>,
}

impl Machine {
    /// Sets up a machine whose source has version one, and whose disk has room.
    pub(super) fn new(case: Case) -> anyhow::Result<Self> {
        let model = Model::for_entrance(case.entrance)?;
        let node = Node::new(if case.entrance.uses_hub() { SourceKind::Hub } else { SourceKind::Bucket })?;
        let mut machine = Self { node, model, case };

        match case.entrance {
            Entrance::RunLlama => {
                // llama.cpp sends no token of another form than that of huggingface.co.
                machine.node.source = Source::public_hub()?;
                install_script("llama-server", include_str!("llama_server.py"))?;
            }
            Entrance::Connector => {
                machine.node.install_connector(&json!({"blockSize": BLOCK_SIZE}))?;
            }
            _ => {}
        }

        machine.publish(Version::One)?;
        Ok(machine)
    }

    pub(super) fn server(&self) -> anyhow::Result<&Server> {
        self.node.source.server().context("the source is a share")
    }

    /// The server's key for a file of the model.
    pub(super) fn key_of(&self, name: &str) -> String {
        if self.case.entrance.uses_hub() { name.to_owned() } else { format!("{PREFIX}{name}") }
    }

    pub(super) fn publish(&self, version: Version) -> anyhow::Result<()> {
        self.node.source.publish(version)?;
        if self.case.entrance == Entrance::RunLlama {
            for file in self.model.files(version) {
                self.server()?.put(file.name, Object::bytes(file.bytes.clone()));
            }
        }
        Ok(())
    }

    /// Gives ossc the reason for memory that the case has.
    pub(super) fn prepare_medium(&self) -> anyhow::Result<()> {
        match self.case.medium {
            Medium::Disk | Medium::RequestedMemory => Ok(()),
            Medium::OnlyMemory => self.node.fill_disk(),
            Medium::ChosenMemory => {
                // Only this machine sees the limit. The kernel's own would slow down all other tests.
                fs::write("/run/dirty_bytes", "8192\n")?;
                bind(Path::new("/run/dirty_bytes"), Path::new("/proc/sys/vm/dirty_bytes"))
            }
        }
    }

    /// Begins a start with ossc.
    pub(super) fn start(&self) -> anyhow::Result<Running> {
        let url = self.node.source.url();
        let folder = self.node.model_dir().display().to_string();

        let mut command = match self.case.entrance {
            Entrance::RunHub | Entrance::RunLlama | Entrance::RunUrl => self.run(&[]),
            Entrance::RunFolder => self.run(&["--from", &url, "--model-dir", &folder]),
            Entrance::DownloadFolder => self.download(&[&url, &folder]),
            Entrance::DownloadHub => self.download(&[&url]),
            Entrance::Connector => {
                let mut command = self.engine();
                command.env("LD_PRELOAD", CONNECTOR_LIBRARY).env("ENABLE_CONNECTOR", "1");
                command.env("OSS_PATH", url).env("MODEL_DIR", folder);
                command
            }
        };
        self.node.spawn(&mut command)
    }

    fn run(&self, options: &[&str]) -> Command {
        let mut command = self.command("ossc-agent");
        command.args(["run", "--block-size", BLOCK_SIZE]).args(self.connection_options()).args(options);

        if self.case.medium == Medium::RequestedMemory {
            command.arg("--in-memory");
        }

        command.args(self.engine_words());
        command
    }

    fn download(&self, arguments: &[&str]) -> Command {
        let mut command = self.command("ossc-agent");
        command
            .args(["download", "--block-size", BLOCK_SIZE])
            .args(self.connection_options())
            .args(arguments);
        command
    }

    /// Keeps a start under a health check to the 8 connections that it begins with. On a busy machine the first response
    /// is late, and ossc would open 32. They would share half of this small model, and none would complete its block.
    fn connection_options(&self) -> &'static [&'static str] {
        match self.case.plot {
            Plot::HealthCheck => &["--threads", "2", "--connections", "4"],
            Plot::RandomStops => &[],
        }
    }

    /// The engine of the case without ossc.
    pub(super) fn engine(&self) -> Command {
        let [program, arguments @ ..] = self.engine_words();
        let mut command = self.command(&program);
        command.args(arguments);
        command
    }

    /// An engine that downloads the files of the case with huggingface_hub, without ossc.
    pub(super) fn hub_client(&self) -> Command {
        let mut command = self.command("vllm");
        command.args(["serve", REPOSITORY]);
        command
    }

    fn engine_words(&self) -> [String; 3] {
        let model = match self.case.entrance {
            Entrance::RunLlama => return ["llama-server", "-hf", REPOSITORY].map(str::to_owned),
            Entrance::RunHub | Entrance::DownloadHub => REPOSITORY.to_owned(),
            Entrance::RunUrl => self.node.source.url(),
            Entrance::RunFolder | Entrance::Connector | Entrance::DownloadFolder => {
                self.node.model_dir().display().to_string()
            }
        };
        ["vllm".to_owned(), "serve".to_owned(), model]
    }

    fn command(&self, program: &str) -> Command {
        let names: Vec<_> = self.model.files(Version::One).iter().map(|file| file.name).collect();
        let mut command = self.node.command(self.case.user, program);
        command.env("FILES", names.join(" "));

        if self.case.llama == Llama::Real {
            command.env("REAL_SERVER", format!("{}/bin/llama-server", conda::PREFIX));
        }
        command
    }

    /// Runs an engine until it has read the model or failed.
    pub(super) fn run_to_end(&self, command: &mut Command) -> anyhow::Result<Outcome> {
        self.finish(self.node.spawn(command)?)
    }

    /// Tells the engine to exit once it has the model, and waits until no process is left.
    pub(super) fn finish(&self, mut running: Running) -> anyhow::Result<Outcome> {
        drop(running.process.child().stdin.take());
        let status = running.process.wait(TIME_LIMIT)?;
        self.node.wait_until_idle()?;

        let output = running.output.wait_for_end(TIME_LIMIT);
        let report = named(&output, SERVER_DONE).next().cloned();
        Ok(Outcome { status, report })
    }

    /// Runs `trial` on a copy of all caches and folders, so that it repairs nothing for the next start.
    pub(super) fn on_copy(&self, trial: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
        let copy = Path::new("/run/copy");
        let models = self.node.models();
        run(Command::new("cp").arg("-a").arg(&models).arg(copy))?;
        bind(copy, &models)?;

        trial()?;

        unmount(&models)?;
        Ok(fs::remove_dir_all(copy)?)
    }

    /// Whether all threads of the machine are waiting, so that they have processed what they received.
    pub(super) fn is_waiting(&self) -> anyhow::Result<bool> {
        for pid in self.node.processes()? {
            // A process or thread may have exited since the listing.
            for thread in fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
                let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();

                // The state follows the name (proc_pid_stat(5)).
                if stat.rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with('R')) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}

fn bind(source: &Path, target: &Path) -> anyhow::Result<()> {
    mount(Some(source), target, None::<&str>, MsFlags::MS_BIND, None::<&str>)
        .with_context(|| format!("mount {} on {}", source.display(), target.display()))
}
