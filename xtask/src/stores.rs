//! `cargo xtask stores`: loads a model from servers of other projects.
//!
//! They are a Ceph object gateway, which checks signatures, and moto, which closes the connection after each reply. boto3
//! uploads a model in parts, and small files with unusual names. llama.cpp reads the model while the agent loads it. Then
//! all files are compared. `flipped_bits` loads from further servers while bits change on the way,
//! `azurite` from the emulator of Azure, `registry` from Docker's registry, and `xet` from Xet's server.

mod azurite;
mod ceph;
mod downloads;
mod flipped_bits;
mod registry;
pub mod servers;
mod shared_order;
mod xet;

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use self::servers::Kind;
use crate::cmd::{self, ChildGuard};
use crate::demo::run;
use crate::{build, setup, toolchain};

const BUCKET: &str = "models";
/// Prefix of the model. Each character is one that a client can encode wrongly.
const PREFIX: &str = "模型 a+b%20c/";
/// Names of small files beside the model.
const NAMES: [&str; 4] = ["config 1+1.json", "100%.txt", "a&b=c;d,e'f(g)!*~@$.txt", "说明.md"];
/// Keys in the only form that Garage accepts.
const KEY_ID: &str = "GK0123456789abcdef01234567";
const KEY_SECRET: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
/// How long a server may take until it accepts connections. Ceph takes 15 s on an idle machine.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(100);

/// Options of `cargo xtask stores`.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct Options {
    /// Load from these servers only, with changed bits [default: from all, and from moto and Ceph]
    servers: Vec<Store>,
}

/// A server that can be named.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Store {
    Minio,
    Garage,
    Seaweedfs,
    Rclone,
    Azurite,
    Registry,
    Xet,
}

impl Store {
    fn test(self, scratch: &Path) -> Result<()> {
        let kind = match self {
            Self::Minio => Kind::Minio,
            Self::Garage => Kind::Garage,
            Self::Seaweedfs => Kind::Seaweedfs,
            Self::Rclone => Kind::Rclone,
            Self::Xet => return xet::test(&scratch.join("xet")),
            Self::Azurite => return azurite::test(&scratch.join("azurite")),
            Self::Registry => return registry::test(&scratch.join("registry")),
        };
        flipped_bits::test(&[kind], &setup::conda_stores()?, &scratch.join("flipped"))
    }
}

/// Installs the servers, and loads the model from each.
pub(crate) fn stores(options: &Options) -> Result<()> {
    cmd::require_root("stores")?;
    if options.servers.is_empty() { setup::stores() } else { setup::tests() }?;
    build::debug(&["ossc-agent"])?;
    let target = cmd::root().join("target");
    let scratch = tempfile::Builder::new().prefix("stores-").tempdir_in(&target);
    let scratch = scratch.with_context(|| format!("cannot create a directory in {}", target.display()))?;
    let run = |stores: &[Store]| stores.iter().try_for_each(|store| store.test(scratch.path()));
    let outcome = match &options.servers[..] {
        [] => test(scratch.path()).and_then(|()| run(clap::ValueEnum::value_variants())),
        stores => run(stores),
    };
    scratch.close().context("cannot remove the files of the test")?;
    outcome
}

fn test(scratch: &Path) -> Result<()> {
    let files = scratch.join("files");
    fs::create_dir(&files)?;
    let script = cmd::root().join("xtask/demo/split_gguf.py");
    let mut split = Command::new(toolchain::venv_python()?);
    split.arg(script).arg(toolchain::test_model()).arg(files.join("model")).arg("3");
    let shards = cmd::output(&mut split)?;
    let first = Path::new(shards.lines().next().context("the model has no shards")?);
    let first = first.file_name().context("the shard has no name")?;
    for name in NAMES {
        fs::write(files.join(name), name)?;
    }
    let [moto_port, ports @ ..] = free_ports::<4>()?;
    println!("\n== moto");
    let program = toolchain::venv().join("bin/moto_server");
    let mut moto = cmd::die_with_parent(program);
    moto.args(["--host", "127.0.0.1", "--port", &moto_port.to_string()]);
    let moto = ChildGuard::spawn(moto.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()))?;
    load(moto_port, &files, Path::new(first), &scratch.join("moto"))?;
    drop(moto);
    println!("\n== Ceph");
    let ceph = ceph::Ceph::start(&scratch.join("servers"), ports)?;
    load(ports[0], &files, Path::new(first), &scratch.join("ceph"))?;
    drop(ceph);
    Ok(())
}

/// Uploads the files, and loads them with the agent while llama.cpp reads the model.
fn load(port: u16, files: &Path, first: &Path, work: &Path) -> Result<()> {
    wait_for(port)?;
    let endpoint = format!("http://127.0.0.1:{port}");
    let keys = [("AWS_ACCESS_KEY_ID", KEY_ID), ("AWS_SECRET_ACCESS_KEY", KEY_SECRET)];
    let python = toolchain::venv_python()?;
    let mut upload = Command::new(&python);
    upload.arg(cmd::root().join("xtask/stores/upload.py")).args([&endpoint, BUCKET, PREFIX]).arg(files);
    cmd::run_quietly(upload.envs(keys))?;
    let model_dir = work.join("models");
    fs::create_dir_all(&model_dir)?;
    let mut agent = cmd::die_with_parent(cmd::root().join("target/debug/ossc-agent"));
    agent.args(["--log-format", "json", "--from", &format!("s3://{BUCKET}/{PREFIX}"), "--model-dir"]);
    agent.arg(&model_dir).arg("--state-dir").arg(work.join("state")).arg("--").arg(&python);
    agent.arg(cmd::root().join("xtask/demo/run_llama.py")).arg(model_dir.join(first));
    let run = run::run(agent.envs(keys).env("AWS_ENDPOINT_URL", endpoint))?;
    ensure!(run.program_output.iter().any(|(_, line)| line.contains("Paris")), "llama.cpp has no answer");
    cmd::run(Command::new("diff").args(["--recursive", "--exclude=.ossc"]).arg(files).arg(&model_dir))
}

/// Ports on which nothing listens.
fn free_ports<const N: usize>() -> Result<[u16; N]> {
    let sockets: [_; N] = std::array::from_fn(|_| TcpListener::bind(("127.0.0.1", 0)));
    let mut ports = [0; N];
    for (port, socket) in ports.iter_mut().zip(sockets) {
        *port = socket?.local_addr()?.port();
    }
    Ok(ports)
}

/// Waits until a server accepts connections.
fn wait_for(port: u16) -> Result<()> {
    let began = Instant::now();
    while std::net::TcpStream::connect(("127.0.0.1", port)).is_err() {
        ensure!(began.elapsed() < TIMEOUT, "the server does not accept connections after {TIMEOUT:?}");
        std::thread::sleep(POLL);
    }
    Ok(())
}
