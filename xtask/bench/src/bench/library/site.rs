//! A MinIO behind a limited link, and routers that an ordinary user starts.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sched::{CloneFlags, unshare};
use serde_json::{Value, json};
use tempfile::TempDir;
use xtask::cmd::{self, ChildGuard};
use xtask::setup;
use xtask::stores::servers::{Kind, client};

use crate::bench::engines::process_with;
use crate::bench::first_token::free_port;
use crate::bench::mount::Mount;

pub(super) const BUCKET: &str = "models";
/// The rate of the link to MinIO.
pub(super) const MBIT_PER_SECOND: u32 = 400;
const NOBODY: u32 = 65534;
/// The longest wait for an answer of the router.
const TIMEOUT: Duration = Duration::from_secs(120);
pub(super) const POLL: Duration = Duration::from_millis(10);

/// The store and the programs. The fields are dropped in this order.
pub(in crate::bench) struct Site {
    _minio: ChildGuard,
    pub(super) port: u16,
    s5cmd: PathBuf,
    pub(super) rclone: PathBuf,
    llama: Mount,
    scratch: TempDir,
}

/// Where a router finds its models.
#[derive(Clone, Copy)]
pub(super) enum Models<'a> {
    Folder(&'a Path),
    /// Below this prefix of the bucket, through ossc.
    Library(&'a str),
}

/// A running router. Dropping it waits until its processes, and those of ossc, are gone.
pub(super) struct Router {
    process: Option<ChildGuard>,
    port: u16,
    home: PathBuf,
    /// Has the log, and the audit log of ossc.
    logs: TempDir,
}

impl Site {
    /// Moves this thread into a network namespace of its own, and starts MinIO there.
    pub(super) fn start(agent: &Path) -> Result<Self> {
        setup::shares::mounts()?;
        let rclone = setup::rclone()?;
        let minio = setup::minio()?;
        let s5cmd = setup::contender_wheels()?.join("s5cmd/bin/s5cmd");

        // An ordinary user may reach neither the target folder nor the tools.
        let scratch =
            tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir_in("/var/tmp")?;
        let llama = Mount::read_only(scratch.path().join("llama"), &setup::llama()?)?;
        fs::copy(agent, scratch.path().join("ossc-agent"))?;

        unshare(CloneFlags::CLONE_NEWNET).context("cannot create a network namespace")?;
        run_line("ip link set lo up")?;
        let (minio, port) = Kind::Minio.start(&minio, &scratch.path().join("minio"))?;

        // The requests to the router share this link, but they are tiny.
        run_line(&format!(
            "tc qdisc add dev lo root tbf rate {MBIT_PER_SECOND}mbit burst 256kb latency 200ms"
        ))?;

        let site = Self { _minio: minio, port, s5cmd, rclone, llama, scratch };
        cmd::run_quietly(site.s5cmd().args(["mb", &format!("s3://{BUCKET}")]))?;
        Ok(site)
    }

    /// A new folder that belongs to the ordinary user.
    pub(super) fn folder(&self) -> Result<TempDir> {
        let folder = tempfile::tempdir_in(self.scratch.path())?;
        give_to_user(folder.path())?;
        Ok(folder)
    }

    /// A program that has the keys and the address of MinIO.
    pub(super) fn client(&self, program: impl AsRef<OsStr>, home: &Path) -> Command {
        let mut command = client(program.as_ref().as_ref(), self.port, home);
        command.env("PATH", "/usr/bin:/bin");
        command
    }

    fn s5cmd(&self) -> Command {
        let mut s5cmd = self.client(&self.s5cmd, self.scratch.path());
        s5cmd.args(["--log=error", &format!("--endpoint-url=http://127.0.0.1:{}", self.port)]);
        s5cmd
    }

    pub(super) fn upload(&self, folder: &Path, prefix: &str) -> Result<()> {
        cmd::run_quietly(self.s5cmd().arg("cp").arg(folder.join("*")).arg(format!("s3://{BUCKET}/{prefix}/")))
    }

    /// Starts a router as the ordinary user, and waits until it is ready. ossc's cache is in `home`.
    pub(super) fn router(&self, models: Models<'_>, home: &Path, options: &[&str]) -> Result<Router> {
        let logs = self.folder()?;
        let server = self.llama.path().join("bin/llama-server");
        let mut command = match models {
            Models::Folder(folder) => {
                let mut command = self.client(&server, home);
                command.arg("--models-dir").arg(folder);
                command
            }
            Models::Library(prefix) => {
                let mut command = self.client(self.scratch.path().join("ossc-agent"), home);
                command.args(["run", "--audit-path"]).arg(logs.path().join("audit")).arg(&server);
                command.args(["--models-dir", &format!("s3://{BUCKET}/{prefix}/")]);
                command
            }
        };

        let port = free_port()?;
        let log = File::create(logs.path().join("log"))?;
        command.args(["--port", &port.to_string(), "--ctx-size", "256"]).args(options);
        command.uid(NOBODY).gid(NOBODY).current_dir(logs.path()).stdout(log.try_clone()?).stderr(log);
        let process = Some(ChildGuard::spawn(&mut command)?);

        let mut router = Router { process, port, home: home.to_owned(), logs };
        while !router.request("GET /health", "").is_ok_and(|health| health["status"] == "ok") {
            let child = router.process.as_mut().context("the router was stopped")?.child();
            ensure!(child.try_wait()?.is_none(), "the router has ended: {}", router.finish()?.0);
            std::thread::sleep(POLL);
        }
        Ok(router)
    }
}

impl Router {
    /// The text with which a model continues a prompt.
    pub(super) fn complete(&self, model: &str, tokens: u32) -> Result<String> {
        let body = json!({"model": model, "prompt": "abc", "max_tokens": tokens, "temperature": 0, "ignore_eos": true});
        let answer = self.request("POST /v1/completions", &body.to_string())?;
        let text = answer.pointer("/choices/0/text").and_then(Value::as_str);
        Ok(text.with_context(|| format!("the router has answered: {answer}"))?.to_owned())
    }

    pub(super) fn count_models(&self) -> Result<usize> {
        Ok(self.request("GET /v1/models", "")?["data"].as_array().map_or(0, Vec::len))
    }

    fn request(&self, line: &str, body: &str) -> Result<Value> {
        let mut server = TcpStream::connect(("127.0.0.1", self.port))?;
        server.set_read_timeout(Some(TIMEOUT))?;
        let head = format!("Host: localhost\r\nConnection: close\r\nContent-Length: {}", body.len());
        server.write_all(format!("{line} HTTP/1.1\r\n{head}\r\n\r\n{body}").as_bytes())?;

        let mut response = String::new();
        server.read_to_string(&mut response)?;
        // The body may be one chunk of a chunked encoding.
        let json =
            response.find('{').zip(response.rfind('}')).and_then(|(start, end)| response.get(start..=end));
        Ok(serde_json::from_str(json.with_context(|| format!("the router has answered: {response}"))?)?)
    }

    /// Stops the router. Returns its log, and the requests that ossc has sent.
    pub(super) fn finish(mut self) -> Result<(String, Vec<Value>)> {
        self.stop();
        let audit = fs::read_to_string(self.logs.path().join("audit")).unwrap_or_default();
        let requests = audit.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
        Ok((String::from_utf8_lossy(&fs::read(self.logs.path().join("log"))?).into_owned(), requests))
    }

    fn stop(&mut self) {
        self.process = None;
        while process_with(&[format!("HOME={}\0", self.home.display()), "OSSC_RUN_ROLE=".to_owned()])
            .is_some()
        {
            std::thread::sleep(POLL);
        }
    }
}

impl Drop for Router {
    fn drop(&mut self) {
        self.stop();
    }
}

pub(super) fn give_to_user(path: &Path) -> Result<()> {
    Ok(chown(path, Some(NOBODY), Some(NOBODY))?)
}

/// Runs a command whose words are separated by spaces.
fn run_line(line: &str) -> Result<()> {
    let mut words = line.split(' ');
    cmd::run_quietly(Command::new(words.next().unwrap_or_default()).args(words))
}
