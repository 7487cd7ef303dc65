//! Tests of `ossc-agent run`: each way, and what the program gets in it.

mod abandoned;
mod awaited;
mod cache;
mod cache_contents;
mod commands;
pub(crate) mod conda;
mod connector;
mod containers;
mod differential;
mod disk_copy;
mod doctor;
mod engines;
mod first_minute;
mod gguf_urls;
mod hub_agent;
mod in_memory;
mod later_opens;
mod lifetime;
mod listings;
pub(crate) mod llama;
mod loader;
mod machine;
mod memory_limits;
mod model_library;
mod monitoring;
mod nodes;
mod numa;
mod offline;
mod optional_files;
mod outages;
mod partial_files;
mod preload;
mod programs;
mod readahead;
mod ready;
mod settings;
mod shared_cache;
mod sidecar;
mod signals;
mod sudo;
mod sudo_targets;
mod trace;
mod trace_causes;
mod trace_ready;
mod trace_sudo;
mod url_cache;
mod url_versions;
mod urls;

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{AgentCommand, AgentOutput, Build, FILES_VISIBLE, TIMEOUT, exit};
use e2e::events::named;
use e2e::origin::REPOSITORY;
use e2e::scratch::{run, unmount};
use e2e::user;
use nix::sys::signal::Signal;
use oss_server::{Fault, Rule};

use self::machine::{Machine, SHARDS, WAY_CHOSEN, WITH_GATE, expect_way, wait_for_line};

const VLLM: [&str; 3] = ["vllm", "serve", REPOSITORY];
/// Prints a line, and then the size of the model's files.
const READ_BUCKET: [&str; 3] = ["sh", "-c", r#"echo started; cat "$MODEL_DIR"/*.bin | tr -d '\0' | wc -c"#];

/// Checks that the program has read the same as it does alone, afterwards.
fn expect_model(machine: &Machine, ended: &AgentOutput) -> anyhow::Result<()> {
    ended.expect_status(exit::OK)?;
    machine.wait_until_idle()?;
    fs::remove_dir_all(machine.cache())?;
    let alone = String::from_utf8(machine.alone(&VLLM)?.stdout)?;
    ensure!(
        alone.contains(SHARDS[1]) && alone.trim() == ended.output.trim(),
        "{alone}\nis not\n{}",
        ended.output
    );
    Ok(())
}

/// Checks that [`READ_BUCKET`] has found no holes.
fn expect_bucket(machine: &Machine, ended: &AgentOutput) -> anyhow::Result<()> {
    ended.expect_status(exit::OK)?;
    machine.site.verify_files()?;
    let mut bytes = 0;
    for target in machine.site.targets() {
        bytes += fs::read(target.path())?.iter().filter(|byte| **byte != 0).count();
    }
    ensure!(ended.output.split_whitespace().eq(["started", &bytes.to_string()]), "{}", ended.output);
    Ok(())
}

/// Runs the engine while the hub withholds a shard, which it sends when the engine has read the other one.
fn run_behind_locks(machine: &Machine, start: AgentCommand) -> anyhow::Result<AgentOutput> {
    let stall = machine.site.origin().server().faults().add(Machine::stall(SHARDS[1]));
    let go = machine.site.scratch_dir().join("go");
    // On a busy machine, the start of Python can take longer than the download would wait for the shard.
    let running = start.option("--reader-timeout", "3600").env("WAIT_FOR", &go).command(VLLM).spawn()?;
    expect_way(&running, "locks")?;
    fs::write(go, "")?;
    wait_for_line(&running, SHARDS[0])?;
    stall.remove();
    running.wait()
}

#[test]
fn without_privileges_the_client_waits_for_each_blob_at_its_lock_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let ended = run_behind_locks(&machine, machine.run())?;
    let (to_agent, to_client) = (machine.sent_weights(&[true]), machine.sent_weights(&[false]));
    ensure!(
        to_agent == SHARDS && to_client.is_empty(),
        "to the agent {to_agent:?}, to the client {to_client:?}"
    );
    expect_model(&machine, &ended)
}

#[test]
fn a_download_that_receives_nothing_leaves_file_and_space_to_the_client() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let stall = machine.site.origin().server().faults().add(Machine::stall(SHARDS[1]));
    let go = machine.site.scratch_dir().join("go");
    let running = machine.run().option("--reader-timeout", "1").env("WAIT_FOR", &go).command(VLLM).spawn()?;
    running.log().wait_for("the end of the download", TIMEOUT, |line| line.str_field("way") == "alone")?;
    ensure!(cache_contents::count_hidden_files(&machine)? == 0, "an incomplete file takes space");
    stall.remove();
    fs::write(go, "")?;
    expect_model(&machine, &running.wait()?)
}

#[test]
fn a_silent_hub_does_not_keep_the_program_from_starting_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    machine.install("vllm", "#!/bin/sh\nexit 7\n")?;
    machine.site.origin().server().faults().add(Rule::new(Fault::Stall { after: None, time: None }));
    let ended =
        machine.run_with_agent().arg(WITH_GATE).option("--request-timeout", "2").command(VLLM).run()?;
    ended.expect_status(7)?;
    ended.expect_event(WAY_CHOSEN, &["alone", "timed out after"])
}

#[test]
fn root_uses_the_locks_on_a_file_system_that_cannot_hold_readers_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let [lower, upper, work] = ["lower", "upper", "work"].map(|name| machine.site.disk().path().join(name));
    [&lower, &upper, &work].into_iter().try_for_each(fs::create_dir)?;
    user::allow_writes(&upper)?;
    let options =
        format!("lowerdir={},upperdir={},workdir={}", lower.display(), upper.display(), work.display());
    run(Command::new("mount").args(["-t", "overlay", "overlay", "-o", &options]).arg(machine.home()))?;
    let result = run_behind_locks(&machine, machine.run_with_agent().arg(WITH_GATE));
    let idle = machine.wait_until_idle();
    unmount(&machine.home())?;
    result?.expect_status(exit::OK).and(idle)?;
    ensure!(machine.sent_weights(&[false]).is_empty(), "the client has fetched weights");
    Ok(())
}

#[test]
fn a_blob_of_the_shared_store_is_left_to_the_client_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    ensure!(machine.alone(&VLLM)?.status.success(), "the client has failed");
    // The client makes this layout after a download with Xet.
    let script = format!(
        "cd .cache/huggingface/hub; mv models--org--name models--org--copy; blob=$(realpath models--org--copy/snapshots/*/{}); \
         mkdir -p blobs/ab; mv $blob blobs/ab/abc; ln -s ../../blobs/ab/abc $blob",
        SHARDS[0]
    );
    ensure!(machine.alone(&["sh", "-ec", &script])?.status.success(), "no shared store");
    partial_files::idle_log(&machine)?.clear();
    machine.run_with_agent().arg(WITH_GATE).command(VLLM).run()?.expect_status(exit::OK)?;
    let to_agent = machine.sent_weights(&[true]);
    ensure!(to_agent == SHARDS[1..], "to the agent {to_agent:?}");
    Ok(())
}

#[test]
fn the_download_ends_with_the_program() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let _stall = machine.site.origin().server().faults().add(Machine::stall(SHARDS[1]));
    let mut running = machine.run().env("WAIT_FOR", "never").command(VLLM).spawn()?;
    expect_way(&running, "locks")?;
    running.process().signal(Signal::SIGKILL)?;
    let ended = running.wait()?;
    ensure!(named(&ended.log, WAY_CHOSEN).count() == 1, "the download has failed:\n{}", ended.log_text());
    machine.wait_until_idle()?;
    let removed = machine.alone(&["rm", "-r", ".cache"])?;
    ensure!(removed.status.success(), "{removed:?}");
    Ok(())
}

#[test]
fn a_client_without_locks_starts_after_the_download() -> anyhow::Result<()> {
    let machine = Machine::with_weights(&["m-Q4_K_M.gguf", "m-Q8_0.gguf"])?;
    machine
        .install("llama-server", "#!/bin/sh\ncat ~/.cache/huggingface/hub/*/snapshots/*/*.gguf | wc -c\n")?;
    fs::copy(machine.site.scratch_dir().join("llama-server"), machine.site.scratch_dir().join("llama"))?;
    for line in [
        "llama-server -hf org/name:Q8_0",
        "llama serve -hf org/name:Q8_0",
        "env LLAMA_ARG_HF_REPO=org/name:Q8_0 llama cli",
    ] {
        let ended = machine.run().command(line.split(' ')).run()?;
        ended.expect_status(exit::OK)?;
        ended.expect_event(WAY_CHOSEN, &["download_first"]).context(line)?;
        ensure!(ended.output.trim() == machine::WEIGHT_BYTES.to_string(), "{line}: {}", ended.output);
        machine.wait_until_idle()?;
        fs::remove_dir_all(machine.cache())?;
    }
    Ok(())
}

#[test]
fn without_privileges_a_bucket_is_downloaded_first() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    let stall = machine.site.origin().server().faults().add(Machine::stall("*2.bin"));
    let first = machine.run().command(READ_BUCKET).spawn()?;
    ensure!(stall.wait_held(1, TIMEOUT), "no request");
    // It cannot have the model directory, and must not start before the files are there.
    let second = machine.run().command(READ_BUCKET).spawn()?;
    expect_way(&second, "download_first")?;
    stall.remove();
    for ended in [first.wait()?, second.wait()?] {
        ended.expect_event(WAY_CHOSEN, &["download_first", "--sudo"])?;
        expect_bucket(&machine, &ended)?;
    }
    let refused = machine.run().env("OSS_ACCESS_KEY_SECRET", "wrong").command(READ_BUCKET).run()?;
    refused.expect_status(exit::REFUSED)?;
    ensure!(refused.output.is_empty(), "the program has started");
    Ok(())
}

#[test]
fn with_an_agent_readers_wait_in_the_kernel_and_other_runs_just_start_slow() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    let stall = machine.site.origin().server().faults().add(Machine::stall("*.bin"));
    let mut runs = Vec::new();
    for (start, way) in [
        (machine.run_with_agent(), "gate"),
        (machine.run_with_agent(), "present"),
        (machine.run(), "present"),
    ] {
        let running = start.command(READ_BUCKET).spawn()?;
        expect_way(&running, way)?;
        wait_for_line(&running, "started")?;
        runs.push(running);
    }
    stall.remove();
    runs.into_iter().try_for_each(|running| expect_bucket(&machine, &running.wait()?))
}

#[test]
fn a_hub_model_that_an_agent_loads_needs_no_second_load_slow() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    let stall = machine.site.origin().server().faults().add(Machine::stall(SHARDS[1]));
    let agent = machine.site.agent().env_remove("MODEL_DIR").env("HOME", machine.home()).spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let running = machine.run().command(VLLM).spawn()?;
    expect_way(&running, "present")?;
    stall.remove();
    let ended = running.wait()?;
    agent.terminate()?.expect_status(exit::OK)?;
    ensure!(machine.sent_weights(&[false]).is_empty(), "the client has fetched weights");
    expect_model(&machine, &ended)
}

#[test]
fn the_program_starts_if_the_agent_cannot_help() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    // It outlives the download, which reports the cause.
    machine.install("vllm", "#!/bin/sh\nwhile ! test -e \"$WAIT_FOR\"; do sleep 0.05; done; exit 7\n")?;
    let go = machine.site.scratch_dir().join("go");
    let check = |start: AgentCommand, cause: &str| {
        let running = start.env("WAIT_FOR", &go).spawn()?;
        running.log().wait_for(cause, TIMEOUT, |line| line.line().contains(cause))?;
        fs::write(&go, "")?;
        let ended = running.wait()?;
        fs::remove_file(&go)?;
        ended.expect_status(7)
    };
    check(machine.run().command(["vllm", "bench"]), "--from")?;
    check(machine.run().env("HF_HOME", "/usr/share/none").command(VLLM), "/usr/share/none")?;
    machine
        .site
        .origin()
        .server()
        .faults()
        .add(Rule::new(Fault::Error { status: 401, code: "Unauthorized".into() }));
    check(machine.run().command(VLLM), "token")?;
    check(machine.run_with_agent().arg(WITH_GATE).command(VLLM), "token")
}

/// Runs programs that show their state with `start`, and with env(1) in its place.
fn expect_same_state(start: &AgentCommand, user: &[&str]) -> anyhow::Result<()> {
    let core_limit = e2e::core_limit::option(7)?;
    let prepare = [
        "env",
        "--ignore-signal=HUP,PIPE",
        "--block-signal=USR2",
        "LD_LIBRARY_PATH=/lib",
        "prlimit",
        "--nofile=500:",
        &core_limit,
    ];
    let wrapper = [user, &prepare].concat();
    // The words of the agent are dropped up to the program.
    let skip =
        ["bash", "-c", r#"while [ "$1" != -- ]; do shift; done; shift; exec env -u _ -u PWD -u SHLVL "$@""#];
    let programs: [&[&str]; 3] = [
        &["grep", "-hE", "^(Sig[BI]|Cap|[UG]id|NoNew|Umask|Max)", "/proc/self/status", "/proc/self/limits"],
        &["env", "--", "QUOTED='--a=\"b\"'"],
        &["sh", "-c", "kill -TERM $$"],
    ];
    for program in programs {
        let with = start.clone().wrapped_by(&wrapper).command(program).run()?;
        let alone = start
            .clone()
            .wrapped_by([user, &skip, &["bash"]].concat())
            .command([&prepare, program].concat())
            .run()?;
        let lines = |ended: &AgentOutput| {
            ended.output.lines().map(str::to_owned).collect::<std::collections::BTreeSet<_>>()
        };
        let (found, expected) = (lines(&with), lines(&alone));
        ensure!(found == expected, "{:?}\n{}", found.symmetric_difference(&expected), with.log_text());
        ensure!(with.status == alone.status, "{} instead of {}", with.status, alone.status);
        ensure!(!expected.is_empty() || alone.status.signal().is_some(), "{}", alone.log_text());
    }
    Ok(())
}

#[test]
fn root_starts_an_agent_only_on_request() -> anyhow::Result<()> {
    for (options, way) in [
        (&[][..], "download_first"),
        (&["--ld-preload=on"], "preload"),
        (&["--sudo"], "gate"),
        (&["--memory-budget=1T"], "gate"),
    ] {
        let machine = Machine::with_bucket()?;
        let start = options.iter().fold(machine.run_as_root(), |start, option| start.arg(option));
        let running = start.command(READ_BUCKET).spawn()?;
        expect_way(&running, way)?;
        expect_bucket(&machine, &running.wait()?)?;
        machine.wait_until_idle()?;
    }
    Ok(())
}

#[test]
fn the_program_has_the_state_and_the_end_that_it_has_alone() -> anyhow::Result<()> {
    let (bucket, hub) = (Machine::with_bucket()?, Machine::with_hub(&[])?);
    expect_same_state(&bucket.run(), &user::SETPRIV)?;
    fs::remove_dir_all(bucket.site.model_dir())?;
    expect_same_state(&bucket.run_with_agent(), &[])?;
    expect_same_state(&hub.run().option("--from", hub.site.origin().path()), &user::SETPRIV)?;
    hub.wait_until_idle()
}

#[test]
fn the_readmes_command_for_vllm_prints_one_line_for_its_way_slow() -> anyhow::Result<()> {
    let readme = include_str!("../../../README.md");
    let first = readme
        .lines()
        .map(str::trim)
        .find(|line| line.starts_with("ossc-agent run vllm "))
        .context("no command")?;
    let machine = Machine::with_hub(&[])?;
    fs::copy(Build::UnderTest.binary()?, machine.site.scratch_dir().join("ossc-agent"))?;
    let (words, _model) = first.rsplit_once(' ').context("no model")?;
    // The program waits for the line, which it would not do alone.
    let script = format!(
        "unset OSSC_FROM OSSC_INCLUDE; WAIT_FOR=go {words} {REPOSITORY} 2>&1 >output | (head -n 1; touch go; cat >&2)"
    );
    let ended = machine.alone(&["sh", "-c", &script])?;
    let line = String::from_utf8(ended.stdout)?;
    ensure!(line.starts_with("ossc-agent: downloading ") && line.contains("hf://org/name"), "{line}");
    ensure!(fs::read_to_string(machine.home().join("output"))?.contains(SHARDS[1]), "the program has failed");
    machine.wait_until_idle()
}

#[test]
fn the_first_line_says_how_much_goes_where() -> anyhow::Result<()> {
    let (hub, first, gated) = (Machine::with_hub(&[])?, Machine::with_bucket()?, Machine::with_bucket()?);
    for (machine, start, folder) in [
        (&hub, hub.run().option("--from", "hf://org/name"), hub.model()),
        (&first, first.run(), first.site.model_dir()),
        (&gated, gated.run_with_agent(), gated.site.model_dir()),
    ] {
        let running = start.command(["sleep", "600"]).spawn()?;
        let line = running.wait_for(WAY_CHOSEN)?.line().to_owned();
        running.terminate()?;
        machine.wait_until_idle()?;
        ensure!(
            ["585.9", "586.0", "586.1"].iter().any(|size| line.contains(&format!("downloading {size} KiB")))
                && line.contains(&format!(" into {} ", folder.display())),
            "{line}"
        );
    }
    Ok(())
}

#[test]
fn first_mistakes_get_the_command_that_works() -> anyhow::Result<()> {
    let script = tempfile::Builder::new().suffix(".py").tempfile_in("/tmp")?;
    for (typed, working) in [
        ("vllm serve org/name --port 1", "ossc-agent run vllm serve org/name --port 1"),
        ("--from hf://org/name python 'a b.py'", "ossc-agent run --from hf://org/name python 'a b.py'"),
        ("rnu vllm serve org/name", "hint: did you mean: ossc-agent run vllm serve org/name"),
        ("-- vllm serve org/name", "ossc-agent run -- vllm serve org/name"),
        ("--from hf://org/name", "ossc-agent --pid $$ --from hf://org/name"),
        ("run A=0 vllm bench", "ossc-agent run env A=0 vllm bench"),
        (
            "run HF_TOKEN=private vllm bench --api-key private",
            "run env HF_TOKEN=... vllm bench --api-key ...",
        ),
        ("run hf://org/name vllm bench", "ossc-agent run --from hf://org/name vllm bench"),
        ("run org/name", "ossc-agent run --from hf://org/name PROGRAM"),
        ("run org/name vllm bench", "ossc-agent run --from hf://org/name vllm bench"),
        ("run --model-dir d vllm serve org/name", "add --from hf://org/name/, and give the program d "),
        ("run 'vllm bench --api-key private'", "ossc-agent run vllm bench --api-key ..."),
        ("download org/name", "ossc-agent download hf://org/name"),
        ("run --from org/name true", "ossc-agent run --from hf://org/name PROGRAM"),
        ("run server --from hf://org/name", "ossc-agent run --from URL PROGRAM"),
        ("run hf download org/name --local-dir d", "ossc-agent download hf://ORG/NAME FOLDER"),
        ("run \"$SCRIPT\" -v", "ossc-agent run python3 /"),
    ] {
        let binary = Build::UnderTest.binary()?;
        let mut command = user::command_with("sh", &Vec::from_iter(binary.parent().map(Into::into)))?;
        command.args(["-c", &format!("exec \"$0\" {typed}")]).arg(&binary);
        let output = command
            .env_clear()
            .env("HOME", "/nonexistent")
            .env("SCRIPT", script.path())
            .env("HF_ENDPOINT", "http://127.0.0.1:9")
            .output()?;
        let text = String::from_utf8(output.stderr)?;
        ensure!(
            !output.status.success() && text.contains(working) && !text.contains("private"),
            "{typed}: {text}"
        );
    }
    Ok(())
}
