//! The machine of one cell: a disk, the installed programs, and namespaces of its own.

use std::cell::RefCell;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use e2e::agent::Build;
use e2e::events::{EventLog, text};
use e2e::isolation::{Isolated, isolate};
use e2e::process::{Process, wait_for_exiting};
use e2e::scratch::{FileSystem, Scratch, run};
use e2e::{python, user};
use nix::mount::{MsFlags, mount};
use nix::sys::stat::{Mode, umask};
use nix::unistd::Pid;

use super::cell::{SourceKind, User};
use super::source::Source;
use crate::MIB;

/// The time within which a program must read its model or fail. Only a start that hangs reaches it.
pub(super) const TIME_LIMIT: Duration = Duration::from_secs(60);
/// The Python package, with the programs in `bin`, as `pip install --target` leaves it.
const SITE: &str = "/run/site";
pub(super) const CONNECTOR_LIBRARY: &str = "/run/site/libossc_preload.so";
/// Free bytes that a full disk leaves for placeholders and small files.
const ROOM_OF_FULL_DISK: u64 = 3 * MIB;
/// The folder of the home directories.
pub(super) const HOMES: &str = "/run/home";
/// 022.
pub(super) const USUAL_UMASK: Mode = Mode::S_IWGRP.union(Mode::S_IWOTH);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A machine with a source. The thread that creates it must use and drop it.
pub(super) struct Node {
    pub(super) source: Source,
    /// The umask of the commands.
    pub(super) umask: Mode,
    /// The setting of the service, of `run` and of the driver's chart.
    pub(super) request_timeout_sec: u64,
    machine: Isolated,
    disk: Scratch,
    /// The commands so far, with their standard error.
    logs: RefCell<Vec<(String, EventLog)>>,
    /// The standard output and error of each command so far.
    outputs: RefCell<Vec<EventLog>>,
}

/// A running command.
pub(super) struct Running {
    pub(super) process: Process,
    pub(super) output: EventLog,
    pub(super) log: EventLog,
}

/// A command that has exited.
pub(super) struct Ended {
    pub(super) status: ExitStatus,
    pub(super) output: String,
}

impl Node {
    pub(super) fn new(source: SourceKind) -> anyhow::Result<Self> {
        let agent = Build::UnderTest.binary()?;
        let package = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../packaging/python/ossc_agent");
        let package = package.canonicalize()?;
        let needed = [agent.parent().context("the agent has no folder")?.to_owned(), package.clone()];
        let machine = isolate(&[&python::directories()[..], &needed].concat())?;
        install(&agent, &package)?;

        let disk = Scratch::mounted(FileSystem::Ext4, 96 * MIB)?;
        let node = Self {
            source: Source::start(source)?,
            umask: USUAL_UMASK,
            request_timeout_sec: 20,
            machine,
            disk,
            logs: RefCell::default(),
            outputs: RefCell::default(),
        };

        for folder in [home(User::Ordinary), node.models()] {
            fs::create_dir_all(&folder)?;
            chown(folder, Some(user::ID), Some(user::ID))?;
        }
        fs::create_dir_all(home(User::Root))?;

        Ok(node)
    }

    pub(super) fn disk(&self) -> &Path {
        self.disk.path()
    }

    /// The folder on the disk that contains all model directories and caches.
    pub(super) fn models(&self) -> PathBuf {
        self.disk().join("models")
    }

    pub(super) fn model_dir(&self) -> PathBuf {
        self.models().join("folder")
    }

    pub(super) fn copy_dir(&self) -> PathBuf {
        self.models().join("copy")
    }

    pub(super) fn url_cache(&self) -> PathBuf {
        self.models().join("cache")
    }

    pub(super) fn hub_cache(&self) -> PathBuf {
        self.models().join("hub")
    }

    pub(super) fn fill_disk(&self) -> anyhow::Result<()> {
        let space = nix::sys::statvfs::statvfs(self.disk())?;
        let bytes = space.blocks_available() * space.fragment_size() - ROOM_OF_FULL_DISK;
        run(Command::new("fallocate").arg("-l").arg(bytes.to_string()).arg(self.disk().join("filler")))
    }

    /// Empties the page cache of the models, and leaves the record of a copy that was slower than its download. The
    /// models of the matrix are too small for that measurement, which `run::disk_copy` tests.
    pub(super) fn cool_slow_disk(&self) -> anyhow::Result<()> {
        let script = r#"find . -name .ossc -exec touch {}/slow-disk \; ; sync -f .
            find . -type f -size +1M -exec dd if={} iflag=nocache count=0 status=none \;"#;
        run(Command::new("sh").args(["-ec", script]).current_dir(self.models()))
    }

    /// Reads the models into the page cache.
    pub(super) fn warm_disk(&self) -> anyhow::Result<()> {
        run(Command::new("find").arg(self.models()).args(["-type", "f", "-exec", "cksum", "{}", "+"]))
    }

    /// Replaces the models by copies, as an image has them, and opens them to the group of the ordinary user. Those of
    /// a container are in the lower layer of an overlay.
    pub(super) fn pack_image(&self, is_of_container: bool) -> anyhow::Result<()> {
        let open = format!("chgrp -R {} models; chmod -R g+rX models", user::ID);
        let copy = "cp -a models image; find models -mindepth 1 -delete";
        let overlay = "cp -a models upper; mkdir work; mount -t overlay -o lowerdir=image,upperdir=upper,workdir=work image models";
        let unpack = if is_of_container { overlay } else { "mv image/* models" };
        run(Command::new("sh")
            .args(["-ec", &format!("{open}; {copy}; {unpack}; sync -f .")])
            .current_dir(self.disk()))
    }

    /// Gives the ordinary user the models that root has loaded, for a later update.
    pub(super) fn hand_over_models(&self) -> anyhow::Result<()> {
        run(Command::new("chown").args(["-R", &format!("{0}:{0}", user::ID)]).arg(self.models()))?;
        self.sync()
    }

    /// Puts on the disk what other programs than ossc have written.
    pub(super) fn sync(&self) -> anyhow::Result<()> {
        Ok(nix::unistd::syncfs(fs::File::open(self.disk())?)?)
    }

    /// Mounts the disk again without what was not written to it, as after a power cut. Its journal is committed first,
    /// so names and sizes are newer than the bytes.
    pub(super) fn lose_unwritten_data(&self) -> anyhow::Result<()> {
        let _device = self.disk.device()?;
        fs::File::create(self.disk().join("commit"))?.sync_all()?;
        run(Command::new("xfs_io").args(["-x", "-c", "shutdown"]).arg(self.disk()))?;
        self.disk.mount_again()
    }

    /// Unmounts each tmpfs or overlay with a model, as a reboot does.
    pub(super) fn empty_memory(&self) -> anyhow::Result<()> {
        let mounts = fs::read_to_string("/proc/thread-self/mounts")?;
        let points = mounts.lines().filter_map(|line| line.split(' ').nth(1)).map(Path::new);
        points.rev().filter(|point| point.starts_with(self.models())).try_for_each(e2e::scratch::unmount)
    }

    /// Installs the library of the OSS Connector, and gives the machine this configuration file for it.
    pub(super) fn install_connector(&self, config: &serde_json::Value) -> anyhow::Result<()> {
        let install = self.ask(User::Root, &["connector", "install", CONNECTOR_LIBRARY])?;
        ensure!(install.status.success(), "no library");

        fs::create_dir_all("/run/etc/oss-connector")?;
        fs::write("/run/etc/oss-connector/config.json", config.to_string())?;
        Ok(mount(Some("etc"), "/etc", Some("overlay"), MsFlags::empty(), Some("lowerdir=/run/etc:/etc"))?)
    }

    /// A command of this user, with the keys of the source.
    pub(super) fn command(&self, user: User, program: &str) -> Command {
        let mut command = if user == User::Root { Command::new(program) } else { user::command(program) };
        command.env_clear().envs(self.source.variables()).current_dir(home(user)).env("HOME", home(user));
        command.env("PATH", format!("{SITE}/bin:/usr/bin:/bin")).env("PYTHONPATH", SITE);
        command.env("OSSC_CACHE_DIR", self.url_cache()).env("HF_HUB_CACHE", self.hub_cache());
        // Reading ahead changes no byte, and has its own tests.
        command.env("OSSC_WARM", "false").env("HF_HUB_DISABLE_PROGRESS_BARS", "1");
        command
    }

    pub(super) fn spawn(&self, command: &mut Command) -> anyhow::Result<Running> {
        self.spawn_with_umask(command, self.umask)
    }

    pub(super) fn spawn_with_umask(&self, command: &mut Command, mask: Mode) -> anyhow::Result<Running> {
        // A thread with its own mount namespace has its own umask, too (unshare(2)).
        let own_mask = umask(mask);
        let process =
            Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()));
        umask(own_mask);

        let mut process = process?;
        let output = EventLog::read_from(process.child().stdout.take().context("no standard output")?);
        let log = EventLog::read_from(process.child().stderr.take().context("no standard error")?);
        self.outputs.borrow_mut().extend([output.clone(), log.clone()]);

        let words = [command.get_program()].into_iter().chain(command.get_args());
        let line = Vec::from_iter(words.map(|word| word.to_string_lossy())).join(" ");
        let mut logs = self.logs.borrow_mut();

        // If a command is retried until it succeeds, only the log of its last attempt is kept.
        logs.pop_if(|(earlier, _)| *earlier == line && command.get_args().any(|word| word == "--json"));
        logs.push((line, log.clone()));

        Ok(Running { process, output, log })
    }

    /// Runs a subcommand of ossc to its end.
    pub(super) fn ask(&self, user: User, words: &[&str]) -> anyhow::Result<Ended> {
        let mut running = self.spawn(self.command(user, "ossc-agent").args(words))?;
        let status = running.process.wait(TIME_LIMIT)?;
        running.log.wait_for_end(TIME_LIMIT);
        Ok(Ended { status, output: text(&running.output.wait_for_end(TIME_LIMIT)) })
    }

    /// All commands so far, each with its standard error.
    pub(super) fn transcript(&self) -> String {
        let describe = |(line, log): &(String, EventLog)| format!("$ {line}\n{}", text(&log.snapshot()));
        Vec::from_iter(self.logs.borrow().iter().map(describe)).join("\n")
    }

    /// All that the commands have printed so far.
    pub(super) fn outputs(&self) -> Vec<String> {
        self.outputs.borrow().iter().map(|output| text(&output.snapshot())).collect()
    }

    /// The processes of this machine, by their ids.
    pub(super) fn processes(&self) -> anyhow::Result<Vec<Pid>> {
        Ok(self.machine.processes()?.into_iter().map(|(pid, _)| pid).collect())
    }

    /// Kills the processes of this machine whose names begin with `start`, so that none sees another exit.
    pub(super) fn kill(&self, start: &str) -> anyhow::Result<()> {
        self.machine.kill(start)
    }

    pub(super) fn wait_until_idle(&self) -> anyhow::Result<()> {
        retry(TIME_LIMIT, || {
            let left = self.machine.processes()?;
            ensure!(left.is_empty(), "processes are left: {left:?}");
            Ok(())
        })?;
        wait_for_exiting()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Err(error) = self.kill("") {
            eprintln!("cannot end the processes of a cell: {error:#}");
        }
    }
}

/// Repeats a check until it succeeds. After `limit`, returns its last error.
pub(super) fn retry<T>(limit: Duration, mut check: impl FnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let began = Instant::now();
    loop {
        match check() {
            // A check may start a process, so the pauses grow.
            Err(_) if began.elapsed() < limit => std::thread::sleep(POLL_INTERVAL + began.elapsed() / 10),
            result => return result.with_context(|| format!("after {limit:?}")),
        }
    }
}

fn home(user: User) -> PathBuf {
    Path::new(HOMES).join(if user == User::Root { "root" } else { "user" })
}

/// Installs ossc, its Python package, and the program as two engines and as `server`, which ossc does not know.
fn install(agent: &Path, package: &Path) -> anyhow::Result<()> {
    let site = Path::new(SITE);
    for folder in ["bin", "ossc_agent-0.dist-info"] {
        fs::create_dir_all(site.join(folder))?;
    }
    fs::write(site.join("ossc_agent-0.dist-info/METADATA"), "Name: ossc-agent\n")?;
    symlink(agent, site.join("bin/ossc-agent"))?;
    run(Command::new("cp").arg("-r").arg(package).arg(site.join("ossc_agent")))?;

    install_script("vllm", include_str!("program.py"))?;
    install_script("llama-server", include_str!("program.py"))?;
    install_script("server", include_str!("program.py"))
}

/// Installs a Python script as a program on the machine of this thread.
pub(super) fn install_script(name: &str, script: &str) -> anyhow::Result<()> {
    let site = Path::new(SITE);
    let original = site.join(format!("{name}.py"));
    fs::write(&original, format!("#!{} -B\n{script}", python::interpreter()?.display()))?;
    fs::set_permissions(&original, Permissions::from_mode(0o755))?;

    // A child of another thread may have inherited the descriptor that wrote the original, which then gives ETXTBSY.
    run(Command::new("cp").arg(original).arg(site.join("bin").join(name)))
}
