//! Tests of what loads and downloads leave in the cache of a hub's client.
//!
//! The cache belongs to an ordinary user, who runs huggingface_hub and `ossc-agent download`. The agent runs as root.

mod running;

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, Build, FILE_COMPLETE, FILES_VISIBLE, TIMEOUT, exit};
use e2e::events::named;
use e2e::eventually::eventually;
use e2e::origin::{ModelFile, from_store};
use e2e::process::Process;
use e2e::scratch::{run, unshare_mount_namespace};
use e2e::test_node::TestNode;
use e2e::user;
use nix::sys::signal::Signal;
use nix::sys::stat::{Mode, umask};
use oss_server::{Dialect, Fault, Object, Operation, Rule};

use crate::MIB;
use crate::download::expect;
use crate::hub::{FIND, SCAN, agent, cache, client, folder, load, site_with, snapshot};
use crate::recovery::keeper::kill_with_keeper;

const CONFIG: &str = "config.json";
const WEIGHTS: &str = "model.safetensors";
const MERGES: &str = "tokenizer/merges.txt";

/// Fills the cache with the model.
type Loader = fn(&TestNode) -> anyhow::Result<()>;
const LOADERS: [Loader; 2] = [by_agent, by_download];

fn by_agent(site: &TestNode) -> anyhow::Result<()> {
    load(site, &agent(site)).map(drop)
}

fn by_download(site: &TestNode) -> anyhow::Result<()> {
    expect(&download(site, &user::SETPRIV)?.output()?, exit::OK)
}

/// `ossc-agent download` into the cache, behind the words of `wrapper`.
pub(crate) fn download(site: &TestNode, wrapper: &[&str]) -> anyhow::Result<Command> {
    let mut command = Command::new("env");
    command.args(wrapper).arg(Build::UnderTest.binary()?).args(["download", &site.origin().path()]);
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    command.envs(site.origin().environment()).env("HF_HUB_CACHE", cache(site)).stdin(Stdio::null());
    Ok(command)
}

pub(crate) fn model() -> Vec<ModelFile> {
    [(CONFIG, 700), (WEIGHTS, MIB + 3), (MERGES, 5000)]
        .map(|(name, size)| ModelFile::synthetic(name, size))
        .into()
}

fn site() -> anyhow::Result<TestNode> {
    // The modes of new files follow it.
    umask(Mode::from_bits_truncate(0o022));
    site_with(Dialect::HuggingFace, model())
}

/// Refuses the bytes of the files that match this pattern.
pub(crate) fn refusal(pattern: &str) -> Rule {
    Rule::new(Fault::Error { status: 403, code: "AccessDenied".to_owned() })
        .operation(Operation::Get)
        .key(pattern)
}

/// Compares every byte of the model in this folder.
pub(crate) fn verify(site: &TestNode, snapshot: &Path) -> anyhow::Result<()> {
    site.origin().files().iter().try_for_each(|file| file.target(snapshot).verify_file(file.size))
}

/// Runs a program of the ordinary user on a path, and returns what it prints.
pub(crate) fn shell(script: &str, path: &Path) -> anyhow::Result<String> {
    let output = user::command("sh").args(["-ec", script]).arg(path).current_dir("/").output()?;
    expect(&output, exit::OK).with_context(|| script.to_owned())?;
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

/// Checks that the blobs are regular files of the user, which have no other name.
fn check_blobs(site: &TestNode, count: usize) -> anyhow::Result<()> {
    let blobs = shell(r#"find "$0"/blobs -mindepth 1 -printf '%y %U %m %n\n'"#, &folder(site))?;
    ensure!(blobs.lines().eq(vec![format!("f {} 644 1", user::ID); count]), "{blobs}");
    Ok(())
}

#[test]
fn an_edited_file_is_kept() -> anyhow::Result<()> {
    let site = site()?;
    by_agent(&site)?;
    let snapshot = snapshot(&site)?;
    // Editors write into the file, or replace it.
    fs::write(snapshot.join(CONFIG), "in place")?;
    fs::remove_file(snapshot.join(MERGES))?;
    fs::write(snapshot.join(MERGES), "replaced")?;
    for loader in [by_download, by_agent, by_agent] {
        loader(&site)?;
        let texts = shell(&format!(r#"cd "$0"; cat {CONFIG} {MERGES}"#), &snapshot).unwrap_or_default();
        ensure!(texts == "in placereplaced", "an edit is gone");
    }
    Ok(())
}

#[test]
fn other_commits_stay_whole() -> anyhow::Result<()> {
    let site = site()?;
    by_agent(&site)?;
    let first = snapshot(&site)?;
    site.origin().server().delete(MERGES);
    for (size, loader) in (800..).zip(LOADERS) {
        site.origin().server().put(CONFIG, Object::synthetic(1, size));
        loader(&site)?;
        ensure!(
            fs::metadata(snapshot(&site)?.join(CONFIG))?.len() == size,
            "the branch has an earlier version"
        );
        verify(&site, &first)?;
    }
    check_blobs(&site, 5)
}

#[test]
fn a_team_shares_its_cache() -> anyhow::Result<()> {
    let umask = ["sh", "-c", r#"umask 002; exec "$@""#, "sh"];
    let member = [&umask[..], &["setpriv", "--reuid=12345", "--regid=12345", "--groups=65534"]].concat();
    let site = site()?;
    fs::create_dir(cache(&site))?;
    chown(cache(&site), None, Some(user::ID))?;
    fs::set_permissions(cache(&site), Permissions::from_mode(0o2775))?;
    for by_root in [true, false] {
        if by_root {
            load(&site, &agent(&site).option("--exclude", MERGES))?;
        } else {
            expect(&download(&site, &member)?.args(["--exclude", MERGES]).output()?, exit::OK)?;
        }
        let script = r#"cd "$0"; find blobs refs snapshots ! -type l -printf '%y %G %m\n' | sort -u"#;
        let modes = shell(script, &folder(&site))?;
        ensure!(modes == "d 65534 2775\nf 65534 664", "{modes}");
        // Another member fetches the rest, with the client or with a download, and removes the model.
        if by_root {
            client(&site, FIND)?;
        } else {
            by_download(&site)?;
        }
        verify(&site, &snapshot(&site)?)?;
        shell(r#"rm -r "$0""#, &folder(&site))?;
    }
    Ok(())
}

#[test]
fn a_strict_umask_leaves_the_model_to_the_user_alone_also_in_a_cache_that_is_open_to_all()
-> anyhow::Result<()> {
    let site = site()?;
    fs::create_dir(cache(&site))?;
    chown(cache(&site), Some(user::ID), Some(user::ID))?;
    fs::set_permissions(cache(&site), Permissions::from_mode(0o777))?;
    let strict = ["sh", "-c", r#"umask 077; exec "$@""#, "sh"];

    for by_root in [true, false] {
        if by_root {
            load(&site, &agent(&site).wrapped_by(strict))?;
        } else {
            expect(&download(&site, &[&strict[..], &user::SETPRIV].concat())?.output()?, exit::OK)?;
        }
        let script = r#"cd "$0"; find blobs refs snapshots ! -type l -printf '%y %U %m\n' | sort -u"#;
        let modes = shell(script, &folder(&site))?;
        ensure!(modes == "d 65534 700\nf 65534 600", "{modes}");
        shell(r#"rm -r "$0""#, &folder(&site))?;
    }
    Ok(())
}

#[test]
fn the_user_removes_or_continues_a_load_that_ended_early() -> anyhow::Result<()> {
    let remove = "from huggingface_hub import scan_cache_dir as scan; [repo] = scan().repos
scan().delete_revisions(*[revision.commit_hash for revision in repo.revisions]).execute()";
    let site = site()?;
    let end_early = || {
        let refused = site.origin().server().faults().add(refusal(WEIGHTS));
        agent(&site).option("--reader-timeout", "1").command(["false"]).run()?.expect_status(1)?;
        refused.remove();
        shell(r#"du "$0"; test -z "$(find "$0" -xtype l)""#, &folder(&site))
    };
    end_early()?;
    client(&site, remove)?;
    ensure!(!folder(&site).exists(), "the client cannot remove the model");
    end_early()?;
    by_download(&site)?;
    verify(&site, &snapshot(&site)?)?;
    check_blobs(&site, 3)?;
    shell(r#"rm -r "$0""#, &folder(&site)).map(drop)
}

#[test]
fn the_keeper_of_a_killed_agent_leaves_the_cache_to_its_user() -> anyhow::Result<()> {
    let site = site()?;
    for moment in [ALL_COMPLETE, FILES_VISIBLE] {
        let _refused =
            (moment == FILES_VISIBLE).then(|| site.origin().server().faults().add(refusal(WEIGHTS)));
        let mut running = agent(&site).option("--takeover-deadline", "1").spawn()?;
        running.wait_for(moment)?;
        running.process().signal(Signal::SIGKILL)?;
        // The log ends with the keeper.
        running.wait()?;
        remove_as_user(&folder(&site))?;
    }
    Ok(())
}

#[test]
fn the_user_continues_a_load_whose_agent_and_keeper_were_killed() -> anyhow::Result<()> {
    let site = site()?;
    let refused = site.origin().server().faults().add(refusal(WEIGHTS));
    let mut running = agent(&site).spawn()?;
    running.wait_for(FILES_VISIBLE)?;
    kill_with_keeper(&mut running, &folder(&site).join("ossc"))?;
    running.wait()?;
    refused.remove();
    // No process of root is left that could give the files to the user.
    let refusal = download(&site, &user::SETPRIV)?.output()?;
    expect(&refusal, exit::LOCAL)?;
    ensure!(String::from_utf8_lossy(&refusal.stderr).contains("run --sudo"), "{refusal:?}");
    run(Command::new(Build::UnderTest.binary()?).args(["hide", "--state-dir"]).arg(site.state_dir()))?;
    by_download(&site)?;
    verify(&site, &snapshot(&site)?)?;
    remove_as_user(&folder(&site))
}

/// Waits until the user can list the folder of a model and has no broken link in it, and removes it.
pub(crate) fn remove_as_user(folder: &Path) -> anyhow::Result<()> {
    eventually(|| shell(r#"du "$0"; test -z "$(find "$0" -xtype l -o -type d -user 0)""#, folder))?;
    shell(r#"rm -r "$0""#, folder).map(drop)
}

#[test]
fn a_killed_download_leaves_its_complete_files_to_the_client() -> anyhow::Result<()> {
    let site = site()?;
    let faults = site.origin().server().faults();
    let stalled = faults
        .add(Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get).key(WEIGHTS));
    let mut running = Process::spawn(download(&site, &user::SETPRIV)?.stderr(Stdio::null()))?;
    eventually(|| {
        let blobs = shell(r#"find "$0"/blobs -type f -links 1"#, &folder(&site))?;
        ensure!(blobs.lines().count() == 2 || !running.is_running()?, "{blobs}");
        Ok(())
    })?;
    running.signal(Signal::SIGKILL)?;
    running.wait(TIMEOUT)?;
    check_blobs(&site, 2)?;
    stalled.remove();
    let _refused = [CONFIG, MERGES].map(|name| faults.add(refusal(name)));
    verify(&site, client(&site, FIND)?.as_ref())?;
    // The next start frees the space of the file that the client has fetched.
    by_download(&site)?;
    let large = shell(r#"find "$0"/ossc -size +100k"#, &folder(&site))?;
    ensure!(large.is_empty(), "{large}");
    Ok(())
}

#[test]
fn a_download_is_complete_for_a_client_that_is_offline() -> anyhow::Result<()> {
    // The first call stores the listing in `trees`.
    let find = "import sys; from huggingface_hub import snapshot_download as find
find(sys.argv[-1], allow_patterns='*.json'); print(find(sys.argv[-1], local_files_only=True))";
    let site = site_with(
        Dialect::HuggingFace,
        [model(), vec![ModelFile::synthetic(".gitattributes", 70)]].concat(),
    )?;
    expect(&download(&site, &user::SETPRIV)?.env_remove("OSSC_INCLUDE").output()?, exit::OK)?;
    verify(&site, client(&site, find)?.as_ref())
}

#[test]
fn an_offline_client_takes_the_snapshot_of_a_commit_only_if_its_load_has_ended() -> anyhow::Result<()> {
    let ask = "import sys; from huggingface_hub import HfApi; print(HfApi().model_info(sys.argv[-1], revision='main').sha)";
    for is_download in [true, false] {
        let site = site()?;
        let commit = client(&site, ask)?;
        let find = format!(
            "import sys; from huggingface_hub import snapshot_download as find
print(find(sys.argv[-1], revision='{commit}', local_files_only=True))"
        );
        let url = format!("hf://org/name@{commit}");
        // The client must not miss a file that the user has left out.
        let start = agent(&site).env("OSSC_FROM", &url).option("--exclude", MERGES);
        let start = if is_download { start.subcommand("download").arg(url) } else { start };

        let stall = Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get);
        let stall = site.origin().server().faults().add(stall.key(WEIGHTS));
        let running = start.spawn()?;
        running.wait_for(FILE_COMPLETE)?;
        eventually(|| shell(r#"find "$0"/blobs -xtype f | grep ."#, &folder(&site)))?;
        running.interrupt()?;
        stall.remove();
        let refusal = client(&site, &find).err().context("the client takes a part of the model")?.to_string();
        let expected = if is_download { "LocalEntryNotFoundError" } else { "IncompleteSnapshotError" };
        ensure!(refusal.contains(expected), "{refusal}");

        let to_the_end = if is_download { start } else { start.arg("--exit-when-complete") };
        to_the_end.run()?.expect_status(exit::OK)?;
        ensure!(Path::new(&client(&site, &find)?).join(WEIGHTS).exists(), "the weights are missing");
    }
    Ok(())
}

#[test]
fn identical_files_are_loaded_once_and_a_copy_has_the_size_of_the_clients() -> anyhow::Result<()> {
    let original = ModelFile::synthetic("a/weights.bin", MIB);
    let files = vec![ModelFile { name: "b/weights.bin".to_owned(), ..original.clone() }, original];
    let site = site_with(Dialect::HuggingFace, files)?;
    for loader in LOADERS {
        loader(&site)?;
        verify(&site, &snapshot(&site)?)?;
        let is_fetched = |file: &&ModelFile| !site.origin().sent_ranges(file).is_empty();
        let fetched =
            from_store(Dialect::HuggingFace, || site.origin().files().iter().filter(is_fetched).count());
        ensure!(fetched == 1, "{fetched} files were fetched");
        // What `cp -rL` copies: the blob and its two names.
        let large = shell(r#"find -L "$0" -type f -size +100k; rm -r "$0""#, &folder(&site))?;
        ensure!(large.lines().count() == 3, "{large}");
    }
    Ok(())
}

#[test]
fn a_complete_model_needs_no_write() -> anyhow::Result<()> {
    unshare_mount_namespace()?;
    let site = site()?;
    by_download(&site)?;
    let (layers, cache) = (site.scratch_dir(), cache(&site));
    for name in ["upper", "work"] {
        fs::create_dir(layers.join(name))?;
    }
    chown(layers.join("upper"), Some(user::ID), Some(user::ID))?;
    let overlay =
        format!("lowerdir={},upperdir={1}/upper,workdir={1}/work", cache.display(), layers.display());
    let _refused = site.origin().server().faults().add(refusal("*.*"));
    for options in [&["-o", "bind,ro"][..], &["-t", "overlay", "-o", &overlay]] {
        run(Command::new("mount").args(options).args([&cache, &cache]))?;
        let start = || {
            by_download(&site)?;
            for agent in [agent(&site), agent(&site).arg("--offline")] {
                let ended = agent.command(["echo", "started"]).run()?;
                ensure!(ended.status.success() && ended.output.contains("started"), "{}", ended.log_text());
            }
            Ok(())
        };
        let result = start();
        e2e::scratch::unmount(&cache)?;
        result?;
    }
    ensure!(fs::read_dir(layers.join("upper"))?.count() == 0, "the overlay was written to");
    Ok(())
}

#[test]
fn a_blob_with_a_wrong_byte_is_fetched_again() -> anyhow::Result<()> {
    let site = site()?;
    by_agent(&site)?;
    for loader in LOADERS {
        let blob = File::options().write(true).open(snapshot(&site)?.join(WEIGHTS))?;
        let modified = blob.metadata()?.modified()?;
        blob.write_all_at(b"wrong", 9)?;
        blob.set_modified(modified)?;
        let found = agent(&site).subcommand("verify").arg("--deep").run()?;
        ensure!(
            !found.status.success() && found.output.contains("fetches the file again"),
            "{}",
            found.output
        );
        loader(&site)?;
        verify(&site, &snapshot(&site)?)?;
    }
    check_blobs(&site, 3)
}

#[test]
fn blobs_that_a_power_loss_has_damaged_are_fetched_again() -> anyhow::Result<()> {
    let site = site()?;
    expect(&download(&site, &user::SETPRIV)?.arg("--no-fsync").output()?, exit::OK)?;
    let snapshot = snapshot(&site)?;
    // One has a hole and one has other bytes. Both keep their times.
    let damage = format!(
        r#"cd "$0"; time=$(stat -Lc %y {WEIGHTS}); fallocate -p -l 64K {WEIGHTS}
printf wrong 1<> {MERGES}; touch -d "$time" {WEIGHTS} {MERGES}"#
    );
    shell(&damage, &snapshot)?;
    let _device = site.disk().device()?;
    site.disk().mount_again()?;
    let _refused = site.origin().server().faults().add(refusal(CONFIG));
    by_download(&site)?;
    verify(&site, &snapshot)?;
    check_blobs(&site, 3)
}

/// Fills the cache as version 0.1.0 does: the files stay in the model directory, and the blobs are links to them. The load ends
/// when so many files are `complete`. Returns the snapshot.
fn fill_with_links(site: &TestNode, complete: usize) -> anyhow::Result<PathBuf> {
    let list = "import sys; from huggingface_hub import HfApi
print(HfApi().model_info(sys.argv[-1], revision='main').sha)
for file in HfApi().list_repo_tree(sys.argv[-1], recursive=True): print(file.path, file.lfs.sha256 if file.lfs else file.blob_id)";
    let folder = folder(site);
    let running = site.agent().env("MODEL_DIR", folder.join("ossc")).spawn()?;
    eventually(|| {
        ensure!(named(&running.log().snapshot(), FILE_COMPLETE).count() == complete, "files are incomplete");
        Ok(())
    })?;
    running.interrupt()?.expect_status(exit::OK)?;
    let listed = client(site, list)?;
    let commit = listed.lines().next().context("no commit")?;
    let snapshot = folder.join("snapshots").join(commit);
    for directory in [folder.join("blobs"), folder.join("refs"), snapshot.join("tokenizer")] {
        fs::create_dir_all(directory)?;
    }
    for (name, id) in listed.lines().filter_map(|line| line.split_once(' ')) {
        symlink(format!("../ossc/{name}"), folder.join("blobs").join(id))?;
        symlink(format!("{}blobs/{id}", "../".repeat(2 + name.matches('/').count())), snapshot.join(name))?;
    }
    ["refs/main", ".ossc-commit"].iter().try_for_each(|name| fs::write(folder.join(name), commit))?;
    // The state directory of an incomplete model is closed, and stays with root.
    let give = r#"find "$0" -perm 700 -prune -o -type d -exec chown 65534:65534 {} +"#;
    run(Command::new("sh").args(["-c", give]).arg(cache(site)))?;
    Ok(snapshot)
}

#[test]
fn a_complete_cache_of_0_1_0_is_converted_without_a_fetch() -> anyhow::Result<()> {
    let site = site()?;
    let snapshot = fill_with_links(&site, 3)?;
    let inode = fs::metadata(snapshot.join(WEIGHTS))?.ino();
    fs::write(snapshot.join(CONFIG), "edited")?;
    let _refused = site.origin().server().faults().add(refusal("*.*"));
    load(&site, &agent(&site).arg("--offline"))?;
    check_blobs(&site, 3)?;
    ensure!(fs::metadata(snapshot.join(WEIGHTS))?.ino() == inode, "the weights are another file");
    ensure!(fs::read_to_string(snapshot.join(CONFIG))? == "edited", "the edit is gone");
    Ok(())
}

#[test]
fn the_user_updates_a_cache_that_an_agent_of_0_1_0_has_filled() -> anyhow::Result<()> {
    let site = site()?;
    let first = fill_with_links(&site, 3)?;
    site.origin().server().put(CONFIG, Object::synthetic(1, 800));
    let _refused = [WEIGHTS, MERGES].map(|name| site.origin().server().faults().add(refusal(name)));
    by_download(&site)?;
    ensure!(fs::metadata(snapshot(&site)?.join(CONFIG))?.len() == 800, "the branch has an earlier version");
    verify(&site, &first)?;
    shell(r#"test -z "$(find "$0"/blobs -type l)""#, &folder(&site)).map(drop)
}

#[test]
fn a_half_loaded_cache_of_0_1_0_is_continued() -> anyhow::Result<()> {
    let site = site()?;
    let faults = site.origin().server().faults();
    let refused = faults.add(refusal(WEIGHTS));
    let snapshot = fill_with_links(&site, 2)?;
    refused.remove();
    let _refused = [CONFIG, MERGES].map(|name| faults.add(refusal(name)));
    by_agent(&site)?;
    verify(&site, &snapshot)?;
    check_blobs(&site, 3)?;
    let found = client(&site, SCAN)?;
    ensure!(found == "0 [(1, 3)]", "{found}");
    Ok(())
}
