//! Starts each tool of the comparison with its defaults, and times it. The server allows unsigned reads, so only tools
//! that sign by default get credentials.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use xtask::cmd::{self, ChildGuard};
use xtask::server::{BUCKET, Dialect, KEY_ID, KEY_SECRET, REPOSITORY, Server};
use xtask::{setup, toolchain};

use super::PREFIX;
use super::agent::{self, Agent, Options};
use super::reader::{self, Done};

/// How long to wait until the files appear.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Interval of the checks whether the files have appeared, or whether a download has ended.
const POLL: Duration = Duration::from_millis(5);
/// Host name for the connector's core, which only supports the bucket in the host name.
const HOST: &str = "localhost";

/// A way to get a model, in the order of the rows of the tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Tool {
    Agent,
    AgentInMemory,
    AgentDownload,
    AgentWithoutXet,
    S5cmd,
    Crt,
    HfTransfer,
    HfDownload,
    HfXet,
    HfXetHighPerformance,
    LikeOssutil,
    Aria2,
    RcloneCopy,
    OrasPull,
    Rclone,
    S3fs,
    Connector,
    Streamer,
    /// Nothing is loaded: the files are there.
    Cached,
}

impl Tool {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Agent => "ossc-agent",
            Self::AgentInMemory => "ossc-agent, in memory",
            Self::AgentDownload => "ossc-agent download",
            Self::AgentWithoutXet => "the same without Xet",
            Self::HfXet => "hf_xet",
            Self::HfXetHighPerformance => "hf_xet, high performance",
            Self::S5cmd => "s5cmd",
            Self::Crt => "AWS CRT",
            Self::HfTransfer => "hf_transfer",
            Self::HfDownload => "hf download",
            Self::LikeOssutil => "like ossutil",
            Self::Aria2 => "aria2",
            Self::RcloneCopy => "rclone copy",
            Self::OrasPull => "oras pull",
            Self::Rclone => "rclone",
            Self::S3fs => "s3fs",
            Self::Connector => "OSS Connector's core",
            Self::Streamer => "run:ai's streamer",
            Self::Cached => "files in the page cache",
        }
    }

    /// The name, and how a program gets at the files.
    pub(super) fn label(self) -> String {
        let method = match self {
            Self::Agent | Self::AgentInMemory | Self::Connector | Self::Streamer | Self::Cached => "",
            Self::Rclone | Self::S3fs => "mount, ",
            _ => "download first, ",
        };
        format!("{method}{}", self.name())
    }

    /// Protocol of its server.
    pub(super) fn dialect(self) -> Dialect {
        match self {
            Self::LikeOssutil | Self::Connector => Dialect::Oss,
            Self::HfDownload => Dialect::HuggingFace,
            _ => Dialect::S3,
        }
    }
}

/// Result of a run.
pub(super) struct Timing {
    /// From the start of the tool.
    pub(super) seconds: f64,
    /// Largest [`agent::own_memory`] of the tool, if it was measured.
    pub(super) max_rss: Option<u64>,
}

/// Everything that a run needs.
pub(super) struct Run<'a> {
    pub(super) server: &'a Server,
    /// Program of the agent.
    pub(super) agent: &'a Path,
    /// Names of the objects below [`PREFIX`], which are also those of the files.
    pub(super) files: &'a [String],
    /// Size of each file, if they are synthetic.
    pub(super) file_bytes: u64,
    /// Folder of the Python packages with tools.
    pub(super) packages: &'a Path,
    /// Empty directory for the files and the state of the tool.
    pub(super) work: &'a Path,
}

impl Run<'_> {
    /// Where the files appear.
    pub(super) fn model_dir(&self) -> PathBuf {
        self.work.join("models")
    }

    /// Times the agent or a download until all files are complete.
    pub(super) fn load(&self, tool: Tool) -> Result<Timing> {
        if matches!(tool, Tool::Agent | Tool::AgentInMemory) {
            let mut agent = self.agent()?;
            let (pid, mut max_rss) = (agent.pid(), None);
            let loading = thread::spawn(move || (agent.wait_complete(), agent));
            while !loading.is_finished() {
                max_rss = max_rss.max(agent::own_memory(pid).ok());
                sleep(POLL);
            }
            let (sample, _agent) = loading.join().ok().context("the wait for the agent panicked")?;
            return Ok(Timing { seconds: sample?.seconds, max_rss });
        }
        self.download(tool, |_| Ok(()))
    }

    /// Times a download. Meanwhile it calls `on_poll` every few milliseconds, with the time since the start.
    pub(super) fn download(
        &self,
        tool: Tool,
        mut on_poll: impl FnMut(Duration) -> Result<()>,
    ) -> Result<Timing> {
        let (mut command, began) = (self.transfer(tool)?, Instant::now());
        // A terminal would slow down tools that report each file.
        let log = self.work.join("log");
        let mut process = ChildGuard::spawn(command.stdout(Stdio::null()).stderr(fs::File::create(&log)?))?;
        let mut max_rss = None;
        loop {
            max_rss = max_rss.max(agent::own_memory(process.child().id()).ok());
            if let Some(status) = process.child().try_wait()? {
                cmd::check_status(status, &command)
                    .with_context(|| fs::read_to_string(&log).unwrap_or_default())?;
                return Ok(Timing { seconds: began.elapsed().as_secs_f64(), max_rss });
            }
            on_poll(began.elapsed())?;
            sleep(POLL);
        }
    }

    /// Times a tool until a program is done with the files. `user` returns the command of that program for a directory, and
    /// `cached` is a directory that has the files already.
    pub(super) fn load_and_use(
        &self,
        tool: Tool,
        user: &dyn Fn(&Path) -> Command,
        cached: Option<&Path>,
    ) -> Result<(Timing, Done)> {
        let files = self.model_dir();
        let use_files = || self.wait_for_files(&files).and_then(|()| reader::run(&mut user(&files)));
        let began = Timestamp::now().as_duration().as_secs_f64();
        let done = match tool {
            Tool::Agent | Tool::AgentInMemory => {
                let _agent = self.agent()?;
                use_files()
            }
            Tool::Rclone | Tool::S3fs => {
                let _daemon = ChildGuard::spawn(&mut self.transfer(tool)?)?;
                let done = use_files();
                cmd::run_quietly(Command::new("umount").arg("--lazy").arg(&files))?;
                done
            }
            Tool::Connector => self.connector(),
            Tool::Streamer => self.streamer(),
            Tool::Cached => reader::run(&mut user(cached.context("there are no files")?)),
            _ => self.load(tool).and_then(|_| use_files()),
        }?;
        Ok((Timing { seconds: done.ended - began, max_rss: None }, done))
    }

    fn agent(&self) -> Result<Agent> {
        let options =
            Options { program: Some(self.agent), connections: None, sources: "", keeps_running: true };
        Agent::start(self.server, options, self.work)
    }

    /// Command of a download into the model directory, or of a mount there. Creates the directory.
    fn transfer(&self, tool: Tool) -> Result<Command> {
        let (files, endpoint) = (self.model_dir(), self.server.endpoint());
        fs::create_dir(&files)?;
        let folder = format!("{endpoint}/{BUCKET}/{PREFIX}");
        let ca_file = self.server.ca_file();
        let mut command;
        match tool {
            Tool::AgentDownload | Tool::AgentWithoutXet if self.server.dialect() == Dialect::HuggingFace => {
                command = self.hub_client(self.agent, tool == Tool::AgentDownload);
                command
                    .envs([super::agent::NO_FSYNC])
                    .args(["download", &format!("hf://{REPOSITORY}")])
                    .arg(files);
            }
            Tool::AgentDownload => {
                command = self.command(self.agent);
                command
                    .envs([super::agent::NO_FSYNC])
                    .arg("download")
                    .arg(self.server.url(PREFIX))
                    .arg(files);
                command.args(ca_file.iter().flat_map(|file| [Path::new("--ca-file"), file]));
                if self.server.dialect() == Dialect::Registry {
                    command.args(["--endpoint", endpoint]);
                }
            }
            Tool::S5cmd => {
                command = self.command(self.packages.join("s5cmd/bin/s5cmd"));
                command.args(["--endpoint-url", endpoint, "cp", &format!("s3://{BUCKET}/{PREFIX}*")]);
                command.arg(format!("{}/", files.display()));
            }
            Tool::Crt | Tool::HfTransfer => {
                command = self.command(toolchain::venv_python()?);
                command.env("PYTHONPATH", self.packages).arg(cmd::root().join("xtask/bench/libraries.py"));
                command.args([if tool == Tool::Crt { "crt" } else { "hf_transfer" }, &folder]);
                command.arg(files).args(self.files);
            }
            Tool::HfDownload | Tool::HfXet | Tool::HfXetHighPerformance => {
                let uses_xet = tool != Tool::HfDownload;
                command = self.hub_client(&toolchain::venv_python()?.with_file_name("hf"), uses_xet);
                command.envs(uses_xet.then_some(("PYTHONPATH", self.packages)));
                command
                    .envs((tool == Tool::HfXetHighPerformance).then_some(("HF_XET_HIGH_PERFORMANCE", "1")));
                command.env("HF_HUB_DISABLE_TELEMETRY", "1").env("HF_HUB_DISABLE_UPDATE_CHECK", "1");
                command.args(["download", "--quiet", REPOSITORY, "--local-dir"]).arg(files);
            }
            Tool::LikeOssutil => {
                command = self.command(cmd::root().join("target/bench/like_ossutil"));
                command.arg(folder).arg(files);
                command.args(self.files.iter().map(|file| format!("{file}={}", self.file_bytes)));
            }
            Tool::Aria2 => {
                command = self.command("aria2c");
                // Without `--force-sequential`, the addresses would be mirrors of one file.
                command.args(["--quiet", "--no-conf", "--force-sequential=true", "--dir"]).arg(files);
                command.args(self.files.iter().map(|file| format!("{folder}{file}")));
            }
            Tool::RcloneCopy => {
                command = self.command(setup::rclone()?);
                let remote = format!(":azureblob,sas_url='{}'", self.server.url("").trim_end_matches('/'));
                command
                    .args(["--config", "/dev/null", "copy", &format!("{remote}:{BUCKET}/{PREFIX}")])
                    .arg(files);
            }
            Tool::OrasPull => {
                command = self.command(setup::oras()?);
                let reference = format!("{}/{REPOSITORY}:latest", endpoint.trim_start_matches("http://"));
                command.args(["pull", "--plain-http", &reference, "--output"]).arg(self.work);
                // The names of the layers begin with the prefix.
                std::os::unix::fs::symlink(files, self.work.join(PREFIX.trim_end_matches('/')))?;
            }
            Tool::Rclone => {
                command = self.command("rclone");
                // It would compare each file with its ETag, which is no MD5 here.
                command.args(["--config", "/dev/null", "mount", "--read-only", "--no-checksum"]);
                let remote =
                    format!(":s3,provider=Other,list_version=2,env_auth=false,endpoint='{endpoint}'");
                command.arg(format!("{remote}:{BUCKET}/{PREFIX}")).arg(files);
            }
            Tool::S3fs => {
                command = self.command("s3fs");
                command
                    .arg(format!("{BUCKET}:/{}", PREFIX.trim_end_matches('/')))
                    .arg(files)
                    .args(["-f", "-o"]);
                command.arg(format!(
                    "ro,url={endpoint},use_path_request_style,public_bucket=1,listobjectsv2,dbglevel=err"
                ));
                command.env_remove("AWS_ACCESS_KEY_ID").env_remove("AWS_SECRET_ACCESS_KEY");
            }
            _ => bail!("{} is neither a download nor a mount", tool.name()),
        }
        Ok(command)
    }

    /// A command for which the server is Hugging Face.
    fn hub_client(&self, program: &Path, uses_xet: bool) -> Command {
        let mut command = self.command(program);
        command.env("HF_ENDPOINT", self.server.endpoint()).env("HF_HOME", self.work.join("hf"));
        command.env("HF_HUB_DISABLE_XET", if uses_xet { "0" } else { "1" });
        command.env_remove("HF_TOKEN").env_remove("OSS_PATH");
        command
    }

    /// A command that knows the server and trusts its certificate authority: Go and OpenSSL, and s3fs. Go's S3 library fails
    /// if AWS_CA_BUNDLE is set, because rclone uses its own HTTP client.
    fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = cmd::die_with_parent(program);
        command
            .envs(self.server.environment(PREFIX))
            .env("AWS_EC2_METADATA_DISABLED", "true")
            .env("no_proxy", "*");
        command.env_remove("AWS_CA_BUNDLE").stdin(Stdio::null());
        if let Some(ca_file) = self.server.ca_file() {
            command.env("SSL_CERT_FILE", ca_file).env("CURL_CA_BUNDLE", ca_file);
        }
        command
    }

    /// Runs the connector's core in a new mount namespace, in which the host name of the bucket has a loopback address.
    fn connector(&self) -> Result<Done> {
        let package = self.packages.join("osstorchconnector/_oss_connector");
        let core = fs::read_dir(&package).context("the connector is not installed")?;
        let core = core.filter_map(Result::ok).map(|entry| entry.path());
        let core = core.filter(|path| path.extension().is_some_and(|end| end == "so")).min();
        let core = core.with_context(|| format!("no module in {}", package.display()))?;
        let file = |name: &str, text: String| -> Result<PathBuf> {
            let path = self.work.join(name);
            fs::write(&path, text)?;
            Ok(path)
        };
        let hosts = fs::read_to_string("/etc/hosts").context("cannot read /etc/hosts")?;
        let hosts = file("hosts", format!("{hosts}\n127.0.0.1 {BUCKET}.{HOST}\n"))?;
        let keys = format!(r#"{{"AccessKeyId":"{KEY_ID}","AccessKeySecret":"{KEY_SECRET}"}}"#);
        let log = self.work.join("connector.log");
        let endpoint = self.server.endpoint();
        let (scheme, port) = endpoint
            .split_once(':')
            .zip(endpoint.rsplit(':').next())
            .map_or(("http", ""), |((scheme, _), port)| (scheme, port));
        let mut command = self.command("unshare");
        command.args(["--mount", "sh", "-c", "mount --bind \"$0\" /etc/hosts && exec \"$@\""]).arg(hosts);
        command.arg("python3").arg(cmd::root().join("xtask/bench/connector.py")).arg(core);
        command.arg(format!("{scheme}://{HOST}:{port}")).arg(file("keys.json", keys)?);
        command.arg(file("config.json", format!(r#"{{"logLevel":3,"logPath":{log:?}}}"#))?).arg(BUCKET);
        reader::run(command.args(self.files.iter().map(|file| format!("{PREFIX}{file}"))))
    }

    /// Runs run:ai's streamer.
    fn streamer(&self) -> Result<Done> {
        let mut command = self.command("python3");
        command.arg(cmd::root().join("xtask/bench/streamer.py")).arg(self.packages).arg(BUCKET);
        command.args(self.files.iter().map(|file| format!("{PREFIX}{file}={}", self.file_bytes)));
        reader::run(command.env("RUNAI_STREAMER_S3_USE_VIRTUAL_ADDRESSING", "0"))
    }

    /// Waits until all files exist.
    fn wait_for_files(&self, directory: &Path) -> Result<()> {
        let began = Instant::now();
        while !self.files.iter().all(|file| directory.join(file).is_file()) {
            if began.elapsed() > TIMEOUT {
                bail!("the files did not appear within {TIMEOUT:?}");
            }
            sleep(POLL);
        }
        Ok(())
    }
}
