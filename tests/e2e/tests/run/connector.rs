//! Tests of the OSS Connector's command line.

mod tree;
mod versions;

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use anyhow::{Context, ensure};
use e2e::agent::{Build, exit};
use e2e::origin::PREFIX;
use e2e::scratch::run;
use e2e::{python, user};
use oss_server::{Fault, Object, Operation, Rule};

use super::in_memory::{SHARD_BYTES, fill_disk, reader};
use super::machine::Machine;

/// The Connector's default configuration, and a section that ossc lacks. An ordinary user can write neither file.
const CONFIG: &str = r#"{"logLevel": 1, "logPath": "/proc/ossc/connector.log", "auditPath": "/proc/ossc/audit.log", "expireTimeSec": 120,
    "prefetch": {"vcpus": 16, "workers": 16}, "broadcast": {"enableBroadcast": true}}"#;

fn connector(action: &str, library: &Path) -> anyhow::Result<Option<i32>> {
    Ok(Command::new(Build::UnderTest.binary()?)
        .args(["connector", action])
        .arg(library)
        .output()?
        .status
        .code())
}

/// A machine with the installed library, and with the agent in the user's PATH.
fn machine() -> anyhow::Result<Machine> {
    let machine = super::in_memory::machine()?;
    let folder = machine.site.scratch_dir();
    // The user may be unable to enter the folder of the build.
    let agent = machine.site.state_dir().join("ossc-agent");
    fs::copy(Build::UnderTest.binary()?, &agent)?;
    std::os::unix::fs::symlink(agent, folder.join("ossc-agent"))?;
    ensure!(connector("install", &folder.join("libossc_preload.so"))? == Some(exit::OK), "no library");
    fs::remove_dir(machine.site.model_dir())?;
    run(Command::new("chmod").arg("a+rwx").arg(machine.site.disk().path()))?;
    Ok(machine)
}

/// Runs a script of the user's shell, which has the variables.
fn shell(machine: &Machine, script: &str) -> anyhow::Result<Output> {
    let (library, folder) = (machine.site.scratch_dir().join("libossc_preload.so"), machine.site.model_dir());
    let variables = [
        format!("LD_PRELOAD={}", library.display()),
        format!("OSS_PATH={}", machine.site.origin().path()),
        format!("MODEL_DIR={}/", folder.display()),
        format!("PYTHON={}", python::interpreter()?.display()),
    ];
    let words =
        ["-u", "OSSC_FROM", "ENABLE_CONNECTOR=1"].into_iter().chain(variables.iter().map(String::as_str));
    let output = machine.alone(&Vec::from_iter(words.chain(["bash", "-ec", script])))?;
    machine.wait_until_idle()?;
    Ok(output)
}

/// Root's env(1), which gives the variables to the program of its further arguments, and has no library itself.
fn as_root(machine: &Machine) -> Command {
    let (programs, mut env) = (machine.site.scratch_dir(), Command::new("env"));
    env.env_clear().envs(machine.site.origin().environment()).env("HOME", machine.home()).current_dir("/");
    env.env("PATH", format!("{}:/usr/bin:/bin", programs.display()))
        .env("MODEL_DIR", machine.site.model_dir());
    env.arg(format!("LD_PRELOAD={}/libossc_preload.so", programs.display())).arg("ENABLE_CONNECTOR=1");
    env
}

fn expect_output(output: &Output, expected: &str) -> anyhow::Result<String> {
    let (text, log) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    ensure!(output.status.success() && text.trim() == expected, "{}: {text}\n{log}", output.status);
    Ok(log.into_owned())
}

#[test]
fn a_program_and_its_children_share_one_load_with_the_connectors_configuration() -> anyhow::Result<()> {
    let machine = machine()?;
    e2e::scratch::unshare_mount_namespace()?;
    let upper = machine.home().join("etc");
    fs::create_dir_all(upper.join("oss-connector"))?;
    fs::write(upper.join("oss-connector/config.json"), CONFIG)?;
    let options = format!("lowerdir={}:/etc", upper.display());
    run(Command::new("mount").args(["-t", "overlay", "overlay", "-o", &options, "/etc"]))?;
    fill_disk(&machine)?;
    let read = reader(&machine, "mmap-shared");
    machine.install("llama-server", &format!("#!/bin/sh\n{read} & {read} && wait $!\n"))?;
    let output = shell(&machine, r#"llama-server -m "$MODEL_DIR"model-00001-of-00002.bin"#);
    e2e::scratch::unmount("/etc".as_ref())?;
    let log = expect_output(&output?, "")?;
    ensure!(log.matches("into memory").count() == 1 && !log.contains("another ossc-agent"), "{log}");
    ensure!(log.contains("logging to standard error") && !log.contains("not needed"), "{log}");
    ensure!(log.matches("broadcast has no effect").count() == 1, "{log}");
    ensure!(machine.site.origin().bytes_sent() == machine.site.origin().size(), "bytes were sent twice");
    Ok(())
}

#[test]
fn a_shell_with_the_variables_loads_only_for_a_program_that_enters_the_folder() -> anyhow::Result<()> {
    let machine = machine()?;
    let others =
        r#"ls / >/dev/null; rm -rf "$MODEL_DIR"; mkdir -p "$MODEL_DIR"; rmdir "$MODEL_DIR"; echo fine"#;
    let log = expect_output(&shell(&machine, others)?, "fine")?;
    ensure!(log.is_empty() && machine.site.origin().request_count(Operation::List) == 0, "{log}");
    let threads = r#"$PYTHON -c 'import os
from concurrent.futures import ThreadPoolExecutor
size = lambda number: len(open(os.environ["MODEL_DIR"] + f"model-0000{number}-of-00002.bin", "rb").read())
print(sum(ThreadPoolExecutor().map(size, [1, 2, 1, 2])))'"#;
    expect_output(&shell(&machine, threads)?, &(4 * SHARD_BYTES).to_string())?;
    ensure!(machine.site.origin().request_count(Operation::List) == 1, "each thread has started a load");
    machine.site.verify_files()?;
    // A complete folder follows its source, also for relative paths.
    machine
        .site
        .origin()
        .server()
        .put(&format!("{PREFIX}model-00002-of-00002.bin"), Object::synthetic(9, SHARD_BYTES + 1));
    let relative =
        format!("cd {}; wc -c <model/model-00002-of-00002.bin", machine.site.disk().path().display());
    expect_output(&shell(&machine, &relative)?, &(SHARD_BYTES + 1).to_string())?;
    let cleaned =
        r#"rm -rf "$MODEL_DIR"; ossc-agent download "$OSS_PATH" "$MODEL_DIR" 2>/dev/null >&2; echo fine"#;
    expect_output(&shell(&machine, cleaned)?, "fine").map(drop)
}

#[test]
fn a_refused_load_gives_a_program_none_of_the_earlier_files() -> anyhow::Result<()> {
    let machine = machine()?;
    expect_output(&shell(&machine, &reader(&machine, "read"))?, "")?;
    machine
        .site
        .origin()
        .server()
        .faults()
        .add(Rule::new(Fault::Error { status: 403, code: "AccessDenied".into() }));
    let named = shell(&machine, r#"exec cat "$MODEL_DIR"model-00001-of-00002.bin"#)?;
    ensure!(named.status.code() == Some(exit::REFUSED) && named.stdout.is_empty(), "{named:?}");
    let unnamed = shell(&machine, r#"read line <"$MODEL_DIR"model-00001-of-00002.bin"#)?;
    let log = String::from_utf8(unnamed.stderr)?;
    ensure!(log.contains("AccessDenied") && log.contains("Input/output error"), "{log}");
    Ok(())
}

#[test]
fn an_entrypoint_of_root_leaves_the_load_to_the_user_of_its_engine() -> anyhow::Result<()> {
    let machine = machine()?;
    let files = machine.site.targets();
    let output = as_root(&machine)
        .args(user::SETPRIV)
        .arg("cksum")
        .args(files.iter().map(|file| file.path()))
        .output()?;
    machine.wait_until_idle()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    machine.site.verify_files()
}

#[test]
fn a_worker_of_the_connector_loads_with_its_named_file_and_the_agent_beside_the_library() -> anyhow::Result<()>
{
    let machine = machine()?;
    let (config, audit) = (machine.home().join("config.json"), machine.home().join("audit.log"));
    fs::write(&config, serde_json::json!({"auditPath": audit}).to_string())?;
    let variables = format!("ENABLE_CONNECTOR=2 CONNECTOR_CONFIG_PATH={} PATH=/nowhere", config.display());
    expect_output(&shell(&machine, &format!("{variables} {}", reader(&machine, "read")))?, "")?;
    ensure!(fs::read_to_string(audit)?.contains("model-00001-of-00002.bin"), "the file was not read");
    Ok(())
}

#[test]
fn a_named_file_that_cannot_be_used_gives_a_warning() -> anyhow::Result<()> {
    let machine = machine()?;
    let home = machine.home();
    fs::write(home.join("of-other-user.json"), CONFIG)?;
    std::os::unix::fs::chown(home.join("of-other-user.json"), Some(user::ID + 1), None)?;
    fs::write(home.join("broken.json"), "{")?;

    for name in ["absent.json", "of-other-user.json"] {
        let script = format!("CONNECTOR_CONFIG_PATH=~/{name} {}", reader(&machine, "read"));
        let log = expect_output(&shell(&machine, &script)?, "")?;
        ensure!(log.contains("ignoring CONNECTOR_CONFIG_PATH") && log.contains(name), "{log}");
    }

    // A file with a mistake is not ignored, because it may name a proxy.
    let output =
        shell(&machine, &format!("CONNECTOR_CONFIG_PATH=~/broken.json {}", reader(&machine, "read")))?;
    let log = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.code() == Some(exit::USAGE) && log.contains("broken.json is not valid"), "{log}");
    Ok(())
}

#[test]
fn vllm_waits_for_the_load_unless_the_user_has_set_a_limit() -> anyhow::Result<()> {
    let print = r#"$PYTHON -c 'import os; print(os.environ.get("VLLM_ENGINE_READY_TIMEOUT_S"))'"#;
    let script = format!("env -u VLLM_ENGINE_READY_TIMEOUT_S {print}; VLLM_ENGINE_READY_TIMEOUT_S=5 {print}");
    expect_output(&shell(&machine()?, &script)?, "86400\n5").map(drop)
}

#[test]
fn another_library_keeps_its_path() -> anyhow::Result<()> {
    let machine = machine()?;
    let library = machine.site.scratch_dir().join("libossc_preload.so");
    user::command("test")
        .arg("-r")
        .arg(&library)
        .status()?
        .success()
        .then_some(())
        .context("it is private")?;
    ensure!(connector("uninstall", &library)? == Some(exit::OK) && !library.exists(), "the library is left");
    fs::write(&library, "another")?;
    ensure!(
        connector("install", &library)? == Some(exit::LOCAL)
            && connector("uninstall", &library)? == Some(exit::OK)
    );
    ensure!(fs::read(&library)? == b"another", "it was replaced");
    Ok(())
}

#[test]
fn a_process_gets_its_file_when_the_store_recovers_after_its_first_call() -> anyhow::Result<()> {
    let machine = machine()?;
    let refusal = Rule::new(Fault::Error { status: 403, code: "AccessDenied".to_owned() });
    let refusal = machine.site.origin().server().faults().add(refusal);
    let retry = r#"$PYTHON -c 'import os, time
for _ in range(600):
    try:
        print(len(open(os.environ["MODEL_DIR"] + "model-00001-of-00002.bin", "rb").read()))
        break
    except OSError:
        open("failed", "w").close()
        time.sleep(0.1)'"#;

    let failed = machine.home().join("failed");
    let output = std::thread::scope(|scope| {
        scope.spawn(|| {
            // Without a failure, the assertion below reports that.
            e2e::eventually::eventually(|| Ok(failed.metadata()?)).ok();
            refusal.remove();
        });
        shell(&machine, retry)
    })?;

    ensure!(failed.exists(), "the first call has not failed");
    expect_output(&output, &SHARD_BYTES.to_string()).map(drop)
}
