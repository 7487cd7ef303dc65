//! Tests of the rule for versions under the Connector's variables.
//!
//! A version is kept while a process that has opened its weights lives, and a later start takes the current one. An
//! upload makes each shard a byte longer, so a size names the version.

use anyhow::ensure;
use e2e::eventually::eventually;
use e2e::origin::PREFIX;
use oss_server::{Fault, Object, Operation, Rule};

use super::super::in_memory::{SHARD_BYTES, fill_disk};
use super::super::machine::Machine;
use super::super::monitoring::listed_status;
use super::tree::{
    AWAIT_COPY, AWAIT_UPLOAD, FIRST, SECOND, listings, put, shell_across, shell_across_upload, upload,
};
use super::{as_root, expect_output, machine, shell};

const OLD: u64 = SHARD_BYTES;
const NEW: u64 = SHARD_BYTES + 1;
/// Starts a command as `docker exec` does: with the variables, but not as a descendant of the entrypoint.
const OTHER_TREE: &str = "env -u OSSC_TREE";

/// A machine with a configuration in its model, and with `engine`, which reads both shards and prints the size of one.
fn machine_with_engine() -> anyhow::Result<Machine> {
    let machine = machine()?;
    put(&machine, "config.json", Object::bytes("original"));

    let script = format!(
        r#"#!/bin/bash -e
        exec 3<"$MODEL_DIR"{FIRST} 4<"$MODEL_DIR"{SECOND}
        cat <&3 >/dev/null; cat <&4 | wc -c"#
    );
    machine.install("engine", &script)?;
    Ok(machine)
}

/// Leaves the whole model on the disk. The engine does not read the configuration, and a load ends with its tree.
fn load_first_version(machine: &Machine) -> anyhow::Result<()> {
    expect_output(&shell(machine, &format!("engine; {AWAIT_COPY}"))?, &lines(&[OLD])).map(drop)
}

fn lines(sizes: &[u64]) -> String {
    Vec::from_iter(sizes.iter().map(u64::to_string)).join("\n")
}

#[test]
fn a_restarted_engine_gets_the_current_version_whatever_its_entrypoint_has_looked_at_slow()
-> anyhow::Result<()> {
    for (preparation, engine) in [
        ("true", "engine"),
        ("true", "engine $MODEL_DIR"),
        ("test -f $MODEL_DIR/config.json", "engine"),
        (r#"read -r line <"$MODEL_DIR"config.json || true"#, "engine"),
        ("true", "engine $MODEL_DIR/*.bin"),
        // Another process has the directory among its arguments all the time.
        ("sh -c 'until test -e ~/end; do sleep 0.1; done' $MODEL_DIR & true", "engine"),
    ] {
        let machine = machine_with_engine()?;
        let script = format!("{preparation}; {engine}; {AWAIT_UPLOAD}; {engine}; touch ~/end");
        expect_output(&shell_across_upload(&machine, &script)?, &lines(&[OLD, NEW]))
            .map_err(|error| error.context(script))?;
    }
    Ok(())
}

#[test]
fn a_supervisor_with_the_directory_as_its_argument_restarts_on_the_current_version() -> anyhow::Result<()> {
    let machine = machine_with_engine()?;

    let script = format!("exec bash -ec 'engine; {AWAIT_UPLOAD}; engine' $MODEL_DIR");
    expect_output(&shell_across_upload(&machine, &script)?, &lines(&[OLD, NEW])).map(drop)
}

#[test]
fn an_entrypoint_that_becomes_its_engine_gets_the_current_version() -> anyhow::Result<()> {
    let machine = machine_with_engine()?;

    let script = format!("echo $MODEL_DIR/* >&2; {AWAIT_UPLOAD}; exec engine");
    expect_output(&shell_across_upload(&machine, &script)?, &lines(&[NEW])).map(drop)
}

#[test]
fn a_restart_without_an_upload_keeps_a_model_that_is_only_in_memory() -> anyhow::Result<()> {
    let machine = machine_with_engine()?;
    fill_disk(&machine)?;

    expect_output(&shell(&machine, "engine; engine")?, &lines(&[OLD, OLD]))?;
    ensure!(machine.site.origin().bytes_sent() < 2 * SHARD_BYTES + 1024, "the weights were sent twice");
    Ok(())
}

#[test]
fn a_restart_gets_the_version_that_was_uploaded_during_the_first_load() -> anyhow::Result<()> {
    let machine = machine_with_engine()?;
    let faults = machine.site.origin().server().faults();
    let stall = faults.add(Machine::stall("*.bin"));

    // An engine that starts before the upload may rightly receive the old version, so the script waits for the upload.
    let script = format!(r#"test -e "$MODEL_DIR"config.json; {AWAIT_UPLOAD}; engine || engine"#);
    let output = shell_across(&machine, &script, || {
        upload(&machine);
        stall.remove();
    })?;
    expect_output(&output, &lines(&[NEW])).map(drop)
}

#[test]
fn an_engine_that_waits_during_an_upload_fails_and_its_restart_gets_the_new_version() -> anyhow::Result<()> {
    let machine = machine_with_engine()?;
    let faults = machine.site.origin().server().faults();
    let stall = faults.add(Machine::stall("*.bin"));
    // The server chooses a response before it stalls. Without this rule, it would still send the old version.
    let refusal = faults.add(Rule::new(Fault::Replaced).operation(Operation::Get).key("*.bin"));

    let mut engine_waits = Ok(());
    let output = shell_across(&machine, "touch ~/waits; engine || { echo failed; engine; }", || {
        engine_waits = eventually(|| {
            let status = listed_status(&machine)?;
            ensure!(status["readers"]["waiting"][0].is_object(), "{status}");
            Ok(())
        });
        upload(&machine);
        refusal.remove();
        stall.remove();
    })?;

    engine_waits?;
    expect_output(&output, &format!("failed\n{NEW}")).map(drop)
}

#[test]
fn a_restart_during_an_outage_gets_the_loaded_version_with_a_warning_slow() -> anyhow::Result<()> {
    let machine = machine_with_engine()?;
    let faults = machine.site.origin().server().faults();
    let outage = Rule::new(Fault::Stall { after: None, time: None });

    let script = format!("engine; {AWAIT_COPY}; {AWAIT_UPLOAD}; engine");
    let output = shell_across(&machine, &script, || faults.add(outage.operation(Operation::List)))?;

    let log = expect_output(&output, &lines(&[OLD, OLD]))?;
    ensure!(log.contains("using the complete model of an earlier load"), "{log}");
    Ok(())
}

#[test]
fn another_tree_reads_the_version_of_a_running_server_and_says_so() -> anyhow::Result<()> {
    for has_room in [true, false] {
        let machine = machine_with_engine()?;
        if !has_room {
            fill_disk(&machine)?;
        }

        // The shell is the server. Its worker starts after the health check.
        let script = format!(
            r#"exec 3<"$MODEL_DIR"{FIRST}; engine; {AWAIT_UPLOAD}; {OTHER_TREE} engine; cat "$MODEL_DIR"{SECOND} | wc -c"#
        );
        let log = expect_output(&shell_across_upload(&machine, &script)?, &lines(&[OLD, OLD, OLD]))?;
        ensure!(log.contains("has a newer version, but a running program uses"), "{log}");
        ensure!(!log.contains("has no effect"), "{log}");
    }
    Ok(())
}

#[test]
fn a_server_that_has_read_only_its_configuration_keeps_the_version_for_its_worker() -> anyhow::Result<()> {
    let machine = machine_with_engine()?;

    let script = format!(
        r#"exec 3<"$MODEL_DIR"config.json; {AWAIT_COPY}; {AWAIT_UPLOAD}; {OTHER_TREE} ls $MODEL_DIR >&2; engine; exec 3<&-"#
    );
    expect_output(&shell_across_upload(&machine, &script)?, &lines(&[OLD])).map(drop)
}

#[test]
fn a_look_updates_nothing_and_sends_no_request() -> anyhow::Result<()> {
    let machine = machine_with_engine()?;
    load_first_version(&machine)?;
    put(&machine, SECOND, Object::synthetic(9, NEW));
    let before = listings(&machine);

    let looks = format!(
        "test -f $MODEL_DIR/{SECOND}; /usr/bin/test -f $MODEL_DIR/{SECOND}; stat -c %s $MODEL_DIR/{SECOND}"
    );
    expect_output(&shell(&machine, &looks)?, &lines(&[OLD]))?;
    ensure!(listings(&machine) == before, "a look has asked the source");

    // A look does not keep the old version either.
    expect_output(&shell(&machine, &format!("{looks}; engine"))?, &lines(&[OLD, NEW])).map(drop)
}

#[test]
fn a_look_finds_a_file_that_only_the_new_version_has() -> anyhow::Result<()> {
    let machine = machine_with_engine()?;
    load_first_version(&machine)?;
    put(&machine, "added.json", Object::bytes("{}"));

    expect_output(&shell(&machine, "test -f $MODEL_DIR/added.json && echo found")?, "found").map(drop)
}

#[test]
fn a_script_that_hands_out_shards_gets_one_version_or_an_error() -> anyhow::Result<()> {
    for (meanwhile, second) in [("true".to_owned(), OLD), (format!("{OTHER_TREE} engine >&2"), 0)] {
        let machine = machine_with_engine()?;

        let script = format!(
            r#"set -- "$MODEL_DIR"*.bin; cat "$1" | wc -c; {AWAIT_COPY}; {AWAIT_UPLOAD}; {meanwhile}; cat "$2" | wc -c"#
        );
        expect_output(&shell_across_upload(&machine, &script)?, &lines(&[OLD, second]))?;
    }
    Ok(())
}

#[test]
fn a_server_whose_workers_read_one_file_each_gets_one_version() -> anyhow::Result<()> {
    let machine = machine_with_engine()?;
    put(&machine, "vision.bin", Object::synthetic(1, SHARD_BYTES));

    let script = format!(
        r#"exec 3<"$MODEL_DIR"config.json; cat "$MODEL_DIR"vision.bin | wc -c
        {AWAIT_COPY}; {AWAIT_UPLOAD}; cat "$MODEL_DIR"{FIRST} | wc -c"#
    );
    expect_output(&shell_across_upload(&machine, &script)?, &lines(&[OLD, OLD])).map(drop)
}

#[test]
fn the_server_of_another_model_in_the_directory_keeps_no_version_of_this_one() -> anyhow::Result<()> {
    let machine = machine_with_engine()?;
    machine.site.origin().server().put("embed/bge.gguf", Object::bytes("weights"));
    let other_url = machine.site.origin().path().replace(PREFIX, "embed/");

    let script = format!(
        r#"engine; {AWAIT_COPY}
        OSS_PATH={other_url} bash -ec 'exec 3<"$MODEL_DIR"bge.gguf; touch ~/serves; until test -e ~/end; do sleep 0.02; done' &
        until test -e ~/serves; do sleep 0.02; done
        {AWAIT_UPLOAD}; engine; touch ~/end; wait $!"#
    );
    expect_output(&shell_across_upload(&machine, &script)?, &lines(&[OLD, NEW])).map(drop)
}

#[test]
fn a_listing_by_root_leaves_the_update_to_the_user_of_the_engine() -> anyhow::Result<()> {
    let machine = machine_with_engine()?;
    load_first_version(&machine)?;
    upload(&machine);

    let before = listings(&machine);
    let health_check = as_root(&machine).arg("ls").arg(machine.site.model_dir()).output()?;
    ensure!(health_check.status.success() && listings(&machine) == before, "{health_check:?}");

    expect_output(&shell(&machine, "engine")?, &lines(&[NEW])).map(drop)
}

#[test]
fn an_idle_tree_gives_up_its_model_in_memory_for_a_new_version() -> anyhow::Result<()> {
    let machine = machine_with_engine()?;
    fill_disk(&machine)?;

    let script = format!("engine; {AWAIT_UPLOAD}; {OTHER_TREE} engine; engine");
    expect_output(&shell_across_upload(&machine, &script)?, &lines(&[OLD, NEW, NEW])).map(drop)
}

#[test]
fn the_edit_of_an_entrypoint_outlasts_new_weights() -> anyhow::Result<()> {
    let machine = machine_with_engine()?;

    let script = format!(
        r#"sed -i s/original/edited/ "$MODEL_DIR"config.json; engine; {AWAIT_UPLOAD}; engine; cat "$MODEL_DIR"config.json"#
    );
    expect_output(&shell_across_upload(&machine, &script)?, &format!("{OLD}\n{NEW}\nedited")).map(drop)
}

#[test]
fn an_edited_file_follows_its_source_when_that_changes() -> anyhow::Result<()> {
    let machine = machine_with_engine()?;

    let script = format!(
        r#"sed -i s/original/edited/ "$MODEL_DIR"config.json; engine; {AWAIT_UPLOAD}; cat "$MODEL_DIR"config.json"#
    );
    let output =
        shell_across(&machine, &script, || put(&machine, "config.json", Object::bytes("retrained")))?;
    expect_output(&output, &format!("{OLD}\nretrained")).map(drop)
}

#[test]
fn each_engine_of_a_shell_gets_the_files_of_its_own_patterns() -> anyhow::Result<()> {
    for has_room in [true, false] {
        let machine = machine()?;
        if !has_room {
            fill_disk(&machine)?;
        }

        let script = format!(
            "for name in {FIRST} {SECOND} {FIRST}; do OSSC_INCLUDE=$name cat $MODEL_DIR/$name | wc -c; done"
        );
        expect_output(&shell(&machine, &script)?, &lines(&[OLD, OLD, OLD]))?;
    }
    Ok(())
}

#[test]
fn a_restarted_engine_brings_its_own_settings() -> anyhow::Result<()> {
    let machine = machine_with_engine()?;
    load_first_version(&machine)?;

    // The first start has a key that the store rejects, as after its expiry. Its look needs no request.
    let script =
        format!("OSS_ACCESS_KEY_SECRET=expired stat -c %s $MODEL_DIR/{SECOND}; {AWAIT_UPLOAD}; engine");
    expect_output(&shell_across_upload(&machine, &script)?, &lines(&[OLD, NEW])).map(drop)
}
