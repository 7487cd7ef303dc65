//! Runs the server of Xet's makers with files that hf_xet has uploaded.
//!
//! `stores` and `bench` put the test server in front of it, as the hub. The files stay in target/xet.

use std::fs;
use std::net::{IpAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::cmd::{self, ChildGuard};
use crate::server::{Dialect, Settings};
use crate::{setup, toolchain};

/// The files of a model.
#[derive(Debug, Clone, Copy)]
pub enum Files {
    /// So many shards of 269 MB.
    Bf16(u32),
    /// The test model, as one GGUF file.
    Quantized,
    /// Each kind of compression, and shared chunks.
    Mixed,
}

/// A folder with the files of a model, their hashes and the server's data.
#[derive(Debug, Clone)]
pub struct Storage(PathBuf);

impl Storage {
    /// Makes and uploads the files, unless an earlier run has.
    pub fn of(files: Files) -> Result<Self> {
        let name = format!("{files:?}").to_lowercase().replace('(', "-").replace(')', "");
        let storage = Self(cmd::root().join("target/xet").join(name));
        setup::xet_server()?;
        if storage.hashes().exists() {
            return Ok(storage);
        }
        fs::remove_dir_all(&storage.0).ok();
        fs::create_dir_all(storage.files())?;
        match files {
            Files::Bf16(count) => cmd::run_quietly(storage.script("shards")?.arg(count.to_string()))?,
            Files::Mixed => cmd::run_quietly(&mut storage.script("mixed")?)?,
            Files::Quantized => _ = fs::copy(toolchain::test_model(), storage.files().join("model.gguf"))?,
        }
        let (_server, url) = storage.start([127, 0, 0, 1].into())?;
        fs::write(storage.hashes(), cmd::output(storage.script("upload")?.arg(url))?)?;
        Ok(storage)
    }

    /// Folder with the model's files.
    pub fn files(&self) -> PathBuf {
        self.0.join("files")
    }

    /// Folder with the server's xorbs, which are packs of chunks.
    pub fn xorbs(&self) -> PathBuf {
        self.0.join("data/xorbs")
    }

    fn hashes(&self) -> PathBuf {
        self.0.join("hashes.json")
    }

    fn script(&self, task: &str) -> Result<Command> {
        let mut python = Command::new(toolchain::venv_python()?);
        python.arg(cmd::root().join("xtask/stores/xet.py")).arg(task).arg(self.files());
        python.env("PYTHONPATH", setup::hf_xet()).env("HF_XET_CACHE", self.0.join("cache"));
        python.env("HF_HUB_CACHE", self.0.with_file_name("hub"));
        Ok(python)
    }

    /// Starts the server at this address, and returns it with its URL.
    pub fn start(&self, host: IpAddr) -> Result<(ChildGuard, String)> {
        let address = TcpListener::bind((host, 0))?.local_addr()?;
        let mut command = cmd::die_with_parent(setup::xet_server()?);
        command.args([format!("--host={host}"), format!("--port={}", address.port())]);
        command.arg("--data-directory").arg(self.0.join("data"));
        let mut server = ChildGuard::spawn(command.stdin(Stdio::null()).stdout(Stdio::null()))?;
        while TcpStream::connect(address).is_err() {
            ensure!(server.child().try_wait()?.is_none(), "Xet's server has ended at its start");
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok((server, format!("http://{address}")))
    }

    /// Settings of a hub that has the files, and names the server at `url`.
    pub fn hub(&self, url: &str) -> Settings {
        Settings {
            dialect: Dialect::HuggingFace,
            directory: Some(self.files()),
            public: true,
            options: vec![format!("--xet-server={url}"), format!("--xet-hashes={}", self.hashes().display())],
            ..Settings::default()
        }
    }

    /// Fails unless a folder has the files.
    pub fn compare(&self, loaded: &std::path::Path) -> Result<()> {
        cmd::run_quietly(
            Command::new("diff")
                .args(["--recursive", "--brief", "--exclude=.*"])
                .arg(self.files())
                .arg(loaded),
        )
    }
}
