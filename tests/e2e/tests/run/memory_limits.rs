//! Tests that a model in memory leaves its program enough of it.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{AgentCommand, exit};
use e2e::events::named;
use e2e::eventually::eventually;
use e2e::memory_cgroup::MemoryCgroup;
use e2e::origin::{ModelFile, shards};
use e2e::scratch::{Scratch, run};
use e2e::{gpu, python, user};
use nix::sys::signal::Signal;
use oss_server::Config;

use super::conda::PREFIX;
use super::in_memory::{fill_disk, machine};
use super::machine::{Machine, WAY_CHOSEN, wait_for_line};
use super::{engines, llama};
use crate::MIB;

const KILLED: &str = "killed_for_memory";
const INTO_MEMORY: &str = "into memory";

/// `run` in a cgroup, behind further wrappers.
fn limited(machine: &Machine, cgroup: &MemoryCgroup, wrappers: &[&str]) -> AgentCommand {
    let words = cgroup.wrapper();
    machine.run_as_root().wrapped_by(words.iter().map(String::as_str).chain(wrappers.iter().copied()))
}

#[test]
fn the_free_memory_and_the_program_decide_for_a_user_and_for_root_slow() -> anyhow::Result<()> {
    const SUGGESTED: &str = "--in-memory is faster";
    let machine = Machine::new(Config::default(), shards(3, 20 * MIB))?;
    // It copies all weights, as llama.cpp does without a mapping.
    let engine = "import glob, sys\nprint(sum(map(len, [open(it, 'rb').read() for it in glob.glob(sys.argv[2] + '/*.bin')])))";
    machine.install("vllm", &format!("#!{}\n{engine}", python::interpreter()?.display()))?;
    let folder = machine.home().join("model");
    // The model is 17.6 % of the first limit, so that it is between the kernel's two thresholds of dirty pages.
    for (limit, device, is_root, setting, status, words) in [
        (340, gpu::H100, false, "", exit::OK, INTO_MEMORY),
        (200, gpu::H100, true, "", exit::OK, INTO_MEMORY),
        (200, gpu::H100, true, "--on-disk", exit::OK, "while the program starts"),
        (200, gpu::H100, false, "CUDA_VISIBLE_DEVICES=", exit::OK, SUGGESTED),
        (200, gpu::H100, false, "SLURM_MEM_PER_NODE=100", exit::OK, SUGGESTED),
        (200, gpu::DGX_SPARK, false, "", exit::OK, SUGGESTED),
        (118, gpu::H100, false, "", exit::OK, SUGGESTED),
        (60, gpu::H100, false, "--in-memory", exit::LOCAL, "not enough memory"),
    ] {
        let (cgroup, before) = (MemoryCgroup::with_limit(limit * MIB)?, machine.site.origin().bytes_sent());
        let (gpu, user) = (gpu::wrapper(device), if is_root { &[][..] } else { &user::SETPRIV });
        let wrappers = Vec::from_iter(gpu.iter().map(String::as_str).chain(user.iter().copied()));
        let cache = if is_root { machine.site.state_dir().to_owned() } else { machine.home() };
        let start = limited(&machine, &cgroup, &wrappers).arg("--no-warm").env("XDG_CACHE_HOME", cache);
        let start = match setting.split_once('=') {
            Some((name, value)) => start.env(name, value),
            None if setting.is_empty() => start,
            None => start.arg(setting),
        };
        let ended = start
            .env("MODEL_DIR", &folder)
            .command(["vllm".as_ref(), "serve".as_ref(), folder.as_path()])
            .run()?;
        machine.wait_until_idle()?;
        ended.expect_status(status)?;
        let log = ended.log_text();
        ensure!(log.contains(words) && cgroup.oom_kills()? == 0, "{limit} {device} {setting}: {log}");
        if status == exit::OK {
            ensure!(ended.output.trim() == (60 * MIB).to_string(), "{}", ended.output);
            let targets = machine.site.origin().targets(&folder);
            targets.iter().try_for_each(|target| target.verify_file(20 * MIB))?;
            fs::remove_dir_all(&folder)?;
        } else {
            ensure!(machine.site.origin().bytes_sent() == before, "bytes were fetched");
        }
    }
    Ok(())
}

#[test]
fn without_room_on_the_disk_any_program_gets_up_to_half_of_the_memory_slow() -> anyhow::Result<()> {
    let machine = Machine::new(Config::default(), shards(3, 20 * MIB))?;
    let url = machine.site.origin().path();
    let folder = machine.site.model_dir().display().to_string();
    for engine in ["llama-server", "transformers", "vllm"] {
        machine.install(engine, "#!/bin/sh\ncat \"$2\"/*.bin | wc -c")?;
    }
    fill_disk(&machine)?;

    // The model is 30 % of the first limit, and 60 % of the second.
    for (limit, command, status) in [
        (200, ["llama-server", "-m", &folder], exit::OK),
        (200, ["transformers", "serve", &folder], exit::OK),
        (200, ["vllm", "serve", &folder], exit::OK),
        // vLLM cannot read an oss:// URL by itself.
        (200, ["vllm", "serve", &url], exit::OK),
        (100, ["llama-server", "-m", &folder], exit::LOCAL),
    ] {
        let cgroup = MemoryCgroup::with_limit(limit * MIB)?;
        let mut start = limited(&machine, &cgroup, &user::SETPRIV).arg("--no-warm");
        if command[2] == url {
            start = start.env_remove("OSSC_FROM").env("OSSC_CACHE_DIR", &folder);
        }

        let ended = start.env("CUDA_VISIBLE_DEVICES", "").command(command).run()?;
        machine.wait_until_idle()?;

        ended.expect_status(status).with_context(|| format!("{command:?}"))?;
        if status == exit::OK {
            ended.expect_event(WAY_CHOSEN, &[INTO_MEMORY, "no room for a copy"])?;
            ensure!(ended.output.trim() == (60 * MIB).to_string(), "{command:?}: {}", ended.output);
        }
    }
    Ok(())
}

#[test]
fn a_kill_for_memory_names_the_disk_while_the_model_is_in_memory_slow() -> anyhow::Result<()> {
    // The program opens a file, may close it, and takes too much memory when the test tells it to.
    let script = r#"exec 3<"$(echo "$MODEL_DIR"/*1-of*)"; $0; echo opened
        until test -e ~/go; do sleep 0.02; done; exec dd if=/dev/zero of=/dev/null bs=1G count=1"#;
    for (is_root, keeps_file) in [(false, true), (false, false), (true, true)] {
        let (machine, cgroup) = (machine()?, MemoryCgroup::with_limit(200 * MIB)?);
        let start = limited(&machine, &cgroup, if is_root { &[] } else { &user::SETPRIV });
        let start = start.arg("--in-memory").arg("--ld-preload=on").arg("--no-warm").arg("--no-observe");
        let stall = machine.site.origin().server().faults().add(Machine::stall("*2-of*"));
        let running =
            start.command(["sh", "-ec", script, if keeps_file { ":" } else { "eval exec 3<&-" }]).spawn()?;
        wait_for_line(&running, "opened")?;
        stall.remove();
        // The downloader ends with its copy, and the watcher with the last file in memory.
        if keeps_file {
            eventually(|| machine.phase_threads("library")?.is_empty().then_some(()).context("it runs"))?;
        } else {
            machine.wait_until_load_is_gone()?;
        }
        fs::write(machine.home().join("go"), "")?;
        let ended = running.wait()?;
        machine.wait_until_idle()?;
        let has_advice = named(&ended.log, KILLED).any(|line| line.line().contains("--on-disk"));
        ensure!(
            cgroup.oom_kills()? == 1 && has_advice == keeps_file,
            "root: {is_root}: {}",
            ended.log_text()
        );
    }
    Ok(())
}

/// A machine whose store has the files that a Python program writes into its working directory.
fn with_model(write: &mut Command) -> anyhow::Result<(Machine, Scratch)> {
    let folder = Scratch::directory()?;
    run(write.current_dir(folder.path()))?;
    let file = |entry: fs::DirEntry| ModelFile::from_file(&entry.file_name().to_string_lossy(), entry.path());
    let files = fs::read_dir(folder.path())?.flatten().map(file).collect::<anyhow::Result<_>>()?;
    Ok((Machine::new(Config::default(), files)?, folder))
}

/// Starts an engine under limits that are so many tenths of the model. It must succeed wherever the model goes into
/// memory, and that must happen under the last limit. Any other start is that of `--on-disk`, and is cut short.
fn expect_starts(machine: &Machine, line: &str, tenths: &[u64]) -> anyhow::Result<()> {
    for limit in tenths {
        let cgroup = MemoryCgroup::with_limit(machine.site.origin().size() / 10 * limit)?;
        let disk = Scratch::directory()?;
        user::allow_writes(disk.path())?;
        let folder = disk.path().join("model").display().to_string();
        let start = limited(machine, &cgroup, &user::SETPRIV).arg("--no-warm").env("MODEL_DIR", &folder);
        let start = start.env("CUDA_VISIBLE_DEVICES", "").command(line.replace("MODEL", &folder).split(' '));
        let mut running = start.spawn()?;
        let is_in_memory = running.wait_for(WAY_CHOSEN)?.line().contains(INTO_MEMORY);
        println!("{limit} tenths: in memory: {is_in_memory}");
        if !is_in_memory {
            running.process().signal(Signal::SIGKILL)?;
        }
        let ended = running.wait()?;
        machine.wait_until_idle()?;
        if is_in_memory {
            ended.expect_status(exit::OK)?;
        }
        ensure!(is_in_memory || Some(limit) != tenths.last(), "the model has never been in memory");
    }
    Ok(())
}

#[test]
fn llama_cpp_starts_wherever_it_does_from_the_disk_slow() -> anyhow::Result<()> {
    llama::install()?;
    let mut write = Command::new(python::interpreter()?);
    write.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../xtask/bench/make_gguf.py"));
    // llama.cpp repacks weights of this type.
    write.args(["--size=300M", "--type=q4_0", "--out=model", "--tokenizer"]).arg(python::model()?);
    let (machine, _files) = with_model(&mut write)?;
    ["--mmap", "--no-mmap"].iter().try_for_each(|mode| {
        let options = "--ctx-size 512 --single-turn --prompt abc --predict 1 --no-warmup --threads 1";
        let line = format!("{PREFIX}/bin/llama-cli -m MODEL/model.gguf {mode} {options}");
        expect_starts(&machine, &line, &[12, 16, 21, 25, 30, 40, 50, 60])
    })
}

#[test]
fn transformers_converts_to_float32_wherever_it_does_from_the_disk_slow() -> anyhow::Result<()> {
    // 1.1 GiB of bfloat16, because a smaller model would go to the disk under all these limits.
    const WRITE: &str = "import torch, transformers as t
with torch.device('meta'): model = t.GPT2LMHeadModel(t.GPT2Config(n_embd=1536, n_layer=19, n_head=12)).bfloat16()
model.to_empty(device='cpu').tie_weights(); [it.data.fill_(0.01) for it in model.parameters()]; model.save_pretrained('.')";
    const LOAD: &str = "import sys, torch, transformers as t
t.AutoModelForCausalLM.from_pretrained(sys.argv[2], dtype=torch.float32)(torch.tensor([[1]]))";
    engines::install()?;
    let (machine, _files) = with_model(Command::new(format!("{PREFIX}/bin/python3")).args(["-c", WRITE]))?;
    machine.install("transformers", &format!("#!{PREFIX}/bin/python3\n{LOAD}"))?;
    expect_starts(&machine, "transformers serve MODEL", &[12, 26, 32, 45, 60])
}
