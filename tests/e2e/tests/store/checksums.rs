//! Tests of every kind of checksum that a source offers. A wrong file is fetched again, and no reader waits for a hash.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::process::Output;

use anyhow::{Context, bail, ensure};
use e2e::agent::{ALL_COMPLETE, FILES_VISIBLE, READER_HELD, REQUEST_STALLED, TIMEOUT, exit};
use e2e::eventually::eventually;
use e2e::origin::{ModelFile, from_store, shards};
use e2e::scratch::FileSystem;
use e2e::syscall_breakpoint::{held_reads, tracer};
use e2e::test_node::TestNode;
use nix::sys::signal::{Signal, kill};
use oss_server::Algorithm::{Crc32, Crc32c, Md5, Sha1, Sha256};
use oss_server::{Config, Dialect, Fault, HubConfig, Object, Operation, Rule, synthetic};

use crate::download::small::{expect_failure, header};
use crate::download::{MISSING, command, expect};
use crate::model_dir::verify::{DIFFERENT, INCOMPLETE, verify};
use crate::{MIB, reader_command};

const MISMATCH: &str = "checksum_mismatched";
const NO_MD5: &str = "etag_is_no_md5";
const UNVERIFIED: &str = "not compared with a checksum";
/// Size of the parts of an upload, which is not a multiple of a block.
const PART: &[usize] = &[1_500_000];
/// Sizes of the parts of the weights. The first and the last one are as if all were equal.
const UNEQUAL_PARTS: &[usize] = &[1_500_000, 1_100_000, 1_900_000];

/// Gives an object its checksum.
type Upload = fn(Object) -> io::Result<Object>;

const KINDS: [(&str, Dialect, Upload); 14] = [
    ("CRC-64/XZ", Dialect::Oss, Ok),
    ("CRC-64/NVME", Dialect::S3, Ok),
    ("CRC32", Dialect::S3, |object| object.checksum(Crc32, &[])),
    ("CRC32 by parts", Dialect::S3, |object| object.checksum(Crc32, PART)),
    ("CRC32C by parts", Dialect::S3, |object| object.checksum(Crc32c, PART)),
    ("CRC32C of Google", Dialect::Google, |object| object.checksum(Crc32c, &[])),
    ("SHA-1", Dialect::S3, |object| object.checksum(Sha1, &[])),
    ("SHA-256", Dialect::S3, |object| object.checksum(Sha256, &[])),
    ("SHA-256 by parts", Dialect::S3, |object| object.checksum(Sha256, PART)),
    ("CRC32 by unequal parts", Dialect::S3, |object| object.checksum(Crc32, UNEQUAL_PARTS)),
    ("SHA-256 by growing parts", Dialect::S3, |object| object.checksum(Sha256, &[500, 1_000_000, 3_000_000])),
    ("MD5 by unequal parts", Dialect::Ceph, |object| object.checksum(Md5, UNEQUAL_PARTS)),
    ("MD5", Dialect::Ceph, |object| object.checksum(Md5, &[])),
    ("SHA-256 and git's SHA-1", Dialect::HuggingFace, Ok),
];

/// A node in the store of the current test. A hub sends the files itself, so that a fault hits no redirect.
fn node(file_system: FileSystem, files: Vec<ModelFile>, upload: Upload) -> anyhow::Result<TestNode> {
    let config = Config { hub: HubConfig { mirror: true, ..HubConfig::default() }, ..Config::default() };
    let site = TestNode::new(file_system, config, files)?;
    for file in site.origin().files() {
        site.origin()
            .server()
            .put(&file.key(), upload(Object::synthetic(synthetic::seed_of(&file.name), file.size))?);
    }
    Ok(site)
}

/// Weights and a small file.
fn model() -> Vec<ModelFile> {
    vec![ModelFile::synthetic("model.bin", 5 * MIB + 3), ModelFile::synthetic("config.json", 700)]
}

fn for_each_kind(test: impl Fn(&TestNode) -> anyhow::Result<()>) -> anyhow::Result<()> {
    KINDS.into_iter().try_for_each(|(name, store, upload)| {
        from_store(store, || test(&node(FileSystem::Tmpfs, model(), upload)?)).context(name)
    })
}

/// Changes one byte of a file on its way.
fn flip(file: &ModelFile, offset: u64) -> Rule {
    Rule::new(Fault::Flip { offset }).operation(Operation::Get).key(&file.key()).at(offset)
}

/// Downloads the model, and returns the log and the last line.
fn download(site: &TestNode, status: i32) -> anyhow::Result<(String, String)> {
    let output = command(site.origin(), &[], &site.model_dir())?
        .args(["--log-format=json", "--log-level=debug"])
        .output()?;
    expect(&output, status)?;
    let Output { stdout, stderr, .. } = output;
    Ok((String::from_utf8(stderr)?, String::from_utf8(stdout)?))
}

#[test]
fn a_byte_that_changes_on_the_way_is_fetched_again_slow() -> anyhow::Result<()> {
    // A request that is given up on a busy machine can take the changed byte with it, so such a download is repeated.
    for_each_kind(|site| {
        for _ in 0..10 {
            for file in site.origin().files() {
                site.origin().server().faults().add(flip(file, file.size - 9).times(1));
            }
            let (log, last_line) = download(site, exit::OK)?;
            site.verify_files()?;
            let mismatches = log.matches(MISMATCH).count();
            if mismatches == 2 || !log.contains(REQUEST_STALLED) {
                ensure!(mismatches == 2 && !last_line.contains(UNVERIFIED), "{log}{last_line}");
                return Ok(());
            }
            fs::remove_dir_all(site.model_dir())?;
        }
        bail!("each download had a stalled request")
    })
}

#[test]
fn a_download_gives_a_wrong_file_no_name() -> anyhow::Result<()> {
    from_store(Dialect::HuggingFace, || {
        let site = node(FileSystem::Tmpfs, model(), Ok)?;
        site.origin().server().faults().add(flip(&site.origin().files()[0], 3 * MIB));
        let (log, _) = download(&site, MISSING)?;
        ensure!(log.contains("has SHA-256") && !site.targets()[0].path().exists(), "{log}");
        site.targets()[1].verify_file(700)
    })
}

#[test]
fn copies_of_other_tools_are_taken_over_and_fetched_again_when_verify_finds_them_wrong_slow()
-> anyhow::Result<()> {
    for_each_kind(|site| {
        let mut contents = Vec::new();
        for (file, target) in site.origin().files().iter().zip(site.targets()) {
            contents = vec![0; usize::try_from(file.size)?];
            target.fill(0, &mut contents)?;
            fs::write(target.path(), &contents)?;
        }
        let small = site.targets().swap_remove(1);
        fs::write(small.path(), [0; 700])?;
        let (log, _) = download(site, exit::LOCAL)?;
        ensure!(log.contains("a file whose contents differ"), "{log}");
        fs::write(small.path(), contents)?;
        let (_, last_line) = download(site, exit::OK)?;
        ensure!(site.origin().bytes_sent() == 0 && !last_line.contains(UNVERIFIED), "{last_line}");
        expect(&verify(site, &["--deep"])?, exit::OK)?;

        let file = File::options().write(true).open(site.targets()[0].path())?;
        let modified = file.metadata()?.modified()?;
        file.write_all_at(b"rotten", MIB)?;
        file.set_modified(modified)?;
        let output = verify(site, &["--deep"])?;
        expect(&output, DIFFERENT)?;
        let text = String::from_utf8_lossy(&output.stdout);
        ensure!(text.contains("fetches the file again"), "{text}");
        ensure!(!text.lines().any(|row| row.contains("different") && row.ends_with("agrees")), "{text}");
        download(site, exit::OK)?;
        expect(&verify(site, &["--deep"])?, exit::OK)?;
        site.verify_files()
    })
}

/// So it is after a load by a release that compared no CRC32.
#[test]
fn verify_finds_a_file_that_was_wrong_from_the_start() -> anyhow::Result<()> {
    from_store(Dialect::S3, || {
        let site = node(FileSystem::Ext4, model(), |object| Ok(object.multipart(4).without_crc64()))?;
        let (server, weights) = (site.origin().server(), &site.origin().files()[0]);
        server.faults().add(flip(weights, 77).times(1));
        let (_, last_line) = download(&site, exit::OK)?;
        ensure!(last_line.contains(&format!("2 files were {UNVERIFIED}")), "{last_line}");
        let ended = site.agent().arg("--exit-when-complete").run()?;
        ended.expect_event(ALL_COMPLETE, &[&format!("2 files were {UNVERIFIED}")])?;
        server.put(
            &weights.key(),
            Object::synthetic(synthetic::seed_of(&weights.name), weights.size).checksum(Crc32, PART)?,
        );
        let output = verify(&site, &["--deep"])?;
        expect(&output, DIFFERENT)?;
        let text = String::from_utf8_lossy(&output.stdout);
        ensure!(
            text.contains("its CRC32 is") && text.contains(&format!("1 file was {UNVERIFIED}")),
            "{text}"
        );
        site.agent().arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
        site.verify_files()
    })
}

#[test]
fn an_etag_that_is_no_md5_fails_nothing() -> anyhow::Result<()> {
    from_store(Dialect::Ceph, || {
        let site = node(FileSystem::Tmpfs, model(), Ok)?;
        for warnings in [1, 0] {
            let (log, last_line) = download(&site, exit::OK)?;
            ensure!(log.matches(NO_MD5).count() == warnings, "{log}");
            ensure!(last_line.contains(&format!("2 files were {UNVERIFIED}")), "{last_line}");
            expect(&verify(&site, &["--deep"])?, exit::OK)?;
        }
        site.verify_files()
    })
}

#[test]
fn etags_that_are_no_md5s_cost_one_file_twice_and_no_error() -> anyhow::Result<()> {
    from_store(Dialect::Ceph, || {
        let site = node(FileSystem::Tmpfs, shards(6, 3 * MIB), Ok)?;
        let (log, last_line) = download(&site, exit::OK)?;

        // Each download of a file after its first one has a line.
        ensure!(log.matches(MISMATCH).count() == 1 && log.matches(NO_MD5).count() == 1, "{log}");
        ensure!(!log.contains("\"ERROR\""), "{log}");
        ensure!(last_line.contains(&format!("6 files were {UNVERIFIED}")), "{last_line}");
        site.verify_files()
    })
}

/// There are more parts than lanes, and they begin anywhere in a block of the file and in a block of MD5.
#[test]
fn a_flipped_byte_is_found_in_each_part_that_is_hashed_beside_others() -> anyhow::Result<()> {
    const PART_BYTES: usize = (1 << 20) + 4099;
    const PARTS: u64 = 5;
    let part = PART_BYTES as u64;

    from_store(Dialect::Ceph, || {
        // The last file is right. As the smallest one, it is the first to be asked whether the ETags are MD5s.
        let mut files = shards(5, PARTS * part - 1000);
        files.push(ModelFile::synthetic("right.bin", 3 * part));
        let site = node(FileSystem::Tmpfs, files, |object| object.checksum(Md5, &[PART_BYTES]))?;
        for (file, index) in site.origin().files().iter().zip(0..PARTS) {
            site.origin().server().faults().add(flip(file, index * part + index * 200_003));
        }

        let (log, _) = download(&site, MISSING)?;
        let targets = site.targets();
        let (right, wrong) = targets.split_last().context("no files")?;
        ensure!(wrong.iter().all(|target| !target.path().exists()) && !log.contains(NO_MD5), "{log}");
        ensure!(log.matches("\"file_failed\"").count() == wrong.len(), "{log}");
        right.verify_file(3 * part)
    })
}

/// No read of the file returns, so its MD5 is not finished.
#[test]
fn a_load_says_that_it_waits_for_the_md5_of_a_file_without_parts() -> anyhow::Result<()> {
    from_store(Dialect::Ceph, || {
        let site = node(FileSystem::Tmpfs, shards(1, 3 * MIB), |object| object.checksum(Md5, &[]))?;
        let mut agent = site.agent().wrapped_by(held_reads(site.targets()[0].path())?).spawn()?;
        let notice = agent.wait_for("checksum_awaited")?;
        ensure!(notice.line().contains("upload large files in parts"), "{}", notice.line());

        kill(tracer(agent.process().pid()?)?, Signal::SIGKILL)?;
        let complete = agent.wait_for(ALL_COMPLETE)?;
        ensure!(complete.line().contains("\"unverified\":0"), "{}", complete.line());
        agent.terminate()?.expect_status(exit::OK)
    })
}

#[test]
fn a_denied_object_does_not_hold_up_a_file_whose_etag_is_no_md5() -> anyhow::Result<()> {
    from_store(Dialect::Ceph, || {
        let site = node(FileSystem::Tmpfs, model(), Ok)?;
        let (weights, small) = (&site.origin().files()[0], &site.origin().files()[1]);
        let denial = Rule::new(Fault::Error { status: 403, code: "AccessDenied".to_owned() });
        site.origin().server().faults().add(denial.operation(Operation::Get).key(&small.key()));
        download(&site, MISSING)?;
        site.targets()[0].verify_file(weights.size)
    })
}

/// The wrong file comes twice before any other one has shown that the ETags are MD5s.
#[test]
fn a_file_that_always_arrives_wrong_fails_if_the_other_etags_are_md5s() -> anyhow::Result<()> {
    let uploads: [Upload; 2] = [|object| object.checksum(Md5, &[]), |object| object.checksum(Md5, PART)];
    uploads.into_iter().try_for_each(|upload| {
        from_store(Dialect::Ceph, || {
            let site = node(FileSystem::Tmpfs, shards(3, 2 * MIB), upload)?;
            let (server, files) = (site.origin().server(), site.origin().files());
            server.faults().add(flip(&files[0], 77));
            let stall = |file: &ModelFile| {
                let stall = Rule::new(Fault::Stall { after: None, time: None });
                server.faults().add(stall.operation(Operation::Get).key(&file.key()))
            };
            let stalls = [stall(&files[1]), stall(&files[2])];
            let download =
                site.agent().subcommand("download").arg(site.origin().path()).arg(site.model_dir());
            let agent = download.option("--threads", "1").option("--connections", "8").spawn()?;
            site.origin().wait_sent(2 * files[0].size, TIMEOUT)?;
            stalls.into_iter().for_each(|stall| stall.remove());
            let ended = agent.wait()?;
            ended.expect_status(MISSING)?;
            ended.expect_event("file_failed", &[&files[0].name, "has MD5"])?;
            let targets = site.targets();
            ensure!(
                !targets[0].path().exists() && !ended.log_text().contains(NO_MD5),
                "{}",
                ended.log_text()
            );
            targets[1..].iter().try_for_each(|target| target.verify_file(2 * MIB))
        })
    })
}

/// The first load has a single file, so nothing shows that its ETag is an MD5.
#[test]
fn verify_finds_a_wrong_file_whose_etag_a_load_took_for_no_md5() -> anyhow::Result<()> {
    from_store(Dialect::Ceph, || {
        let site = node(FileSystem::Tmpfs, model(), |object| object.checksum(Md5, &[]))?;
        let fault = site.origin().server().faults().add(flip(&site.origin().files()[0], 77));
        expect(&command(site.origin(), &[], &site.model_dir())?.arg("--include=*.bin").output()?, exit::OK)?;
        fault.remove();
        download(&site, exit::OK)?;
        let output = verify(&site, &["--deep"])?;
        expect(&output, DIFFERENT)?;
        ensure!(String::from_utf8_lossy(&output.stdout).contains("its MD5 is"), "{output:?}");
        download(&site, exit::OK)?;
        site.verify_files()
    })
}

#[test]
fn multipart_etags_are_compared_where_that_is_possible_and_refuse_no_right_file() -> anyhow::Result<()> {
    const USUAL: usize = 5 << 20;
    // The ETag of the small file is its MD5.
    let cases: [(&str, Upload, bool); 3] = [
        ("a usual size", |object| Ok(object.checksum(Md5, &[USUAL])?.without_parts()), true),
        ("another size", |object| Ok(object.checksum(Md5, &[USUAL - 9])?.without_parts()), false),
        ("another formula", |object| Ok(object.without_crc64().etag(&"ab".repeat(16)).multipart(2)), false),
    ];
    cases.into_iter().try_for_each(|(name, upload, is_compared)| {
        from_store(Dialect::Ceph, || {
            let site = node(FileSystem::Tmpfs, model(), |object| object.checksum(Md5, &[]))?;
            let weights = &site.origin().files()[0];
            let object = upload(Object::synthetic(synthetic::seed_of(&weights.name), weights.size))?;
            site.origin().server().put(&weights.key(), object);
            let (log, last_line) = download(&site, exit::OK)?;
            ensure!(
                last_line.contains(&format!("1 file was {UNVERIFIED}")) != is_compared,
                "{log}{last_line}"
            );
            expect(&verify(&site, &["--deep"])?, exit::OK)?;
            site.verify_files()
        })
        .context(name)
    })
}

/// Downloads a model whose first file always arrives wrong, and expects that this file is refused for its MD5.
fn expect_damage_is_found(site: &TestNode) -> anyhow::Result<()> {
    site.origin().server().faults().add(flip(&site.origin().files()[0], 77));
    let (log, _) = download(site, MISSING)?;
    ensure!(log.contains("has MD5") && !site.targets()[0].path().exists(), "{log}");
    Ok(())
}

#[test]
fn the_only_upload_in_parts_is_refused_if_it_is_damaged() -> anyhow::Result<()> {
    from_store(Dialect::Ceph, || {
        let upload: Upload = |object| {
            let parts = if object.size() > MIB { PART } else { &[] };
            object.checksum(Md5, parts)
        };
        expect_damage_is_found(&node(FileSystem::Tmpfs, model(), upload)?)
    })
}

/// So it is after a copy inside MinIO, which keeps the checksum of parts that the copy does not have.
#[test]
fn a_checksum_of_unknown_parts_does_not_hide_the_etag() -> anyhow::Result<()> {
    from_store(Dialect::S3, || {
        let site = node(FileSystem::Tmpfs, model(), |object| object.checksum(Md5, &[]))?;
        site.origin().server().faults().add(Rule::new(header("x-amz-checksum-crc32", "y/Q5Jg==-3")));
        expect_damage_is_found(&site)
    })
}

#[test]
fn an_upload_whose_last_part_is_empty_is_verified() -> anyhow::Result<()> {
    from_store(Dialect::S3, || {
        let upload: Upload = |object| object.checksum(Crc32, &[1 << 20, 1 << 20, 0]);
        let site = node(FileSystem::Tmpfs, shards(1, 2 * MIB), upload)?;
        let (log, last_line) = download(&site, exit::OK)?;
        ensure!(!log.contains(MISMATCH) && !last_line.contains(UNVERIFIED), "{log}{last_line}");
        site.verify_files()
    })
}

#[test]
fn a_head_without_a_length_gives_its_checksum() -> anyhow::Result<()> {
    from_store(Dialect::S3, || {
        let site = node(FileSystem::Tmpfs, model(), Ok)?;
        let without_length = site.origin().server().faults().add(Rule::new(Fault::Chunked).method("HEAD"));
        let (log, last_line) = download(&site, exit::OK)?;
        ensure!(without_length.hits() > 0 && !last_line.contains(UNVERIFIED), "{log}{last_line}");
        site.verify_files()
    })
}

#[test]
fn a_download_ends_if_every_response_with_a_checksum_is_invalid() -> anyhow::Result<()> {
    from_store(Dialect::S3, || {
        let site = node(FileSystem::Tmpfs, model(), Ok)?;
        site.origin().server().faults().add(Rule::new(header("ETag", "")).method("HEAD"));
        let download = site.agent().arg("--exit-when-complete").option("--request-tries", "2");
        expect_failure(&download, MISSING, "no usable ETag").map(drop)
    })
}

/// The weights have so many parts that 5 MiB is the only round size that fits. The store does not report the parts.
#[test]
fn a_guessed_part_size_refuses_a_file_only_if_another_file_confirms_it_slow() -> anyhow::Result<()> {
    let files =
        || vec![ModelFile::synthetic("model.bin", 109 * MIB), ModelFile::synthetic("small.bin", 11 * MIB)];

    from_store(Dialect::Ceph, || {
        let two_uploaders: Upload = |object| {
            let part_size = if object.size() > 11 * MIB { (5 << 20) + 4096 } else { 8 << 20 };
            Ok(object.checksum(Md5, &[part_size])?.without_parts())
        };
        let site = node(FileSystem::Tmpfs, files(), two_uploaders)?;
        let (log, _) = download(&site, exit::OK)?;
        ensure!(log.matches(NO_MD5).count() == 1, "{log}");
        site.verify_files()?;

        let one_uploader: Upload = |object| Ok(object.checksum(Md5, &[5 << 20])?.without_parts());
        expect_damage_is_found(&node(FileSystem::Tmpfs, files(), one_uploader)?)
    })
}

/// No read of the file returns, so each thread that hashes it stays in its first one.
#[test]
fn the_parts_of_one_file_are_hashed_by_several_threads() -> anyhow::Result<()> {
    from_store(Dialect::S3, || {
        let site = node(FileSystem::Tmpfs, shards(1, 9 * MIB), |object| object.checksum(Sha256, PART))?;
        let command = site.agent().wrapped_by(held_reads(site.targets()[0].path())?);
        let mut agent = command.option("--threads", "3").spawn()?;
        agent.wait_for(FILES_VISIBLE)?;
        let pid = agent.process().pid()?;
        eventually(|| {
            let read =
                |task: &fs::DirEntry, name| fs::read_to_string(task.path().join(name)).unwrap_or_default();
            let is_hashing = |task: &fs::DirEntry| {
                read(task, "comm").trim() == "ossc-hash"
                    && read(task, "syscall").starts_with(&format!("{} ", libc::SYS_pread64))
            };
            let threads = fs::read_dir(format!("/proc/{pid}/task"))?.flatten().filter(is_hashing).count();
            ensure!(threads == 3, "{threads} threads hash the file");
            Ok(())
        })?;
        kill(tracer(pid)?, Signal::SIGKILL)?;
        let complete = agent.wait_for(ALL_COMPLETE)?;
        ensure!(complete.line().contains("\"unverified\":0"), "{}", complete.line());
        agent.terminate()?.expect_status(exit::OK)
    })
}

#[test]
fn a_resumed_load_finds_a_wrong_byte_of_the_first_run_slow() -> anyhow::Result<()> {
    from_store(Dialect::HuggingFace, || {
        let site = node(FileSystem::Ext4, shards(1, 40 * MIB), Ok)?;
        let server = site.origin().server();
        server.faults().add(flip(&site.origin().files()[0], 5).times(1));
        let last = 40 * MIB - 1;
        let cut =
            server.faults().add(Rule::new(Fault::Short { after: last }).operation(Operation::Get).at(last));
        let agent = site.agent().spawn()?;
        agent.wait_for(FILES_VISIBLE)?;
        // The bytes behind the wrong one.
        reader_command("pread", &site.scratch_dir())
            .range(MIB, 9)
            .spawn(&site.targets())?
            .expect_correct(TIMEOUT)?;
        agent.interrupt()?.expect_status(exit::OK)?;
        cut.remove();
        let ended = site.agent().arg("--exit-when-complete").run()?;
        ended.expect_status(exit::OK)?;
        ended.expect_event("files_laid_out", &["\"resumed\":1"])?;
        ended.expect_event(MISMATCH, &["SHA-256"])?;
        site.verify_files()
    })
}

/// On a tmpfs, readers wait in open(2) for the whole file.
#[test]
fn no_reader_waits_for_a_hash_and_no_start_repeats_it() -> anyhow::Result<()> {
    from_store(Dialect::HuggingFace, || {
        let site = node(FileSystem::Tmpfs, shards(1, 9 * MIB), Ok)?;
        let (target, server) = (site.targets().swap_remove(0), site.origin().server());
        let stall = Rule::new(Fault::Stall { after: None, time: None });
        let stall = server.faults().add(stall.operation(Operation::Get));
        let command = site.agent().wrapped_by(held_reads(target.path())?);
        let mut agent = command.spawn()?;
        agent.wait_for(FILES_VISIBLE)?;
        let reader =
            reader_command("mmap-private", &site.scratch_dir()).range(0, 9 * MIB).spawn([&target])?;
        agent.wait_for(READER_HELD)?;
        stall.release();
        stall.remove();
        reader.expect_correct(TIMEOUT)?;
        expect(&verify(&site, &[])?, INCOMPLETE).context("the hash was not held")?;
        kill(tracer(agent.process().pid()?)?, Signal::SIGKILL)?;
        let complete = agent.wait_for(ALL_COMPLETE)?;
        ensure!(complete.line().contains("\"unverified\":0"), "{}", complete.line());
        agent.terminate()?.expect_status(exit::OK)?;
        let agent = command.spawn()?;
        let complete = agent.wait_for(ALL_COMPLETE)?;
        ensure!(complete.line().contains("\"unverified\":0"), "{}", complete.line());
        agent.terminate()?.expect_status(exit::OK)
    })
}
