//! The machine of a case, and the command `machine` that changes and inspects it.
//!
//! It has its own disk and namespaces, ossc with its Python package, and stand-ins for the engines.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use e2e::agent::Build;
use e2e::fake_systemd::FakeSystemd;
use e2e::isolation::{Isolated, isolate};
use e2e::memory_cgroup::MemoryCgroup;
use e2e::scratch::{FileSystem, Scratch, run};
use e2e::{python, user};
use nix::sys::statvfs::statvfs;

use super::store::{self, Store};
use super::transcript::User;
use crate::MIB;
use crate::kubelet::{self, Kubelet};

/// The time within which a command ends. Only one that hangs reaches it.
pub(super) const TIME_LIMIT: Duration = Duration::from_secs(60);
/// The folder of the harness's own files. `engine.py` knows it, too.
pub(super) const STATE: &str = "/run/contract";
/// The port at which the scripts `store` and `machine` reach the harness.
pub(super) const CONTROL_PORT: u16 = 9999;

/// The Python package, with the programs in `bin`, as `pip install --target` leaves it.
const SITE: &str = "/run/site";
const CONNECTOR_LIBRARY: &str = "/run/site/libossc_preload.so";
/// The mount point of the disk, which is the working directory of all commands.
const DISK: &str = "/srv";
/// The folder on the disk that is mounted at `/var/lib`.
const VAR_LIB: &str = "/srv/lib";
const DISK_BYTES: u64 = 256 * MIB;
/// What a full disk has left for placeholders and small files. That is less than two shards.
const ROOM_OF_FULL_DISK: u64 = 3 * MIB;

/// The thread that has created a machine is on it, and so are the threads and processes that it starts.
pub(crate) struct Machine {
    pub(super) isolated: Isolated,
    systemd: FakeSystemd,
    store: Mutex<Store>,
    /// The cgroup of the commands after `machine limit-memory`.
    cgroup: Mutex<Option<MemoryCgroup>>,
    /// Where the last engine has found its first shard.
    first_shard_place: Mutex<String>,
    kubelet: Kubelet,
    /// The file system of a machine that has its own.
    own_disk: Option<Scratch>,
}

impl Machine {
    /// A machine with an empty disk, and the agent under test.
    pub(super) fn new() -> anyhow::Result<Self> {
        let disk = Scratch::mounted(FileSystem::Ext4, DISK_BYTES)?;
        let mut machine = Self::with_disk(&Build::UnderTest.binary()?, disk.path())?;
        machine.own_disk = Some(disk);
        Ok(machine)
    }

    /// A machine with this agent, which keeps all that outlasts a reboot in the folder `disk`.
    pub(crate) fn with_disk(agent: &Path, disk: &Path) -> anyhow::Result<Self> {
        let package = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../packaging/python/ossc_agent");
        let package = package.canonicalize()?;

        let mut needed = python::directories();
        needed.push(agent.parent().context("the agent has no folder")?.to_owned());
        needed.push(package.clone());
        let isolated = isolate(&needed)?;

        run(Command::new("mount").arg("--bind").arg(disk).arg(DISK))?;
        for folder in [home(User::Root), home(User::Ordinary), VAR_LIB, STATE, "/run/tmp"] {
            fs::create_dir_all(folder)?;
        }
        for folder in [DISK, home(User::Ordinary)] {
            chown(folder, Some(user::ID), Some(user::ID))?;
        }
        fs::set_permissions("/run/tmp", Permissions::from_mode(0o1777))?;
        run(Command::new("mount").args(["--bind", VAR_LIB, "/var/lib"]))?;

        install(agent, &package)?;
        Ok(Self {
            isolated,
            systemd: FakeSystemd::start()?,
            store: Mutex::new(Store::start()?),
            cgroup: Mutex::default(),
            first_shard_place: Mutex::default(),
            kubelet: Kubelet::start()?,
            own_disk: None,
        })
    }

    /// A shell of this user that runs a command line. Any failure in a list or a pipeline is its status.
    pub(super) fn shell(&self, user: User, line: &str) -> Command {
        let mut words = Vec::new();
        if let Some(cgroup) = &*lock(&self.cgroup) {
            words.extend(cgroup.wrapper());
        }
        if user == User::Ordinary {
            words.extend(user::SETPRIV.map(str::to_owned));
        }
        words.extend(["bash", "-e", "-o", "pipefail", "-c", line].map(str::to_owned));

        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).current_dir(DISK);

        command.env_clear().envs(Store::variables());
        let driver = self.kubelet.driver_variables().map(|(name, value)| format!("{name}={value}"));
        command.env("DRIVER", driver.join(" "));
        command.env("HOME", home(user)).env("TMPDIR", "/run/tmp");
        command.env("PATH", format!("{SITE}/bin:/usr/sbin:/usr/bin:/sbin:/bin")).env("PYTHONPATH", SITE);
        command.env("HF_HUB_DISABLE_PROGRESS_BARS", "1").env("CONTROL_PORT", CONTROL_PORT.to_string());
        command.env("SERVICE", format!("NOTIFY_SOCKET={} INVOCATION_ID=1", self.systemd.socket().display()));
        command.env(
            "CONNECTOR",
            format!("LD_PRELOAD={CONNECTOR_LIBRARY} ENABLE_CONNECTOR=1 OSS_PATH=oss://models/qwen/ MODEL_DIR={DISK}/model"),
        );
        command
    }

    /// Runs a command of the scripts `store`, `machine` or `engine.py`, and returns its output.
    pub(super) fn command(&self, words: &[&str]) -> anyhow::Result<String> {
        match *words {
            ["store", ref arguments @ ..] => return lock(&self.store).command(arguments),

            ["machine", "install-connector"] => {
                let line = format!("ossc-agent connector install {CONNECTOR_LIBRARY}");
                run(&mut self.shell(User::Root, &line))?;
            }
            ["machine", "fill-disk"] => fill_disk(ROOM_OF_FULL_DISK)?,
            ["machine", "fill-disk", percent] => {
                let space = statvfs(DISK)?;
                let free_percent = 100 - percent.trim_end_matches('%').parse::<u64>()?;
                fill_disk(space.blocks() * space.fragment_size() * free_percent / 100)?;
            }
            ["machine", "limit-memory", mebibytes] => {
                let cgroup = MemoryCgroup::with_limit(mebibytes.parse::<u64>()? * MIB)?;
                *lock(&self.cgroup) = Some(cgroup);
            }
            ["machine", "limit-dirty-pages", mebibytes] => {
                // Only the processes of this mount namespace read the new value, and the kernel keeps its own.
                let setting = format!("{STATE}/dirty_bytes");
                fs::write(&setting, (mebibytes.parse::<u64>()? * MIB).to_string())?;
                run(Command::new("mount").args(["--bind", &setting, "/proc/sys/vm/dirty_bytes"]))?;
            }
            ["machine", "await-service"] => {
                let is_ready = |messages: &[String], _| messages.iter().any(|text| text.contains("READY=1"));
                self.systemd.wait_for("READY=1", TIME_LIMIT, is_ready)?;
            }
            ["machine", "listeners"] => return listeners(self.kubelet.api_port()),
            ["machine", "mount-volume", pod] => {
                let pod = Path::new(kubelet::PODS).join(pod);
                ensure!(Store::volume().publish(&pod)?, "the driver has refused the volume");
                return Ok(format!("{}\n", kubelet::target(&pod)));
            }
            ["machine", "unmount-volume", pod] => kubelet::unpublish(&Path::new(kubelet::PODS).join(pod))?,
            ["machine", "first-shard-place"] => return Ok(format!("{}\n", lock(&self.first_shard_place))),

            ["engine", "first-shard-read", place] => {
                place.clone_into(&mut lock(&self.first_shard_place));
                if lock(&self.store).release_last_shard() {
                    return Ok("starts during the load\n".to_owned());
                }
            }
            _ => bail!("unknown command"),
        }
        Ok(String::new())
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if let Err(error) = self.isolated.kill("") {
            eprintln!("cannot end the processes of a case: {error:#}");
        }
    }
}

/// A case that has panicked has failed already, so its state does not matter.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn home(user: User) -> &'static str {
    match user {
        User::Ordinary => "/srv/home",
        User::Root => "/srv/root",
    }
}

/// Installs ossc, its Python package, and the scripts that the README lists.
fn install(agent: &Path, package: &Path) -> anyhow::Result<()> {
    let site = Path::new(SITE);
    let bin = site.join("bin");
    fs::create_dir_all(&bin)?;
    symlink(agent, bin.join("ossc-agent"))?;

    fs::create_dir(site.join("ossc_agent-0.dist-info"))?;
    fs::write(site.join("ossc_agent-0.dist-info/METADATA"), "Name: ossc-agent\n")?;
    run(Command::new("cp").arg("-r").arg(package).arg(site.join("ossc_agent")))?;

    let interpreter = PathBuf::from(python::interpreter()?);
    let read = |name| fs::read_to_string(super::folder().join(name));
    let engine = format!("#!{} -B\n{}", interpreter.display(), read("engine.py")?);
    let python = format!("#!/bin/sh\nexec {} -B \"$@\"\n", interpreter.display());
    let wait_for_file = "#!/bin/sh\nuntil test -e \"$1\"; do sleep 0.02; done\n".to_owned();
    let model_dir = format!(
        "#!{} -B\nimport json, sys\nprint(json.loads(sys.stdin.readlines()[-1])['model_dir'])\n",
        interpreter.display()
    );

    for (names, script) in [
        (&["vllm", "llama-server", "transformers", "server"][..], engine),
        (&["store", "machine"], read("control.sh")?),
        (&["driver"], read("driver.sh")?),
        (&["python"], python),
        (&["await-file"], wait_for_file),
        (&["model-dir"], model_dir),
    ] {
        // A file that this process has open for writing cannot be executed, and a child of another case may still have
        // the descriptor. So another process writes the programs.
        let draft = site.join("draft");
        fs::write(&draft, script)?;
        for name in names {
            run(Command::new("install").arg(&draft).arg(bin.join(name)))?;
        }
    }
    Ok(())
}

/// Leaves so many bytes of the disk to an ordinary user.
fn fill_disk(room: u64) -> anyhow::Result<()> {
    let space = statvfs(DISK)?;
    let bytes = space.blocks_available() * space.fragment_size() - room;
    run(Command::new("fallocate").args(["--length", &bytes.to_string(), &format!("{DISK}/filler")]))
}

/// The TCP and UDP addresses on which processes listen, except those of the harness, with one on each line.
fn listeners(api_port: u16) -> anyhow::Result<String> {
    let output =
        Command::new("ss").args(["--no-header", "--listening", "--numeric", "--tcp", "--udp"]).output()?;
    ensure!(output.status.success(), "ss has failed: {output:?}");

    let mut addresses = BTreeSet::new();
    for line in String::from_utf8(output.stdout)?.lines() {
        // The columns are the protocol, the state, two queues, and the local address.
        let address = line.split_whitespace().nth(4).context("ss has printed no address")?;
        let port: u16 = address.rsplit(':').next().unwrap_or_default().parse()?;
        if ![CONTROL_PORT, api_port].contains(&port) && !store::PORTS.contains(&port) {
            addresses.insert(format!("{address}\n"));
        }
    }

    if addresses.is_empty() {
        return Ok("no listeners\n".to_owned());
    }
    Ok(addresses.into_iter().collect())
}
