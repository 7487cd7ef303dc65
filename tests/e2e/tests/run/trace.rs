//! Tests that `ossc-agent trace` finds the planted causes of a slow start.
//!
//! The program measures each cause itself, by the scheduler's accounts, so the comparisons also hold on a busy machine.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use e2e::agent::{AgentCommand, Build, TIMEOUT, exit};
use e2e::eventually::eventually;
use e2e::io_cgroup::IoCgroup;
use e2e::origin::{ModelFile, REPOSITORY};
use e2e::process::Process;
use e2e::safetensors::write_safetensors;
use e2e::scratch::{FileSystem, Scratch};
use e2e::status_client::render_url;
use e2e::{page_cache, python, user};
use oss_server::Config;
use serde_json::Value;

use super::machine::{Machine, SHARDS, WEIGHT_BYTES, expect_way, wait_for_line};

const PLANTED: &str = include_str!("planted.py");
const WEIGHTS: &str = "model.safetensors";
/// How long the store withholds the weights from a program that wants them.
const HOLD: Duration = Duration::from_secs(2);
/// Allowed difference besides a tenth, for the start and the end of the interpreter.
const SLACK_NS: f64 = 30e6;

/// The records of a trace, and the program's own measurements.
struct Traced {
    records: Vec<Value>,
    costs: Value,
}

impl Traced {
    fn read(trace: &Path, output: &str) -> anyhow::Result<Self> {
        let records =
            fs::read_to_string(trace)?.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
        let costs = output.lines().find(|line| line.starts_with('{')).context(output.to_owned())?;
        let traced = Self { records, costs: serde_json::from_str(costs)? };
        let start = traced.record("start");
        let rows = start["rows_ns"].as_object().context("no start")?;
        ensure!(start["duration_ns"] == rows.values().filter_map(Value::as_u64).sum::<u64>(), "{rows:?}");
        Ok(traced)
    }

    fn record(&self, kind: &str) -> &Value {
        self.records.iter().find(|record| record["type"] == kind).unwrap_or(&Value::Null)
    }

    fn row(&self, row: &str) -> f64 {
        number(&self.record("start")["rows_ns"][row])
    }

    /// The largest cause of a row.
    fn cause(&self, row: &str) -> anyhow::Result<&Value> {
        let causes = self.record("start")["causes"].as_array().context("no causes")?;
        causes.iter().find(|cause| cause["row"] == row).with_context(|| format!("no {row} in {causes:?}"))
    }

    fn cost(&self, step: &str, clock: &str) -> f64 {
        number(&self.costs[step][clock])
    }

    /// The bounds of a step's computing time by this clock. Steal time is computing in the trace, and the program knows only
    /// the most that it can be.
    fn computing(&self, step: &str, clock: &str) -> RangeInclusive<f64> {
        let running = self.cost(step, clock);
        running..=running + self.cost(step, "stolen")
    }

    /// The time from the beginning of the start to the end of a step.
    fn until(&self, step: &str) -> f64 {
        let began = number(&self.record("trace")["monotonic_ns"]) + number(&self.record("start")["begin_ns"]);
        self.cost(step, "ended") - began
    }

    fn expect(&self, what: &str, traced: f64, measured: f64) -> anyhow::Result<()> {
        self.expect_within(what, traced, measured..=measured)
    }

    /// Compares a time of the trace with one of which the program knows only bounds.
    fn expect_within(&self, what: &str, traced: f64, measured: RangeInclusive<f64>) -> anyhow::Result<()> {
        let (least, most) = measured.into_inner();
        ensure!(least > 10.0 * SLACK_NS, "{what}: {least} ns are too short for a comparison");

        let allowed = 0.9 * least - SLACK_NS..=1.1 * most + SLACK_NS;
        ensure!(
            allowed.contains(&traced),
            "{what}: {traced} ns in the trace, but {least} to {most} ns in the program\n{}\n{}",
            self.record("start")["rows_ns"],
            self.costs
        );
        eprintln!("{what}: {:.3} s in the trace, {:.3} s in the program", traced / 1e9, least / 1e9);
        Ok(())
    }
}

fn number(value: &Value) -> f64 {
    value.as_f64().unwrap_or(0.0)
}

/// A disk with weights of 8 tensors, in which the program runs.
struct Disk(Scratch);

impl Disk {
    fn new() -> anyhow::Result<Self> {
        let disk = Self(Scratch::mounted(FileSystem::Ext4, 64 << 20)?);
        write_safetensors(&disk.path(WEIGHTS), 1, 8, 1 << 20)?;
        Ok(disk)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// The program with these steps, as an ordinary user, behind the words of `wrapper`.
    fn program(&self, wrapper: &[&str], steps: &str) -> anyhow::Result<Command> {
        let mut command = Command::new("env");
        let own = Build::UnderTest.binary()?.parent().map(Path::to_owned);
        user::expose(&mut command, &[python::directories(), Vec::from_iter(own)].concat())?;
        command.args(wrapper).args(user::SETPRIV).arg(python::interpreter()?).args(["-S", "-c", PLANTED]);
        command.env_remove("PYTHONDONTWRITEBYTECODE").env("STEPS", steps).env("WEIGHTS", self.path(WEIGHTS));
        command.current_dir(self.0.path()).stdin(Stdio::null());
        Ok(command)
    }

    /// Traces the program. `words` are options and wrappers.
    fn trace(&self, words: &[&str], steps: &str) -> anyhow::Result<Traced> {
        let (agent, output) = (agent()?, Scratch::directory()?);
        let json = output.path().join("trace").display().to_string();
        let trace = [&agent, "trace", "--format", "json", "--output", &json];
        let ended = self.program(&[&trace, words].concat(), steps)?.output()?;
        ensure!(ended.status.success(), "{ended:?}");
        Traced::read(json.as_ref(), &String::from_utf8(ended.stdout)?)
    }
}

fn agent() -> anyhow::Result<String> {
    Ok(Build::UnderTest.binary()?.display().to_string())
}

/// A new cgroup, which is removed when this is dropped.
struct Cgroup(PathBuf);

impl Cgroup {
    fn below(parent: &Path) -> anyhow::Result<Self> {
        let path = parent.join(format!("ossc-e2e-{}", std::process::id()));
        fs::create_dir(&path)?;
        Ok(Self(path))
    }

    fn of_version_2() -> anyhow::Result<Self> {
        let roots = ["/sys/fs/cgroup/unified", "/sys/fs/cgroup"].map(Path::new);
        Self::below(roots.into_iter().find(|root| root.is_dir()).context("no cgroups")?)
    }

    /// With a quota of 40 ms in each 100 ms, in cgroups of version 1 or 2. Its weight lets it reach the quota on a busy
    /// machine too.
    fn with_quota() -> anyhow::Result<Self> {
        let root = Path::new("/sys/fs/cgroup");
        let (cgroup, quota, weight) = if root.join("cpu").is_dir() {
            (Self::below(&root.join("cpu"))?, "cpu.cfs_quota_us", "cpu.shares")
        } else {
            fs::write(root.join("cgroup.subtree_control"), "+cpu")?;
            (Self::below(root)?, "cpu.max", "cpu.weight")
        };
        fs::write(cgroup.0.join(quota), "40000")?;
        fs::write(cgroup.0.join(weight), "10000")?;
        Ok(cgroup)
    }

    /// A line for `sh -c` that starts its arguments in the cgroup.
    fn enter(&self) -> String {
        format!(r#"echo $$ > {}/cgroup.procs && exec "$0" "$@""#, self.0.display())
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        fs::remove_dir(&self.0).ok();
    }
}

#[test]
fn computing_sleep_and_missing_bytecode_are_told_apart_slow() -> anyhow::Result<()> {
    let disk = Disk::new()?;
    let function =
        |n| format!("def f{n}(a):\n{}", "    a = [a + b * 2 for b in a if b] or {a: (1, a)}\n".repeat(20));
    fs::write(disk.path("large.py"), (0..800).map(function).collect::<String>())?;
    // The trace also has the interpreter's start and end, which a busy machine prolongs. Long steps outweigh them.
    let traced = disk.trace(&["env", "STEP_FACTOR=4"], "module sleep touch busy")?;
    traced.expect_within(
        "before the weights",
        traced.row("before_weights"),
        traced.computing("module", "run"),
    )?;
    traced.expect_within("afterwards", traced.row("afterwards"), traced.computing("busy", "running"))?;
    traced.expect("sleep", traced.row("sleep"), traced.cost("sleep", "asleep"))?;
    let start = traced.record("start");
    traced.expect_within(
        "compiling",
        number(&start["python"][0]["compiling_ns"]),
        traced.computing("module", "running"),
    )?;
    traced.expect("all", number(&start["duration_ns"]), traced.until("busy"))?;
    ensure!(start["end"] == "exited" && traced.row("model") == 0.0, "{}", start["rows_ns"]);

    let mut compile = Command::new(python::interpreter()?);
    e2e::scratch::run(compile.args(["-m", "compileall", "-q"]).arg(disk.path("large.py")))?;
    let compiled = disk.trace(&[], "module")?;
    let saved = traced.cost("module", "running") - compiled.cost("module", "running");
    ensure!(saved > number(&start["python"][0]["compiling_ns"]) / 2.0, "bytecode has saved {saved} ns");
    Ok(())
}

#[test]
fn a_quota_is_time_waiting_for_a_processor_slow() -> anyhow::Result<()> {
    let quota = Cgroup::with_quota()?;
    let traced = Disk::new()?.trace(&["sh", "-c", &quota.enter()], "busy")?;
    traced.expect_within("computing", traced.row("before_weights"), traced.computing("busy", "run"))?;

    // Before its step, the program waits for the quota too, but also sleeps while it enters the cgroup.
    let during_step = traced.cost("busy", "wall") - traced.computing("busy", "running").end();
    let since_begin = traced.until("busy") - traced.cost("busy", "run");
    traced.expect_within("processor", traced.row("processor"), during_step..=since_begin)?;
    let cause = &traced.record("start")["causes"][0];
    ensure!(cause["name"] == format!("the CPU limit of {} (0.40 CPUs)", quota.0.display()), "{cause}");
    Ok(())
}

#[test]
fn a_slow_disk_has_its_row_and_the_names_of_tensors_slow() -> anyhow::Result<()> {
    let disk = Disk::new()?;
    let slow = IoCgroup::with_read_limit(disk.0.path(), 4_000_000)?;
    page_cache::drop_cache(&disk.path(WEIGHTS))?;
    let traced = disk.trace(&slow.wrapper().each_ref().map(String::as_str), "sleep backwards")?;
    traced.expect("disk", traced.row("disk"), traced.cost("backwards", "asleep"))?;
    traced.expect("sleep", traced.row("sleep"), traced.cost("sleep", "asleep"))?;
    let wait = traced.cause("disk")?;
    let has_tensor = wait["tensor"].as_str().is_some_and(|name| name.starts_with("layers.00"));
    ensure!(wait["detail"] == WEIGHTS && has_tensor, "{wait}");

    let cached = disk.program(&[&agent()?, "trace", "--path", "."], "backwards")?.output()?;
    let text = String::from_utf8(cached.stdout)?;
    let names = "  tensors  layers.007.weight, layers.006.weight, ..., layers.000.weight\n";
    ensure!(text.contains(names) && text.contains("\nEnded after "), "{text}");
    Ok(())
}

/// Only x86-64 reports which byte a page fault touched.
#[cfg(target_arch = "x86_64")]
#[test]
fn text_and_perfetto_name_the_mapped_tensors_in_the_order_of_their_use() -> anyhow::Result<()> {
    let disk = Disk::new()?;
    // The tensors are larger than the most that a fault maps, so each of them causes a fault.
    write_safetensors(&disk.path(WEIGHTS), 1, 8, 4 << 20)?;
    let expected = [2, 4, 0, 7].map(|index| format!("layers.00{index}.weight"));

    for format in ["text", "perfetto"] {
        let trace = [&agent()?, "trace", "--path", WEIGHTS, "--format", format];
        let output = String::from_utf8(disk.program(&trace, "shuffled")?.output()?.stdout)?;

        let faults =
            output.lines().filter(|line| line.contains("  fault  ") || line.contains(r#""cat":"fault""#));
        let mut names: Vec<_> = faults
            .flat_map(|line| line.split([' ', '"']))
            .filter(|word| word.starts_with("layers."))
            .collect();
        names.dedup();
        ensure!(names == expected, "{output}");
    }
    Ok(())
}

/// Traces `run` with these words in front, while the store withholds the weights. Returns the output of the program.
fn hold_weights(machine: &Machine, run: AgentCommand, way: &str, trace: &[&str]) -> anyhow::Result<String> {
    let interpreter = python::interpreter()?.into_string().ok().context("path of Python")?;
    machine.install("vllm", &format!("#!{interpreter}\n{PLANTED}"))?;
    let stall = machine.site.origin().server().faults().add(Machine::stall("*.safetensors"));
    let model = if way == "locks" { REPOSITORY } else { "/model" };
    let run = run.wrapped_by([&[agent()?.as_str(), "trace"], trace].concat()).arg("--no-warm");
    // Before Linux 6.14, a gate refuses the mappings of `vllm serve`, whose real process only reads.
    let task = if way == "gate" { "bench" } else { "serve" };
    let running = run.option("--reader-timeout", "3600").command(["vllm", task, model]).spawn()?;
    expect_way(&running, way)?;
    wait_for_line(&running, "announced")?;
    // This is the planted cause. The test does not wait for anything here.
    std::thread::sleep(HOLD);
    stall.remove();
    let ended = running.wait()?;
    ended.expect_status(exit::OK)?;
    machine.wait_until_idle()?;
    Ok(ended.output)
}

/// Checks that the wait of `step` is in the model's row, and has the name of the weights.
fn expect_wait(
    machine: &Machine,
    run: AgentCommand,
    way: &str,
    words: &[&str],
    step: &str,
) -> anyhow::Result<Traced> {
    let json = machine.site.scratch_dir().join("trace").display().to_string();
    let output =
        hold_weights(machine, run, way, &[&["--format", "json", "--output", &json], words].concat())?;
    let traced = Traced::read(json.as_ref(), &output)?;
    let (start, waited) = (traced.record("start"), traced.cost(step, "asleep"));
    let processes = start["processes"].as_array().context("no processes")?;
    let engine = processes.iter().find(|process| process["name"] == "vllm").context("no engine")?;

    // Before the engine announced itself, its process may have been `run`, whose time also counts for the model.
    let announced_ns = number(&start["begin_ns"]) + traced.until("announce");
    let intervals = engine["intervals"].as_array().context("no intervals")?;
    let own_intervals = intervals.iter().filter(|interval| number(&interval["begin_ns"]) >= announced_ns);
    traced.expect(way, own_intervals.map(|interval| number(&interval["rows_ns"]["model"])).sum(), waited)?;

    // The program as a whole has also waited for `run` to start it.
    ensure!((0.9 * waited..1.1 * waited + traced.until("announce")).contains(&traced.row("model")));
    let cause = traced.cause("model")?;
    traced.expect_within("the cause", number(&cause["waited_ns"]), waited..=traced.row("model"))?;
    let file = if way == "locks" { ".lock" } else { SHARDS[0] };
    ensure!(format!("{} {}", cause["name"], cause["detail"]).contains(file), "{cause}");
    ensure!(start["weights_ns"].is_u64() && traced.record("arrival").is_object(), "no access, or no arrival");
    Ok(traced)
}

/// A machine with weights in a bucket, and root's `run` of a program that maps them.
fn bucket() -> anyhow::Result<(Machine, AgentCommand)> {
    let machine = Machine::new(Config::default(), vec![ModelFile::synthetic(SHARDS[0], WEIGHT_BYTES)])?;
    // The other shard is not needed.
    let run =
        machine.run_as_root().arg("--force-update").env("WEIGHTS", machine.site.model_dir().join(SHARDS[0]));
    Ok((machine, run.env("STEPS", "announce touch")))
}

#[test]
fn a_wait_at_the_gate_is_time_waiting_for_the_model_slow() -> anyhow::Result<()> {
    let (machine, run) = bucket()?;
    let folder = machine.site.model_dir().display().to_string();
    fs::remove_dir(&folder)?;
    expect_wait(&machine, run.arg("--sudo"), "gate", &["--path", &folder, "--"], "touch")?;
    // In memory, open(2) waits.
    let (machine, run) = bucket()?;
    let traced = expect_wait(&machine, run.arg("--sudo").arg("--in-memory"), "gate", &[], "touch")?;
    traced.expect(
        "held",
        number(&traced.record("file_summary")["stalled_ns"]),
        traced.cost("touch", "asleep"),
    )
}

#[test]
fn a_wait_in_the_library_is_time_waiting_for_the_model_slow() -> anyhow::Result<()> {
    for place in ["--on-disk", "--in-memory"] {
        let (machine, run) = bucket()?;
        let run = run.arg(place).env("OSSC_STATE_DIR", "");
        expect_wait(&machine, run, "preload", &user::SETPRIV, "touch").context(place)?;
    }
    Ok(())
}

#[test]
fn a_wait_at_a_hubs_lock_is_time_waiting_for_the_model_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let run = machine.run_as_root().env("WEIGHTS", SHARDS[0]).env("STEPS", "client announce download touch");
    expect_wait(&machine, run, "locks", &user::SETPRIV, "download").map(drop)
}

#[test]
fn a_browser_shows_the_start_slow() -> anyhow::Result<()> {
    let (machine, run) = bucket()?;
    let page = machine.site.scratch_dir().join("start.html").display().to_string();
    hold_weights(&machine, run.arg("--sudo"), "gate", &["--format", "html", "--output", &page])?;

    // The page draws its plots in an animation frame. Frames follow real time, so a busy browser may dump the page
    // before the first one. Timers follow the browser's virtual time, for which it waits.
    let use_timer = "<head><script>window.requestAnimationFrame = draw => setTimeout(draw);</script>";
    fs::write(&page, fs::read_to_string(&page)?.replacen("<head>", use_timer, 1))?;

    let shown = render_url(&format!("file://{page}"), machine.site.state_dir())?;
    let (_, body) = shown.split_once("</head>").context("the page has no head")?;
    let shown = body.split("<script").next().unwrap_or_default();
    let texts = ["<h1>Ended after ", "waiting for the model<", "Load the model before", "what has arrived"];
    // The processes and the weights have a plot each.
    for text in texts.into_iter().chain([SHARDS[0], r#"data-drawn="2""#]) {
        ensure!(shown.contains(text), "no {text} in {shown}");
    }
    Ok(())
}

#[test]
fn the_summary_comes_when_the_program_is_ready_and_fits_a_screen_slow() -> anyhow::Result<()> {
    let disk = Disk::new()?;
    user::allow_writes(disk.0.path())?;
    for (options, steps, how) in [
        (&[][..], "touch listen serve", ": it listens on port "),
        (&[], "listen touch serve", ", and has been idle since."),
        (
            &["--ready", "test -e ready"],
            "touch listen sleep mark serve",
            ": the command of --ready succeeds.",
        ),
    ] {
        let mut command = disk.program(&[&[agent()?.as_str(), "trace"], options].concat(), steps)?;
        let mut trace = Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()))?;
        let mut lines = BufReader::new(trace.child().stdout.take().context("no output")?).lines();
        let headline = lines.nth(1).context("no summary")??;
        ensure!(
            headline.starts_with("Ready after ")
                && headline.contains(how)
                && headline.contains("idle") == how.contains("idle"),
            "{headline}"
        );
        drop(trace.child().stdin.take());
        ensure!(lines.count() < 24 && trace.wait(TIMEOUT)?.success());
    }
    Ok(())
}

#[test]
fn a_ready_command_shows_its_first_error_and_ends_with_the_trace() -> anyhow::Result<()> {
    // The third try leaves a child running, and then the program ends.
    let ready =
        "mistyped; echo >> tries; test $(wc -l < tries) = 3 && sh -c 'echo $$ > pid; exec sleep 300'; false";
    let (folder, mut trace) = (Scratch::directory()?, Command::new(agent()?));
    trace.args(["trace", "--ready", ready, "sh", "-c", "until test -s pid; do sleep 0.02; done"]);
    let ended = trace.current_dir(folder.path()).output()?;
    let errors = String::from_utf8(ended.stderr)?;
    ensure!(ended.status.success() && errors.matches("mistyped").count() == 1, "{errors}");
    let child = format!("/proc/{}/exe", fs::read_to_string(folder.path().join("pid"))?.trim());
    eventually(|| fs::read_link(&child).is_err().then_some(()).context("the command still runs"))
}

#[test]
fn a_run_that_is_downloading_first_waits_for_the_model() -> anyhow::Result<()> {
    let (machine, run) = bucket()?;
    let stall = machine.site.origin().server().faults().add(Machine::stall("*.safetensors"));
    let run =
        run.wrapped_by(user::SETPRIV).env("OSSC_STATE_DIR", "").arg("--no-warm").arg("--ld-preload=off");
    let mut running = run.option("--reader-timeout", "3600").command(["true"]).spawn()?;
    ensure!(stall.wait_held(1, TIMEOUT), "no download");
    let mut trace = Command::new(agent()?);
    trace.args(["trace", "--duration", "1", "--pid", &running.process().pid()?.to_string()]);
    let summary = String::from_utf8(trace.output()?.stdout)?;
    stall.remove();
    running.wait()?.expect_status(exit::OK)?;
    machine.wait_until_idle()?;
    ensure!(summary.contains("100.0 %  waiting for the model"), "{summary}");
    Ok(())
}

#[test]
fn a_relative_path_is_that_of_the_program() -> anyhow::Result<()> {
    let disk = Disk::new()?;
    fs::create_dir(disk.path("other"))?;
    fs::copy(disk.path(WEIGHTS), disk.path("other").join(WEIGHTS))?;
    let traced = disk.trace(&["env", "-C", "other", &format!("WEIGHTS=./{WEIGHTS}")], "backwards sleep")?;
    let (file, expected) = (traced.record("file"), disk.path("other").join(WEIGHTS));
    ensure!(file["path"].as_str() == expected.to_str() && traced.record("tensor").is_object(), "{file}");
    Ok(())
}

#[test]
fn a_closed_output_keeps_the_status_of_the_program() -> anyhow::Result<()> {
    let mut command = Command::new(agent()?);
    command.args(["trace", "sh", "-c", "echo; read go; exit 7"]);
    let mut trace = Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()))?;
    BufReader::new(trace.child().stdout.take().context("no output")?).lines().next().context("no line")??;
    drop(trace.child().stdin.take());
    let status = trace.wait(TIMEOUT)?;
    ensure!(status.code() == Some(7), "{status}");
    Ok(())
}

#[test]
fn a_trace_ends_with_its_cgroup() -> anyhow::Result<()> {
    let (cgroup, mut command) = (Cgroup::of_version_2()?, Command::new(agent()?));
    command.args(["trace", "--format", "json", "--cgroup"]).arg(&cgroup.0);
    let mut trace = Process::spawn(command.stdout(Stdio::piped()))?;
    let mut lines = BufReader::new(trace.child().stdout.take().context("no output")?).lines();
    lines.next().context("no trace")??;
    drop(cgroup);
    ensure!(trace.wait(TIMEOUT)?.success() && lines.last().context("no summary")??.contains("summary"));
    Ok(())
}

#[test]
fn a_running_process_and_a_cgroup_have_a_start_too_slow() -> anyhow::Result<()> {
    let disk = Disk::new()?;
    let cgroup = Cgroup::of_version_2()?;
    for option in ["--pid", "--cgroup"] {
        let mut command =
            disk.program(&["sh", "-c", &format!("read go; {}", cgroup.enter())], "sleep touch listen")?;
        let mut program = Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()))?;
        let target =
            if option == "--pid" { program.pid()?.to_string() } else { cgroup.0.display().to_string() };
        let mut command = Command::new(agent()?);
        command.args(["trace", "--format", "json", option, &target]).stdout(Stdio::piped());
        // Then only the end of the process ends the trace.
        command.args(["--ready", "false"].iter().filter(|_| option == "--pid"));
        let mut trace = Process::spawn(&mut command)?;
        let mut lines = BufReader::new(trace.child().stdout.take().context("no output")?).lines();
        let mut records = lines.next().context("no trace")??;
        drop(program.child().stdin.take());
        lines.map_while(Result::ok).for_each(|line| records += &format!("\n{line}"));
        ensure!(trace.wait(TIMEOUT)?.success());
        fs::write(disk.path("trace"), records)?;
        let output = std::io::read_to_string(program.child().stdout.take().context("no output")?)?;
        let traced = Traced::read(&disk.path("trace"), &output)?;

        // The program also sleeps until this test lets it go, and a poll notices its exit only some time later.
        let asleep = traced.cost("sleep", "asleep");
        let outside_of_step = number(&traced.record("start")["duration_ns"]) - traced.cost("sleep", "wall");
        traced.expect_within(option, traced.row("sleep"), asleep..=asleep + outside_of_step)?;
        ensure!(traced.record("start")["end"] == if option == "--pid" { "exited" } else { "listens" });
    }
    Ok(())
}

#[test]
fn a_path_may_have_more_files_than_descriptors_up_to_a_limit_that_is_named_slow() -> anyhow::Result<()> {
    const LIMIT: usize = 16_384;

    let folder = Scratch::directory()?;
    for number in 0..LIMIT {
        fs::File::create(folder.path().join(number.to_string()))?;
    }
    let mut trace = Command::new("prlimit");
    trace.args(["--nofile=1024:1024", &agent()?, "trace", "--path"]).arg(folder.path());
    trace.args(["--", "echo", "started"]);

    let full = trace.output()?;
    let log = String::from_utf8_lossy(&full.stderr);
    ensure!(full.status.success() && log.contains("limit of files"), "{}: {log}", full.status);

    fs::File::create(folder.path().join("one more"))?;
    let refused = trace.output()?;
    let log = String::from_utf8_lossy(&refused.stderr);
    ensure!(refused.status.code() == Some(exit::USAGE) && refused.stdout.is_empty(), "{refused:?}");
    ensure!(log.contains("limited to 16384 files"), "{log}");
    Ok(())
}
