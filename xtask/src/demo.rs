//! `cargo xtask demo`: llama.cpp reads a model while the agent loads it. This needs no cloud account.
//!
//! The demo installs only its own dependencies, and uses debug builds, which compile faster. The OSS test server serves
//! a real language model in five shards. The agent creates the shards in an empty directory, and starts an ordinary
//! llama.cpp program on them at once. Then the files are compared with the objects, and the demo prints a timeline of
//! the agent's log and a summary of the server's request log.
//!
//! All files are in one directory below `target/`. It is removed at the end, even after an error, and all processes are
//! terminated.

mod requests;
pub(crate) mod run;
mod timeline;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context, Result, ensure};

use crate::server::{Server, Settings};
use crate::steps::Steps;
use crate::{build, cmd, setup, sudo, toolchain};

/// Key prefix of the objects.
const PREFIX: &str = "model/";
/// Beginning of the names of all shards, such as `model-00001-of-00005.gguf`.
const MODEL: &str = "model";
/// Number of shards. They show that the agent loads the file first that the reader waits for.
const SHARDS: &str = "5";
/// Speed of the server in bytes per second. The load of GPT-2 (137 MB) takes some seconds, so that the user can watch it.
const RATE: u64 = 40_000_000;
const MEGABYTE: f64 = 1e6;

/// Directory below `target` with the programs.
const BUILD: &str = "debug";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// GGUF file to load, not split into shards [default: GPT-2, downloaded from Hugging Face]
    #[arg(long, value_name = "FILE")]
    model: Option<PathBuf>,
    /// Only load the model, which is the step that the demo runs as root
    #[arg(long, hide = true)]
    only_load: bool,
}

/// Installs the dependencies, builds the programs and runs the demo.
pub(crate) fn demo(Args { model, only_load }: &Args) -> Result<()> {
    if let Some(path) = model {
        ensure!(path.is_file(), "--model: {} is not a file", path.display());
    }
    let path = model.clone().unwrap_or_else(toolchain::test_model);
    if *only_load {
        return load(&path);
    }

    println!("{OVERVIEW}");
    sudo::authorize("for missing packages and for the agent, which holds readers and loads eBPF programs")?;
    let mut steps = Steps::new(2);
    let install = || {
        setup::demo()?;
        if model.is_none() { setup::model() } else { Ok(()) }
    };
    steps.run("install llama.cpp and a model, compile the agent and the test server", || {
        setup::alongside(install, build::demo)
    })?;
    steps.run("load the model", || load_as_root(&path))?;
    steps.print();
    println!("{REAL_BUCKET}");
    Ok(())
}

/// Runs [`load`] in a process of root, which finds llama.cpp in the user's cache folder.
fn load_as_root(model: &Path) -> Result<()> {
    let mut command = Command::new(env::current_exe().context("cannot find the program of xtask")?);
    command.args(["demo", "--only-load", "--model"]).arg(model);
    command.envs(toolchain::cache_dir().parent().map(|caches| ("XDG_CACHE_HOME", caches)));
    sudo::run(command)
}

fn load(model: &Path) -> Result<()> {
    let target = cmd::root().join("target");
    let scratch = tempfile::Builder::new().prefix("demo-").tempdir_in(&target);
    let scratch = scratch.with_context(|| format!("cannot create a directory in {}", target.display()))?;
    let outcome = run_demo(model, scratch.path());
    scratch.close().context("cannot remove the files of the demo")?;
    outcome
}

const OVERVIEW: &str = "\
demo: llama.cpp loads a model while the agent fetches it from a test server on this machine.
The first run takes some minutes, mostly for compiling. Later runs take half a minute.";

fn run_demo(model: &Path, scratch: &Path) -> Result<()> {
    let objects = scratch.join("bucket").join(PREFIX);
    let model_dir = scratch.join("models");
    fs::create_dir(&model_dir)?;
    let python = toolchain::venv_python()?;

    heading("Model in the bucket");
    let shards =
        cmd::output(Command::new(&python).arg(cmd::root().join("xtask/demo/split_gguf.py")).args([
            model.as_os_str(),
            objects.join(MODEL).as_os_str(),
            SHARDS.as_ref(),
        ]))?;
    let shards: Vec<&Path> = shards.lines().map(Path::new).collect();
    let total = total_size(&shards)?;
    for shard in &shards {
        println!("  {:>6.1} MB  {}", megabytes(fs::metadata(shard)?.len()), name(shard)?);
    }
    println!("  {:>6.1} MB  {}, in {} shards", megabytes(total), name(model)?, shards.len());
    let log = scratch.join("requests.log");
    let server = Server::start(&Settings {
        directory: Some(scratch.join("bucket")),
        rate: Some(RATE),
        log: Some(log.clone()),
        build: Some(BUILD),
        ..Settings::default()
    })?;
    println!("  served by the test server at {}, limited to {:.0} MB/s", server.endpoint(), megabytes(RATE));

    heading("llama.cpp reads the files while they are loaded");
    let first = model_dir.join(name(shards.first().context("the model has no shards")?)?);
    let mut agent = cmd::die_with_parent(cmd::root().join("target").join(BUILD).join("ossc-agent"));
    agent
        .args(["--log-format", "json", "--model-dir"])
        .arg(&model_dir)
        .arg("--state-dir")
        .arg(scratch.join("state"))
        .arg("--")
        .arg(&python)
        .arg(cmd::root().join("xtask/demo/run_llama.py"))
        .arg(&first)
        .envs(server.environment(PREFIX));
    let run = run::run(&mut agent)?;

    heading("Comparison of all bytes with the objects");
    cmd::run(Command::new("diff").args(["--recursive", "--exclude=.ossc"]).args([&objects, &model_dir]))?;

    heading("Timeline");
    for line in timeline::lines(&run) {
        println!("  {line}");
    }
    // The server is terminated first, so that its log is complete.
    drop(server);
    let log = fs::read_to_string(&log).context("cannot read the server's request log")?;
    println!("  {}", requests::summary(&log, total)?);
    Ok(())
}

const REAL_BUCKET: &str = r#"
== With your own bucket
  cargo xtask build                                            # target/release/ossc-agent, optimised
  export OSS_ACCESS_KEY_ID=...  OSS_ACCESS_KEY_SECRET=...      # or a RAM role; none for a public bucket
  export OSS_ENDPOINT=oss-cn-hangzhou-internal.aliyuncs.com OSS_REGION=cn-hangzhou
  target/release/ossc-agent run --sudo --from oss://BUCKET/PREFIX/ --model-dir /models \
      llama-server --model /models/MODEL-00001-of-0000N.gguf
  (target/release/ossc-agent help has more settings)"#;

fn heading(text: &str) {
    println!("\n== {text}");
}

fn megabytes(bytes: u64) -> f64 {
    bytes as f64 / MEGABYTE
}

fn name(path: &Path) -> Result<&str> {
    path.file_name().and_then(|name| name.to_str()).with_context(|| format!("{} has no name", path.display()))
}

fn total_size(paths: &[&Path]) -> Result<u64> {
    paths.iter().map(|path| Ok(fs::metadata(path)?.len())).sum()
}
