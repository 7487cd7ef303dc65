//! Tests of a directory as the source of a model.

use std::fs::{self, File, Permissions};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, ensure};
use e2e::agent::{AGENT_FAILED, ALL_COMPLETE, Agent, AgentCommand, exit};
use e2e::cluster::Cluster;
use e2e::events::named;
use e2e::scratch::{run, unmount};
use e2e::{page_cache, user};
use nix::mount::{MsFlags, mount};
use nix::sys::stat::Mode;
use oss_server::{Config, Dialect};
use sha2::{Digest as _, Sha256};

use super::{CONFIG, Files, SINGLE, Site, checkpoint, expect_in, shard, with};
use crate::download::MISSING;

impl Site {
    pub(super) fn with_share() -> anyhow::Result<Self> {
        let site = Self::new(Dialect::Oss)?;
        let share = site.node.disk().path().join("share/qwen");
        fs::create_dir_all(&share)?;
        Ok(Self { share: Some(share), ..site })
    }

    pub(super) fn url(&self) -> String {
        self.share.as_ref().map_or_else(|| self.node.origin().path(), |share| share.display().to_string())
    }

    /// The agent, with the source in its environment.
    pub(super) fn agent(&self) -> AgentCommand {
        self.node.agent().envs(self.share.iter().map(|share| ("OSSC_FROM", share)))
    }

    /// As [`Self::upload`], also for a share, whose files are written in place.
    pub(super) fn publish(&mut self, files: &Files) -> anyhow::Result<()> {
        if let Some(share) = &self.share {
            for name in self.uploaded.keys().filter(|name| !files.contains_key(*name)) {
                fs::remove_file(share.join(name))?;
            }
            for (name, text) in files.iter().filter(|(name, text)| self.uploaded.get(*name) != Some(text)) {
                fs::create_dir_all(share.join(name).parent().context("no parent")?)?;
                fs::write(share.join(name), text)?;
            }
        }
        self.upload(files);
        Ok(())
    }
}

/// A share with a checkpoint. One shard has several blocks, and ends within a page.
pub(super) fn share() -> anyhow::Result<(Site, PathBuf, Files)> {
    let large: String = (0..700_001).map(|number| format!("{number:07}")).collect::<Vec<_>>().concat();
    let (mut site, files) = (Site::with_share()?, with(&checkpoint("one", 2), &shard(1, 2), &large));
    site.publish(&files)?;
    let share = site.share.clone().context("no share")?;
    Ok((site, share, files))
}

/// Names, sizes and times of all entries.
fn describe(folder: &Path) -> anyhow::Result<Vec<u8>> {
    Ok(Command::new("find").arg(folder).args(["-printf", r"%p %s %T@ %C@\n"]).output()?.stdout)
}

pub(super) fn expect_error(start: &AgentCommand, status: i32, words: &[&str]) -> anyhow::Result<()> {
    let ended = start.run()?;
    ended.expect_status(status)?;
    ensure!(words.iter().all(|word| ended.log_text().contains(word)), "not {words:?}: {}", ended.log_text());
    Ok(())
}

#[test]
fn each_way_loads_a_directory_and_leaves_it_as_it_is() -> anyhow::Result<()> {
    let (site, share, files) = share()?;
    let (before, dir) = (describe(&share)?, site.node.model_dir());
    // It would end before it has the files that its program does not read.
    let as_root = site.agent().subcommand("run").arg("--sudo").command([
        Path::new("sh"),
        Path::new("-c"),
        Path::new(r#"cmp "$1" "$2" && cat "$0"/* >/dev/null"#),
        &dir,
        &dir.join(shard(1, 2)),
        &share.join(shard(1, 2)),
    ]);
    for start in [
        site.download(),
        site.download_from(&format!("file://{}/", share.display()).replace('q', "%71")),
        site.run_as_user(),
        as_root.clone(),
        site.agent().arg("--exit-when-complete"),
    ] {
        start.run()?.expect_status(exit::OK)?;
        site.expect(&files)?;
        site.agent().subcommand("verify").arg("--deep").run()?.expect_status(exit::OK)?;
        run(Command::new("find").arg(&dir).args(["-mindepth", "1", "-delete"]))?;
    }
    as_root.arg("--in-memory").run()?.expect_status(exit::OK)?;
    let report = site.agent().subcommand("doctor").run()?;
    ensure!(
        report.output.contains("4 objects") && report.output.contains("can be read"),
        "{}",
        report.output
    );
    ensure!(describe(&share)? == before && site.fetched().is_empty(), "the share has changed");
    Ok(())
}

#[test]
fn a_load_leaves_nothing_of_its_source_in_the_page_cache() -> anyhow::Result<()> {
    let (site, share, _) = share()?;
    let large = share.join(shard(1, 2));
    File::open(&large)?.sync_all()?;
    page_cache::drop_cache(&large)?;
    site.download().run()?.expect_status(exit::OK)?;
    ensure!(page_cache::cached_bytes(&large)? < 1 << 20, "the source is in the page cache");
    Ok(())
}

#[test]
fn the_cache_of_a_hub_gives_its_branch_and_its_hashes() -> anyhow::Result<()> {
    let site = Site::with_share()?;
    let cache = site.node.disk().path().join("models--org--name");
    for folder in ["blobs", "refs", "snapshots/new", "snapshots/old"] {
        fs::create_dir_all(cache.join(folder))?;
    }
    let blob_of = |text: &str| {
        Sha256::digest(text).iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat()
    };
    for commit in ["old", "new"] {
        for (name, text) in checkpoint(commit, 0) {
            fs::write(cache.join("blobs").join(blob_of(&text)), &text)?;
            symlink(
                format!("../../blobs/{}", blob_of(&text)),
                cache.join("snapshots").join(commit).join(name),
            )?;
        }
    }
    let download = |below| site.download_from(&cache.join(below).to_string_lossy());
    expect_error(&download(""), exit::REFUSED, &["refs/main", "snapshots"])?;
    fs::write(cache.join("refs/main"), "new\n")?;
    download("").run()?.expect_status(exit::OK)?;
    site.expect(&checkpoint("new", 0))?;
    fs::write(cache.join("snapshots/old").join(SINGLE), "damaged bytes")?;
    run(Command::new("find").arg(site.node.model_dir()).args(["-mindepth", "1", "-delete"]))?;
    let ended = download("snapshots/old").run()?;
    ensure!(!ended.status.success() && !site.node.model_dir().join(SINGLE).exists(), "{}", ended.log_text());
    ended.expect_event("checksum_mismatched", &[SINGLE])
}

#[test]
fn an_entry_that_is_no_file_is_named_unless_it_is_left_out() -> anyhow::Result<()> {
    type Create = fn(&Path) -> anyhow::Result<()>;
    let (site, share, files) = share()?;
    let rows: [(Create, &str); 5] = [
        (|path| Ok(nix::unistd::mkfifo(path, Mode::S_IRWXO)?), "FIFO"),
        (|path| Ok(symlink("/dev/zero", path)?), "device"),
        (|path| Ok(symlink(".", path)?), "folder above"),
        (|path| Ok(symlink("odd.bin", path)?), "symbolic links"),
        (|path| Ok(symlink("gone", path)?), "No such file"),
    ];
    for (create, cause) in rows {
        create(&share.join("odd.bin"))?;
        expect_error(&site.download(), exit::REFUSED, &["qwen/odd.bin", cause])?;
        site.download().option("--exclude", "odd.bin").run()?.expect_status(exit::OK)?;
        site.expect(&files)?;
        fs::remove_file(share.join("odd.bin"))?;
    }
    // A share that is not mounted must not empty the copy.
    fs::rename(&share, share.with_extension("gone"))?;
    expect_error(&site.download(), exit::REFUSED, &["cannot list", "No such file"])?;
    fs::create_dir(&share)?;
    expect_error(&site.download(), exit::REFUSED, &["is mounted"])?;
    site.expect(&files)
}

#[test]
fn no_load_writes_into_its_source() -> anyhow::Result<()> {
    let (site, share, files) = share()?;
    let (link, above) = (site.node.scratch_dir().join("link"), share.parent().context("no parent")?);
    symlink(&share, &link)?;
    let bound = site.node.scratch_dir().join("bound");
    fs::create_dir(&bound)?;
    run(Command::new("mount").arg("--bind").arg(&share).arg(&bound))?;
    let before = describe(above)?;
    for (from, to) in [
        (&share, share.clone()),
        (&share, share.join("new/copy")),
        (&share, link.join("copy")),
        (&link, share.join("copy")),
        (&share, above.to_owned()),
        (&share, above.join("absent/../qwen/copy")),
        (&share, bound.join("copy")),
        (&share.join(CONFIG), share.clone()),
    ] {
        let agent = site.agent().env("OSSC_FROM", from).env("MODEL_DIR", &to);
        for start in [
            agent.clone().subcommand("download").arg(from).arg(to),
            agent.clone().subcommand("run").command(["true"]),
            agent,
        ] {
            expect_error(&start, exit::USAGE, &["write into its source"])?;
        }
    }
    let in_parent = ["env", "-C", &above.to_string_lossy()].map(str::to_owned);
    let beside_source = site.agent().subcommand("download").arg("./qwen").wrapped_by(in_parent);
    expect_error(&beside_source, exit::USAGE, &["its source"])?;
    // A download into the cache writes nothing into the working directory.
    let cache = site.node.scratch_dir().join("cache");
    beside_source.arg("--cache").env("XDG_CACHE_HOME", cache).run()?.expect_status(exit::OK)?;
    expect_error(&site.agent().arg("--in-memory").option("--copy-dir", &link), exit::USAGE, &["its source"])?;
    ensure!(describe(above)? == before, "the share has changed");
    unmount(&bound)?;
    site.download().run()?.expect_status(exit::OK)?;
    fs::remove_file(share.join(CONFIG))?;
    symlink(site.node.model_dir().join(CONFIG), share.join(CONFIG))?;
    expect_error(&site.download(), exit::REFUSED, &["link into the model directory"])?;
    expect_in(&share, &files)
}

#[test]
fn a_shard_that_is_still_written_replaces_no_copy() -> anyhow::Result<()> {
    let (site, share, files) = share()?;
    fs::create_dir(share.join(".snapshot"))?;
    fs::write(share.join(".snapshot/hourly"), "old")?;
    site.download().run()?.expect_status(exit::OK)?;
    let header =
        r#"{"__metadata__": {"format": "pt"}, "w": {"dtype": "U8", "shape": [4], "data_offsets": [0, 4]}}"#;
    let whole = [&(header.len() as u64).to_le_bytes(), header.as_bytes(), b"1234"].concat();
    for length in [0, 20, whole.len() - 1] {
        fs::write(share.join(shard(2, 2)), &whole[..length])?;
        let proof = if length == 0 { "lists missing shards" } else { "shorter than its header" };
        expect_error(&site.download(), MISSING, &[&shard(2, 2), proof])?;
        site.expect(&files)?;
    }
    fs::write(share.join(shard(2, 2)), &whole)?;
    site.download().run()?.expect_status(exit::OK)?;
    ensure!(
        fs::read(site.node.model_dir().join(shard(2, 2)))? == whole
            && !site.node.model_dir().join(".snapshot").exists()
    );
    Ok(())
}

#[test]
fn two_folders_with_equal_whole_seconds_are_two_versions() -> anyhow::Result<()> {
    let site = Site::with_share()?;
    let (images, mounted) = (site.node.disk().path().join("share"), site.node.disk().path().join("mounted"));
    for version in ["version-1", "version-2"] {
        fs::create_dir_all(images.join(version).join("m"))?;
        let file = images.join(version).join("m").join(SINGLE);
        fs::write(&file, version)?;
        File::open(file)?.set_modified(UNIX_EPOCH)?;
    }
    fs::create_dir(&mounted)?;
    run(Command::new("bindfs").arg("--ctime-from-mtime").arg(images).arg(&mounted))?;
    let load = |version: &str| {
        site.download_from(&mounted.join(version).join("m").to_string_lossy())
            .run()?
            .expect_status(exit::OK)?;
        site.expect(&with(&Files::new(), SINGLE, version))
    };
    load("version-1").and_then(|()| load("version-2")).and(unmount(&mounted))
}

/// Starts a download that needs more than a second after its listing.
fn spawn_slow_download(site: &Site) -> anyhow::Result<Agent> {
    let slow = site.download().option("--bandwidth-limit", "4M").option("--block-size", "128K");
    let running = slow.option("--connections", "1").option("--threads", "1").spawn()?;
    running.wait_for("objects_listed")?;
    Ok(running)
}

#[test]
fn files_that_change_during_a_load_end_it_with_one_short_line_of_true_words() -> anyhow::Result<()> {
    let site = Site::with_share()?;
    let share = site.share.clone().context("no share")?;
    let resize = |bytes| {
        (1..=5).try_for_each(|number| File::create(share.join(format!("{number}.bin")))?.set_len(bytes))
    };
    resize(4 << 20)?;
    let running = spawn_slow_download(&site)?;
    resize(1)?;
    let ended = running.wait()?;
    ended.expect_status(MISSING)?;
    let message = named(&ended.log, AGENT_FAILED).next().context("no error")?.str_field("message");
    ensure!(message.contains("replaced during the load") && message.len() < 450, "{message}");
    let log = ended.log_text();
    ensure!(!["bucket", "object store", "agent again"].iter().any(|word| log.contains(word)), "{log}");
    Ok(())
}

#[test]
fn a_new_link_or_owner_is_no_new_version() -> anyhow::Result<()> {
    let (site, share, files) = share()?;
    let running = spawn_slow_download(&site)?;
    run(Command::new("cp").arg("-al").arg(&share).arg(share.with_file_name("linked")))?;
    running.wait()?.expect_status(exit::OK)?;
    let inode = || site.node.model_dir().join(shard(1, 2)).metadata().map(|about| about.ino());
    let loaded = inode()?;
    run(Command::new("chown").args(["-R", ":4711"]).arg(&share))?;
    site.download().run()?.expect_status(exit::OK)?;
    ensure!(inode()? == loaded, "the file was copied again");
    site.expect(&files)
}

#[test]
fn a_file_that_is_overwritten_is_a_new_version_also_with_a_fixed_time() -> anyhow::Result<()> {
    let site = Site::with_share()?;
    let file = site.share.clone().context("no share")?.join("model.bin");
    for (text, seconds) in
        [("v1", None), ("v2", None), ("v3", Some(1_750_000_000)), ("v4", Some(1_750_000_000))]
    {
        fs::write(&file, text)?;
        if let Some(seconds) = seconds {
            File::open(&file)?.set_modified(UNIX_EPOCH + Duration::from_secs(seconds))?;
        }
        site.download().run()?.expect_status(exit::OK)?;
        site.expect(&with(&Files::new(), "model.bin", text))?;
    }
    Ok(())
}

#[test]
fn the_agent_of_sudo_reads_as_its_caller() -> anyhow::Result<()> {
    let (site, share, files) = share()?;
    let start = site
        .agent()
        .arg("--exit-when-complete")
        .envs(["SUDO_UID", "SUDO_GID"].map(|name| (name, user::ID.to_string())));
    // Only root and its group may read it.
    fs::set_permissions(share.join(CONFIG), Permissions::from_mode(0o640))?;
    let ended = start.run()?;
    ensure!(
        !ended.status.success() && ended.log_text().contains("the caller of sudo"),
        "{}",
        ended.log_text()
    );
    // No file in /etc names this group of the caller.
    std::os::unix::fs::chown(share.join(CONFIG), None, Some(4711))?;
    let sudo = r#"setpriv --ruid=0 --clear-groups "$@"; exit $?"#;
    let caller = ["setpriv", &format!("--ruid={}", user::ID), "--groups=4711", "bash", "-pc", sudo, "-"]
        .map(str::to_owned);
    start.clone().wrapped_by(caller).run()?.expect_status(exit::OK)?;
    run(Command::new("chown").args(["-R", &user::ID.to_string()]).arg(&share))?;
    fs::set_permissions(&share, Permissions::from_mode(0o700))?;
    start.run()?.expect_status(exit::OK)?;
    site.expect(&files)
}

#[test]
fn the_agent_of_sudo_reads_a_mount_that_only_its_caller_may_enter() -> anyhow::Result<()> {
    let (site, share, files) = share()?;
    let (mounted, id) = (site.node.disk().path().join("mounted"), user::ID.to_string());
    fs::create_dir(&mounted)?;
    // libfuse gives the mount to the real user and group.
    let as_user = ["--ruid", &id, "--rgid", &id, "--clear-groups", "bindfs", "--no-allow-other"];
    run(Command::new("setpriv").args(as_user).arg(share).arg(&mounted))?;
    let start = site.agent().env("OSSC_FROM", &mounted).envs([("SUDO_UID", &id), ("SUDO_GID", &id)]);
    let (is_closed_to_root, ended) = (mounted.read_dir().is_err(), start.arg("--exit-when-complete").run());
    unmount(&mounted)?;
    ensure!(is_closed_to_root);
    ended?.expect_status(exit::OK)?;
    site.expect(&files)
}

#[test]
fn a_load_for_pods_reads_as_an_ordinary_user() -> anyhow::Result<()> {
    let (site, share, files) = share()?;
    let start = site.agent().arg("--exit-when-complete").env("OSSC_VOLUME_ROOTS", &share);
    fs::set_permissions(share.join(CONFIG), Permissions::from_mode(0o640))?;
    expect_error(&start, MISSING, &["as user 65534"])?;
    fs::set_permissions(share.join(CONFIG), Permissions::from_mode(0o644))?;
    start.run()?.expect_status(exit::OK)?;
    site.expect(&files)
}

#[test]
fn a_share_that_hangs_is_named_and_the_load_ends_slow() -> anyhow::Result<()> {
    let (site, share, _) = share()?;
    // FUSE holds each call until a server has begun.
    let device = File::options().read(true).write(true).open("/dev/fuse")?;
    let options = format!("fd={},rootmode=40000,user_id=0,group_id=0,allow_other", device.as_raw_fd());
    mount(Some("silent"), &share, Some("fuse"), MsFlags::empty(), Some(options.as_str()))?;
    let result = expect_error(
        &site.download().option("--request-timeout", "1"),
        exit::NETWORK,
        &["share/qwen", "has not answered"],
    );
    drop(device);
    result.and(unmount(&share))
}

#[test]
fn peers_share_a_directory_that_they_mount_at_different_paths() -> anyhow::Result<()> {
    let (site, share, files) = share()?;
    let (cluster, mounted) =
        (Cluster::new(2, Config::default(), Vec::new())?, site.node.disk().path().join("mnt"));
    symlink(share.parent().context("no parent")?, &mounted)?;
    let first = cluster.agent(0).env("OSSC_FROM", share).spawn()?;
    first.wait_for(ALL_COMPLETE)?;
    let second = cluster.agent(1).env("OSSC_FROM", mounted.join("qwen")).spawn()?;
    let sources = second.wait_for("peer_stats_reported")?;
    ensure!(sources.field("peers").and_then(serde_json::Value::as_u64) > Some(0), "{}", sources.line());
    expect_in(&cluster.model_dir(1), &files)?;
    [second, first].into_iter().try_for_each(|agent| agent.terminate().map(drop))
}

#[test]
fn a_link_that_moves_during_a_load_gives_the_version_that_it_named_first() -> anyhow::Result<()> {
    let (site, share, files) = share()?;
    let (latest, next) = (share.with_file_name("latest"), share.with_file_name("next"));
    fs::create_dir(&next)?;
    checkpoint("two", 2).iter().try_for_each(|(name, text)| fs::write(next.join(name), text))?;
    symlink(&share, &latest)?;
    let slow = site.download_from(&latest.to_string_lossy()).option("--bandwidth-limit", "2M");
    let running = slow.option("--block-size", "128K").option("--connections", "1").spawn()?;
    running.wait_for("objects_listed")?;
    symlink(&next, share.with_file_name("moved"))?;
    fs::rename(share.with_file_name("moved"), &latest)?;
    running.wait()?.expect_status(exit::OK)?;
    site.expect(&files)
}

#[test]
fn the_folders_of_a_copy_are_those_of_its_source() -> anyhow::Result<()> {
    let site = Site::with_share()?;
    let (share, dir) = (site.share.clone().context("no share")?, site.node.model_dir());
    for folder in ["ensemble/1", "resnet/1"] {
        fs::create_dir_all(share.join(folder))?;
    }
    fs::write(share.join("resnet/1/model.onnx"), "weights")?;
    site.download().run()?.expect_status(exit::OK)?;
    fs::rename(share.join("resnet/1"), share.join("resnet/2"))?;
    site.download().run()?.expect_status(exit::OK)?;
    let found = ["ensemble/1", "resnet/1", "resnet/2/model.onnx"].map(|name| dir.join(name).exists());
    ensure!(found == [true, false, true], "{found:?}");
    Ok(())
}

#[test]
fn the_folder_of_a_running_training_is_loaded() -> anyhow::Result<()> {
    let (site, share, files) = share()?;
    let listed = "step 1\n".repeat(700_000);
    fs::write(share.join("train.log"), &listed)?;

    let running = spawn_slow_download(&site)?;
    std::io::Write::write_all(&mut File::options().append(true).open(share.join("train.log"))?, b"step 2\n")?;
    let ended = running.wait()?;
    ended.expect_status(exit::OK)?;

    site.expect(&with(&files, "train.log", &listed))
}

#[test]
fn a_slow_share_is_asked_for_the_times_of_a_file_a_few_times_for_each_block() -> anyhow::Result<()> {
    const BLOCKS: usize = 10;
    let site = Site::with_share()?;
    let (file, calls) =
        (site.share.clone().context("no share")?.join("model.bin"), site.node.scratch_dir().join("calls"));
    File::create(&file)?.set_len(BLOCKS as u64 * (2 << 20))?;
    // Less than 20 MiB/s, from which any source is read in large chunks.
    let delay = "inject=pread64:delay_enter=55ms";
    let strace = ["strace", "-f", "-e", delay, "-o", &calls.to_string_lossy(), "-P", &file.to_string_lossy()];
    let download = site.agent().subcommand("download").arg(site.url()).arg(site.node.model_dir());
    download
        .option("--connections", "1")
        .option("--threads", "1")
        .wrapped_by(strace)
        .run()?
        .expect_status(exit::OK)?;
    let calls = fs::read_to_string(calls)?;
    let counts = ["AT_STATX_FORCE_SYNC", "O_NONBLOCK"].map(|word| calls.matches(word).count());
    ensure!(counts.iter().all(|count| (1..=4 * BLOCKS).contains(count)), "statx(2) and open(2): {counts:?}");
    Ok(())
}

#[test]
fn a_load_outlasts_a_short_outage_of_its_share() -> anyhow::Result<()> {
    for errno in ["ECONNABORTED", "ESHUTDOWN", "ESTALE"] {
        let (site, share, files) = share()?;
        // Only the reads of this file fail, once in each thread.
        let (fault, file) = (format!("inject=pread64:error={errno}:when=1"), share.join(CONFIG));
        let strace = ["strace", "-f", "-qq", "-o", "/dev/null", "-e", &fault, "-P", &file.to_string_lossy()];
        let ended =
            site.download().option("--connections", "1").option("--threads", "1").wrapped_by(strace).run()?;
        ended.expect_status(exit::OK)?;
        site.expect(&files)?;
    }
    Ok(())
}

#[test]
fn a_sandbox_without_openat2_is_named() -> anyhow::Result<()> {
    let (site, ..) = share()?;
    let strace = ["strace", "-f", "-qq", "-o", "/dev/null", "-e", "inject=openat2:error=ENOSYS"];
    let download = site.agent().subcommand("download").arg(site.url()).arg(site.node.model_dir());
    for start in [download, site.with_reader(site.agent().subcommand("run")), site.agent()] {
        let ended = start.wrapped_by(strace).run()?;
        ensure!(
            !ended.status.success() && ended.log_text().contains("lacks openat2(2)"),
            "{}",
            ended.log_text()
        );
    }
    Ok(())
}
