//! Tests of layers that are unpacked as streams: compressed ones, whiteouts, links, limits and status.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, Agent, AgentCommand, Build, TIMEOUT, exit};
use e2e::events::EventLog;
use e2e::eventually::eventually;
use e2e::fake_systemd::FakeSystemd;
use e2e::process::Process;
use e2e::scratch::{FileSystem, Scratch, run};
use e2e::{status_client, user};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::signal::Signal;
use oss_server::{
    Config, Dialect, Fault, HubConfig, Object, Operation, Rule, RuleHandle, Server, StorageAddress,
};
use serde_json::json;
use sha2::{Digest as _, Sha256};
use tar::EntryType;

use crate::download::small::{SmallDownload, document, expect_failure};

/// Several blocks of an unpacked file, and many ranges of its layer.
const LARGE: usize = (17 << 20) + 5;
const SMALL: usize = 1000;

/// A layer, and whether it has a name, as those of olot do.
#[derive(Clone)]
struct Layer {
    packing: &'static str,
    bytes: Vec<u8>,
    is_named: bool,
}

/// Bytes that cannot be compressed, and that differ for each size.
fn contents(size: usize) -> Vec<u8> {
    let mut bytes = vec![0; size];
    fastrand::Rng::with_seed(size as u64).fill(&mut bytes);
    bytes
}

fn header(kind: EntryType, path: &str, size: u64) -> tar::Header {
    let mut header = tar::Header::new_gnu();
    // The builder refuses names that leave the archive.
    header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
    header.set_entry_type(kind);
    header.set_size(size);
    header.set_cksum();
    header
}

impl Layer {
    /// An entry is a file with its size, `NAME -> TARGET`, or `NAME == TARGET` for a hard link.
    fn new(packing: &'static str, entries: &[(&str, usize)]) -> anyhow::Result<Self> {
        let mut builder = tar::Builder::new(Vec::new());
        for &(entry, size) in entries {
            if let [path, arrow, target] = entry.split(' ').collect::<Vec<_>>()[..] {
                let mut link =
                    header(if arrow == "->" { EntryType::Symlink } else { EntryType::Link }, path, 0);
                builder.append_link(&mut link, path, target)?;
            } else {
                builder.append(&header(EntryType::Regular, entry, size as u64), &contents(size)[..])?;
            }
        }
        Self::of_archive(packing, builder.into_inner()?)
    }

    fn of_archive(packing: &'static str, archive: Vec<u8>) -> anyhow::Result<Self> {
        let bytes = match packing {
            "tar+gzip" => {
                let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
                encoder.write_all(&archive)?;
                encoder.finish()?
            }
            "tar+zstd" => zstd::encode_all(&archive[..], -5)?,
            _ => archive,
        };
        Ok(Self { packing, bytes, is_named: false })
    }

    fn named(self) -> Self {
        Self { is_named: true, ..self }
    }

    /// Its key at the server.
    fn key(&self) -> String {
        Sha256::digest(&self.bytes).iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat()
    }
}

fn gzip(entries: &[(&str, usize)]) -> anyhow::Result<Layer> {
    Layer::new("tar+gzip", entries)
}

/// A registry that sends all bytes itself, because a redirect would use up a fault.
fn site() -> anyhow::Result<SmallDownload> {
    let hub = HubConfig { mirror: true, ..HubConfig::default() };
    SmallDownload::new(Dialect::Registry, Config { public: true, hub, ..Config::default() })
}

/// Serves an image until the result is removed.
fn publish<'a>(site: &'a SmallDownload, layers: &[Layer]) -> RuleHandle<'a> {
    let describe = |layer: &Layer| {
        let key = layer.key();
        site.server.put(&key, Object::bytes(layer.bytes.clone()));
        let annotations =
            if layer.is_named { json!({"org.opencontainers.image.title": "name"}) } else { json!({}) };
        json!({
            "mediaType": format!("application/vnd.oci.image.layer.v1.{}", layer.packing), "digest": format!("sha256:{key}"),
            "size": layer.bytes.len(), "annotations": annotations,
        })
    };
    let layers: Vec<_> = layers.iter().map(describe).collect();
    let manifest =
        json!({"config": {"mediaType": "application/vnd.oci.image.config.v1+json"}, "layers": layers});
    site.server.faults().add(Rule::new(document(manifest.to_string())).operation(Operation::List))
}

fn url(site: &SmallDownload) -> String {
    format!("oci://{}/org/name", site.server.address())
}

fn download(site: &SmallDownload) -> AgentCommand {
    site.of(&url(site))
}

/// Checks that a directory has exactly these files, and no hidden one.
fn expect_files(dir: &Path, files: &[(&str, usize)]) -> anyhow::Result<()> {
    let mut find = Command::new("find");
    let found = find.args([
        ".",
        "-path",
        "./.ossc/ready",
        "-prune",
        "-o",
        "-type",
        "f",
        "!",
        "-name",
        "lock",
        "-printf",
        "%P\\n",
    ]);
    let found = String::from_utf8(found.current_dir(dir).output()?.stdout)?;
    let wanted: BTreeMap<_, _> = files.iter().copied().collect();
    ensure!(found.lines().count() == wanted.len(), "{found}");
    for (name, size) in wanted {
        ensure!(fs::read(dir.join(name)).context(name.to_owned())? == contents(size), "{name} differs");
    }
    Ok(())
}

/// Runs a load of the folder `model`. Returns the requests for layers.
fn load(site: &SmallDownload, start: &AgentCommand, files: &[(&str, usize)]) -> anyhow::Result<Vec<String>> {
    site.server.log().clear();
    let ended = start.run()?;
    ended.expect_status(exit::OK)?;
    expect_files(&site.path("model"), files).with_context(|| ended.log_text())?;
    let requests =
        site.server.log().select(|entry| entry.operation == Operation::Get && !entry.key.is_empty());
    Ok(requests.into_iter().map(|entry| entry.key).collect())
}

#[test]
fn a_modelcar_is_unpacked_once_and_an_update_fetches_only_its_new_layer() -> anyhow::Result<()> {
    let site = site()?;
    let mut layers = vec![
        gzip(&[("bin/busybox", 5000), ("bin/sh -> /bin/busybox", 0)])?,
        gzip(&[("models/a.bin", LARGE), ("models/sub/empty", 0)])?,
        Layer::new("tar+zstd", &[("./models/sub/b.bin", 3_000_001)])?,
        Layer::new("tar", &[("models/config.json", SMALL)])?,
    ];
    let mut files = [("a.bin", LARGE), ("sub/empty", 0), ("sub/b.bin", 3_000_001), ("config.json", SMALL)];
    let manifest = publish(&site, &layers);
    load(&site, &download(&site), &files)?;
    let size: usize = layers.iter().map(|layer| layer.bytes.len()).sum();
    let sent =
        || site.server.log().bytes_sent(|entry| entry.operation == Operation::Get && !entry.key.is_empty());
    eventually(|| {
        (sent() == size as u64).then_some(()).with_context(|| format!("{} bytes for {size}", sent()))
    })?;
    ensure!(load(&site, &download(&site), &files)?.is_empty(), "a complete copy needs only the manifest");
    let verify =
        AgentCommand::new(&site.path("")).subcommand("verify").arg("--deep").option("--from", url(&site));
    let verify = verify.option("--model-dir", site.path("model"));
    verify.run()?.expect_status(exit::OK)?;
    fs::remove_file(site.path("model/sub/b.bin"))?;
    let requests = load(&site, &download(&site), &files)?;
    ensure!(!requests.is_empty() && requests.iter().all(|key| *key == layers[2].key()), "{requests:?}");
    manifest.remove();
    (layers[3], files[3].1) = (gzip(&[("models/config.json", 77)])?, 77);
    publish(&site, &layers);
    let (report, preview) = (verify.run()?.output, download(&site).arg("--dry-run").run()?.output);
    ensure!(report.contains("is not unpacked") && !report.contains("no longer in the source"), "{report}");
    ensure!(preview.contains("1 to fetch; only unpacking tells"), "{preview}");
    ensure!(load(&site, &download(&site), &files)? == [layers[3].key()]);
    Ok(())
}

#[test]
fn a_new_version_in_the_cache_takes_its_unchanged_layers_from_the_last_one() -> anyhow::Result<()> {
    let site = site()?;
    let (index, shard) = ("model.safetensors.index.json", "model-00001-of-00001.safetensors");
    let weights = gzip(&[(&format!("models/{index}"), SMALL), (&format!("models/{shard}"), LARGE)])?;
    for (size, has_weights) in [(77, false), (78, true)] {
        let config = gzip(&[("models/config.json", size)])?;
        let manifest = publish(&site, &[weights.clone(), config.clone()]);
        site.server.log().clear();
        let start = AgentCommand::new(&site.path("")).subcommand("download").arg(url(&site));
        let ended =
            start.arg("--cache").arg("--json").envs([("OSSC_CACHE_DIR", site.path("cache"))]).run()?;
        ended.expect_status(exit::OK)?;
        let result: serde_json::Value =
            serde_json::from_str(ended.output.lines().last().unwrap_or_default())?;
        let folder = Path::new(result["model_dir"].as_str().context("no folder")?);
        expect_files(folder, &[(index, SMALL), (shard, LARGE), ("config.json", size)])?;
        let requests = site.server.log().select(|entry| entry.key == weights.key());
        ensure!(requests.is_empty() == has_weights, "{} requests for the weights", requests.len());
        manifest.remove();
    }
    Ok(())
}

#[test]
fn later_layers_whiteouts_and_links_are_those_of_a_container() -> anyhow::Result<()> {
    for packing in ["tar+gzip", "tar"] {
        let site = site()?;
        let layer = |entries: &[_]| Layer::new(packing, entries);
        let layers = [
            layer(&[
                ("models/a.bin", 200_001),
                ("models/kept.bin", 200_002),
                ("models/gone", 2),
                ("models/d/x", 3),
            ])?,
            layer(&[
                ("models/a.bin", 4),
                ("models/.wh.gone", 0),
                ("models/d/y", 5),
                ("models/d/.wh..wh..opq", 0),
            ])?,
            layer(&[("models/b", 6), ("models/hard == models/b", 0), ("models/d/soft -> ../kept.bin", 0)])?,
        ];
        publish(&site, &layers);
        let files =
            [("a.bin", 4), ("kept.bin", 200_002), ("d/y", 5), ("b", 6), ("hard", 6), ("d/soft", 200_002)];
        // The patterns leave out the file to which a link leads.
        load(&site, &download(&site).option("--include", "d/*"), &[files[2], files[5]])?;
        load(&site, &download(&site), &files)?;
    }
    Ok(())
}

#[test]
fn no_layer_that_may_have_weights_is_left_out() -> anyhow::Result<()> {
    let site = site()?;
    let (base, weights) = (gzip(&[("bin/sh", 1)])?, gzip(&[("models/a.bin", SMALL)])?);
    let plain = |path| Layer::new("tar", &[(path, 9)]);
    for (layers, other) in [
        ([weights.clone(), plain("models/config.json")?], "config.json"),
        ([weights.clone(), plain("models/b.bin")?], "b.bin"),
        ([weights.clone().named(), plain("models/b.bin")?.named()], "b.bin"),
        ([weights.clone(), plain("models/tokenizer.model")?.named()], "tokenizer.model"),
    ] {
        let manifest = publish(&site, &[std::slice::from_ref(&base), &layers].concat());
        load(&site, &download(&site), &[("a.bin", SMALL), (other, 9)])?;
        fs::remove_dir_all(site.path("model"))?;
        manifest.remove();
    }
    // olot's own layers have the model, and are read by ranges.
    let manifest = publish(&site, &[base.clone(), plain("models/model.json")?.named()]);
    ensure!(
        !load(&site, &download(&site), &[("model.json", 9)])?.contains(&base.key()),
        "the base image was fetched"
    );
    manifest.remove();
    publish(&site, &[base]);
    expect_failure(&download(&site), exit::REFUSED, "no files in /models").map(drop)
}

#[test]
fn no_file_of_a_layer_gets_its_name_before_the_digest_is_checked() -> anyhow::Result<()> {
    for packing in ["tar+gzip", "tar+zstd"] {
        let site = site()?;
        let layer = Layer::new(packing, &[("models/config.json", SMALL), ("models/a.bin", 5_000_000)])?;
        publish(&site, std::slice::from_ref(&layer));
        let flip = Rule::new(Fault::Flip { offset: 300_000 }).key(&layer.key()).at(300_000);
        let always = site.server.faults().add(flip.clone());
        expect_failure(&download(&site), exit::REFUSED, "cannot be unpacked")?;
        ensure!(!site.path("model").exists(), "a wrong layer has left files");
        always.remove();
        site.server.faults().add(flip.times(1));
        site.server
            .faults()
            .add(Rule::new(Fault::Reset { after: 1000 }).key(&layer.key()).at(4_500_000).times(2));
        let ended = download(&site).run()?;
        ended.expect_event("layer_invalid", &["fetching the layer again"])?;
        expect_files(&site.path("model"), &[("config.json", SMALL), ("a.bin", 5_000_000)])?;
    }
    Ok(())
}

#[test]
fn an_interrupted_load_repeats_only_its_unfinished_layer() -> anyhow::Result<()> {
    for signal in [Signal::SIGKILL, Signal::SIGINT] {
        let site = site()?;
        let layers = [gzip(&[("models/a.bin", SMALL)])?, gzip(&[("models/b.bin", 5_000_000)])?];
        publish(&site, &layers);
        let stall = Rule::new(Fault::Stall { after: Some(3_000_000), time: None }).at(3_000_000);
        let stall = site.server.faults().add(stall.key(&layers[1].key()));
        let mut running = download(&site).spawn()?;
        ensure!(stall.wait_held(1, TIMEOUT), "no reply was held");
        let index = site.path(&format!("model/.ossc/ready/{}_image.layer", layers[0].key()));
        eventually(|| Ok(index.metadata()?))?;
        running.process().signal(signal)?;
        ensure!(!running.wait()?.status.success() && !site.path("model/a.bin").exists(), "a part is visible");
        stall.remove();
        let requests = load(&site, &download(&site), &[("a.bin", SMALL), ("b.bin", 5_000_000)])?;
        ensure!(!requests.contains(&layers[0].key()), "{requests:?}");
    }
    Ok(())
}

#[test]
fn a_bad_layer_is_refused_at_its_header_with_little_memory() -> anyhow::Result<()> {
    let (site, disk) = (site()?, Scratch::mounted(FileSystem::Ext4, 64 << 20)?);
    // Only the headers promise these sizes, except for the name.
    let promise = |kind, path, size, filler: usize| {
        let archive = [header(kind, path, size).as_bytes(), &vec![b'a'; filler][..]].concat();
        Layer::of_archive("tar+zstd", archive)
    };
    for (layer, status, words) in [
        (promise(EntryType::Regular, "models/a.bin", 1 << 40, 0)?, exit::REFUSED, "more than the limit"),
        (promise(EntryType::Regular, "other/a.bin", 1 << 40, 0)?, exit::REFUSED, "more than the limit"),
        (promise(EntryType::Regular, "models/a.bin", 1 << 29, 0)?, exit::LOCAL, "at least 51"),
        (promise(EntryType::Regular, "models/a.bin", 9000, 10)?, exit::REFUSED, "truncated"),
        (promise(EntryType::GNULongName, "././@LongLink", 1 << 33, 4 << 20)?, exit::REFUSED, "of headers"),
        (gzip(&[("models/../../outside", 1)])?, exit::REFUSED, "'..'"),
        (gzip(&[("models/a.bin -> /etc/passwd", 0)])?, exit::REFUSED, "points outside"),
        (gzip(&[("models/d -> ../..", 0), ("models/d/outside", 1)])?, exit::REFUSED, "points outside"),
        (gzip(&[("etc/passwd", 1), ("models/a.bin == etc/passwd", 0)])?, exit::REFUSED, "points outside"),
    ] {
        let manifest = publish(&site, &[layer]);
        expect_failure(&site.bare(&url(&site)).arg(disk.path().join("model")), status, words)?;
        ensure!(
            !disk.path().join("model").exists() && !disk.path().join("outside").exists(),
            "{words}: a file is left"
        );
        manifest.remove();
    }
    let kilobytes = getrusage(UsageWho::RUSAGE_CHILDREN)?.max_rss();
    ensure!(kilobytes < 128 << 10, "{kilobytes} KiB");
    Ok(())
}

#[test]
fn a_tar_with_many_small_files_takes_few_requests_and_none_when_it_is_complete() -> anyhow::Result<()> {
    let site = site()?;
    let paths: Vec<_> = (0..400).map(|number| format!("models/{number}.dat")).collect();
    let entries: Vec<_> =
        paths.iter().zip(0..).map(|(path, number)| (path.as_str(), 70_000 + number)).collect();
    publish(&site, &[Layer::new("tar", &entries)?]);
    let files: Vec<_> = entries.iter().map(|(path, size)| (&path[7..], *size)).collect();
    let requests = load(&site, &download(&site), &files)?.len();
    ensure!(requests <= 24, "{requests} requests");
    ensure!(load(&site, &download(&site), &files)?.is_empty());
    Ok(())
}

#[test]
fn a_registry_without_ranges_sends_each_layer_at_once() -> anyhow::Result<()> {
    let site = site()?;
    let layer = gzip(&[("models/a.bin", LARGE)])?;
    site.server.faults().add(Rule::new(Fault::FullBody).key(&layer.key()));
    publish(&site, &[layer]);
    load(&site, &download(&site), &[("a.bin", LARGE)]).map(drop)
}

#[test]
fn a_storage_without_tls_gets_no_token_and_its_bytes_are_checked_first() -> anyhow::Result<()> {
    let site = SmallDownload::new(Dialect::Registry, Config::default())?;
    let storage_address = StorageAddress::OtherServer(site.server.address());
    let hub = HubConfig { storage_address, ..HubConfig::default() };
    let bucket = "org/name".to_owned();
    let registry = Server::start(Config {
        dialect: Dialect::Registry,
        bucket,
        tls: true,
        public: true,
        hub,
        ..Config::default()
    })?;
    for server in [&registry, &site.server] {
        server.put("a.bin", Object::bytes(contents(5_000_000)));
    }
    let authority = site.write("authority.pem", registry.ca_pem().context("no authority")?)?;
    let agent =
        AgentCommand::new(&site.path("")).option("--from", format!("oci://{}/org/name", registry.address()));
    let agent = agent.option("--endpoint", registry.endpoint()).option("--ca-file", authority);
    // The storage refuses a request with a token. An agent would show the file at once.
    let stall = site
        .server
        .faults()
        .add(Rule::new(Fault::Stall { after: Some(4_500_000), time: None }).at(4_500_000));
    site.server.faults().add(Rule::new(Fault::Flip { offset: 1000 }).at(1000).times(1));
    let disk = Scratch::mounted(FileSystem::Ext4, 64 << 20)?;
    let running = agent.option("--model-dir", disk.path().join("model")).spawn()?;
    ensure!(stall.wait_held(1, TIMEOUT) && !disk.path().join("model/a.bin").exists(), "the file is visible");
    stall.remove();
    running.wait_for(ALL_COMPLETE)?;
    running.terminate()?.expect_event("layer_invalid", &["SHA-256"])?;
    expect_files(&disk.path().join("model"), &[("a.bin", 5_000_000)])
}

#[test]
fn run_starts_its_engine_after_the_layers_and_also_during_an_outage() -> anyhow::Result<()> {
    let (site, disk) = (site()?, Scratch::mounted(FileSystem::Ext4, 64 << 20)?);
    publish(&site, &[gzip(&[("models/config.json", SMALL), ("models/model.bin", 300_000)])?]);
    let engine = site.write("bin/vllm", "#!/bin/sh\necho \"$2\"\n")?;
    run(Command::new("chmod").args(["-R", "a+rwx"]).arg(site.path("")).arg(engine).arg(disk.path()))?;
    let start =
        AgentCommand::new(&site.path("")).subcommand("run").env("OSSC_CACHE_DIR", disk.path().join("cache"));
    let start = start.env("PATH", format!("{}:/usr/bin", site.path("bin").display())).command([
        "vllm",
        "serve",
        &url(&site),
    ]);
    // The user comes first, because each user takes the copies of root.
    let starts = [start.clone().wrapped_by(user::SETPRIV), start];
    let mut folders = Vec::new();
    for (round, start) in [&starts, &starts, &starts].into_iter().flatten().enumerate() {
        site.server.set_refusing(round >= 4)?;
        site.server.log().clear();
        let ended = start.run()?;
        ended.expect_status(exit::OK)?;
        expect_files(ended.output.trim().as_ref(), &[("config.json", SMALL), ("model.bin", 300_000)])
            .with_context(|| ended.log_text())?;
        let has_fetched = site.server.log().count(|entry| entry.key.len() == 64) > 0;
        ensure!(
            has_fetched == (round < 2) && ended.log_text().contains("oras push") == has_fetched,
            "{}",
            ended.log_text()
        );
        folders.push(ended.output);
    }
    ensure!(folders[1] == folders[3] && folders[1] == folders[5] && folders[0] == folders[2], "{folders:?}");
    Ok(())
}

/// The statuses of `status` and `cancel` for a load that is not ready or refuses, and of a load that was cancelled.
const NOT_YET: i32 = 9;
const CANCELLED: i32 = 130;

/// A load of two gzip layers, of which the larger one stalls after its first block.
struct StalledLoad {
    site: SmallDownload,
    disk: Scratch,
    layers: [Layer; 2],
}

impl StalledLoad {
    const FILES: [(&str, usize); 2] = [("a.bin", 3_000_000), ("config.json", SMALL)];

    fn new() -> anyhow::Result<Self> {
        let layers = [gzip(&[("models/a.bin", 3_000_000)])?, gzip(&[("models/config.json", SMALL)])?];
        let load = Self { site: site()?, disk: Scratch::mounted(FileSystem::Ext4, 64 << 20)?, layers };
        publish(&load.site, &load.layers);
        Ok(load)
    }

    fn dir(&self) -> PathBuf {
        self.disk.path().join("model")
    }

    fn download(&self) -> AgentCommand {
        self.site.bare(&url(&self.site)).arg(self.dir())
    }

    fn agent(&self) -> AgentCommand {
        let agent = AgentCommand::new(&self.site.path("")).option("--from", url(&self.site));
        agent.option("--model-dir", self.dir())
    }

    /// Starts the load, and waits until its status shows all that can arrive.
    fn start(&self, start: AgentCommand) -> anyhow::Result<(Agent, RuleHandle<'_>)> {
        let stall = Rule::new(Fault::Stall { after: None, time: None }).key(&self.layers[0].key());
        let stall = self.site.server.faults().add(stall.at(2_500_000));
        let running = start.option("--http", "127.0.0.1:0").spawn()?;
        ensure!(stall.wait_held(1, TIMEOUT), "no reply was held");
        self.ask(&["status"], exit::OK, "unpacking: ")?;
        let port = status_client::http_address(&running)?;
        eventually(|| {
            let status = status_client::status(port)?;
            let is_waiting = status["bytes"]["ready"].as_u64() >= Some(2 << 20)
                && status["files_total"].as_u64() == status["files_complete"].as_u64().map(|count| count + 1);
            ensure!(is_waiting && status["unpacking"] == true && status["state"] == "loading", "{status}");
            Ok(())
        })?;
        ensure!(status_client::metrics(port)?.get("ossc_unpacking") == Some(&1.0));
        Ok((running, stall))
    }

    /// Runs a command that must end with this status and these words.
    fn ask(&self, arguments: &[&str], status: i32, words: &str) -> anyhow::Result<()> {
        let output = status_client::run_subcommand(&self.dir(), arguments)?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(
            output.status.code() == Some(status) && text.contains(words),
            "{arguments:?}: {}: {text}",
            output.status
        );
        Ok(())
    }

    /// Starts `status --ready visible --wait`, and waits until it has seen the load.
    fn wait_until_ready(&self) -> anyhow::Result<(Process, EventLog)> {
        let mut command = Command::new(Build::UnderTest.binary()?);
        command.env_clear().env("MODEL_DIR", self.dir()).stdin(Stdio::null()).stderr(Stdio::piped());
        let mut waiting = Process::spawn(command.args(["status", "--ready", "visible", "--wait"]))?;
        let messages = EventLog::read_from(waiting.child().stderr.take().context("its errors")?);
        messages.wait_for("the reason", TIMEOUT, |it| it.line().contains("no file is visible yet"))?;
        Ok((waiting, messages))
    }
}

#[test]
fn cancel_ends_an_agent_that_unpacks_unless_it_has_a_program() -> anyhow::Result<()> {
    let load = StalledLoad::new()?;
    for (start, status) in [(load.agent(), exit::OK), (load.agent().arg("--exit-when-complete"), CANCELLED)] {
        let (running, stall) = load.start(start)?;
        load.ask(&["cancel"], exit::OK, "")?;
        let ended = running.wait()?;
        ended.expect_status(status)?;
        ended.expect_event("load_cancelled", &[])?;
        ensure!(!load.dir().join("config.json").exists(), "a part is visible");
        stall.remove();
    }
    let (running, stall) = load.start(load.agent().command(["true"]))?;
    load.ask(&["cancel"], NOT_YET, "stop that command instead")?;
    stall.remove();
    running.wait()?.expect_status(exit::OK)
}

#[test]
fn an_agent_that_unpacks_is_not_ready_and_other_loads_wait_for_it() -> anyhow::Result<()> {
    let (load, manager) = (StalledLoad::new()?, FakeSystemd::start()?);
    let (running, stall) = load.start(load.agent().under_systemd(&manager))?;
    for state in ["visible", "complete"] {
        load.ask(&["status", "--ready", state], NOT_YET, "no file is visible yet")?;
    }
    load.ask(&["prefetch", "a.bin"], NOT_YET, "until its layers are unpacked")?;
    let (mut waiting, _messages) = load.wait_until_ready()?;
    let model = load.dir().join("a.bin");
    let run = load.agent().subcommand("run").command([OsStr::new("test"), "-s".as_ref(), model.as_ref()]);
    let others = [load.download().spawn()?, run.spawn()?];
    others[0].wait_for("other_download_awaited")?;
    // `run` would not list the source if it took the model for served.
    others[1].wait_for("objects_listed")?;
    let is_ready = |messages: &[String]| messages.iter().any(|message| message.contains("READY=1"));
    ensure!(!is_ready(&manager.messages()) && waiting.is_running()? && !model.exists());
    stall.remove();
    ensure!(waiting.wait(TIMEOUT)?.success() && model.exists());
    manager.wait_for("readiness", TIMEOUT, |messages, _| is_ready(messages))?;
    for other in others {
        other.wait()?.expect_status(exit::OK)?;
    }
    // The server of the files has replaced that of the layers, also on the port.
    let status = status_client::status(status_client::http_address(&running)?)?;
    ensure!(status["unpacking"] == false && status["files"][0]["name"] == "a.bin", "{status}");
    running.interrupt()?.expect_status(exit::OK)
}

#[test]
fn layers_have_the_retries_rate_limit_and_nics_of_the_load() -> anyhow::Result<()> {
    const RATE: u32 = 4 << 20;
    let load = StalledLoad::new()?;
    // This NIC is down.
    run(Command::new("ip").args(["link", "add", "dead", "type", "veth", "peer", "name", "nowhere"]))?;
    let throttle = Fault::Error { status: 429, code: "TOOMANYREQUESTS".to_owned() };
    load.site.server.faults().add(Rule::new(throttle).key(&load.layers[0].key()).at(0).times(1));
    let start = load.download().option("--nic", "lo,dead").option("--bandwidth-limit", RATE.to_string());
    let began = Instant::now();
    let (running, stall) = load.start(start)?;
    ensure!(began.elapsed() >= Duration::from_secs(1 << 20) / RATE, "a block took {:?}", began.elapsed());
    let status = status_client::status(status_client::http_address(&running)?)?;
    let (requests, sources) = (&status["requests"], &status["sources"]);
    ensure!(requests["throttled"] == 1 && requests["retries"].as_u64() >= Some(1), "{status}");
    ensure!(
        sources[0]["received_bytes"].as_u64() >= Some(2 << 20) && sources[1]["nic"] == "dead",
        "{status}"
    );
    stall.remove();
    running.wait()?.expect_status(exit::OK)?;
    expect_files(&load.dir(), &StalledLoad::FILES)
}

#[test]
fn a_layer_that_cannot_be_fetched_gives_the_status_of_its_cause() -> anyhow::Result<()> {
    let site = site()?;
    let layer = gzip(&[("models/a.bin", SMALL)])?;
    publish(&site, std::slice::from_ref(&layer));
    let error = |status, code: &str| Fault::Error { status, code: code.to_owned() };
    for (fault, status, words) in [
        (error(403, "DENIED"), exit::REFUSED, "403"),
        (error(500, "UNKNOWN"), exit::REFUSED, "500"),
        (Fault::Close, exit::NETWORK, "--reader-timeout"),
    ] {
        let fault = site.server.faults().add(Rule::new(fault).key(&layer.key()));
        expect_failure(&download(&site).option("--reader-timeout", "1"), status, words)?;
        ensure!(!site.path("model").exists(), "{words}: a file is left");
        fault.remove();
    }
    Ok(())
}
