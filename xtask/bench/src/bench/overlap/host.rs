//! Starts an engine as one of three users, and times its first token.

pub(super) mod traced;

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tempfile::TempDir;
use xtask::cmd::{self, ChildGuard};
use xtask::server::Server;
use xtask::{setup, toolchain};

use crate::bench::mount::Mount;
use crate::bench::{PREFIX, agent, engines, first_token};

const NOBODY: u32 = 65534;
/// Pause between looks at other processes.
const POLL: Duration = Duration::from_millis(50);
/// The options shorten the start: no compilation, and a small batch for the warm-up.
const VLLM: &str = "vllm serve MODEL --host 127.0.0.1 --port PORT --max-model-len 512 --enforce-eager \
                    --dtype float32 --max-num-seqs 1 --max-num-batched-tokens 512";
const LLAMA: &str = "llama-server -m MODEL/model.gguf --host 127.0.0.1 --port PORT --ctx-size 512";
const VARIABLES: [(&str, &str); 7] = [
    // The engine runs its worker itself, which saves the imports of a third process.
    ("VLLM_ENABLE_V1_MULTIPROCESSING", "0"),
    ("VLLM_NO_USAGE_STATS", "1"),
    ("VLLM_CPU_KVCACHE_SPACE", "1"),
    ("VLLM_HOST_IP", "127.0.0.1"),
    ("GLOO_SOCKET_IFNAME", "lo"),
    ("AWS_EC2_METADATA_DISABLED", "true"),
    ("RUNAI_STREAMER_S3_USE_VIRTUAL_ADDRESSING", "0"),
];
/// Writes the tensors of a file to another one, with 16 bits.
const HALVE: &str = "import sys; from safetensors.numpy import load_file, save_file
save_file({name: tensor.astype('float16') for name, tensor in load_file(sys.argv[1]).items()}, sys.argv[2], {'format': 'pt'})";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Engine {
    Vllm,
    Transformers,
    Llama,
}

/// The files of GPT-2 in a bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Model {
    Safetensors,
    Gguf,
    /// Safetensors with 32 bits, and with 16 bits under the name that engines read.
    TwoPrecisions,
}

/// How an engine gets its model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    Present,
    S5cmd,
    Streamer,
    Run,
    /// With the state directory of this user's last `run`.
    RunAgain,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum User {
    Root,
    RootWithoutCapabilities,
    Ordinary,
}

/// A start of an engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Case {
    pub(super) way: Way,
    pub(super) user: User,
    /// Whether the home folder, which gets the model, is on overlayfs.
    pub(super) is_on_overlay: bool,
}

/// Programs and models that each user can reach.
pub(super) struct Host {
    /// Unmounted before `scratch` is removed.
    _mounts: [Mount; 4],
    scratch: TempDir,
}

impl Model {
    fn weights(self) -> &'static str {
        if self == Self::Gguf { "model.gguf" } else { "model.safetensors" }
    }
}

impl User {
    /// Options of setpriv(1).
    fn options(self) -> &'static [&'static str] {
        match self {
            Self::Root => &[],
            Self::RootWithoutCapabilities => &["--bounding-set=-all", "--inh-caps=-all", "--no-new-privs"],
            Self::Ordinary => &["--reuid=65534", "--regid=65534", "--clear-groups"],
        }
    }

    /// Gives this user a folder with all that it contains.
    fn own(self, folder: &Path) -> Result<()> {
        let owner = if self == Self::Ordinary { "65534:65534" } else { "0:0" };
        cmd::run_quietly(Command::new("chown").args(["-R", owner]).arg(folder))
    }
}

impl Host {
    /// Installs the engines. Then it moves this thread to a network that has only loopback, and to mounts that end with it.
    pub(super) fn new(agent: Option<&Path>) -> Result<Self> {
        let ((vllm, bucket), llama) = (engines::install_vllm()?, setup::llama()?);
        let s5cmd = setup::contender_wheels()?.join("s5cmd/bin/s5cmd");
        unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWNET).context("cannot create namespaces")?;
        cmd::run_quietly(Command::new("mount").args(["--make-rprivate", "/"]))?;
        cmd::run_quietly(Command::new("ip").args(["link", "set", "lo", "up"]))?;
        // An ordinary user may reach neither the target folder nor the project's cache folder.
        let scratch =
            tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir_in("/var/tmp")?;
        let at = |name: &str| scratch.path().join(name);
        let mounts = [
            // A kernel with proactive reclaim would evict these files from the page cache between two starts.
            Mount::tmpfs(at("vllm"), "mode=755")?,
            Mount::read_only(at("llama"), &llama)?,
            Mount::overlay(at("overlay"), &at("layers"))?,
            // A killed vLLM leaves files there.
            Mount::tmpfs("/dev/shm".into(), "mode=1777")?,
        ];
        cmd::run_quietly(Command::new("cp").arg("-aT").arg(&vllm).arg(at("vllm")))?;
        cmd::run_quietly(Command::new("mount").args(["-o", "remount,ro"]).arg(at("vllm")))?;
        fs::create_dir(at("bin"))?;
        fs::copy(agent.unwrap_or(&agent::release_build()), at("bin/ossc-agent"))?;
        fs::copy(s5cmd, at("bin/s5cmd"))?;
        engines::copy_vllm_command(&vllm, &at("vllm"), &at("bin/vllm"))?;
        fs::write(at("answer.py"), first_token::TRANSFORMERS)?;
        symlink(bucket.join(PREFIX), at("gpt2"))?;
        Ok(Self { _mounts: mounts, scratch })
    }

    pub(super) fn path(&self) -> &Path {
        self.scratch.path()
    }

    fn files(&self, model: Model) -> PathBuf {
        self.path().join(format!("{model:?}/{PREFIX}"))
    }

    /// Makes the directory of a bucket with this model. Returns it, and the size of the weights that an engine reads.
    pub(super) fn bucket(&self, model: Model) -> Result<(PathBuf, u64)> {
        let (files, weights) = (self.files(model), self.files(model).join(model.weights()));
        fs::create_dir_all(&files)?;
        if model == Model::Gguf {
            fs::copy(toolchain::test_model(), &weights)?;
        } else {
            cmd::run_quietly(Command::new("cp").arg("-rT").arg(self.path().join("gpt2/.")).arg(&files))?;
        }
        if model == Model::TwoPrecisions {
            let whole = files.join("model.fp32.safetensors");
            fs::rename(&weights, &whole)?;
            cmd::run_quietly(
                Command::new(toolchain::venv_python()?).args(["-c", HALVE]).arg(whole).arg(&weights),
            )?;
        }
        cmd::run_quietly(Command::new("chmod").args(["-R", "a+rX"]).arg(&files))?;
        Ok((self.path().join(format!("{model:?}")), fs::metadata(weights)?.len()))
    }

    /// Starts the engine twice on a model that is there. The first start fills its caches, which each later one gets a copy of.
    /// Returns the token of the second one, and the time after which it has mapped the weights.
    pub(super) fn rehearse(&self, engine: Engine, model: Model) -> Result<(String, Duration)> {
        let (case, caches) = (
            Case { way: Way::Present, user: User::Ordinary, is_on_overlay: false },
            self.path().join("caches"),
        );
        renew(&caches)?;
        self.start(engine, model, case, None)?;
        fs::remove_dir(&caches)?;
        fs::rename(self.home(case), caches)?;
        self.prepare(case)?;
        let (weights, began) = (self.files(model).join(model.weights()), Instant::now());
        thread::scope(|scope| {
            let start = scope.spawn(|| self.time(engine, model, case, None));
            while !start.is_finished() && !is_mapped(&weights) {
                thread::sleep(POLL);
            }
            let mapped = (!start.is_finished()).then(|| began.elapsed());
            let (_, token) = start.join().ok().context("the start of the engine panicked")??;
            Ok((token, mapped.context("the engine has not mapped its weights")?))
        })
    }

    /// Returns the seconds until the first token, and the token. Fails if `run` takes another way than that of the case.
    pub(super) fn start(
        &self,
        engine: Engine,
        model: Model,
        case: Case,
        server: Option<&Server>,
    ) -> Result<(f64, String)> {
        self.prepare(case)?;
        let answer = self.time(engine, model, case, server)?;
        if matches!(case.way, Way::Run | Way::RunAgain) {
            let (log, way) = (self.log(), if case.user == User::Root { "gate" } else { "preload" });
            let chosen = format!(r#""event":"way_chosen","way":"{way}""#);
            ensure!(log.contains(&chosen), "`run` has not chosen the way `{way}`:\n{log}");
            let has_order = log.contains(r#""event":"learned_order_found""#);
            ensure!(
                has_order == (case.way == Way::RunAgain),
                "only a second load must find an order:\n{log}"
            );
        }
        Ok(answer)
    }

    fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.path().join("log")).unwrap_or_default()).into_owned()
    }

    fn home(&self, case: Case) -> PathBuf {
        self.path().join(if case.is_on_overlay { "overlay/home" } else { "home" })
    }

    fn state_dir(&self, user: User) -> PathBuf {
        self.path().join(format!("state-{user:?}"))
    }

    /// Gives the user a home folder without a model, and an empty state directory unless the case keeps it.
    fn prepare(&self, case: Case) -> Result<()> {
        let (home, state) = (self.home(case), self.state_dir(case.user));
        renew(&home)?;
        cmd::run_quietly(Command::new("cp").arg("-aT").arg(self.path().join("caches")).arg(&home))?;
        case.user.own(&home)?;
        if case.way == Way::Run {
            renew(&state)?;
            case.user.own(&state)?;
        }
        fs::write(self.path().join("log"), "")?;
        cmd::run_quietly(Command::new("sync").arg("--file-system").arg(home))
    }

    fn time(
        &self,
        engine: Engine,
        model: Model,
        case: Case,
        server: Option<&Server>,
    ) -> Result<(f64, String)> {
        let (home, port) = (self.home(case), first_token::free_port()?.to_string());
        let (url, copy) = (server.map(|server| server.url(PREFIX)).unwrap_or_default(), home.join("model"));
        let name = match (case.way, engine) {
            (Way::Present, _) => self.files(model).display().to_string(),
            (Way::Streamer | Way::Run, Engine::Vllm) => url.clone(),
            _ => copy.display().to_string(),
        };
        let mut line = match engine {
            Engine::Vllm => VLLM,
            Engine::Llama => LLAMA,
            Engine::Transformers => "python3 SCRIPT MODEL",
        }
        .to_owned();
        if matches!(case.way, Way::Run | Way::RunAgain) {
            let options = match engine {
                Engine::Vllm => "",
                Engine::Llama => "--from URL --model-dir MODEL",
                Engine::Transformers => "--from URL --model-dir MODEL --ld-preload on",
            };
            let sudo = if case.user == User::Root { "--sudo" } else { "" };
            line = format!(
                "ossc-agent run {sudo} --no-warm --log-format json --log-level info --state-dir STATE {options} {line}"
            );
        }
        let (script, state) = (self.path().join("answer.py"), self.state_dir(case.user));
        let words = line.split_whitespace().map(|word| match word {
            "PORT" => port.clone(),
            "URL" => url.clone(),
            "SCRIPT" => script.display().to_string(),
            "STATE" => state.display().to_string(),
            _ => word.replacen("MODEL", &name, 1),
        });
        let mut command = self.command(case, server)?;
        command.args(words);
        if engine == Engine::Transformers {
            command.stdout(Stdio::piped());
        }
        let began = Instant::now();
        if let Some(server) = server.filter(|_| case.way == Way::S5cmd) {
            let words =
                ["s5cmd", "--endpoint-url", server.endpoint(), "cp", &format!("{url}*"), &format!("{name}/")];
            cmd::run_quietly(self.command(case, Some(server))?.args(words)).with_context(|| self.log())?;
        }
        let mut process = ChildGuard::spawn(&mut command)?;
        let token = first_token::wait(process.child(), port.parse()?, &name);
        let seconds = began.elapsed().as_secs_f64();
        stop(process, &home)?;
        Ok((seconds, token.with_context(|| self.log())?))
    }

    /// setpriv(1), for a program that runs as the user of the case and ends with the bench.
    fn command(&self, case: Case, server: Option<&Server>) -> Result<Command> {
        let (mut command, home) = (Command::new("setpriv"), self.home(case));
        command.args(case.user.options()).args(["--pdeathsig", "TERM", "--"]);
        let path = format!("{0}/bin:{0}/vllm/bin:{0}/llama/bin:/usr/bin:/bin", self.path().display());
        command.env_clear().envs(VARIABLES).env("PATH", path).env("HOME", &home).env("TMPDIR", &home);
        command.envs(server.iter().flat_map(|server| server.environment(PREFIX))).env_remove("OSSC_FROM");
        let log = File::options().append(true).open(self.path().join("log"))?;
        command.current_dir(home).process_group(0).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        Ok(command)
    }
}

/// Whether a process of the ordinary user maps this file. An open(2) would not tell, because vLLM reads the header before and after the weights.
fn is_mapped(file: &Path) -> bool {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.filter(|process| process.metadata().is_ok_and(|it| it.uid() == NOBODY)).any(|process| {
        fs::read_to_string(process.path().join("maps"))
            .is_ok_and(|maps| maps.contains(&*file.to_string_lossy()))
    })
}

/// Makes an empty folder, in place of an earlier one.
fn renew(folder: &Path) -> Result<()> {
    cmd::run_quietly(Command::new("rm").arg("-rf").arg(folder))?;
    Ok(fs::create_dir(folder)?)
}

/// Ends a start, and waits for the processes of ossc, which save the order that they have learned.
fn stop(mut process: ChildGuard, home: &Path) -> Result<()> {
    let group = Pid::from_raw(process.child().id().try_into()?);
    drop(process);
    // The group is empty unless the engine has left workers behind.
    killpg(group, Signal::SIGKILL).ok();
    while engines::process_with(&[format!("HOME={}\0", home.display())]).is_some() {
        thread::sleep(POLL);
    }
    Ok(())
}
