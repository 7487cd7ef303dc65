//! Test node with a model directory, a state directory and a bucket. The model directory is on a file system that the
//! test selects.
//!
//! Most tests start with one. It only owns these directories and the server. Agents and readers are started from it and
//! must be dropped before it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use oss_server::Config;

use crate::agent::AgentCommand;
use crate::content::Target;
use crate::origin::{ModelFile, Origin};
use crate::scratch::{FileSystem, Scratch};
use crate::user;

/// Size of the file system: 1.5 GiB, enough for the models of the tests and some copies. The image is sparse.
const FILE_SYSTEM_BYTES: u64 = 3 << 29;

/// Directories and bucket of one test.
#[derive(Debug)]
pub struct TestNode {
    disk: Scratch,
    state: Scratch,
    origin: Origin,
}

impl TestNode {
    /// Creates a node whose model directory is on a new file system, and starts a server with this configuration.
    pub fn new(file_system: FileSystem, config: Config, files: Vec<ModelFile>) -> anyhow::Result<Self> {
        Self::on_disk(Scratch::mounted(file_system, FILE_SYSTEM_BYTES)?, config, files)
    }

    /// Creates a node on an existing file system.
    pub fn on_disk(disk: Scratch, config: Config, files: Vec<ModelFile>) -> anyhow::Result<Self> {
        let origin = Origin::start(config, files)?;
        let node = Self { disk, state: Scratch::directory()?, origin };

        for directory in [node.model_dir(), node.scratch_dir()] {
            std::fs::create_dir(&directory).with_context(|| format!("make {}", directory.display()))?;
        }
        user::allow_writes(&node.scratch_dir())?;

        Ok(node)
    }

    /// The file system of the model directory.
    #[must_use]
    pub fn disk(&self) -> &Scratch {
        &self.disk
    }

    /// The same node without its file system. The test sets `MODEL_DIR` to another model directory.
    pub fn without_disk(self) -> anyhow::Result<Self> {
        Ok(Self { disk: Scratch::directory()?, ..self })
    }

    /// The bucket.
    #[must_use]
    pub fn origin(&self) -> &Origin {
        &self.origin
    }

    /// The model directory.
    #[must_use]
    pub fn model_dir(&self) -> PathBuf {
        self.disk.path().join("model")
    }

    /// A directory for copies on the same file system, writable for all users.
    #[must_use]
    pub fn scratch_dir(&self) -> PathBuf {
        self.disk.path().join("copies")
    }

    /// The agent's state directory.
    #[must_use]
    pub fn state_dir(&self) -> &Path {
        self.state.path()
    }

    /// The files that the agent creates for the model.
    #[must_use]
    pub fn targets(&self) -> Vec<Target> {
        self.origin.targets(&self.model_dir())
    }

    /// An agent that loads this model into the model directory. All settings are environment variables, so a test can
    /// override each one with a flag or another value.
    #[must_use]
    pub fn agent(&self) -> AgentCommand {
        AgentCommand::new(self.state_dir()).envs(self.origin.environment()).env("MODEL_DIR", self.model_dir())
    }

    /// Compares every byte of every file of the model.
    pub fn verify_files(&self) -> anyhow::Result<()> {
        for (file, target) in self.origin.files().iter().zip(self.targets()) {
            target.verify_file(file.size)?;
        }
        Ok(())
    }

    /// Waits until the server has sent this share of the model, in percent.
    pub fn wait_sent_percent(&self, percent: u64, limit: Duration) -> anyhow::Result<()> {
        self.origin.wait_sent(self.origin.size() / 100 * percent, limit)
    }
}
