//! Tests that the processes of a tree with the Connector's variables share one load.

use std::fs;
use std::process::{Command, Output};

use anyhow::{Context, anyhow, ensure};
use e2e::eventually::eventually;
use e2e::origin::PREFIX;
use e2e::scratch::{Scratch, run};
use e2e::{python, user};
use oss_server::{Object, Operation};

use super::super::in_memory::{SHARD_BYTES, fill_disk, reader};
use super::super::machine::Machine;
use super::super::{conda, llama};
use super::{as_root, expect_output, machine, shell};

pub(super) const FIRST: &str = "model-00001-of-00002.bin";
pub(super) const SECOND: &str = "model-00002-of-00002.bin";
/// Has a script of [`shell_across_upload`] wait for the new version.
pub(super) const AWAIT_UPLOAD: &str = "touch ~/waits; until test -e ~/uploaded; do sleep 0.02; done";
/// Has a script wait until the disk has all files.
pub(super) const AWAIT_COPY: &str = "while test -e $MODEL_DIR/.ossc/readers; do sleep 0.02; done";

pub(super) fn put(machine: &Machine, name: &str, object: Object) {
    machine.site.origin().server().put(&format!("{PREFIX}{name}"), object);
}

pub(super) fn listings(machine: &Machine) -> usize {
    machine.site.origin().request_count(Operation::List)
}

/// Runs a script, and makes both shards a byte longer when it has reached [`AWAIT_UPLOAD`].
pub(super) fn shell_across_upload(machine: &Machine, script: &str) -> anyhow::Result<Output> {
    shell_across(machine, script, || upload(machine))
}

pub(super) fn upload(machine: &Machine) {
    for name in [FIRST, SECOND] {
        put(machine, name, Object::synthetic(9, SHARD_BYTES + 1));
    }
}

/// Runs a script, and calls `change` when it has reached [`AWAIT_UPLOAD`]. The result of that lives until the script ends.
pub(super) fn shell_across<T>(
    machine: &Machine,
    script: &str,
    change: impl FnOnce() -> T,
) -> anyhow::Result<Output> {
    std::thread::scope(|scope| {
        let script = scope.spawn(|| shell(machine, script));
        let waits = eventually(|| Ok(fs::metadata(machine.home().join("waits"))?));

        let _changed = change();
        fs::write(machine.home().join("uploaded"), "")?;

        let output = script.join().map_err(|_| anyhow!("the script's thread has panicked"))??;
        waits.map(|_| output.clone()).map_err(|_| anyhow!("the script has not waited: {output:?}"))
    })
}

#[test]
fn a_late_worker_reads_the_version_of_its_server_and_a_new_tree_the_new_one() -> anyhow::Result<()> {
    let machine = machine()?;
    // subprocess closes all descriptors but the standard streams.
    let server = format!(
        r#"exec $PYTHON -c 'import os, subprocess
print(len(open(os.environ["MODEL_DIR"] + "{FIRST}", "rb").read()), flush=True)
subprocess.run(["sh", "-c", "{AWAIT_COPY}; {AWAIT_UPLOAD}; wc -c <$MODEL_DIR/{SECOND}"])'"#
    );
    expect_output(&shell_across_upload(&machine, &server)?, &format!("{SHARD_BYTES}\n{SHARD_BYTES}"))?;
    ensure!(listings(&machine) == 1, "{} listings", listings(&machine));
    let next = shell(&machine, &format!("wc -c <$MODEL_DIR/{SECOND}"))?;
    expect_output(&next, &(SHARD_BYTES + 1).to_string()).map(drop)
}

#[test]
fn the_engine_gets_the_edit_of_its_start_script_on_the_disk_and_in_memory() -> anyhow::Result<()> {
    for has_room in [true, false] {
        let machine = machine()?;
        put(&machine, "config.json", Object::bytes("original"));
        if !has_room {
            fill_disk(&machine)?;
        }
        // The shell reads the output of sed up to its end, although the load has inherited it.
        let script = format!(
            r#"log=$(sed -i s/original/edited/ "$MODEL_DIR"config.json 2>&1); {}; cat "$MODEL_DIR"config.json"#,
            reader(&machine, "read")
        );
        expect_output(&shell(&machine, &script)?, "edited")?;
        ensure!(machine.site.origin().bytes_sent() < 2 * SHARD_BYTES + 1024, "the download has begun again");
    }
    Ok(())
}

#[test]
fn a_model_in_memory_stays_for_a_process_that_outlives_all_others() -> anyhow::Result<()> {
    let machine = machine()?;
    fill_disk(&machine)?;
    // The worker has no descriptor of its ancestors, and waits longer than a coordinator takes to see their end.
    let worker = format!(
        "touch started; while test -e /proc/$0/exe; do sleep 0.02; done; sleep 1; {} && echo read",
        reader(&machine, "read")
    );
    // Its parent stays until it runs, because /proc shows no environment of a process that is inside execve(2).
    let script = format!(
        r#"{}; exec $PYTHON -c 'import os, subprocess, time
subprocess.Popen(["sh", "-c", "{worker}", str(os.getpid())])
while not os.path.exists("started"):
    time.sleep(0.01)'"#,
        reader(&machine, "read")
    );
    expect_output(&shell(&machine, &script)?, "read")?;
    ensure!(machine.site.origin().bytes_sent() == machine.site.origin().size(), "bytes were sent twice");
    Ok(())
}

#[test]
fn an_engine_reads_the_model_after_its_script_has_emptied_the_folder() -> anyhow::Result<()> {
    let machine = machine()?;
    put(&machine, "config.json", Object::bytes("{}"));
    let read = reader(&machine, "read");
    // A first start, and one on a complete folder whose engine is named by a glob.
    let script = format!("rm -rf $MODEL_DIR/*; {read}; cat $MODEL_DIR/config.json");
    expect_output(&shell(&machine, &script)?, "{}")?;
    expect_output(&shell(&machine, &format!("rm -rf $MODEL_DIR/*; cat $MODEL_DIR/*.json; {read}"))?, "{}")?;
    machine.site.verify_files()
}

#[test]
fn a_removed_file_returns_only_in_the_version_that_is_in_use() -> anyhow::Result<()> {
    let machine = machine()?;
    put(&machine, "config.json", Object::bytes("original"));
    let script = format!(
        r#"exec 3<$MODEL_DIR/{FIRST}; sed -i s/original/edited/ "$MODEL_DIR"config.json
        rm $MODEL_DIR/{SECOND}; cat "$MODEL_DIR"config.json; cat $MODEL_DIR/{SECOND} | wc -c
        {AWAIT_COPY}; {AWAIT_UPLOAD}
        rm $MODEL_DIR/{SECOND}; cat $MODEL_DIR/{SECOND} >/dev/null || echo refused"#
    );
    expect_output(&shell_across_upload(&machine, &script)?, &format!("edited{SHARD_BYTES}\nrefused"))
        .map(drop)
}

#[test]
fn an_update_stops_with_the_process_that_waits_for_it() -> anyhow::Result<()> {
    let machine = machine()?;
    expect_output(&shell(&machine, &reader(&machine, "read"))?, "")?;
    put(&machine, SECOND, Object::synthetic(9, SHARD_BYTES + 1));
    let _stall = machine.site.origin().server().faults().add(Machine::stall("*.bin"));
    let script = format!(
        "cat $MODEL_DIR/{SECOND} & until du -a $MODEL_DIR/.ossc | grep -q incoming/; do sleep 0.02; done; kill $!"
    );
    let ended = shell(&machine, &script)?;
    expect_output(&ended, "")?;
    machine.site.verify_files().with_context(|| String::from_utf8_lossy_owned(ended.stderr))
}

#[test]
fn a_child_with_another_source_gets_that_model() -> anyhow::Result<()> {
    let machine = machine()?;
    for name in ["a", "b"] {
        put(&machine, &format!("{name}/config.json"), Object::bytes(name));
    }
    let script = r#"for name in a b a; do OSS_PATH=$OSS_PATH$name/ cat "$MODEL_DIR"config.json; done"#;
    expect_output(&shell(&machine, script)?, "aba").map(drop)
}

#[test]
fn an_engine_of_another_user_reads_the_model_that_a_wrapper_of_root_has_loaded_slow() -> anyhow::Result<()> {
    let with_setpriv = [&["timeout", "600"], &user::SETPRIV[..]].concat();
    let as_init = "ENABLE_CONNECTOR=0 unshare --pid --fork --mount-proc env ENABLE_CONNECTOR=1 entrypoint.sh";
    let as_init = Vec::from_iter(as_init.split(' '));
    // Only an engine without the library needs room on the disk.
    for (wrapper, has_room) in [
        (&with_setpriv[..], true),
        (&as_init[..], false),
        (&["timeout", "600", "sudo", "-E", "-u", "nobody"], true),
    ] {
        let machine = machine()?;
        let entrypoint =
            format!("#!/bin/sh -e\nrm -rf $MODEL_DIR/*\nexec {} \"$@\"\n", user::SETPRIV.join(" "));
        machine.install("entrypoint.sh", &entrypoint)?;
        if !has_room {
            fill_disk(&machine)?;
        }
        let path = machine.site.model_dir().join(SECOND);
        let engine = format!("{} && stat -c %s $0 && id -u", reader(&machine, "mmap-shared"));
        let output = as_root(&machine).args(wrapper).args(["sh", "-c", &engine]).arg(path).output()?;
        machine.wait_until_idle()?;
        expect_output(&output, &format!("{SHARD_BYTES}\n{}", user::ID))?;
    }
    Ok(())
}

#[test]
fn llama_server_behind_a_start_script_answers_from_each_version_slow() -> anyhow::Result<()> {
    llama::install()?;
    let (machine, models, bin) = (machine()?, Scratch::directory()?, format!("{}/bin", conda::PREFIX));
    let mut write = Command::new(python::interpreter()?);
    run(write
        .args(["-c", include_str!("../tiny_gguf.py"), "v1.gguf", "v2.gguf"])
        .current_dir(models.path()))?;
    let start = format!(
        r#"#!/bin/sh -e
        ls "$1" >&2; rm -f ~/llama.sock
        {bin}/llama-server -m "$1"/tiny-00001-of-00002.gguf --host ~/llama.sock --threads 1 >&2 &
        trap "kill $!; wait" EXIT
        ask() {{ path=$1; shift; curl --silent --fail --unix-socket ~/llama.sock "$@" http://localhost/$path; }}
        until ask health >&2; do kill -0 $!; sleep 0.05; done
        ask completion --data '{{"prompt": "abc", "n_predict": 40, "temperature": 0, "ignore_eos": true}}' | grep -oE '[a-z]{{40,}}'"#
    );
    machine.install("start.sh", &start)?;
    let mut answers = Vec::new();
    for version in ["v1", "v2"] {
        let folder = machine.home().join(version);
        fs::create_dir(&folder)?;
        let mut split = Command::new(format!("{bin}/llama-gguf-split"));
        run(split
            .arg("--split-max-tensors")
            .arg("8")
            .arg(models.path().join(format!("{version}.gguf")))
            .arg(folder.join("tiny")))?;
        for name in ["tiny-00001-of-00002.gguf", "tiny-00002-of-00002.gguf"] {
            put(&machine, name, Object::bytes(fs::read(folder.join(name))?));
        }
        let alone = machine.alone(&["start.sh", version])?;
        ensure!(alone.status.success(), "{alone:?}");
        let (answer, before) = (String::from_utf8(alone.stdout)?, listings(&machine));
        expect_output(&shell(&machine, r#"start.sh "$MODEL_DIR""#)?, answer.trim())?;
        println!("{version}: {} after {} listings", answer.trim(), listings(&machine) - before);
        ensure!(!answers.contains(&answer), "both models answer {answer}");
        answers.push(answer);
    }
    Ok(())
}
