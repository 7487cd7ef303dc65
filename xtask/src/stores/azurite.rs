//! Downloads from Azurite, the emulator that Microsoft publishes for Azure Storage.
//!
//! Azure's SDK for Python fills it, and signs each SAS. Azurite checks signatures, their times and their rights.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::downloads::Downloads;
use super::flipped_bits::{Proxy, write_files};
use super::{PREFIX, free_ports, wait_for};
use crate::cmd::{self, ChildGuard};
use crate::{setup, toolchain};

const ACCOUNT: &str = "devstoreaccount1";
/// Any bytes in base64.
const KEY: &str = "a2V5IG9mIHRoZSB0ZXN0";

/// The running server and its clients.
struct Site<'a> {
    port: u16,
    dir: &'a Path,
    /// Folder of the SDK.
    packages: &'a Path,
}

/// Installs and starts the server, and runs all checks.
pub(super) fn test(dir: &Path) -> Result<()> {
    println!("\n== Azurite");
    let (program, packages) = setup::azurite()?;
    write_files(&dir.join("files"))?;
    let ([port], log) = (free_ports()?, File::create(dir.join("log"))?);
    let mut server = cmd::die_with_parent(program);
    server
        .args(["--blobHost", "127.0.0.1", "--blobPort", &port.to_string(), "--location"])
        .arg(dir.join("data"));
    server
        .args(["--disableTelemetry", "--skipApiVersionCheck", "--silent"])
        .env("AZURITE_ACCOUNTS", format!("{ACCOUNT}:{KEY}"));
    let _server = ChildGuard::spawn(server.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log))?;
    wait_for(port).with_context(|| fs::read_to_string(dir.join("log")).unwrap_or_default())?;
    let site = Site { port, dir, packages: &packages };
    site.sdk(&["upload", PREFIX, "files"])?;
    let (proxy, url) = (Proxy::start(port)?, format!("az://models/{PREFIX}"));
    Downloads { dir, url: url.clone(), agent: &|| site.agent(proxy.port) }.with_changed_bits(&proxy)?;
    let downloads = Downloads { dir, url, agent: &|| site.agent(port) };
    site.signatures(&downloads)?;
    downloads.with_kill()?;
    let audit = downloads
        .with_peers(&format!("as://{ACCOUNT}/models/{PREFIX}?{}", site.sdk(&["sas", "rl", "10"])?))?;
    ensure!(!audit.contains("sig="), "the SAS is shown:\n{audit}");
    site.replaced_blob(&downloads)
}

impl Site<'_> {
    fn command(&self, program: &Path, port: u16) -> Command {
        let mut command = cmd::die_with_parent(program);
        let connection =
            format!("AccountName={ACCOUNT};AccountKey={KEY};BlobEndpoint=http://127.0.0.1:{port}/{ACCOUNT}");
        command
            .env_clear()
            .env("HOME", self.dir)
            .envs([("LANG", "C.UTF-8"), ("PATH", "/usr/bin:/bin")])
            .current_dir(self.dir)
            .stdin(Stdio::null());
        command.env("AZURE_STORAGE_CONNECTION_STRING", connection);
        command
    }

    /// Returns what the script prints.
    fn sdk(&self, arguments: &[&str]) -> Result<String> {
        let mut python = self.command(&toolchain::venv_python()?, self.port);
        python.env("PYTHONPATH", self.packages).arg(cmd::root().join("xtask/stores/blobs.py"));
        Ok(cmd::output(python.args(arguments))?.trim().to_owned())
    }

    fn agent(&self, port: u16) -> Command {
        self.command(&cmd::root().join("target/debug/ossc-agent"), port)
    }

    fn signatures(&self, downloads: &Downloads<'_>) -> Result<()> {
        for (permissions, minutes, refusal) in
            [("rl", "10", None), ("rl", "-10", Some("403")), ("r", "10", Some("sp=rl"))]
        {
            let sas = self.sdk(&["sas", permissions, minutes])?;
            let url = format!(
                "http://127.0.0.1:{}/{ACCOUNT}/models/{}?{sas}",
                self.port,
                PREFIX.replace('%', "%25")
            );
            let ended =
                self.agent(self.port).args(["download", "--log-level=debug", &url, "signed"]).output()?;
            let log = String::from_utf8_lossy(&ended.stderr);
            let is_right = refusal.map_or(ended.status.success(), |words| {
                ended.status.code() == Some(3) && log.contains(words)
            });
            ensure!(
                is_right && !log.contains("sig="),
                "a SAS with sp={permissions} for {minutes} minutes: {}\n{log}",
                ended.status
            );
            println!("a SAS with sp={permissions} for {minutes} minutes: {}", ended.status);
        }
        downloads.compare("signed")
    }

    fn replaced_blob(&self, downloads: &Downloads<'_>) -> Result<()> {
        let mut download = downloads.start("replaced")?;
        let pid = Pid::from_raw(download.child().id().cast_signed());
        kill(pid, Signal::SIGSTOP)?;
        write_files(&self.dir.join("files"))?;
        self.sdk(&["upload", PREFIX, "files"])?;
        kill(pid, Signal::SIGCONT)?;
        let (status, log) = (download.child().wait()?, fs::read_to_string(self.dir.join("replaced.log"))?);
        ensure!(
            !status.success() && log.contains("replaced during the load"),
            "a replaced blob: {status}\n{log}"
        );
        println!(
            "a replaced blob: {status}; then: {}",
            cmd::output(&mut downloads.download("replaced"))?.trim()
        );
        downloads.compare("replaced")
    }
}
