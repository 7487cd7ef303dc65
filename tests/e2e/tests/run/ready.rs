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
