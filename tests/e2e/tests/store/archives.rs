//! Tests of sparse files, links and ModelKits in the layers of a registry.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, chown, symlink};
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{AgentCommand, exit};
use e2e::scratch::{FileSystem, Scratch, run};
use e2e::user;
use oss_server::{Config, Dialect, Object, Operation, Rule, Server};
use serde_json::json;
use sha2::{Digest as _, Sha256};

use crate::download::small::{FILE, SmallDownload, document, expect_failure};

const WEIGHTS: &str = "weights.bin";

/// A registry without layers, and a folder `packed` with a small file and weights that have holes.
fn site() -> anyhow::Result<SmallDownload> {
    let site = SmallDownload::new(Dialect::Registry, Config { public: true, ..Config::default() })?;
    site.server.delete(FILE);
    site.write("packed/config.json", "{}")?;
    let weights = File::create(site.path("packed").join(WEIGHTS))?;
    weights.write_all_at(&[1; 5000], 8192)?;
    weights.write_all_at(&[2; 300_000], 1 << 20)?;
    weights.set_len((2 << 20) + 1)?;
    Ok(site)
}

/// Makes these files of the folder `packed` the only layer. `packer` is a command of tar without its operation.
fn publish(site: &SmallDownload, packer: &str, names: &[&str], is_compressed: bool) -> anyhow::Result<()> {
    let (mut words, archive) = (packer.split(' '), site.path("layer"));
    let mut pack = Command::new(words.next().context("no program")?);
    run(pack.args(words).arg("-cf").arg(&archive).args(names).current_dir(site.path("packed")))?;
    let (mut bytes, keys) = (fs::read(archive)?, ["a.tar", "a.tar+gzip"]);
    if is_compressed {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(&bytes)?;
        bytes = encoder.finish()?;
    }
    site.server.delete(keys[usize::from(!is_compressed)]);
    site.server.put(keys[usize::from(is_compressed)], Object::bytes(bytes));
    Ok(())
}

fn url(site: &SmallDownload) -> String {
    format!("oci://{}/org/name", site.server.address())
}

/// Runs a load of the folder `model`, and compares that with `packed`. Returns whether it has fetched from a layer.
fn load(site: &SmallDownload, start: &AgentCommand) -> anyhow::Result<bool> {
    site.server.log().clear();
    start.run()?.expect_status(exit::OK)?;
    run(Command::new("diff").args(["-rq", "-x", ".ossc", "packed", "model/"]).current_dir(site.path("")))?;
    Ok(site.server.log().count(|entry| entry.operation == Operation::Get && !entry.key.is_empty()) > 0)
}

#[test]
fn a_sparse_file_gets_its_name_and_its_holes_in_each_format() -> anyhow::Result<()> {
    let site = site()?;
    let versions = ["0.0", "0.1", "1.0"].map(|it| format!("tar -S --format=posix --sparse-version={it}"));
    for packer in versions.iter().map(String::as_str).chain(["bsdtar", "tar -S --format=gnu"]) {
        for is_compressed in [false, true] {
            publish(&site, packer, &[WEIGHTS, "config.json"], is_compressed)?;
            ensure!(site.path("layer").metadata()?.len() < 1 << 20, "{packer} has found no holes");
            load(&site, &site.of(&url(&site))).with_context(|| format!("{packer}, {is_compressed}"))?;
            fs::remove_dir_all(site.path("model"))?;
        }
    }
    Ok(())
}

#[test]
fn a_stored_index_with_the_stand_in_of_a_sparse_file_is_not_used() -> anyhow::Result<()> {
    let site = site()?;
    publish(&site, "bsdtar", &[WEIGHTS, "config.json"], true)?;
    load(&site, &site.of(&url(&site)))?;
    let mut notes = fs::read_dir(site.path("model/.ossc/ready"))?.flatten().map(|entry| entry.path());
    let index = notes.find(|path| path.extension().is_some_and(|it| it == "layer")).context("no index")?;
    let right = fs::read_to_string(&index)?;
    fs::write(&index, right.replace(WEIGHTS, "GNUSparseFile.0/weights.bin"))?;
    load(&site, &site.of(&url(&site)))?;
    ensure!(fs::read_to_string(&index)? == right && !load(&site, &site.of(&url(&site)))?, "the index stays");
    Ok(())
}

/// The descriptor of a blob in a manifest.
fn describe(kind: &str, bytes: &[u8]) -> serde_json::Value {
    let digest = Vec::from_iter(Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}"))).concat();
    json!({"mediaType": format!("application/vnd.{kind}"), "digest": format!("sha256:{digest}"), "size": bytes.len()})
}

#[test]
fn a_modelkit_that_refers_to_its_base_is_no_whole_model() -> anyhow::Result<()> {
    let site = site()?;
    publish(&site, "tar", &[WEIGHTS, "config.json"], false)?;
    let (layer, download) = (fs::read(site.path("layer"))?, site.of(&url(&site)));
    for path in ["r.io/org/base:v1", WEIGHTS] {
        let kitfile = json!({"model": {"path": path}}).to_string();
        site.server.put("kitfile", Object::bytes(kitfile.clone()));
        let of_kitops = json!({
            "config": describe("kitops.modelkit.config.v1+json", kitfile.as_bytes()),
            "layers": [describe("kitops.modelkit.modelpart.v1.tar", &layer)],
        });
        let of_modelpack = json!({
            "config": describe("cncf.model.config.v1+json", b"{}"), "annotations": {"ml.kitops.modelkit.kitfile": kitfile},
            "layers": [describe("cncf.model.weight.v1.tar", &layer)],
        });
        for manifest in [of_kitops, of_modelpack] {
            let rule = site
                .server
                .faults()
                .add(Rule::new(document(manifest.to_string())).operation(Operation::List));
            if path == WEIGHTS {
                load(&site, &download)?;
            } else {
                expect_failure(&download, exit::REFUSED, "load oci://r.io/org/base:v1")?;
                load(&site, &download.clone().option("--include", "*"))?;
            }
            fs::remove_dir_all(site.path("model"))?;
            rule.remove();
        }
    }
    Ok(())
}

#[test]
fn a_modelkit_loads_beside_its_base() -> anyhow::Result<()> {
    let site = site()?;
    let base_registry = Server::start(Config {
        dialect: Dialect::Registry,
        bucket: "org/base".to_owned(),
        public: true,
        ..Config::default()
    })?;
    base_registry.put("base.gguf", Object::bytes("base"));
    let base = format!("oci://{}/org/base", base_registry.address());
    let kit = url(&site);

    let kitfile = json!({"model": {"path": "r.io/org/base:v1"}}).to_string();
    site.server.put("kitfile", Object::bytes(kitfile.clone()));
    let expect_both = |start: AgentCommand| {
        start.run()?.expect_status(exit::OK)?;
        ensure!(fs::read(site.path("model/base.gguf"))? == b"base");
        ensure!(fs::read(site.path("model").join(WEIGHTS))? == fs::read(site.path("packed").join(WEIGHTS))?);
        Ok(())
    };

    publish(&site, "tar", &[WEIGHTS], false)?;
    run(Command::new("gzip").arg("--keep").arg(site.path("layer")))?;

    for (file, packing) in [("layer", "tar"), ("layer.gz", "tar+gzip")] {
        let layer = fs::read(site.path(file))?;
        let manifest = json!({
            "config": describe("kitops.modelkit.config.v1+json", kitfile.as_bytes()),
            "layers": [describe(&format!("kitops.modelkit.modelpart.v1.{packing}"), &layer)],
        });
        site.server.put("a.tar", Object::bytes(layer));
        let rule =
            site.server.faults().add(Rule::new(document(manifest.to_string())).operation(Operation::List));

        // In two steps, of which the second is repeated.
        site.of(&base).run()?.expect_status(exit::OK)?;
        expect_both(site.of(&kit))?;
        expect_both(site.of(&kit))?;

        // The kit's own weights are no base.
        fs::remove_file(site.path("model/base.gguf"))?;
        expect_failure(&site.of(&kit), exit::REFUSED, "lacks its model")?;
        fs::remove_dir_all(site.path("model"))?;

        for (first, second) in [(&base, &kit), (&kit, &base)] {
            expect_both(site.of(first).arg("--from").arg(second))?;
            fs::remove_dir_all(site.path("model"))?;
        }
        rule.remove();
    }
    Ok(())
}

#[test]
fn the_links_of_a_layer_share_one_file_also_after_a_copy_and_an_update() -> anyhow::Result<()> {
    let (site, disk) = (site()?, Scratch::mounted(FileSystem::Ext4, 64 << 20)?);
    let (packed, model, copy) = (site.path("packed"), disk.path().join("model"), disk.path().join("copy"));
    fs::create_dir(packed.join("snapshot"))?;
    symlink("../weights.bin", packed.join("snapshot/model.bin"))?;
    fs::hard_link(packed.join(WEIGHTS), packed.join("model.file"))?;
    symlink(&model, site.path("model"))?;
    let expect_one_file = |links| {
        let found = [WEIGHTS, "snapshot/model.bin"].map(|name| model.join(name).symlink_metadata());
        let found = found.map(|about| about.map(|it| (it.ino(), it.nlink())).ok());
        ensure!(found[0] == found[1] && found[0].is_some_and(|it| it.1 == links), "{found:?}");
        Ok(())
    };
    let download = site.bare(&url(&site)).arg(&model);
    let agent = AgentCommand::new(&site.path("")).option("--from", url(&site)).option("--model-dir", &model);
    let agent = agent.arg("--exit-when-complete");
    let names = [WEIGHTS, "snapshot", "config.json", "model.file"];
    publish(&site, "tar", &names, true)?;
    for start in [&download, &agent] {
        load(&site, start)?;
        expect_one_file(3)?;
        ensure!(!load(&site, &agent)? && !load(&site, &download)?, "a second start has fetched");
        // The files of an image keep their links, and get new inodes.
        run(Command::new("cp").arg("-a").args([&model, &copy]))?;
        fs::remove_dir_all(&model)?;
        fs::rename(&copy, &model)?;
        ensure!(!load(&site, start)?, "the copy is not used");
        expect_one_file(3)?;
        fs::remove_dir_all(&model)?;
    }
    fs::create_dir(&model)?;
    chown(&model, Some(user::ID), Some(user::ID))?;
    load(&site, &download.envs(["SUDO_UID", "SUDO_GID"].map(|name| (name, user::ID.to_string()))))?;
    ensure!(model.join(WEIGHTS).metadata()?.uid() == user::ID, "the caller of sudo has not got the file");
    fs::remove_file(packed.join("model.file"))?;
    fs::write(packed.join(WEIGHTS), "retrained")?;
    publish(&site, "tar", &names[..3], true)?;
    load(&site, &agent)?;
    expect_one_file(2)
}

#[test]
fn all_files_of_a_compressed_layer_are_not_taken_from_the_copy_for_an_engine() -> anyhow::Result<()> {
    let site = site()?;
    site.write("packed/onnx/model.onnx", "exported")?;
    for (names, is_whole) in
        [(&[WEIGHTS, "config.json"][..], true), (&[WEIGHTS, "config.json", "onnx"], false)]
    {
        publish(&site, "tar", names, true)?;
        let download = site.bare(&url(&site)).arg("--cache").env("OSSC_CACHE_DIR", site.path("cache"));
        download.run()?.expect_status(exit::OK)?;
        site.server.log().clear();
        let ended = download.arg("--all-files").run()?;
        ended.expect_status(exit::OK)?;
        let (folder, _) = ended.output.split_once(": ").context("no folder")?;
        ensure!(names.iter().all(|name| site.path(folder).join(name).exists()), "{folder} lacks a file");
        let has_fetched = site.server.log().count(|entry| entry.key.starts_with("a.tar")) > 0;
        ensure!(has_fetched != is_whole, "{}", ended.log_text());
    }
    Ok(())
}
