//! Tests of the cache of URLs: its places, `ossc-agent cache`, and `download --cache`.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use anyhow::{Context, ensure};
use e2e::agent::{AgentCommand, Build, exit};
use e2e::origin::{PREFIX, from_store, shards};
use e2e::scratch::{FileSystem, Scratch, run};
use e2e::user;
use nix::sys::signal::Signal;
use oss_server::{Dialect, Object, Operation};
use serde_json::Value;

use super::machine::{Machine, WAIT_IN_SHELL, WEIGHT_BYTES, on_own_address, wait_for_line};

/// Exit status of `status` without an agent.
pub(super) const NO_AGENT: i32 = 9;

/// A machine whose engine prints its model, reads the files of a folder, and waits for `WAIT_FOR`.
fn machine() -> anyhow::Result<(Machine, String)> {
    let machine = from_store(Dialect::S3, || Machine::new(on_own_address(), shards(2, WEIGHT_BYTES)))?;
    let script = format!(
        "#!/bin/sh -e\necho \"$2\"\ntest -d \"$2\" || exit 0\ncat \"$2\"/* >/dev/null\necho read\n{WAIT_IN_SHELL}\n"
    );
    machine.install("vllm", &script)?;
    let url = machine.site.origin().path().trim_end_matches('/').to_owned();
    Ok((machine, url))
}

fn put(machine: &Machine, name: &str, text: &str) {
    machine.site.origin().server().put(&format!("{PREFIX}{name}"), Object::bytes(text));
}

fn serve(start: AgentCommand, words: &[&str]) -> AgentCommand {
    start.env_remove("OSSC_FROM").command([&["vllm", "serve"], words].concat())
}

/// Runs the engine to its end, and returns its folder.
fn load(machine: &Machine, start: AgentCommand, words: &[&str]) -> anyhow::Result<PathBuf> {
    let ended = serve(start, words).run()?;
    ended.expect_status(exit::OK)?;
    machine.wait_until_idle()?;
    let folder = ended.output.strip_suffix("\nread").or(ended.output.strip_suffix("\nread\n"));
    Ok(folder.with_context(|| format!("no folder: {}\n{}", ended.output, ended.log_text()))?.into())
}

/// `ossc-agent` as the user, without the options that a load takes.
pub(super) fn agent(machine: &Machine, words: &[&str]) -> anyhow::Result<Command> {
    let binary = Build::UnderTest.binary()?;
    let mut command = user::command_with(&binary, &Vec::from_iter(binary.parent().map(Into::into)))?;
    command.args(words).env_clear().envs(machine.site.origin().environment()).env_remove("OSSC_FROM");
    command.env("HOME", machine.home()).env("AWS_EC2_METADATA_DISABLED", "true").current_dir(machine.home());
    Ok(command)
}

/// Checks the exit status, and returns standard output and standard error.
pub(super) fn expect(command: &mut Command, status: i32) -> anyhow::Result<String> {
    let Output { status: found, stdout, stderr } = command.output()?;
    let text = String::from_utf8([stdout, stderr].concat())?;
    ensure!(found.code() == Some(status), "{command:?}: {found}: {text}");
    Ok(text)
}

fn expect_nothing_to_prune(prune: &mut Command) -> anyhow::Result<()> {
    let said = expect(prune, exit::OK)?;
    ensure!(said == "ossc-agent: freed 0 B\n", "{said}");
    Ok(())
}

fn entries(machine: &Machine) -> anyhow::Result<Vec<Value>> {
    Ok(serde_json::from_str(&expect(&mut agent(machine, &["cache", "ls", "--json"])?, exit::OK)?)?)
}

/// `download --cache`. Returns the folder that its last line of JSON names.
fn fill(download: &mut Command) -> anyhow::Result<PathBuf> {
    let text = expect(download.args(["--cache", "--json", "--log-level=error"]), exit::OK)?;
    let last: Value = serde_json::from_str(text.lines().last().context("no line")?)?;
    ensure!(last["ready"] == last["total"] && last["total"].as_u64() > Some(0), "{text}");
    Ok(last["model_dir"].as_str().context("no folder")?.into())
}

fn expect_no_fetch(machine: &Machine) -> anyhow::Result<()> {
    let fetched = machine.site.origin().server().log().select(|entry| entry.operation == Operation::Get);
    ensure!(fetched.is_empty(), "{fetched:?}");
    Ok(())
}

#[test]
fn a_json_list_fails_on_a_full_disk_but_not_on_a_closed_pipe() -> anyhow::Result<()> {
    let (machine, _) = machine()?;
    let mut list = agent(&machine, &["cache", "ls", "--json"])?;

    let full_disk = fs::File::options().write(true).open("/dev/full")?;
    let message = expect(list.stdout(full_disk), exit::INTERNAL)?;
    ensure!(message.contains("cannot print the result"), "{message}");

    let (reader, closed_pipe) = std::io::pipe()?;
    drop(reader);
    let message = expect(list.stdout(closed_pipe), exit::OK)?;
    ensure!(message.is_empty(), "{message}");
    Ok(())
}

#[test]
fn a_model_is_listed_and_stays_while_it_is_in_use() -> anyhow::Result<()> {
    let (machine, url) = machine()?;
    ensure!(entries(&machine)?.is_empty());
    let go = machine.home().join("go");
    let stall = machine.site.origin().server().faults().add(Machine::stall("*.bin"));
    let running = serve(machine.run().env("WAIT_FOR", &go), &[&url]).spawn()?;
    wait_for_line(&running, "/")?;
    let table = expect(&mut agent(&machine, &["cache", "ls"])?, exit::OK)?;
    ensure!(table.contains(&url) && table.contains("incomplete, in use"), "{table}");
    expect_nothing_to_prune(&mut agent(&machine, &["cache", "prune"])?)?;
    stall.remove();
    wait_for_line(&running, "read")?;
    machine.wait_until_load_is_gone()?;
    let refusal = expect(&mut agent(&machine, &["cache", "rm", &url])?, exit::LOCAL)?;
    ensure!(refusal.contains("in use"), "{refusal}");
    fs::write(&go, "")?;
    running.wait()?.expect_status(exit::OK)?;
    machine.wait_until_idle()?;

    let [entry] = &entries(&machine)?[..] else { anyhow::bail!("not one entry") };
    ensure!(entry["url"] == url && entry["complete"] == true && entry["in_use"] == false, "{entry}");
    ensure!(entry["bytes"].as_u64() >= Some(2 * WEIGHT_BYTES), "{entry}");
    let folder = Path::new(entry["model_dir"].as_str().context("no folder")?);
    run(Command::new("touch").args(["-d", "2020-02-03 04:05:06Z"]).arg(folder.with_file_name("url")))?;
    ensure!(entries(&machine)?[0]["last_used"] == "2020-02-03T04:05:06Z");
    load(&machine, machine.run().arg("--offline"), &[&url])?;
    ensure!(entries(&machine)?[0]["last_used"].as_str() >= entry["last_used"].as_str(), "a start is no use");

    expect(&mut agent(&machine, &["cache", "rm", &url, "s3://test-bucket/other"])?, exit::USAGE)?;
    expect(&mut agent(&machine, &["cache", "rm", "--dry-run", &url])?, exit::OK)?;
    ensure!(folder.exists(), "the model is gone");
    expect(&mut agent(&machine, &["cache", "rm", &format!("{url}/")])?, exit::OK)?;
    ensure!(!folder.exists() && entries(&machine)?.is_empty(), "the model stays");
    load(&machine, machine.run(), &[&url]).map(drop)
}

#[test]
fn a_model_with_a_truncated_shard_is_listed_as_modified_and_not_pruned() -> anyhow::Result<()> {
    let (machine, url) = machine()?;
    let folder = load(&machine, machine.run(), &[&url])?;
    fs::File::options().write(true).open(folder.join("model-00001-of-00002.bin"))?.set_len(9)?;

    let entry = &entries(&machine)?[0];
    ensure!(entry["complete"] == false && entry["modified"] == true, "{entry}");
    let table = expect(&mut agent(&machine, &["cache", "ls"])?, exit::OK)?;
    ensure!(table.contains("  modified  "), "{table}");

    // The file may hold an edit of the user.
    expect_nothing_to_prune(&mut agent(&machine, &["cache", "prune"])?)?;
    Ok(())
}

#[test]
fn the_files_of_the_user_stay_at_their_paths_when_their_version_goes() -> anyhow::Result<()> {
    let (machine, url) = machine()?;
    let download = || fill(&mut agent(&machine, &["download", &url])?);
    let own_files = ["config.json", "lora/adapter_model.safetensors", "notes.txt"];
    put(&machine, "config.json", "{}");
    put(&machine, "notes.txt", "four");

    for remover in ["update", "run", "rm"] {
        let folder = download()?;
        // An edit may replace a file, or write into it and keep its size.
        let script = r#"cd "$0"; mkdir lora; rm config.json; chmod u+w notes.txt; for name; do printf mine >$name; done"#;
        run(user::command("sh").args(["-ec", script]).arg(&folder).args(own_files).current_dir("/"))?;

        put(&machine, "model-00001-of-00002.bin", remover);
        let newer = match remover {
            "update" => download()?,
            "run" => load(&machine, machine.run(), &[&url])?,
            _ => {
                let said = expect(&mut agent(&machine, &["cache", "rm", &url])?, exit::OK)?;
                ensure!(said.contains("except for the files that you"), "{said}");
                download()?
            }
        };
        ensure!(fs::read(newer.join("notes.txt"))? == b"four", "{remover}: the edit is in the new version");
        expect(&mut agent(&machine, &["cache", "rm", &url])?, exit::OK)?;

        ensure!(entries(&machine)?.is_empty() && !newer.exists(), "{remover}: a version stays");
        ensure!(fs::read_dir(&folder)?.count() == own_files.len(), "{remover}: files of ossc stay");
        for name in own_files {
            ensure!(fs::read(folder.join(name))? == b"mine", "{remover}: {name} is lost");
        }
    }
    Ok(())
}

#[test]
fn a_version_stays_while_a_program_that_ossc_has_not_started_reads_it() -> anyhow::Result<()> {
    let (machine, url) = machine()?;
    let first = fill(&mut agent(&machine, &["download", &url])?)?;
    let shard = first.join("model-00001-of-00002.bin");
    let reader = fs::File::open(&shard)?;

    put(&machine, "model-00001-of-00002.bin", "new");
    let second = fill(&mut agent(&machine, &["download", &url])?)?;
    ensure!(second != first && shard.metadata()?.len() == WEIGHT_BYTES, "the reader has lost its version");

    drop(reader);
    expect(&mut agent(&machine, &["cache", "prune"])?, exit::OK)?;
    ensure!(!first.exists() && second.exists(), "the unused version stays");
    Ok(())
}

#[test]
fn a_mode_that_the_user_gives_the_folder_of_a_url_stays() -> anyhow::Result<()> {
    let (machine, url) = machine()?;
    let version = fill(&mut agent(&machine, &["download", &url])?)?;
    let folder = version.parent().context("no parent")?;
    let mode = || anyhow::Ok(folder.metadata()?.mode() & 0o777);
    ensure!(mode()? == 0o700, "a new folder is open");

    run(Command::new("chmod").arg("750").arg(folder))?;
    fill(&mut agent(&machine, &["download", &url])?)?;
    ensure!(mode()? == 0o750, "the mode has changed");
    Ok(())
}

#[test]
fn prune_keeps_the_newest_complete_version_and_the_folders_of_others() -> anyhow::Result<()> {
    let (machine, url) = machine()?;
    let (old_place, new_place) = (machine.home().join(".cache/ossc/models"), machine.home().join("new"));
    let in_new_place = |words: &[&str]| {
        let mut command = agent(&machine, words)?;
        command.env("OSSC_CACHE_DIR", &new_place);
        anyhow::Ok(command)
    };
    let first = fill(&mut agent(&machine, &["download", &url])?)?;
    // Both places are the same folder.
    symlink(&old_place, &new_place)?;
    expect_nothing_to_prune(&mut in_new_place(&["cache", "prune"])?)?;
    fs::remove_file(&new_place)?;
    put(&machine, "config.json", "{}");
    let second = fill(&mut in_new_place(&["download", &url])?)?;

    put(&machine, "config.json", "{ }");
    let _stall = machine.site.origin().server().faults().add(Machine::stall("*.json"));
    let download = machine.run().subcommand("download").env("OSSC_CACHE_DIR", &new_place);
    let mut running = download.arg(&url).arg("--cache").spawn()?;
    running.wait_for("objects_listed")?;
    running.process().signal(Signal::SIGINT)?;
    running.wait()?.expect_status(130)?;
    let foreign = new_place.join("notes/chapter");
    fs::create_dir_all(&foreign)?;
    fs::write(foreign.with_file_name("url"), &url)?;

    let planned = expect(&mut in_new_place(&["cache", "prune", "--dry-run"])?, exit::OK)?;
    ensure!(planned.matches("would remove").count() == 2 && first.exists(), "{planned}");
    expect(&mut in_new_place(&["cache", "prune"])?, exit::OK)?;
    let table = expect(&mut in_new_place(&["cache", "ls"])?, exit::OK)?;
    ensure!(table.lines().count() == 2 && !table.contains("incomplete"), "{table}");
    // The version that is loaded gets the lowest free number.
    let kept = Path::new(table.trim_end().rsplit(' ').next().context("no folder")?);
    ensure!(kept.parent() == second.parent() && fs::read(kept.join("config.json"))? == b"{}", "{table}");
    ensure!(!first.exists() && foreign.exists());
    Ok(())
}

#[test]
fn the_cache_follows_its_variable_then_the_engine_then_hugging_face() -> anyhow::Result<()> {
    let (machine, url) = machine()?;
    let place = |name: &str| machine.home().join(name);
    let with_home = machine.run().env("HF_HOME", place("hf"));
    let with_option: &[&str] = &[&url, &format!("--download-dir={}", place("engine").display())];
    for (start, words, expected) in [
        (with_home.clone().env("OSSC_CACHE_DIR", "~/own"), with_option, "own"),
        (with_home.clone(), with_option, "engine/ossc/models"),
        (with_home, &[&url], "hf/ossc/models"),
        (machine.run().env("HF_HOME", "/usr/share"), &[&url], ".cache/ossc/models"),
    ] {
        let folder = load(&machine, start, words)?;
        ensure!(
            folder.ancestors().nth(2) == Some(place(expected).as_path()),
            "{folder:?} is not in {expected}"
        );
        fs::remove_dir_all(place(expected))?;
    }
    let printed = expect(agent(&machine, &["cache", "dir"])?.env("HF_HOME", "hf"), exit::OK)?;
    ensure!(Path::new(printed.trim_end()) == place("hf/ossc/models"), "{printed}");
    expect(agent(&machine, &["cache", "dir"])?.env("OSSC_CACHE_DIR", "$DISK"), exit::USAGE).map(drop)
}

#[test]
fn a_copy_in_the_old_place_serves_until_the_source_changes() -> anyhow::Result<()> {
    let (machine, url) = machine()?;
    let (server, go) = (machine.site.origin().server(), machine.home().join("go"));
    put(&machine, "dropped.txt", "only in the first version");
    let old = load(&machine, machine.run(), &[&url])?;
    let disk = Scratch::mounted(FileSystem::Tmpfs, 64 << 20)?;
    user::allow_writes(disk.path())?;
    let moved = machine.run().env("OSSC_CACHE_DIR", disk.path());
    server.log().clear();
    ensure!(load(&machine, moved.clone().arg("--offline"), &[&url])? == old);
    let running = serve(moved.clone().env("WAIT_FOR", &go), &[&url]).spawn()?;
    wait_for_line(&running, "read")?;
    expect(&mut agent(&machine, &["cache", "rm", &url])?, exit::LOCAL)?;
    fs::write(&go, "")?;
    ensure!(running.wait()?.output.lines().next().map(Path::new) == Some(old.as_path()));
    expect_no_fetch(&machine)?;
    server.delete(&format!("{PREFIX}dropped.txt"));
    ensure!(load(&machine, moved, &[&url])?.starts_with(disk.path()), "the new version is in the old place");
    Ok(())
}

#[test]
fn the_folder_of_an_earlier_release_is_listed_used_and_removed() -> anyhow::Result<()> {
    let (machine, url) = machine()?;
    let hash =
        xxhash_rust::xxh3::xxh3_64(format!("{} {url}", machine.site.origin().server().endpoint()).as_bytes());
    let legacy =
        machine.home().join(format!(".cache/ossc/models/s3--test-bucket--models--test--{hash:016x}"));
    expect(agent(&machine, &["download", &url])?.arg(&legacy), exit::OK)?;
    super::partial_files::idle_log(&machine)?.clear();
    ensure!(load(&machine, machine.run().env("OSSC_CACHE_DIR", "~/new"), &[&url])? == legacy);
    expect_no_fetch(&machine)?;
    expect(&mut agent(&machine, &["cache", "prune"])?, exit::OK)?;
    let listed = entries(&machine)?;
    ensure!(listed.len() == 1 && listed[0]["url"] == url && listed[0]["complete"] == true, "{listed:?}");
    expect(agent(&machine, &["cache", "rm", "--dry-run"])?.arg(&legacy), exit::OK)?;
    expect(&mut agent(&machine, &["cache", "rm", &url])?, exit::OK)?;
    ensure!(!legacy.exists(), "the folder stays");
    Ok(())
}

#[test]
fn a_run_fetches_nothing_after_a_download_into_the_cache() -> anyhow::Result<()> {
    let (machine, url) = machine()?;
    // vLLM reads the first form of the weights, and transformers the second.
    for name in ["consolidated.safetensors", "model.safetensors", "optimizer.pt"] {
        put(&machine, name, name);
    }
    let index = "consolidated.safetensors.index.json";
    put(&machine, index, r#"{"weight_map": {"a": "consolidated.safetensors"}}"#);
    let folder = fill(&mut agent(&machine, &["download", &url])?)?;
    ensure!(folder.join("model.safetensors").exists() && !folder.join("optimizer.pt").exists());
    expect(&mut agent(&machine, &["verify", &url])?, exit::OK)?;
    machine.site.origin().server().log().clear();
    ensure!(fill(&mut agent(&machine, &["download", &url])?)? == folder);
    ensure!(folder.join(index).exists(), "vLLM lacks its index");
    ensure!(load(&machine, machine.run().arg("--offline"), &[&url])? == folder);
    machine.site.origin().server().set_refusing(true)?;
    ensure!(load(&machine, machine.run(), &[&url])? == folder);
    machine.site.origin().server().set_refusing(false)?;
    let own = load(&machine, machine.run(), &[&url])?;
    ensure!(own == folder, "{own:?} is a second entry of the version");
    expect_no_fetch(&machine)?;
    let report = expect(&mut agent(&machine, &["verify", &url])?, exit::OK)?;
    ensure!(report.contains(&*own.to_string_lossy()), "{report}");
    expect_nothing_to_prune(&mut agent(&machine, &["cache", "prune"])?)?;
    ensure!(entries(&machine)?.len() == 1 && folder.join("model.safetensors").exists());
    expect(&mut agent(&machine, &["download", &url])?, exit::OK)?;
    ensure!(machine.home().join("test/optimizer.pt").exists(), "the default target has changed");
    Ok(())
}

#[test]
fn a_copy_with_all_files_fetches_only_the_further_ones_and_serves_an_engine() -> anyhow::Result<()> {
    let (machine, url) = machine()?;
    let server = machine.site.origin().server();
    let with_all_files = || fill(&mut agent(&machine, &["download", "--all-files", &url])?);
    let of_engines = fill(&mut agent(&machine, &["download", &url])?)?;
    server.set_refusing(true)?;
    ensure!(with_all_files()? == of_engines, "the copy does not serve an outage");
    server.set_refusing(false)?;
    put(&machine, "optimizer.pt", "state");
    server.log().clear();
    let folder = with_all_files()?;
    let fetched = server.log().select(|entry| entry.operation == Operation::Get);
    ensure!(fetched.iter().all(|entry| entry.key.ends_with("optimizer.pt")), "{fetched:?}");
    ensure!(folder.join("optimizer.pt").exists() && of_engines.exists());
    let report = expect(&mut agent(&machine, &["verify", &url])?, exit::OK)?;
    ensure!(report.contains("3 of 3 files"), "{report}");
    server.log().clear();
    ensure!(load(&machine, machine.run().arg("--offline"), &[&url])? == folder);
    load(&machine, machine.run(), &[&url])?;
    expect_no_fetch(&machine)?;

    for name in ["exported/config.json", "exported/onnx/model.onnx"] {
        server.put(name, Object::bytes(name));
    }
    let exported = fill(&mut agent(&machine, &["download", "s3://test-bucket/exported"])?)?;
    ensure!(exported.join("onnx/model.onnx").exists(), "the model has no weights");
    Ok(())
}

#[test]
fn a_load_under_sudo_with_the_users_home_leaves_the_cache_usable() -> anyhow::Result<()> {
    for is_download in [true, false] {
        let (machine, url) = machine()?;
        let home = machine.home().join("new");
        fs::create_dir(&home)?;
        chown(&home, Some(user::ID), Some(user::ID))?;

        // As after `sudo -E`.
        let caller = ["SUDO_UID", "SUDO_GID"].map(|name| (name, user::ID.to_string()));
        let with_sudo = machine.run_as_root().env("HOME", &home).envs(caller);
        if is_download {
            with_sudo.subcommand("download").arg(&url).arg("--cache").run()?.expect_status(exit::OK)?;
        } else {
            load(&machine, with_sudo, &[&url])?;
        }

        for folder in [".cache", ".cache/ossc", ".cache/ossc/models"] {
            ensure!(home.join(folder).metadata()?.uid() == user::ID, "{folder} is not the user's");
        }
        let folder = load(&machine, machine.run().env("HOME", &home), &[&url])?;
        ensure!(folder.starts_with(&home) && folder.metadata()?.uid() == user::ID, "{folder:?}");
    }
    Ok(())
}

#[test]
fn the_cache_of_an_image_serves_any_user_also_if_it_is_read_only_slow() -> anyhow::Result<()> {
    let (machine, url) = machine()?;
    let built = machine.site.disk().path().join("built");
    let download = machine.run_as_root().subcommand("download").env("OSSC_CACHE_DIR", &built);
    download.arg(&url).arg("--cache").arg("--fsync").run()?.expect_status(exit::OK)?;
    run(Command::new("chmod").args(["-R", "a+rX"]).arg(&built))?;
    // The files of a layer get new inodes.
    let image = Scratch::mounted(FileSystem::Tmpfs, 64 << 20)?;
    let cache = image.path().join("models");
    run(Command::new("cp").arg("-a").args([&built, &cache]))?;
    machine.site.origin().server().log().clear();
    for mode in ["remount,ro", "remount,rw"] {
        run(Command::new("mount").args(["-o", mode]).arg(image.path()))?;
        for start in [machine.run(), machine.run_as_root()]
            .into_iter()
            .flat_map(|it| [it.clone(), it.arg("--offline")])
        {
            let folder = load(&machine, start.env("OSSC_CACHE_DIR", &cache), &[&url]).context(mode)?;
            ensure!(folder.starts_with(&cache), "{mode}: {folder:?}");
        }
        expect_no_fetch(&machine)?;
    }
    // Another user could have chosen the files.
    run(Command::new("chmod").args(["-R", "a+rwX"]).arg(&built))?;
    run(Command::new("chown").args(["-R", "4711"]).arg(&built))?;
    let folder = load(&machine, machine.run().env("OSSC_CACHE_DIR", &built), &[&url])?;
    ensure!(folder.metadata()?.uid() == user::ID, "{folder:?}");
    Ok(())
}

#[test]
fn a_full_disk_names_the_models_that_could_go() -> anyhow::Result<()> {
    let (machine, url) = machine()?;
    let large = "s3://test-bucket/large";
    machine.site.origin().server().put("large/model.bin", Object::synthetic(1, 1 << 30).without_crc64());
    // Even without this model, the disk would be too small.
    load(&machine, machine.run(), &[&url, "--download-dir=~/engine"])?;
    let mut download = agent(&machine, &["download", "--cache", large])?;
    let of_download = expect(download.env("HF_HUB_CACHE", "engine"), exit::LOCAL)?;
    let of_run = serve(machine.run().arg("--on-disk"), &[large, "--download-dir=~/engine"]).run()?.log_text();
    machine.wait_until_idle()?;
    for text in [of_download, of_run] {
        ensure!(text.contains(&format!("cache rm URL` removes an unused model: {url} (")), "{text}");
    }
    Ok(())
}

#[test]
fn status_and_verify_find_no_model_in_an_empty_cache() -> anyhow::Result<()> {
    let (machine, url) = machine()?;
    expect(&mut agent(&machine, &["status", &url])?, NO_AGENT)?;
    expect(&mut agent(&machine, &["verify", &url])?, exit::LOCAL).map(drop)
}

#[test]
fn a_full_cache_serves_its_copy_and_a_removed_file_makes_that_incomplete() -> anyhow::Result<()> {
    let (machine, url) = machine()?;
    let disk = Scratch::mounted(FileSystem::Tmpfs, 8 << 20)?;
    run(Command::new("chmod").arg("a+rwx").arg(disk.path()))?;
    let in_cache =
        |words: &[&str]| expect(agent(&machine, words)?.env("OSSC_CACHE_DIR", disk.path()), exit::OK);
    in_cache(&["download", "--cache", &url])?;
    ensure!(fs::write(disk.path().join("filler"), vec![1; 8 << 20]).is_err(), "the disk has room");
    let folder = load(&machine, machine.run().env("OSSC_CACHE_DIR", disk.path()), &[&url])?;
    ensure!(!in_cache(&["cache", "ls"])?.contains("incomplete"), "an empty version is left");
    fs::remove_file(folder.join(&machine.site.origin().files()[0].name))?;
    ensure!(in_cache(&["cache", "ls"])?.contains("incomplete"));
    Ok(())
}
