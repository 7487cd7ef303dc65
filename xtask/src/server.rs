//! Runs the test server as a child process, for other commands. By default it listens on a free loopback port. It
//! accepts the credentials that the agent is started with, and exits when the handle is dropped. If the server does not
//! start, the caller gets an error at once, with the line that the server printed.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, bail};
use serde::Deserialize;

use crate::cmd::{self, ChildGuard};

pub(crate) const BUCKET: &str = "models";
/// The bucket of a server that stands for a hub.
pub(crate) const REPOSITORY: &str = "bench/model";
/// Test credentials, with which the server verifies every signature.
pub(crate) const KEY_ID: &str = "local-test-key";
pub(crate) const KEY_SECRET: &str = "local-test-secret";
/// A region makes the agent sign with V4.
const REGION: &str = "cn-local";
/// Beginning of the first line that the server prints, followed by its address.
const GREETING: &str = "listening on ";

/// The fields of a line of the request log that are used here. It is written at the end of a response.
#[derive(Debug, Deserialize)]
pub(crate) struct Request {
    /// Operation, such as `get`, `list` or `head`.
    pub(crate) operation: String,
    /// Bytes of the body that were sent.
    pub(crate) sent: u64,
    /// Start of the request, in milliseconds since 1970.
    #[serde(default)]
    pub(crate) time: u64,
    /// Start and end, in nanoseconds since the start of the server.
    pub(crate) start_ns: u64,
    pub(crate) end_ns: u64,
}

pub(crate) fn parse_log(log: &str) -> Result<Vec<Request>> {
    let requests = log.lines().map(serde_json::from_str).collect::<Result<_, _>>();
    requests.context("cannot parse the request log of the test server")
}

/// Store that the server stands for.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dialect {
    #[default]
    Oss,
    S3,
    Azure,
    HuggingFace,
    /// It sends the layers itself.
    Registry,
}

/// Settings of the server.
#[derive(Debug, Default, Clone)]
pub(crate) struct Settings {
    /// A directory whose files are the objects.
    pub(crate) directory: Option<PathBuf>,
    /// Objects with computed content: key and size.
    pub(crate) synthetic: Vec<(String, u64)>,
    /// Limit for all connections together, in bytes per second.
    pub(crate) rate: Option<u64>,
    /// Limit for each connection, in bytes per second.
    pub(crate) connection_rate: Option<u64>,
    /// Fewest bytes that a limited response sends at once.
    pub(crate) min_chunk: Option<u64>,
    /// Time before each response in milliseconds. A new connection waits twice as long before its first request.
    pub(crate) latency_ms: u32,
    pub(crate) dialect: Dialect,
    /// Name of the model on a hub. The default is [`REPOSITORY`].
    pub(crate) repository: Option<String>,
    /// Whether unsigned requests are allowed.
    pub(crate) public: bool,
    /// With a path, the server uses TLS and writes the certificate of its certificate authority there.
    pub(crate) tls: Option<PathBuf>,
    /// Fault rules, in the format of the server's command line.
    pub(crate) faults: Vec<String>,
    /// Further options of that command line.
    pub(crate) options: Vec<String>,
    pub(crate) log: Option<PathBuf>,
    /// Address to listen on. The default is a free loopback port.
    pub(crate) listen: Option<SocketAddr>,
    pub(crate) network_namespace: Option<String>,
    /// Directory below `target` with the program. The default is `release`.
    pub(crate) build: Option<&'static str>,
}

/// A running server.
#[derive(Debug)]
pub(crate) struct Server {
    endpoint: String,
    dialect: Dialect,
    ca_file: Option<PathBuf>,
    _process: ChildGuard,
}

impl Server {
    /// Compiles the server in the release profile. Must be called before `start`, unless `Settings::build` is set.
    pub(crate) fn build() -> Result<()> {
        cmd::run(&mut cmd::cargo(&["build", "--release", "-p", "oss-server"]))
    }

    /// Starts the server and waits until it accepts connections.
    pub(crate) fn start(settings: &Settings) -> Result<Self> {
        let build = settings.build.unwrap_or("release");
        let program = cmd::root().join("target").join(build).join("oss-server");
        let mut command = match &settings.network_namespace {
            Some(namespace) => {
                let mut command = cmd::die_with_parent("nsenter");
                command.arg(format!("--net=/run/netns/{namespace}")).arg("--").arg(program);
                command
            }
            None => cmd::die_with_parent(program),
        };
        let listen = settings.listen.unwrap_or(SocketAddr::from(([127, 0, 0, 1], 0)));
        let (dialect, bucket) = match settings.dialect {
            Dialect::Oss => ("oss", BUCKET),
            Dialect::S3 => ("s3", BUCKET),
            Dialect::Azure => ("azure", BUCKET),
            Dialect::Registry => {
                command.arg("--mirror");
                ("registry", REPOSITORY)
            }
            Dialect::HuggingFace => ("hugging-face", settings.repository.as_deref().unwrap_or(REPOSITORY)),
        };
        command.args(["--listen", &listen.to_string(), "--dialect", dialect, "--bucket", bucket]);
        command.args(["--region", REGION, "--latency", &settings.latency_ms.to_string()]);
        command.args(["--access-key", &format!("{KEY_ID}:{KEY_SECRET}")]);
        if let Some(directory) = &settings.directory {
            command.arg("--dir").arg(directory);
        }
        for (key, bytes) in &settings.synthetic {
            // Tiled objects are sent from memory, which takes little CPU time. With `crc` the agent verifies checksums,
            // as it does with OSS.
            command.args(["--synthetic", &format!("{key}={bytes},tiled,crc")]);
        }
        if let Some(rate) = settings.rate {
            command.args(["--rate", &rate.to_string()]);
        }
        command.args(settings.min_chunk.map(|bytes| format!("--min-chunk={bytes}")));
        if let Some(rate) = settings.connection_rate {
            command.args(["--connection-rate", &rate.to_string()]);
        }
        if let Some(ca_file) = &settings.tls {
            command.arg("--tls").arg("--ca-file").arg(ca_file);
        }
        for fault in &settings.faults {
            command.args(["--fault", fault]);
        }
        command.args(&settings.options);
        if settings.public {
            command.arg("--public");
        }
        if let Some(log) = &settings.log {
            command.arg("--log").arg(log);
        }
        let mut process = ChildGuard::spawn(command.stdin(Stdio::null()).stdout(Stdio::piped()))?;
        let stdout = process.child().stdout.take().context("the test server has no standard output")?;
        let mut line = String::new();
        BufReader::new(stdout).read_line(&mut line).context("cannot read what the test server prints")?;
        let Some(endpoint) = line.trim().strip_prefix(GREETING) else {
            bail!("the test server did not start: it printed {line:?} instead of `{GREETING}...`");
        };
        let (endpoint, ca_file) = (endpoint.to_owned(), settings.tls.clone());
        Ok(Self { endpoint, dialect: settings.dialect, ca_file, _process: process })
    }

    /// `http://127.0.0.1:port`.
    pub(crate) fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Certificate authority to trust, if the server uses TLS.
    pub(crate) fn ca_file(&self) -> Option<&Path> {
        self.ca_file.as_deref()
    }

    pub(crate) fn dialect(&self) -> Dialect {
        self.dialect
    }

    /// URL of the objects below `prefix`.
    pub(crate) fn url(&self, prefix: &str) -> String {
        match self.dialect {
            Dialect::S3 => format!("s3://{BUCKET}/{prefix}"),
            // The address as Azurite has it, which needs no settings.
            Dialect::Azure => format!("{}/devstoreaccount1/{BUCKET}/{prefix}", self.endpoint),
            Dialect::Registry => {
                format!("{}/{REPOSITORY}:latest/{prefix}", self.endpoint.replace("http:", "oci:"))
            }
            _ => format!("oss://{BUCKET}/{prefix}"),
        }
    }

    /// Environment variables with which the agent loads the objects below `prefix`.
    pub(crate) fn environment(&self, prefix: &str) -> [(&'static str, String); 5] {
        let [endpoint, region, id, secret, path] = if self.dialect == Dialect::S3 {
            ["AWS_ENDPOINT_URL", "AWS_REGION", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "OSSC_FROM"]
        } else {
            ["OSS_ENDPOINT", "OSS_REGION", "OSS_ACCESS_KEY_ID", "OSS_ACCESS_KEY_SECRET", "OSS_PATH"]
        };
        [
            (endpoint, self.endpoint.clone()),
            (region, REGION.to_owned()),
            (id, KEY_ID.to_owned()),
            (secret, KEY_SECRET.to_owned()),
            (path, self.url(prefix)),
        ]
    }
}
