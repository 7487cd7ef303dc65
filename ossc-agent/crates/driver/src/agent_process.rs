//! Runs the child process that downloads one model for the CSI driver, and restarts it.
//!
//! Each [copy](crate::model_copy) has an agent, which downloads the files. Pods may start meanwhile, because the agent
//! blocks each read until its bytes have arrived.
//!
//! The driver's direct child is `ossc-agent supervise`, and that supervisor starts the agent. An agent in a container
//! of its own is started in the same way, so readers are protected alike in both cases.

use std::cell::{Cell, RefCell};
use std::fs;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::Stdio;
use std::rc::Rc;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::Error;
use super::agent_spec::AgentSpec;
use super::model_copy::{ModelCopy, write_json};
use super::node_status::NodeStatus;
use ossc_base::{env_vars, error_chain};
use ossc_status::snapshot::Snapshot;
use ossc_sys::file::ignore_missing;
use ossc_sys::procfs;

/// The first pause before a restart. The pause doubles with each restart, up to `LONGEST_PAUSE`.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// The agent of a copy.
pub(super) struct AgentProcess {
    launch: Rc<Launch>,
    /// Sending `true` tells `task` to stop the child, and not to restart it.
    stop: watch::Sender<bool>,
    /// The task that runs and restarts the child. `None` once [`Self::stop`] has been called.
    task: RefCell<Option<JoinHandle<()>>>,
    started: Instant,
}

/// What is needed to start the agent, and the result of its last run.
struct Launch {
    copy: Rc<ModelCopy>,
    source: AgentSpec,
    node: &'static NodeStatus,
    /// The file with the key that peers share. Without it, the driver sets up no peers.
    psk_file: Option<PathBuf>,
    /// Directories of other copies, from which the agent may copy identical files.
    other_copies: Vec<PathBuf>,
    /// Process id of the child, which is the agent's supervisor.
    supervisor: Cell<Option<u32>>,
    /// Why the child has exited, or `None` while it runs.
    failure: RefCell<Option<String>>,
}

impl AgentProcess {
    pub(super) fn start(
        copy: Rc<ModelCopy>,
        source: AgentSpec,
        node: &'static NodeStatus,
        psk_file: Option<PathBuf>,
        other_copies: Vec<PathBuf>,
    ) -> Self {
        let launch = Rc::new(Launch {
            copy,
            source,
            node,
            psk_file,
            other_copies,
            supervisor: None.into(),
            failure: None.into(),
        });

        let (stop, stopped) = watch::channel(false);
        let task = tokio::task::spawn_local(Rc::clone(&launch).keep_running(stopped));
        Self { launch, stop, task: Some(task).into(), started: Instant::now() }
    }

    /// The settings and credentials with which the agent was started.
    pub(super) fn source(&self) -> &AgentSpec {
        &self.launch.source
    }

    pub(super) fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Returns the status of the download, or `None` until the agent has made the files visible.
    pub(super) async fn status(&self) -> Result<Option<Snapshot>, Error> {
        let record = self.launch.copy.record();
        if let Some(reason) = self.launch.failure.borrow().clone() {
            return Err(Error::Load { url: record.url, reason });
        }

        // Accept a status only from the agent that this driver has started. An agent from another pod may still be
        // serving the same directory, with another version of the model.
        let is_from_own_agent = |status: &Snapshot| {
            procfs::parent_pid(status.agent.pid)
                .is_ok_and(|parent| Some(parent) == self.launch.supervisor.get())
        };
        Ok(ossc_status::Client::new(&record.dir).status().await.ok().filter(is_from_own_agent))
    }

    /// Whether the agent cannot start, or cannot fetch some files.
    pub(super) async fn is_failing(&self) -> bool {
        match self.status().await {
            Ok(Some(status)) => !status.refused.is_empty(),
            Ok(None) => false,
            Err(_) => true,
        }
    }

    /// Asks the agent to exit. Programs that are waiting for missing bytes stay blocked until the next agent runs.
    pub(super) fn request_stop(&self) {
        self.stop.send_replace(true);
    }

    /// Stops the agent, and waits for it to exit.
    pub(super) async fn stop(&self) {
        self.request_stop();
        if let Some(task) = self.task.take() {
            // An error means that the task has panicked or was cancelled, so there is nothing left to wait for.
            task.await.ok();
        }
    }
}

impl Launch {
    /// Runs the child, and restarts it after a pause whenever it exits. Returns when `stopped` becomes true.
    async fn keep_running(self: Rc<Self>, mut stopped: watch::Receiver<bool>) {
        let mut pause = FIRST_PAUSE;
        while !*stopped.borrow() {
            self.failure.replace(None);
            let failure = self.run(&mut stopped).await.unwrap_or_else(|error| error_chain(&error));
            self.failure.replace(Some(failure));
            // Stop announcing this agent to the other nodes. Otherwise the node's label for the model would still say
            // `loading`, and would attract more pods to a node on which the download has ended.
            self.node.withdraw(&self.copy.id);

            let was_stopped_during_pause =
                tokio::time::timeout(pause, stopped.wait_for(|is_stopped| *is_stopped)).await.is_ok();
            if was_stopped_during_pause {
                break;
            }
            pause = LONGEST_PAUSE.min(pause * 2);
        }
    }

    /// Runs one child until it exits, and forwards its log. Returns `Ok` with the reason why the child exited, or
    /// `Err` if the driver could not start it or wait for it.
    async fn run(&self, stopped: &mut watch::Receiver<bool>) -> Result<String, Error> {
        let record = self.copy.record();
        write_json(&self.copy.config_file(), &self.config().await)?;

        // The agent writes its fatal error into this file. Remove the error of the previous run.
        let error_file = self.copy.error_file();
        ignore_missing(fs::remove_file(&error_file)).map_err(Error::io("remove", &error_file))?;

        let mut child = self.command()?.spawn().map_err(Error::io("start the agent of", &record.dir))?;
        self.supervisor.set(child.id());
        self.forward_log(&mut child, stopped).await?;

        let status = child.wait().await.map_err(Error::io("wait for the agent of", &record.dir))?;
        let error = fs::read_to_string(error_file).ok().filter(|error| !error.is_empty());
        Ok(error.unwrap_or_else(|| format!("the agent exited with {status}")))
    }

    /// The command line and the environment of a child.
    fn command(&self) -> Result<Command, Error> {
        let record = self.copy.record();
        let file = self.copy.config_file();

        let mut command = Command::new(std::env::current_exe().map_err(Error::io("find", "this program"))?);
        // The agent's log is its standard error, which `forward_log` reads.
        command.args(["supervise", "--config"]).arg(file).stdin(Stdio::null()).stderr(Stdio::piped());
        command
            .env_clear()
            .envs(self.source.environment())
            .env(env_vars::internal::OSSC_VOLUME_VERSION, &record.content.version);
        if let Some(folder) = record.subfolder() {
            command.env(env_vars::internal::OSSC_VOLUME_FOLDER, folder);
        }
        // The variable has one path per line.
        let other_copies: Vec<_> = self.other_copies.iter().map(|path| path.as_os_str()).collect();
        command.env(env_vars::internal::OSSC_VOLUME_COPIES, other_copies.join("\n".as_ref()));
        command.env(env_vars::internal::OSSC_VOLUME_ERROR_FILE, self.copy.error_file());

        Ok(command)
    }

    /// Forwards the child's log until it ends. Sends SIGTERM to the child when `stopped` becomes true.
    async fn forward_log(&self, child: &mut Child, stopped: &mut watch::Receiver<bool>) -> Result<(), Error> {
        let log = child
            .stderr
            .take()
            .ok_or_else(|| Error::io("read", "the agent's log")(std::io::ErrorKind::NotFound.into()))?;
        let mut lines = BufReader::new(log).split(b'\n');
        let mut is_stopping = false;
        loop {
            tokio::select! {
                line = lines.next_segment() => {
                    let Ok(Some(line)) = line else { break };
                    self.log(&String::from_utf8_lossy(&line));
                }
                _ = stopped.wait_for(|is_stopped| *is_stopped), if !is_stopping => {
                    is_stopping = true;
                    // The driver has not waited for the child yet. So even if the child has exited, no other process
                    // can have its id, and a failed `kill` does not matter.
                    if let Some(pid) = child.id() {
                        kill(Pid::from_raw(pid.cast_signed()), Signal::SIGTERM).ok();
                    }
                }
            }
        }

        Ok(())
    }

    /// Returns the content of the agent's configuration file. The Helm chart's settings for peers override the settings
    /// that the driver chooses.
    async fn config(&self) -> Value {
        let record = self.copy.record();
        let mut config = self.source.config.clone();
        // A copy never changes its version, so the agent must not react to changes of the source.
        config.remove("onChange");

        let mut config = Value::Object(config);
        config["modelDir"] = json!(record.dir);
        config["inMemory"] = json!(record.in_memory);
        if let Some(directory) = &record.disk_dir {
            config["copyDir"] = json!(directory);
        }
        // Name the exact commit, because a branch may have moved since the copy was created.
        if let Some((url, endpoint)) = &record.content.commit {
            config["from"] = json!(url);
            config["endpoint"] = json!(endpoint);
        }

        if let Some(psk_file) = &self.psk_file {
            // Tell the other nodes about this agent. The result lists the agents that download the same version.
            let mut peers = self.node.announce(&self.copy.id, &record).await;
            peers["pskFile"] = json!(psk_file);
            for (key, value) in config["peers"].as_object().into_iter().flatten() {
                peers[key] = value.clone();
            }
            config["peers"] = peers;
        }
        config
    }

    /// Writes a line of the agent's log to the driver's log, and adds the name of the copy.
    fn log(&self, line: &str) {
        let name = self.copy.name();
        // The line is either a JSON object, which gets a new first field, or plain text.
        let line = match line.strip_prefix('{') {
            Some(fields) => format!("{{\"model\":{},{fields}\n", json!(name)),
            None => format!("{line} model={name}\n"),
        };
        // Ignore a failure, because a lost log line must not end a download.
        std::io::stderr().write_all(line.as_bytes()).ok();
    }
}
