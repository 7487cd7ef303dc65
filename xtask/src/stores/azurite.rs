//! Downloads from Azurite, the emulator that Microsoft publishes for Azure Storage.
//!
//! Azure's SDK for Python fills it, and signs each SAS. Azurite checks signatures, their times and their rights.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::Ordering;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::flipped_bits::{FILES, Proxy, write_files};
use super::{POLL, PREFIX, TIMEOUT, free_ports, wait_for};
use crate::cmd::{self, ChildGuard};
use crate::{setup, toolchain};

const ACCOUNT: &str = "devstoreaccount1";
/// Any bytes in base64.
const KEY: &str = "a2V5IG9mIHRoZSB0ZXN0";
/// A rate at which the files take some seconds, so that something can happen meanwhile.
const SLOW: [&str; 2] = ["--bandwidth-limit=4M", "--block-size=1M"];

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
    site.changed_bits()?;
    site.signatures()?;
    site.kill()?;
    site.peers()?;
    site.replaced_blob()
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

    fn download(&self, port: u16, to: &str) -> Command {
        let mut agent = self.agent(port);
        agent.args(["download", "--log-level=warn", &format!("az://models/{PREFIX}"), to]);
        agent
    }

    /// Starts a slow download, and returns when some of its blocks are on the disk.
    fn start_download(&self, to: &str) -> Result<ChildGuard> {
        let log = File::create(self.dir.join(format!("{to}.log")))?;
        let download =
            ChildGuard::spawn(self.download(self.port, to).args(SLOW).stdout(Stdio::null()).stderr(log))?;
        let (began, mut du) = (Instant::now(), Command::new("du"));
        du.args(["--summarize", "--block-size=1M"]).arg(self.dir.join(to));
        let mebibytes = |du: &mut Command| {
            String::from_utf8(du.output().ok()?.stdout).ok()?.split('\t').next()?.parse::<u32>().ok()
        };
        while mebibytes(&mut du) < Some(6) {
            ensure!(began.elapsed() < TIMEOUT, "the download makes no progress");
            std::thread::sleep(POLL);
        }
        Ok(download)
    }

    fn compare(&self, loaded: &str) -> Result<()> {
        cmd::run(
            Command::new("diff")
                .args(["--recursive", "--exclude=.ossc", "files", loaded])
                .current_dir(self.dir),
        )
    }

    fn changed_bits(&self) -> Result<()> {
        let proxy = Proxy::start(self.port)?;
        let line = cmd::output(&mut self.download(proxy.port, "flipped"))?;
        ensure!(
            proxy.flipped.load(Ordering::Relaxed).count_ones() as usize == FILES.len(),
            "a file was not changed"
        );
        ensure!(!line.contains("not compared"), "a file has no checksum: {line}");
        println!("one bit of each file changed: {}", line.trim());
        self.compare("flipped")
    }

    fn signatures(&self) -> Result<()> {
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
        self.compare("signed")
    }

    fn kill(&self) -> Result<()> {
        let mut download = self.start_download("killed")?;
        download.child().kill()?;
        ensure!(download.child().wait()?.code().is_none(), "the download had ended");
        println!("after a kill: {}", cmd::output(self.download(self.port, "killed").arg(SLOW[1]))?.trim());
        self.compare("killed")
    }

    /// The second node has a SAS in place of the key, and must get blocks from the first.
    fn peers(&self) -> Result<()> {
        let addresses = free_ports::<2>()?.map(|port| format!("127.0.0.1:{port}"));
        let start = |index: usize, url: &str| {
            let (mut agent, name) = (self.agent(self.port), format!("node{index}"));
            agent.args([
                "--from",
                url,
                "--model-dir",
                &name,
                "--state-dir",
                &format!("{name}.state"),
                "--log-level=warn",
            ]);
            agent.args(["--insecure-peers", "--takeover-deadline=0"]);
            agent.env("OSSC_PEERS_LISTEN", &addresses[index]).env("OSSC_PEERS", addresses.join(","));
            agent
        };
        let _first = ChildGuard::spawn(&mut start(0, &format!("az://models/{PREFIX}")))?;
        self.compare_when_visible("node0")?;
        let mut second =
            start(1, &format!("as://{ACCOUNT}/models/{PREFIX}?{}", self.sdk(&["sas", "rl", "10"])?));
        cmd::run(second.args(["--audit-path", "node1.audit", "--exit-when-complete"]))?;
        let audit = fs::read_to_string(self.dir.join("node1.audit"))?;
        let of_peer = audit.lines().filter(|line| line.contains(r#""operation":"peer""#)).count();
        ensure!(
            of_peer > 0 && !audit.contains("sig="),
            "no block came from the peer, or the SAS is shown:\n{audit}"
        );
        println!("two peers: the second sent {of_peer} requests to the first");
        self.compare("node1")
    }

    fn compare_when_visible(&self, loaded: &str) -> Result<()> {
        let began = Instant::now();
        while !FILES.iter().all(|(name, _)| self.dir.join(loaded).join(name).exists()) {
            ensure!(began.elapsed() < TIMEOUT, "the files do not appear");
            std::thread::sleep(POLL);
        }
        self.compare(loaded)
    }

    fn replaced_blob(&self) -> Result<()> {
        let mut download = self.start_download("replaced")?;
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
            cmd::output(&mut self.download(self.port, "replaced"))?.trim()
        );
        self.compare("replaced")
    }
}
