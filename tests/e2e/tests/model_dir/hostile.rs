//! Tests that the agent follows no symlinks in the model directory. An attacker may plant them before or during a load.
//! It also prints no control character of a name. Hostile keys, listings and headers are rows of `faults`, and the store has its own tests for them.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use anyhow::ensure;
use e2e::agent::{ALL_COMPLETE, Build, FILES_VISIBLE, TIMEOUT, exit};
use e2e::origin::{ModelFile, shards};
use e2e::scratch::FileSystem;
use e2e::test_node::TestNode;
use oss_server::Config;

use crate::MIB;
use crate::recovery::keeper::wait_keeper_exit;

/// Rate limit of the server in bytes per second. A load takes one or two seconds.
const RATE: u64 = 30_000_000;

fn site() -> anyhow::Result<TestNode> {
    let mut files = shards(2, 16 * MIB + 3);
    files.push(ModelFile::synthetic("nested/deep/c.bin", 8 * MIB));
    TestNode::new(FileSystem::Ext4, Config { rate: RATE, ..Config::default() }, files)
}

#[test]
fn existing_symlinks_are_refused() -> anyhow::Result<()> {
    for name in ["model-00001-of-00002.bin", "nested", ".ossc"] {
        let site = site()?;
        let outside = site.scratch_dir().join("outside");
        fs::create_dir(&outside)?;
        symlink(&outside, site.model_dir().join(name))?;
        let ended = site.agent().arg("--exit-when-complete").run()?;
        ended.expect_status(exit::LOCAL)?;
        ensure!(ended.log_text().contains(name), "the log does not name {name}:\n{}", ended.log_text());
        ensure!(fs::read_dir(&outside)?.count() == 0, "{name}: something was written through the link");
    }
    Ok(())
}

#[test]
fn symlinks_planted_during_a_load_are_not_followed() -> anyhow::Result<()> {
    let site = site()?;
    let outside = site.scratch_dir().join("outside");
    fs::create_dir(&outside)?;
    let precious = outside.join("precious");
    fs::write(&precious, "precious")?;
    let agent = site.agent().spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    site.wait_sent_percent(30, TIMEOUT)?;
    // Replaces a file, the directory of another file, and the agent's state directory by links.
    let (file, nested, state) = (
        site.targets()[0].path().to_owned(),
        site.model_dir().join("nested"),
        site.model_dir().join(".ossc"),
    );
    for (place, target) in [(&file, &precious), (&nested, &outside), (&state, &outside)] {
        fs::rename(place, place.with_extension("moved"))?;
        symlink(target, place)?;
    }
    agent.wait_for(ALL_COMPLETE)?;
    let ended = agent.interrupt()?;
    ensure!(!ended.log_text().contains("panicked"), "{}", ended.log_text());
    ensure!(fs::read(&precious)? == b"precious", "a file was written through a link");
    ensure!(fs::read_dir(&outside)?.count() == 1, "something was created through a link");
    // Without the links, the next load completes the model.
    for place in [&file, &nested, &state] {
        fs::remove_file(place)?;
        fs::rename(place.with_extension("moved"), place)?;
    }
    wait_keeper_exit(&site)?;
    site.agent().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    site.verify_files()
}

#[test]
fn names_with_line_breaks_and_escape_sequences_stay_text() -> anyhow::Result<()> {
    // XML 1.0 has no ESC, but it has the control character that stands for `ESC [`.
    let name = "a\nforged\u{9b}2J.bin";
    let site = TestNode::new(FileSystem::Ext4, Config::default(), vec![ModelFile::synthetic(name, MIB)])?;
    let check = |words: &[&str]| {
        let mut command = Command::new(Build::UnderTest.binary()?);
        command.args(words).env_clear().envs(site.origin().environment());
        let output =
            command.env("MODEL_DIR", site.model_dir()).env("OSSC_STATE_DIR", site.state_dir()).output()?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(text.contains("a\\nforged"), "{words:?} does not name the file: {text}");
        ensure!(!text.contains("\nforged") && !text.contains('\u{9b}'), "{words:?}: {text:?}");
        Ok(())
    };
    let load = ["--exit-when-complete", "--log-level=debug"];
    fs::write(site.model_dir().join(name), "in the way")?;
    check(&load)?;
    check(&["download", &site.origin().path(), &site.model_dir().to_string_lossy()])?;
    fs::remove_file(site.model_dir().join(name))?;
    check(&load)?;
    check(&["verify"])
}
