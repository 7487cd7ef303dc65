//! Tests of the line in which `run` says that its program is ready.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use e2e::agent::{AgentCommand, FILES_VISIBLE, TIMEOUT};
use e2e::origin::REPOSITORY;
use e2e::python;
use e2e::scratch::run;

use super::machine::{Machine, expect_way, wait_for_line};
use super::trace_ready::WARMING_SERVER;

/// How long the store withholds the second file from a server that waits. An idle server would be ready before that.
const STALL: Duration = Duration::from_secs(3);
/// Seconds for which the server computes between its two files.
const WORK: f64 = 2.0;
/// Seconds by which the line may differ from the server's own clock, on a busy machine.
const TOLERANCE: f64 = 1.0;

/// Installs the server as `vllm`, with a package of root's that has an extension module.
fn install(machine: &Machine, has_bytecode: bool) -> anyhow::Result<()> {
    let (interpreter, package) = (python::interpreter()?, machine.site.scratch_dir().join("package"));
    machine.install("vllm", &format!("#!{}\n{}", interpreter.display(), include_str!("server.py")))?;
    fs::create_dir(&package)?;
    fs::write(package.join("__init__.py"), "")?;
    fs::write(package.join("library.abi3.so"), "x")?;
    let module = "import mmap\nfile = open(__file__.replace('extension.py', 'library.abi3.so'))\n\
                  code = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)\n";
    fs::write(package.join("extension.py"), module)?;
    if has_bytecode {
        run(Command::new(interpreter).args(["-m", "compileall", "-q"]).arg(package))?;
    }
    Ok(())
}

/// Starts the server in this way, and checks the figures of the line against its own. Returns the line.
fn line_of(
    machine: &Machine,
    start: AgentCommand,
    way: &str,
    release: impl FnOnce(),
) -> anyhow::Result<String> {
    let start = start.option("--reader-timeout", "3600").option("--request-timeout", "3600");
    let running = start.command(["vllm", "serve", REPOSITORY]).spawn()?;
    expect_way(&running, way)?;
    wait_for_line(&running, "waiting")?;
    std::thread::sleep(STALL);
    release();
    let own = running.output().wait_for("its wait", TIMEOUT, |line| line.line().starts_with("waited"))?;
    let (own, port) = own.line()["waited ".len()..].split_once(' ').context("no port")?;
    let line = running.wait_for("program_ready")?.str_field("message").to_owned();
    let seconds: Vec<f64> = line.split(' ').filter(|it| it.contains('.')).flat_map(str::parse).collect();
    let [took, waited] = seconds[..] else { anyhow::bail!("{line}") };
    let is_right = waited > own.parse::<f64>()? - TOLERANCE && took - waited > WORK - TOLERANCE;
    ensure!(is_right && line.contains(&format!("port {port},")), "{line}, after a wait of {own} s");
    running.terminate()?;
    machine.wait_until_idle().map(|()| line)
}

#[test]
fn the_line_has_the_wait_in_the_library_and_names_missing_bytecode_slow() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    install(&machine, false)?;
    let stall = machine.site.origin().server().faults().add(Machine::stall("*2-of*"));
    // As llama-server does, which is idle while it waits.
    let start = machine.run().env("LISTEN_FIRST", "1").arg("--in-memory");
    let line = line_of(&machine, start, "preload", || stall.remove())?;
    let advice = format!("`python -m compileall {}`", machine.site.scratch_dir().display());
    ensure!(line.contains("no bytecode") && line.ends_with(&advice), "{line}");
    Ok(())
}

#[test]
fn the_line_has_the_wait_at_the_lock_of_a_hub_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    install(&machine, true)?;
    let stall = machine.site.origin().server().faults().add(Machine::stall("*2-of*"));
    let line = line_of(&machine, machine.run().arg("--on-disk"), "locks", || stall.remove())?;
    ensure!(!line.contains(&*machine.site.scratch_dir().to_string_lossy()), "{line}");
    Ok(())
}

#[test]
fn the_line_has_the_wait_at_the_gate_of_a_service_slow() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    install(&machine, true)?;
    let stall = machine.site.origin().server().faults().add(Machine::stall("*2-of*"));
    let service = machine.site.agent().option("--request-timeout", "3600").spawn()?;
    service.wait_for(FILES_VISIBLE)?;
    let line = line_of(&machine, machine.run(), "present", || stall.remove())?;
    ensure!(!line.contains("bytecode"), "{line}");
    service.terminate().map(drop)
}

#[test]
fn the_line_omits_the_wait_at_the_locks_of_another_run_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    install(&machine, true)?;
    let stall = machine.site.origin().server().faults().add(Machine::stall("*2-of*"));
    let start = machine.run().arg("--on-disk").option("--reader-timeout", "3600");
    let first =
        start.clone().option("--from", machine.site.origin().path()).command(["sleep", "600"]).spawn()?;
    expect_way(&first, "locks")?;
    let second = start.command(["vllm", "serve", REPOSITORY]).spawn()?;
    expect_way(&second, "present")?;
    wait_for_line(&second, "waiting")?;
    stall.remove();
    let line = second.wait_for("program_ready")?;
    ensure!(!line.line().contains("waited"), "{}", line.line());
    [first, second].into_iter().try_for_each(|running| running.terminate().map(drop))?;
    machine.wait_until_idle()
}

/// Starts the server that warms up for 4 s under this name, with this `OSSC_READY_COMMAND`.
/// Returns the line of `run`, and the server's output.
fn line_of_warming_server(name: &str, ready_command: &str) -> anyhow::Result<(String, String)> {
    let machine = Machine::with_bucket()?;
    machine.install(name, &format!("#!{}\n{WARMING_SERVER}", python::interpreter()?.display()))?;
    let start = machine.run().env("PORT", "0").env("DETACHED", "1").arg("--ld-preload=off");
    let start = start.env("OSSC_READY_COMMAND", ready_command);
    let script = format!(r#"WEIGHTS=$(ls "$MODEL_DIR"/*.bin | head -n 1) exec {name}"#);

    let running = start.command(["sh", "-c", &script]).spawn()?;
    let line = running.wait_for("program_ready")?.str_field("message").to_owned();
    let output = running.terminate()?.output;
    machine.wait_until_idle()?;
    Ok((line, output))
}

#[test]
fn the_line_waits_for_the_health_route_of_a_known_engine() -> anyhow::Result<()> {
    let (line, output) = line_of_warming_server("llama-server", "")?;

    let took: f64 = line.split(' ').nth(2).context("no time")?.parse()?;
    ensure!(took > 4.0 && output.contains("ready ") && !line.contains("unconfirmed"), "{line}\n{output}");
    Ok(())
}

#[test]
fn the_line_of_an_unknown_server_is_unconfirmed_slow() -> anyhow::Result<()> {
    let (line, output) = line_of_warming_server("unknown", "")?;

    ensure!(
        line.contains("(unconfirmed): the program listens") && !output.contains("asked"),
        "{line}\n{output}"
    );
    Ok(())
}

#[test]
fn the_users_command_replaces_the_health_route() -> anyhow::Result<()> {
    let fiftieth_attempt = "echo >> ~/attempts; test $(wc -l < ~/attempts) = 50";
    let (line, output) = line_of_warming_server("llama-server", fiftieth_attempt)?;

    let took: f64 = line.split(' ').nth(2).context("no time")?.parse()?;
    ensure!(
        took > 4.9 && line.contains("OSSC_READY_COMMAND") && !output.contains("asked"),
        "{line}\n{output}"
    );
    Ok(())
}

#[test]
fn the_timer_of_a_large_batch_job_takes_little_of_a_cpu_slow() -> anyhow::Result<()> {
    const JOB: &str = "import glob, mmap, os, threading, time
file = open(glob.glob(os.environ['MODEL_DIR'] + '/*.bin')[0], 'rb')
weights = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
is_worker = any(os.fork() == 0 for _ in range(16))
files = [open('/dev/null') for _ in range(200)]
for _ in range(30):
    threading.Thread(target=time.sleep, args=(600,), daemon=True).start()
parent = os.getppid()
if not is_worker:
    print('working', flush=True)
while os.getppid() == parent:
    time.sleep(0.5)";
    const MEASURED: Duration = Duration::from_secs(6);

    // Each port that another test opens would make the timer search all descriptors of the job.
    super::nodes::enter_network()?;
    let machine = Machine::with_bucket()?;
    machine.install("job", &format!("#!{}\n{JOB}", python::interpreter()?.display()))?;
    let running = machine.run().arg("--ld-preload=off").command(["job"]).spawn()?;
    wait_for_line(&running, "working")?;

    let timer = *machine.processes("loader")?.first().context("no timer")?;
    let cpu_time = || -> anyhow::Result<Duration> {
        let mut nanoseconds = 0;
        for thread in fs::read_dir(format!("/proc/{timer}/task"))? {
            let schedstat = fs::read_to_string(thread?.path().join("schedstat"))?;
            nanoseconds += schedstat.split(' ').next().unwrap_or_default().parse::<u64>()?;
        }
        Ok(Duration::from_nanos(nanoseconds))
    };
    // The timer adapts its pauses after two polls.
    std::thread::sleep(Duration::from_secs(2));
    let before = cpu_time()?;
    std::thread::sleep(MEASURED);
    let used = cpu_time()? - before;

    running.terminate()?;
    ensure!(used < MEASURED / 20, "the timer has used {used:?} in {MEASURED:?}");
    machine.wait_until_idle()
}
