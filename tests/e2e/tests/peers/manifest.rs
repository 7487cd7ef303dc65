//! Tests of signed manifests: key generation, creation and verification. They also check the purpose of a manifest: a
//! node does not accept a block that a peer has forged.

use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, Build, exit};
use e2e::cluster::Cluster;
use e2e::events::named;
use e2e::malicious_peer::{Attack, MaliciousPeer};
use e2e::origin::shards;
use e2e::scratch::Scratch;
use serde_json::Value;

use crate::MIB;
use crate::peers::{PEER_STATS_REPORTED, origin_config};

/// Runs `ossc-agent manifest ...`, and returns its exit status and output.
fn manifest(cluster: &Cluster, arguments: &[&str]) -> anyhow::Result<(Option<i32>, String)> {
    let mut command = Command::new(Build::UnderTest.binary()?);
    command.envs(cluster.origin().environment()).arg("manifest").args(arguments);
    let output = command.output().context("run ossc-agent manifest")?;
    let text = [output.stdout, output.stderr].concat();
    Ok((output.status.code(), String::from_utf8_lossy(&text).into_owned()))
}

#[test]
pub(crate) fn signed_manifest_rejects_forged_peer_blocks_slow() -> anyhow::Result<()> {
    let cluster = Cluster::new(3, origin_config(), shards(2, 64 * MIB + 9))?;
    let keys = Scratch::directory()?;
    let path = |name: &str| keys.path().join(name).display().to_string();
    let first = cluster.agent(0).option("--block-size", "2M").spawn()?;
    first.wait_for(ALL_COMPLETE)?;
    let expect = |arguments: &[&str], status: i32, words: &str| {
        let (code, text) = manifest(&cluster, arguments)?;
        ensure!(code == Some(status) && text.contains(words), "{arguments:?}: {code:?} {text}");
        anyhow::Ok(())
    };
    let model_dir = cluster.model_dir(0).display().to_string();
    let [public, private] =
        ["manifest-public.pem", "manifest-key.pem"].map(|name| path(&format!("keys/{name}")));
    expect(&["new-key", "--dir", &path("keys")], 0, "")?;
    expect(&["new-key", "--dir", &path("other")], 0, "")?;
    let mode = std::fs::metadata(&private)?.permissions().mode();
    ensure!(mode & 0o077 == 0, "other users can read the private key: {mode:o}");
    let create = ["create", "--key", &private, "--model-dir", &model_dir];
    let make = |size, out: &str| {
        expect(&[&create[..], &["--block-size", size, "--out", out]].concat(), 0, "of 2 files")
    };
    make("2M", &path("manifest"))?;
    make("4M", &path("coarse"))?;
    let out = path("manifest");
    expect(&[&create[..], &["--out", &out]].concat(), exit::USAGE, "File exists")?;
    let verify = |manifest: &str, key: &str, status, words| {
        let arguments =
            ["verify", "--manifest", manifest, "--public-key", key, "--model-dir", model_dir.as_str()];
        expect(&arguments, status, words)
    };
    verify(&path("manifest"), &public, 0, "2 of 2 files")?;
    verify(&path("manifest"), &path("other/manifest-public.pem"), exit::USAGE, "was not signed with")?;
    // The block size of the manifest must be that of the nodes.
    let start = |node, manifest: &str| {
        let start = cluster.agent(node).option("--block-size", "2M");
        start.option("--peers-manifest", path(manifest)).option("--peers-manifest-key", &public)
    };
    let ended = start(2, "coarse").run()?;
    ended.expect_status(exit::USAGE)?;
    ensure!(ended.log_text().contains("does not list"), "{}", ended.log_text());

    // A malicious peer sends zeros with a matching checksum. The node rejects these blocks at once.
    let before = cluster.origin().bytes_sent();
    let evil = MaliciousPeer::start(cluster.address(1), cluster.address(2), Attack::MatchingChecksum)?;
    let second = start(2, "manifest").spawn()?;
    second.wait_for(ALL_COMPLETE)?;
    let ended = second.terminate()?;
    ended.expect_status(exit::OK)?;
    let text = ended.log_text();
    ensure!(evil.blocks_sent() > 0, "no request to the malicious peer: {text}");
    let mismatches = named(&ended.log, "checksum_mismatched").count();
    ensure!(mismatches == 0, "the node accepted a forged block: {text}");
    let stats = named(&ended.log, PEER_STATS_REPORTED).next().context("no statistics")?;
    ensure!(stats.field("corrupt").and_then(Value::as_u64) > Some(0), "{}", stats.line());
    ensure!(stats.field("peers").and_then(Value::as_u64) > Some(0), "nothing from peers: {}", stats.line());
    cluster.verify_files(2)?;
    let (sent, size) = (cluster.origin().bytes_sent() - before, cluster.origin().size());
    ensure!(sent < size, "OSS sent {sent} bytes of {size}, although a peer has the whole model");
    first.terminate()?.expect_status(exit::OK)?;

    // Some bytes change on the disk.
    let target = cluster.origin().targets(&cluster.model_dir(0)).swap_remove(1);
    let file = std::fs::File::options().write(true).open(target.path())?;
    file.write_all_at(&[0xa5, 0x5a, 0xa5, 0x5a, 0xa5, 0x5a, 0xa5, 0x5a], 5 * MIB)?;
    verify(&path("manifest"), &public, 7, "bytes 4194304..6291456 differ from the manifest")?;
    let out = path("never");
    expect(&[&create[..], &["--out", &out]].concat(), exit::LOCAL, "but the source reports")
}
