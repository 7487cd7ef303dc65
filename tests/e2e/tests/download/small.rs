//! A download of a few bytes, for tests of settings and protocols.
//!
//! Its network namespace has only a loopback device, so an agent that misses a setting reaches no real store.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{AgentCommand, AgentOutput, exit};
use e2e::scratch::{Scratch, run};
use nix::sched::{CloneFlags, unshare};
use oss_server::{ACCESS_KEY_ID, ACCESS_KEY_SECRET, Config, Dialect, Fault, Object, Server};

/// Name and contents of the only file of the model.
pub(crate) const FILE: &str = "model.bin";
pub(crate) const CONTENTS: &[u8] = b"123456789";
/// The model in a bucket.
pub(crate) const IN_BUCKET: &str = "s3://test-bucket/";
pub(crate) const KEYS: [(&str, &str); 2] =
    [("AWS_ACCESS_KEY_ID", ACCESS_KEY_ID), ("AWS_SECRET_ACCESS_KEY", ACCESS_KEY_SECRET)];

/// A server with the model, and a home directory.
pub(crate) struct SmallDownload {
    pub(crate) server: Server,
    home: Scratch,
}

impl SmallDownload {
    /// Moves the calling thread into a new namespace, and starts the server there.
    pub(crate) fn new(dialect: Dialect, config: Config) -> anyhow::Result<Self> {
        unshare(CloneFlags::CLONE_NEWNET).context("create a network namespace, which needs root")?;
        run(Command::new("ip").args(["link", "set", "lo", "up"]))?;
        let bucket = if dialect.is_hub() { "org/name".to_owned() } else { config.bucket.clone() };
        let server = Server::start(Config { dialect, bucket, ..config })?;
        server.put(FILE, Object::bytes(CONTENTS));
        Ok(Self { server, home: Scratch::directory()? })
    }

    /// A path below the home directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    /// Writes a file below the home directory.
    pub(crate) fn write(&self, name: &str, text: &str) -> anyhow::Result<PathBuf> {
        let path = self.path(name);
        fs::create_dir_all(path.parent().context("a folder")?)?;
        fs::write(&path, text)?;
        Ok(path)
    }

    /// `download` without a directory, and without settings for S3.
    pub(crate) fn bare(&self, url: &str) -> AgentCommand {
        let hubs = ["HF_ENDPOINT", "MODELSCOPE_ENDPOINT"].map(|name| (name, self.server.endpoint()));
        let tokens = ["HF_TOKEN", "MODELSCOPE_API_TOKEN"].map(|name| (name, ACCESS_KEY_SECRET));
        let agent = AgentCommand::new(self.home.path()).subcommand("download").arg(url);
        agent.env("AWS_ENDPOINT_URL", "").envs(hubs).envs(tokens)
    }

    /// The same into the folder `model`.
    pub(crate) fn of(&self, url: &str) -> AgentCommand {
        self.bare(url).arg(self.path("model"))
    }

    /// The same from the bucket, with endpoint and keys.
    pub(crate) fn with_keys(&self) -> AgentCommand {
        self.of(IN_BUCKET).env("AWS_ENDPOINT_URL", self.server.endpoint()).envs(KEYS)
    }

    /// Runs a download, compares its file and removes it.
    pub(crate) fn expect_loaded(&self, download: &AgentCommand) -> anyhow::Result<AgentOutput> {
        let ended = download.run()?;
        ended.expect_status(exit::OK)?;
        ensure!(fs::read(self.path("model").join(FILE))? == CONTENTS, "wrong bytes:\n{}", ended.log_text());
        fs::remove_dir_all(self.path("model"))?;
        Ok(ended)
    }
}

/// Runs a download that must end with this status and these words. Returns its log.
pub(crate) fn expect_failure(download: &AgentCommand, status: i32, words: &str) -> anyhow::Result<String> {
    let ended = download.run()?;
    ended.expect_status(status)?;
    let log = ended.log_text();
    ensure!(log.contains(words), "no '{words}' in:\n{log}");
    Ok(log)
}

pub(crate) fn document(text: impl Into<String>) -> Fault {
    Fault::Document { status: 200, text: text.into() }
}

pub(crate) fn header(name: &str, value: impl Into<String>) -> Fault {
    Fault::Header { name: name.to_owned(), value: value.into() }
}
