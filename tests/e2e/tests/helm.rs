//! Tests of the Helm chart. Python programs render it with the library of Helm itself.
//!
//! `helm/check.py` checks what the chart makes of several sets of values: all objects must be valid for the Kubernetes
//! API and consistent with each other, and wrong values must lead to a message that says what is wrong. `helm/nodes.py`
//! runs the agents of the chart on two nodes, and beside each a pod without privileges.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::Build;
use e2e::origin::{ModelFile, Origin, shards};
use e2e::python;
use e2e::scratch::{FileSystem, Scratch, unshare_mount_namespace};
use oss_server::Config;

use crate::MIB;

/// Command that runs a program of the folder `helm`.
fn python(program: &str) -> anyhow::Result<Command> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/helm");
    let mut command = Command::new(python::interpreter()?);
    // Without -B, Python writes a folder into the tree.
    command.arg("-B").arg(folder.join(program));
    Ok(command)
}

fn run(command: &mut Command) -> anyhow::Result<()> {
    let output = command.output().context("start Python")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

#[test]
fn the_chart_makes_valid_objects_and_explains_mistakes() -> anyhow::Result<()> {
    run(&mut python("check.py")?)
}

/// Runs the agents of the chart on two nodes, with a model in this place. Verifies that they share its blocks: alone, each
/// node would read the whole model from OSS.
fn run_nodes(disk: &Scratch, place: &str) -> anyhow::Result<Origin> {
    // Much larger than the 16 blocks that an agent requests before it knows the other node.
    let mut files = shards(2, 120 * MIB);
    files.push(ModelFile::synthetic("config.json", 100));
    let origin = Origin::start(Config { rate: 50_000_000, ..Config::default() }, files)?;
    let mut nodes = python("nodes.py")?;
    run(nodes.arg(Build::UnderTest.binary()?).arg(disk.path()).arg(place).envs(origin.environment()))?;
    let (sent, size) = (origin.bytes_sent(), origin.size());
    // Both nodes may read a block that readers on both wait for.
    ensure!(sent < size * 7 / 4, "two nodes read {sent} bytes of a model of {size} bytes");
    Ok(origin)
}

#[test]
fn nodes_of_the_chart_share_blocks_and_pods_without_privileges_wait() -> anyhow::Result<()> {
    unshare_mount_namespace()?;
    let disk = Scratch::mounted(FileSystem::Ext4, 1 << 30)?;
    let origin = run_nodes(&disk, "disk")?;
    for node in ["node-1", "node-2"] {
        let directory = disk.path().join(node).join("var/lib/ossc-models/model");
        for (file, target) in origin.files().iter().zip(origin.targets(&directory)) {
            target.verify_file(file.size).context(node)?;
        }
    }
    Ok(())
}

#[test]
fn the_chart_keeps_a_model_in_memory_and_deletes_it_at_the_end() -> anyhow::Result<()> {
    unshare_mount_namespace()?;
    run_nodes(&Scratch::mounted(FileSystem::Ext4, 1 << 30)?, "memory")?;
    Ok(())
}
