//! Tests of the record of a program's own files, and of reading them ahead.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{Agent, AgentCommand, AgentOutput, Build, exit};
use e2e::eventually::eventually;
use e2e::python;
use e2e::scratch::run;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::unistd::Pid;
use serde_json::{Value, json};

use super::machine::{Machine, threads_named, wait_for_line};

const MODULES: usize = 600;
/// When the file `go` exists, imports as many modules as `COUNT` says, in a child process.
const PROGRAM: &str = "
import importlib, os, time
if 'EXTENSION' in os.environ:
    from mmap import *
    code = mmap(os.open(os.environ['EXTENSION'], os.O_RDONLY), 0, MAP_PRIVATE | MAP_POPULATE, PROT_READ | PROT_EXEC)
print('started', flush=True)
while not os.path.exists(os.environ['WAIT_FOR']): time.sleep(0.01)
if os.fork(): os.wait()
else: [importlib.import_module(f'package.m{number}') for number in range(int(os.environ['COUNT']))]
";

/// Checks that the process watches this folder with inotify(7).
fn expect_watch(process: Pid, folder: &Path) -> anyhow::Result<()> {
    let watch = format!(" ino:{:x} ", folder.metadata()?.ino());
    let mut descriptors = fs::read_dir(format!("/proc/{process}/fdinfo"))?.flatten();
    ensure!(
        descriptors.any(|it| fs::read_to_string(it.path()).is_ok_and(|text| text.contains(&watch))),
        "no watch"
    );
    Ok(())
}

/// Checks that the unnamed threads have ended, which add the first watches. The kernel shows a watch before the process has
/// noted its folder, and events in between are dropped.
fn expect_known_watches(process: Pid) -> anyhow::Result<()> {
    ensure!(threads_named(process, "ossc-readahead").len() == 1, "a thread still adds watches");
    Ok(())
}

/// A machine without a model, with a package of root's.
struct Engine(Machine);

impl Engine {
    fn install() -> anyhow::Result<Self> {
        let engine = Self(Machine::with_hub(&[])?);
        fs::create_dir_all(engine.package())?;
        for number in 0..MODULES {
            fs::write(
                engine.package().join(format!("m{number}.py")),
                format!("text = '{}'", "CONTENT".repeat(999)),
            )?;
        }
        run(Command::new(python::interpreter()?).args(["-m", "compileall", "-q"]).arg(engine.package()))?;
        let interpreter = python::interpreter()?.into_string().ok().context("path of Python")?;
        engine.0.install("engine", &format!("#!{interpreter}\n{PROGRAM}"))?;
        fs::copy(Build::UnderTest.binary()?, engine.0.site.scratch_dir().join("ossc-agent"))?;
        Ok(engine)
    }

    fn package(&self) -> PathBuf {
        self.0.site.disk().path().join("library/package")
    }

    fn modules(&self) -> anyhow::Result<Vec<PathBuf>> {
        Ok(fs::read_dir(self.package().join("__pycache__"))?.flatten().map(|entry| entry.path()).collect())
    }

    fn records(&self) -> Vec<PathBuf> {
        fs::read_dir(self.0.home().join(".local/state/ossc/starts"))
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
            .collect()
    }

    fn with_program(&self, start: AgentCommand, count: usize) -> AgentCommand {
        let start =
            start.env("PYTHONPATH", self.package().with_file_name("")).env("COUNT", count.to_string());
        start.env("WAIT_FOR", self.0.home().join("go")).command(["engine"])
    }

    /// Lets the program import `count` modules when they are watched and `is_ready` has succeeded.
    fn start(&self, count: usize, is_ready: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<AgentOutput> {
        self.start_by(&self.with_program(self.0.run(), count), is_ready)
    }

    /// The same for any command that starts the program.
    fn start_by(
        &self,
        start: &AgentCommand,
        is_ready: impl Fn() -> anyhow::Result<()>,
    ) -> anyhow::Result<AgentOutput> {
        let running = start.spawn()?;
        wait_for_line(&running, "started")?;
        let ready = eventually(|| {
            let process = *self.0.processes("readahead")?.first().context("no process reads ahead")?;
            expect_watch(process, &self.package().join("__pycache__"))?;
            expect_known_watches(process)?;
            is_ready()
        });
        self.finish(running, ready)
    }

    /// Lets the program run to its end, also if the wait before has failed.
    fn finish(&self, running: Agent, ready: anyhow::Result<()>) -> anyhow::Result<AgentOutput> {
        fs::write(self.0.home().join("go"), "")?;
        let ended = running.wait()?;
        self.0.wait_until_idle()?;
        fs::remove_file(self.0.home().join("go"))?;
        ready.and(ended.expect_status(exit::OK)).map(|()| ended)
    }

    /// The output of a command of the user.
    fn output(&self, words: &[&str]) -> anyhow::Result<String> {
        let output = self.0.alone(words)?;
        ensure!(output.status.success(), "{output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }

    fn plan(&self, words: &[&str]) -> anyhow::Result<String> {
        self.output(&[&["ossc-agent", "order", "--starts"], words].concat())
    }

    /// The table of `trace --start` for a program that imports nothing. It ends when the record is read as far as it may be.
    fn trace(&self) -> anyhow::Result<String> {
        // The script drops the arguments of `run`.
        let script = ["sh", "-c", r#"exec "$0" trace --start -- engine"#];
        let start = self.0.run_as_root().wrapped_by([&e2e::user::SETPRIV[..], &script[..]].concat());
        let mut running = start.env("WAIT_FOR", self.0.home().join("go")).env("COUNT", "0").spawn()?;
        let process = running.process().pid()?;
        let ready = eventually(|| {
            // The package is not in the path of Python, so only a step of the record leads to it.
            expect_watch(process, &self.package())?;
            for thread in fs::read_dir(format!("/proc/{process}/task"))? {
                let stat = fs::read_to_string(thread?.path().join("stat"))?;
                let is_reading = stat.contains("(ossc-replay) ") && !stat.contains("(ossc-replay) S ");
                ensure!(!is_reading, "a thread still reads ahead");
            }
            Ok(())
        });
        Ok(self.finish(running, ready)?.output)
    }

    fn replace_steps(&self, steps: impl Iterator<Item = PathBuf>) -> anyhow::Result<()> {
        let path = self.records().pop().context("no record")?;
        let mut record: Value = serde_json::from_slice(&fs::read(&path)?)?;
        record["earlier"] = json!([]);
        record["steps"] = steps.map(|path| json!([path, 0])).collect();
        Ok(fs::write(path, record.to_string())?)
    }
}

#[test]
fn the_second_start_of_a_user_reads_the_modules_of_the_first_one_ahead() -> anyhow::Result<()> {
    let engine = Engine::install()?;
    // Libraries are sampled, and a busy machine may take its only sample before the C library is mapped. The watch of this
    // extension module's folder proves a later one.
    let folder = engine.0.site.disk().path().join("extension");
    fs::create_dir(&folder)?;
    fs::write(folder.join("late.abi3.so"), "code")?;
    let first = engine.with_program(engine.0.run(), MODULES).env("EXTENSION", folder.join("late.abi3.so"));
    engine.start_by(&first, || {
        expect_watch(*engine.0.processes("readahead")?.first().context("no process reads ahead")?, &folder)
    })?;
    let [record] = &engine.records()[..] else { anyhow::bail!("not one record") };
    let (text, about) = (fs::read_to_string(record)?, record.metadata()?);
    ensure!(
        (about.uid(), about.mode() & 0o777) == (e2e::user::ID, 0o600) && !text.contains("CONTENT"),
        "{about:?}"
    );
    ensure!(text.matches("/package/__pycache__/").count() == MODULES && text.contains("/libc.so"), "{text}");
    // Neither a warm start nor a short one spoils it.
    engine.start(1, || Ok(()))?;
    ensure!(
        fs::read_to_string(record)?.matches("/package/__pycache__/").count() == MODULES,
        "modules are lost"
    );

    let exported = engine.0.home().join("exported").display().to_string();
    engine.plan(&["export", "engine", &exported])?;
    ensure!(engine.plan(&["forget", ""]).is_err() && record.exists(), "an empty name has matched");
    engine.plan(&["forget", "--all"])?;
    ensure!(engine.records().is_empty(), "a record is left");
    engine.plan(&["import", &exported])?;
    ensure!(engine.plan(&["show"])?.contains("/engine"), "the record is not shown");

    run(Command::new("sync").arg("-f").arg(engine.package()))?;
    let modules = engine.modules()?;
    let cached = || -> anyhow::Result<usize> {
        let pages = Command::new("fincore")
            .args(["--noheadings", "--raw", "--output=PAGES"])
            .args(&modules)
            .output()?
            .stdout;
        Ok(String::from_utf8(pages)?.lines().filter(|line| *line != "0").count())
    };
    let start_cold = |start: AgentCommand| {
        // Other tests read the same installation of Python, which adds steps before these.
        engine.replace_steps(modules.iter().cloned())?;
        // The kernel skips a page that it is using at this moment (`mapping_try_invalidate`).
        eventually(|| {
            for module in &modules {
                posix_fadvise(fs::File::open(module)?, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
            }
            ensure!(cached()? == 0, "modules stay in memory");
            Ok(())
        })?;
        engine.start_by(&engine.with_program(start, MODULES), || {
            // The kernel may evict pages at any time.
            ensure!(cached()? > MODULES * 9 / 10, "the modules are not read ahead");
            Ok(())
        })
    };
    // The report of such a short program is due at its end.
    let printed = start_cold(engine.0.run())?.log_text();
    ensure!(!printed.contains("program_read_ahead"), "a line follows the end of the program: {printed}");
    let log = engine.0.home().join("log");
    start_cold(engine.0.run().option("--log-path", &log))?;
    let logged = fs::read_to_string(log)?;
    ensure!(logged.contains("program_read_ahead") && logged.contains("% used"), "{logged}");
    Ok(())
}

#[test]
fn a_record_that_is_stale_damaged_or_names_a_fifo_costs_little() -> anyhow::Result<()> {
    let engine = Engine::install()?;
    engine.start(MODULES, || Ok(()))?;
    let sources = (0..MODULES).map(|number| engine.package().join(format!("m{number}.py")));
    engine.replace_steps(sources.chain(engine.modules()?))?;
    let table = engine.trace()?;
    let rows = table.lines().filter(|row| row.contains("/package/") && row.contains(" 0 used  /")).count();
    ensure!((1..=1000).contains(&rows) && table.contains("; 0 % used"), "{rows} files are read: {table}");

    let fifo = engine.0.home().join("fifo");
    run(Command::new("mkfifo").args(["-m", "666"]).arg(&fifo))?;
    let mut writer = Command::new("sh").args(["-c", ": > $0"]).arg(&fifo).spawn()?;
    engine.replace_steps(
        [fifo, "/dev/zero".into(), "/proc/kmsg".into(), engine.package().join("m1.py")].into_iter(),
    )?;
    let (table, has_reader) = (engine.trace(), writer.try_wait()?.is_some());
    writer.kill().and_then(|()| writer.wait())?;
    ensure!(!has_reader && table?.contains(" in 1 files "), "the FIFO was opened, or the file was not");

    let record = engine.records().pop().context("no record")?;
    fs::write(&record, "{\"steps\": [")?;
    engine.start(MODULES, || Ok(()))?;
    ensure!(fs::read_to_string(record)?.contains("/package/"), "the damaged record stays");
    Ok(())
}

#[test]
fn nothing_reads_ahead_with_no_warm_or_in_the_home_of_another_user() -> anyhow::Result<()> {
    let engine = Engine::install()?;
    for start in
        [engine.0.run().arg("--no-warm"), engine.0.run().env("OSSC_WARM", "false"), engine.0.run_as_root()]
    {
        let running = engine.with_program(start, MODULES).spawn()?;
        wait_for_line(&running, "started")?;
        let processes = engine.0.processes("readahead")?;
        running.terminate()?;
        ensure!(processes.is_empty() && !engine.0.home().join(".local").exists(), "{processes:?}");
    }
    Ok(())
}

#[test]
fn a_script_that_activates_a_virtual_environment_gets_its_packages_recorded() -> anyhow::Result<()> {
    let engine = Engine::install()?;
    let environment = engine.0.site.disk().path().join("venv");
    run(Command::new(python::interpreter()?).args(["-m", "venv", "--without-pip"]).arg(&environment))?;
    let packages =
        fs::read_dir(environment.join("lib"))?.next().context("no lib")??.path().join("site-packages");
    std::os::unix::fs::symlink(engine.package(), packages.join("package"))?;
    engine.0.install("program", PROGRAM)?;
    let folder = engine.0.site.scratch_dir().display().to_string();
    let script = format!(
        "#!/bin/sh\nunset PYTHONPATH; . {}/bin/activate; python3 {folder}/program\n",
        environment.display()
    );
    engine.0.install("engine", &script)?;
    engine.start(MODULES, || Ok(()))?;
    let text = fs::read_to_string(engine.records().pop().context("no record")?)?;
    ensure!(text.matches("/site-packages/package/__pycache__/").count() == MODULES, "{text}");
    Ok(())
}

#[test]
fn the_process_that_reads_ahead_has_a_low_priority_also_as_a_group() -> anyhow::Result<()> {
    let engine = Engine::install()?;
    // The kernel takes one such setting of ordinary users in 100 ms, for the whole machine (`proc_sched_autogroup_set_nice`).
    eventually(|| {
        let running = engine.with_program(engine.0.run(), MODULES).spawn()?;
        wait_for_line(&running, "started")?;
        let process = *engine.0.processes("readahead")?.first().context("no process reads ahead")?;
        let (stat, group) =
            ["stat", "autogroup"].map(|name| fs::read_to_string(format!("/proc/{process}/{name}"))).into();
        running.terminate()?;
        engine.0.wait_until_idle()?;
        ensure!(stat?.split(' ').nth(18) == Some("10"), "another nice value");
        // Not each kernel has such groups.
        ensure!(group.as_ref().ok().is_none_or(|group| group.ends_with("nice 10\n")), "{group:?}");
        Ok(())
    })
}

#[test]
fn the_record_is_that_of_the_program_behind_its_wrappers() -> anyhow::Result<()> {
    let engine = Engine::install()?;
    let folder = engine.0.site.scratch_dir();
    let names = ["first", "second", "third"];
    for (name, wrapper) in names.iter().zip(["timeout 300", "timeout 300", "env -u UNUSED"]) {
        fs::copy(folder.join("engine"), folder.join(name))?;
        let start = engine.with_program(engine.0.run(), MODULES).command(wrapper.split(' ').chain([*name]));
        engine.start_by(&start, || Ok(())).context(wrapper)?;
    }
    let shown = engine.plan(&["show"])?;
    ensure!(names.iter().all(|name| shown.contains(&format!("/{name}"))), "{shown}");
    Ok(())
}

#[test]
fn jobs_with_the_same_programs_share_a_record_and_one_under_a_path_stays_in_use() -> anyhow::Result<()> {
    let engine = Engine::install()?;
    let start_job = |words: &[&str], name: &str, lines: &str| {
        engine.0.install(name, &format!("#!/bin/sh\n# {name}\n{lines}\n"))?;
        let path = engine.0.site.scratch_dir().join(name).display().to_string();
        let start = engine.with_program(engine.0.run(), MODULES).command([words, &[path.as_str()]].concat());
        engine.start_by(&start, || Ok(())).map(|_| engine.records().len())
    };
    ensure!(start_job(&[], "job1", "engine 1")? == 1, "no record");
    ensure!(start_job(&[], "job2", "engine 2")? == 1, "a new path has a new record");
    ensure!(start_job(&["sh", "-e"], "job3", "engine 3")? == 1, "a shell has a new record");
    ensure!(start_job(&[], "job4", "true; engine")? == 2, "other programs have the same record");

    engine.plan(&["forget", "--all"])?;
    let (command, file) = (engine.0.site.scratch_dir().join("job1"), engine.0.home().join("record"));
    let record = json!({"format": "ossc-start-1", "command": command, "steps": [], "earlier": []});
    fs::write(&file, record.to_string())?;
    engine.plan(&["import", &file.display().to_string()])?;
    ensure!(start_job(&[], "job1", "engine 1")? == 1, "the record under the path is not used");
    ensure!(fs::read_to_string(&engine.records()[0])?.contains("/package/"), "the record is empty");
    Ok(())
}

/// Starts the program with the 8,192 watches of Linux 5.10, of which it has `taken`, after a package with the folders of `transformers/models`.
fn start_with_few_watches(engine: &Engine, taken: usize) -> anyhow::Result<AgentCommand> {
    let (models, others) =
        (engine.0.site.disk().path().join("models"), engine.0.site.disk().path().join("others"));
    (0..522).try_for_each(|number| fs::create_dir_all(models.join(format!("m{number}/__pycache__"))))?;
    fs::create_dir(&others)?;
    (0..taken).try_for_each(|number| fs::write(others.join(number.to_string()), ""))?;
    let prepare = "
import ctypes, os, sys
with open('/proc/sys/user/max_inotify_watches', 'w') as limit: limit.write('8192')
libc = ctypes.CDLL(None)
inotify = libc.inotify_init()
assert all(libc.inotify_add_watch(inotify, file.path.encode(), 2) > 0 for file in os.scandir(sys.argv[1]))
os.execv(sys.argv[2], sys.argv[2:])";
    let (interpreter, others) =
        (python::interpreter()?.into_string().ok().context("path of Python")?, others.display().to_string());
    let wrapper =
        [&e2e::user::SETPRIV[..], &["unshare", "--map-root-user", &interpreter, "-c", prepare, &others]]
            .concat();
    let folders = std::env::join_paths([models, engine.package().with_file_name("")])?;
    Ok(engine.with_program(engine.0.run_as_root().wrapped_by(wrapper), MODULES).env("PYTHONPATH", folders))
}

#[test]
fn a_record_is_written_with_few_watches_and_many_folders() -> anyhow::Result<()> {
    let engine = Engine::install()?;
    engine.start_by(&start_with_few_watches(&engine, 0)?, || Ok(()))?;
    let text = fs::read_to_string(engine.records().pop().context("no record")?)?;
    ensure!(text.matches("/package/__pycache__/").count() == MODULES, "{text}");
    Ok(())
}

#[test]
fn watches_go_back_to_a_user_who_has_none_left() -> anyhow::Result<()> {
    const FREE: usize = 400;
    let engine = Engine::install()?;
    let running = start_with_few_watches(&engine, 8192 - FREE)?.spawn()?;
    wait_for_line(&running, "started")?;
    let released = eventually(|| {
        let process = *engine.0.processes("readahead")?.first().context("no process reads ahead")?;
        let descriptors = fs::read_dir(format!("/proc/{process}/fdinfo"))?.flatten();
        // The mask is `IN_ACCESS`.
        let count = |it: fs::DirEntry| {
            fs::read_to_string(it.path()).map_or(0, |text| text.matches(" mask:1 ").count())
        };
        let watches: usize = descriptors.map(count).sum();
        ensure!((FREE / 2 - 10..=FREE / 2).contains(&watches), "{watches} watches");
        Ok(())
    });
    engine.finish(running, released).map(drop)
}
