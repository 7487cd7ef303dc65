//! Tests of directories as people have them: shares, images, teams, and several downloads at once.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::ensure;
use e2e::agent::{AgentCommand, TIMEOUT, exit};
use e2e::scratch::{run, unmount};
use e2e::user;
use nix::sys::signal::Signal;
use oss_server::{Dialect, Fault, Operation, Rule};

use super::{CONFIG, Files, INDEX, SINGLE, Site, UNCHECKED, checkpoint, expect_in, shard, with, without};
use crate::download::MISSING;

/// The group of a team.
const TEAM: u32 = 4000;
const AWAITED: &str = "other_download_awaited";

/// Words that start a command as a member of the team.
pub(super) fn member(number: u32) -> [String; 4] {
    let id = TEAM + number;
    ["setpriv".to_owned(), format!("--reuid={id}"), format!("--regid={id}"), format!("--groups={TEAM}")]
}

pub(super) fn give_to_team(dir: &Path) -> anyhow::Result<()> {
    chown(dir, Some(0), Some(TEAM))?;
    Ok(fs::set_permissions(dir, Permissions::from_mode(0o2775))?)
}

fn stall() -> Rule {
    Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get).key("*.safetensors")
}

/// A mount at the model directory. It is removed after a failure, too, because the server of a FUSE mount ends only then.
struct Mount(PathBuf);

impl Drop for Mount {
    fn drop(&mut self) {
        unmount(&self.0).ok();
    }
}

impl Site {
    /// Runs a script that mounts a file system at `$1`, in an empty directory.
    fn mount(&self, script: &str) -> anyhow::Result<Mount> {
        let (dir, scratch) = (self.node.model_dir(), self.node.scratch_dir());
        run(Command::new("sh").args(["-ec", script, "sh"]).arg(&dir).current_dir(scratch))?;
        Ok(Mount(dir))
    }

    /// Uploads a version, and expects it after this command.
    fn update(&mut self, version: &Files, start: &AgentCommand) -> anyhow::Result<()> {
        self.upload(version);
        start.run()?.expect_status(exit::OK)?;
        self.expect(version)
    }

    /// Starts `second` while `first` waits for the store. Both must succeed, and nothing may be fetched twice.
    fn download_twice(&self, first: &AgentCommand, second: &AgentCommand) -> anyhow::Result<()> {
        let held = self.node.origin().server().faults().add(stall());
        let first = first.clone().arg(UNCHECKED).spawn()?;
        ensure!(held.wait_held(1, TIMEOUT), "no request");
        let unchecked = second.clone().arg(UNCHECKED);
        let (second, third) = (unchecked.spawn()?, unchecked.spawn()?);
        second.wait_for(AWAITED)?;
        third.wait_for(AWAITED)?;
        third.terminate()?.expect_status(143)?;
        held.remove();
        first.wait()?.expect_status(exit::OK)?;
        let second = second.wait()?;
        second.expect_status(exit::OK)?;
        ensure!(second.output.contains("fetched 0 B"), "{}", second.output);
        self.expect(&self.uploaded)
    }
}

/// Loads and updates a model on the file system that `script` mounts.
fn expect_usable(script: &str, user: &[&str]) -> anyhow::Result<()> {
    let mut site = Site::new(Dialect::Oss)?;
    let _mount = site.mount(script)?;
    let download = site.download().wrapped_by(user);
    site.update(&checkpoint("v1", 0), &download)?;
    let mut version = checkpoint("v2", 2);
    site.update(&version, &download)?;
    version.insert(CONFIG.to_owned(), "a longer context".to_owned());
    site.update(&version, &download)?;
    ensure!(site.fetched().iter().eq([CONFIG]), "fetched: {:?}", site.fetched());
    site.upload(&checkpoint("v3", 2));
    site.download_twice(&download, &download)
}

#[test]
fn a_share_that_sets_the_owner_takes_a_download_of_root() -> anyhow::Result<()> {
    expect_usable(r#"mkdir share; bindfs --force-user=nobody --chown-deny --xattr-none share "$1""#, &[])
}

#[test]
fn a_share_that_sets_the_mode_takes_a_download() -> anyhow::Result<()> {
    let script = r#"mkdir share; bindfs --force-user=root --perms=a+rwx --chmod-deny share "$1""#;
    expect_usable(script, &user::SETPRIV)
}

#[test]
fn a_switch_that_fails_on_a_share_is_undone() -> anyhow::Result<()> {
    let mut site = Site::new(Dialect::Oss)?;
    // As NFS, bindfs renames only without flags.
    let _mount = site.mount(r#"mkdir -m 777 share; bindfs share "$1""#)?;
    let (old, folder) = (checkpoint("v1", 2), site.node.model_dir().join("tokenizer"));
    site.update(&old, &site.download())?;
    let new = with(&checkpoint("v2", 3), "tokenizer/vocab.txt", "gets its name after the shards");
    site.upload(&new);
    let held = site.node.origin().server().faults().add(stall());
    let running = site.download().arg(UNCHECKED).spawn()?;
    ensure!(held.wait_held(1, TIMEOUT), "no request");
    fs::set_permissions(&folder, Permissions::from_mode(0o555))?;
    held.remove();
    running.wait()?.expect_status(exit::LOCAL)?;
    site.expect(&old)?;
    fs::set_permissions(&folder, Permissions::from_mode(0o755))?;
    site.idle_log().clear();
    site.download().run()?.expect_status(exit::OK)?;
    ensure!(site.fetched().iter().all(|name| name == INDEX), "fetched again: {:?}", site.fetched());
    site.expect(&new)
}

#[test]
fn a_program_of_a_share_stays_executable() -> anyhow::Result<()> {
    let (mut site, stub) = (Site::with_share()?, "triton_python_backend_stub");
    let (share, dir) = (PathBuf::from(site.url()), site.node.model_dir());
    let agent = site.agent().arg("--exit-when-complete");
    for (version, start) in [("v1", site.download()), ("v2", agent.clone()), ("v2", agent.arg("--offline"))] {
        site.publish(&with(&checkpoint("v1", 0), stub, &format!("#!/bin/sh\n# {version}")))?;
        fs::set_permissions(share.join(stub), Permissions::from_mode(0o755))?;
        start.run()?.expect_status(exit::OK)?;
        let modes =
            [fs::metadata(dir.join(stub))?.mode() & 0o777, fs::metadata(dir.join(CONFIG))?.mode() & 0o777];
        ensure!(modes == [0o555, 0o444], "{version}: {modes:?}");
    }
    Ok(())
}

/// Mounts exFAT. A device that is in use is detached when it is closed (losetup(8)).
const EXFAT: &str = r#"truncate -s 16M image; mkfs.exfat image; device=$(losetup --find --show image)
    trap 'losetup --detach $device' EXIT; mount.exfat-fuse $device "$1""#;

#[test]
fn exfat_takes_a_download() -> anyhow::Result<()> {
    expect_usable(EXFAT, &user::SETPRIV)
}

#[test]
fn a_name_in_another_case_costs_no_weights_where_case_is_ignored() -> anyhow::Result<()> {
    let mut site = Site::new(Dialect::Oss)?;
    let _mount = site.mount(EXFAT)?;
    for (names, status) in
        [("Model.gguf", exit::OK), ("model.gguf", exit::OK), ("model.gguf MODEL.gguf", exit::LOCAL)]
    {
        site.upload(&names.split(' ').map(|name| (name.to_owned(), "weights".to_owned())).collect());
        site.download().run()?.expect_status(status)?;
        ensure!(fs::read(site.node.model_dir().join("model.gguf"))? == b"weights", "after {names}");
    }
    Ok(())
}

/// A bucket whose model is large enough to be told from the state.
fn site_with_large_model() -> anyhow::Result<Site> {
    let mut model = checkpoint("v1", 0);
    model.insert(SINGLE.to_owned(), "weights!".repeat(1 << 18));
    let site = Site::with_download(&model)?;
    site.idle_log().clear();
    Ok(site)
}

#[test]
fn a_model_in_an_image_is_not_copied_to_the_writable_layer() -> anyhow::Result<()> {
    let mut site = site_with_large_model()?;
    let _mount = site.mount(
        r#"cp -a "$1" image; mkdir upper work; chown 65534 upper
        mount -t overlay -o lowerdir=image,upperdir=upper,workdir=work overlay "$1""#,
    )?;
    for start in [site.download(), site.run_as_user()] {
        start.run()?.expect_status(exit::OK)?;
        ensure!(!site.node.scratch_dir().join("upper").join(SINGLE).exists(), "the weights were copied");
    }
    ensure!(site.fetched().is_empty(), "fetched: {:?}", site.fetched());
    site.update(&checkpoint("v2", 2), &site.download())
}

#[test]
fn a_read_only_copy_is_compared_and_used() -> anyhow::Result<()> {
    let site = site_with_large_model()?;
    let _mount = site.mount(r#"cp -r "$1" copy; mount --bind -o ro copy "$1""#)?;
    let copy = site.node.scratch_dir().join("copy");
    for has_state in [true, false] {
        if !has_state {
            fs::remove_dir_all(copy.join(".ossc"))?;
        }
        site.download().run()?.expect_status(exit::OK)?;
        let ended = site.run_as_user().run()?;
        ensure!(ended.output.trim() == site.uploaded[CONFIG], "{}", ended.log_text());
        fs::write(copy.join(SINGLE), site.uploaded[SINGLE].replacen('w', "W", 1))?;
        site.download().run()?.expect_status(exit::LOCAL)?;
        fs::write(copy.join(SINGLE), &site.uploaded[SINGLE])?;
    }
    ensure!(site.fetched().is_empty(), "fetched: {:?}", site.fetched());
    Ok(())
}

#[test]
fn a_copy_of_a_directory_is_updated_as_a_whole() -> anyhow::Result<()> {
    let (old, new) = (checkpoint("v1", 0), checkpoint("v2", 2));
    let mut site = Site::with_download(&old)?;
    let _mount = site.mount(r#"cp -a "$1" copy; mount --bind copy "$1""#)?;
    site.upload(&without(&new, &[&shard(2, 2)]));
    site.download().run()?.expect_status(MISSING)?;
    site.expect(&old)?;
    site.update(&new, &site.download())
}

#[test]
fn a_second_download_waits_for_the_first() -> anyhow::Result<()> {
    let mut site = Site::new(Dialect::Oss)?;
    site.upload(&checkpoint("v1", 2));
    site.download_twice(&site.download(), &site.download())?;
    // Another user cannot look into the state.
    site.upload(&checkpoint("v2", 2));
    site.download_twice(&site.download(), &site.download().wrapped_by(member(1)))
}

#[test]
fn a_download_does_not_wait_for_an_agent_that_serves_another_version() -> anyhow::Result<()> {
    let mut site = Site::new(Dialect::Oss)?;
    site.upload(&checkpoint("v1", 2));
    let agent = site.node.agent().spawn()?;
    agent.wait_for(e2e::agent::ALL_COMPLETE)?;
    site.upload(&checkpoint("v2", 2));
    for download in [site.download(), site.download().wrapped_by([""; 0])] {
        download.run()?.expect_status(exit::LOCAL)?;
    }
    agent.terminate()?.expect_status(exit::OK)?;
    crate::recovery::keeper::wait_keeper_exit(&site.node)
}

#[test]
fn each_member_of_a_team_updates_its_directory() -> anyhow::Result<()> {
    let mut site = Site::new(Dialect::Oss)?;
    let dir = site.node.model_dir();
    give_to_team(&dir)?;
    let [first, second] = [1, 2].map(|number| site.download().wrapped_by(member(number)));
    let mut version = checkpoint("v1", 2);
    site.update(&version, &first)?;
    version.insert(CONFIG.to_owned(), "a longer context".to_owned());
    site.update(&version, &second)?;
    ensure!(site.fetched().iter().eq([CONFIG]), "fetched: {:?}", site.fetched());
    site.upload(&checkpoint("v2", 3));
    site.download_twice(&first, &second)?;

    site.upload(&checkpoint("v2b", 3));
    site.interrupt(&first, &shard(3, 3), || Ok(()))?;
    second.run()?.expect_status(exit::OK)?;
    site.expect(&checkpoint("v2b", 3))?;
    ensure!(!site.fetched().contains(&shard(1, 3)), "fetched: {:?}", site.fetched());

    site.upload(&checkpoint("v3", 0));
    let held = site.node.origin().server().faults().add(stall());
    let mut killed = second.clone().arg(UNCHECKED).spawn()?;
    ensure!(held.wait_held(1, TIMEOUT), "no request");
    killed.process().signal(Signal::SIGKILL)?;
    killed.wait()?;
    held.remove();
    site.update(&checkpoint("v3", 0), &first)?;

    // As a release without teams leaves it.
    run(Command::new("chmod").args(["-R", "g-w"]).arg(dir.join(".ossc")))?;
    site.upload(&checkpoint("v4", 2));
    let refused = second.run()?;
    refused.expect_status(exit::LOCAL)?;
    ensure!(refused.log_text().contains("chmod -R g+rwX"), "{}", refused.log_text());
    run(Command::new("chmod").args(["-R", "g+rwX"]).arg(&dir))?;
    site.update(&checkpoint("v4", 2), &second)?;

    // The state of root stays closed to the team.
    site.update(&checkpoint("v5", 2), &site.download().wrapped_by([""; 0]))?;
    let state = fs::metadata(dir.join(".ossc"))?;
    ensure!((state.uid(), state.mode() & 0o022) == (0, 0), "{state:?}");
    Ok(())
}

#[test]
fn a_kill_while_the_state_is_created_locks_no_member_out() -> anyhow::Result<()> {
    let mut site = Site::new(Dialect::Oss)?;
    site.upload(&checkpoint("v1", 0));
    // strace counts each call by itself. Arm has no chmod(2).
    let by_descriptor = (1..=5).map(|nth| ("fchmod", nth));
    let by_path = (1..=3).map(|nth| ("?chmod,fchmodat", nth));
    for (call, nth) in by_descriptor.chain(by_path) {
        let dir = site.node.model_dir();
        fs::remove_dir_all(&dir)?;
        fs::create_dir(&dir)?;
        give_to_team(&dir)?;
        let kill = format!("inject={call}:signal=SIGKILL:when={nth}");
        let strace = ["strace", "-f", "-qq", "-o", "/dev/null", "-e", &kill].map(str::to_owned);
        let killed = site.download().wrapped_by([&strace[..], &member(1)].concat()).run()?;
        ensure!(!killed.status.success(), "no kill at {call} {nth}");
        site.update(&checkpoint("v1", 0), &site.download().wrapped_by(member(2)))?;
    }
    Ok(())
}

#[test]
fn run_with_sudo_leaves_the_directory_to_its_user() -> anyhow::Result<()> {
    let mut site = Site::new(Dialect::Oss)?;
    let (models, rules) = (site.node.model_dir().join("models"), site.node.state_dir().join("sudoers"));
    fs::write(&rules, "Defaults !fqdn, !syslog\nnobody ALL=(root) NOPASSWD: ALL\n")?;
    fs::set_permissions(&rules, Permissions::from_mode(0o440))?;
    // In the mount namespace of this test.
    e2e::scratch::unshare_mount_namespace()?;
    run(Command::new("mount").arg("--bind").arg(&rules).arg("/etc/sudoers"))?;
    let start = site.node.agent().subcommand("run").arg("--sudo").with_python().wrapped_by(user::SETPRIV);
    let in_dir =
        |dir: &Path| start.clone().option("--model-dir", dir).command([Path::new("cat"), &dir.join("sub/a")]);
    let of_root = site.node.disk().path().join("of-root");
    for version in ["v1", "v2"] {
        site.upload(&Files::from([("sub/a".to_owned(), version.to_owned())]));
        for (dir, owner) in [(models.join("x"), user::ID), (of_root.clone(), 0)] {
            let ended = in_dir(&dir).run()?;
            ended.expect_event("way_chosen", &["gate"])?;
            ensure!(ended.output.trim() == version, "{}", ended.log_text());
            for name in ["", "sub", "sub/a", ".ossc", ".ossc/ready", ".ossc/lock"] {
                ensure!(fs::metadata(dir.join(name))?.uid() == owner, "{name} in {}", dir.display());
            }
        }
    }
    run(user::command("rm").arg("-rf").arg(&models))
}

#[test]
fn a_download_has_more_files_than_descriptors_slow() -> anyhow::Result<()> {
    let mut site = Site::new(Dialect::Oss)?;
    let download =
        site.download().wrapped_by([&["prlimit", "--nofile=520:520"][..], &user::SETPRIV].concat());
    let download = download.option("--block-size", "128K");
    let mut files: Files =
        (0..530).map(|number| (format!("{number}.txt"), format!("text {number}"))).collect();
    // Some of the files with several blocks keep no descriptor either.
    files.extend((0..8).map(|number| (format!("{number}.dat"), number.to_string().repeat(600_000))));
    site.update(&files, &download)?;
    // Every file has to be compared.
    for name in files.keys() {
        File::open(site.node.model_dir().join(name))?.set_modified(std::time::UNIX_EPOCH)?;
    }
    files.insert("0.txt".to_owned(), "another text".to_owned());
    site.update(&files, &download.arg("--fsync"))?;
    ensure!(site.fetched().iter().eq(["0.txt"]), "fetched: {:?}", site.fetched());
    Ok(())
}

#[test]
fn the_cache_of_a_hub_takes_more_files_than_descriptors_slow() -> anyhow::Result<()> {
    let mut site = Site::new(Dialect::HuggingFace)?;
    site.upload(&(0..530).map(|number| (format!("{number}.txt"), format!("text {number}"))).collect());
    let download = site.node.agent().subcommand("download").arg(site.node.origin().path()).arg("--fsync");
    let download = download.env("HF_HUB_CACHE", site.node.model_dir());
    let limited = download.wrapped_by([&["prlimit", "--nofile=520:520"][..], &user::SETPRIV].concat());
    limited.run()?.expect_status(exit::OK)?;
    let model = site.node.model_dir().join("models--org--name");
    expect_in(&model.join("snapshots").join(fs::read_to_string(model.join("refs/main"))?), &site.uploaded)?;
    expect_in(&model.join("ossc"), &Files::new())
}

#[test]
fn run_names_an_option_that_it_cannot_follow() -> anyhow::Result<()> {
    let site = Site::with_download(&checkpoint("v1", 0))?;
    let options = [
        ("--expire-time", "60"),
        ("--memory-budget", "1G"),
        ("--takeover-deadline", "5"),
        ("--restart-deadline", "5"),
        ("--peers-linger", "5"),
    ];
    let start = options.iter().fold(site.run_as_user(), |start, (option, value)| start.option(option, value));
    let ended = start.run()?;
    ended.expect_status(exit::OK)?;

    let log = ended.log_text();
    for (option, _) in options {
        ensure!(log.lines().any(|line| line.contains(option) && line.contains("has no effect")), "{log}");
    }
    Ok(())
}

#[test]
fn download_follows_model_dir_and_keep_edited() -> anyhow::Result<()> {
    let mut site = Site::new(Dialect::Oss)?;
    let download = site.node.agent().subcommand("download").arg(site.node.origin().path());
    let download = download.option("--model-dir", site.node.model_dir()).arg("--recursive");
    site.update(&checkpoint("v1", 0), &download)?;
    let mut edited = site.uploaded.clone();
    edited.insert(CONFIG.to_owned(), "mine".to_owned());
    fs::write(site.node.model_dir().join(CONFIG), "mine")?;
    download.arg("--keep-edited").run()?.expect_status(exit::OK)?;
    site.expect(&edited)
}

#[test]
fn one_object_takes_a_file_name_as_its_target() -> anyhow::Result<()> {
    let mut site = Site::new(Dialect::Oss)?;
    let (dir, url) = (site.node.model_dir(), format!("{}{SINGLE}", site.node.origin().path()));
    for version in ["v1", "v2"] {
        site.upload(&checkpoint(version, 0));
        for (target, file) in [
            (SINGLE, SINGLE),
            ("sub/mine.safetensors", "sub/mine.safetensors"),
            ("qwen2.5", "qwen2.5/model.safetensors"),
            ("folder.safetensors/", "folder.safetensors/model.safetensors"),
        ] {
            let download = site.node.agent().subcommand("download").arg(&url).arg(dir.join(target));
            download.run()?.expect_status(exit::OK)?;
            ensure!(fs::read_to_string(dir.join(file))? == site.uploaded[SINGLE], "{target}");
        }
    }
    Ok(())
}

#[test]
fn no_sign_request_sends_no_signature() -> anyhow::Result<()> {
    let mut site = Site::new(Dialect::Oss)?;
    site.upload(&checkpoint("v1", 0));
    // The bucket is private, and the environment has its keys.
    site.download().arg("--no-sign-request").run()?.expect_status(exit::REFUSED)?;
    site.download().run()?.expect_status(exit::OK)
}
