//! Tests with misleading responses of real hubs, and with a name without its hub.

use std::fs;
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::exit;
use oss_server::{Config, Dialect, Fault, HubConfig, Object, Operation, Rule, Server};
use serde_json::{Value, json};

use crate::MIB;
use crate::download::small::{CONTENTS, FILE, SmallDownload, document, expect_failure, header};

const ON_HUGGING_FACE: &str = "hf://org/name";
const ON_MODELSCOPE: &str = "ms://org/name";

#[test]
fn a_gated_model_with_hidden_ids_gets_advice_and_keeps_its_files() -> anyhow::Result<()> {
    let site = SmallDownload::new(Dialect::HuggingFace, Config::default())?;
    site.of(ON_HUGGING_FACE).run()?.expect_status(exit::OK)?;
    let hidden = json!({"oid": "*".repeat(64)});
    let files =
        json!([{"type": "file", "path": FILE, "size": CONTENTS.len(), "oid": "1".repeat(40), "lfs": hidden}]);
    // The first request is for the commit.
    site.server.faults().add(Rule::new(document(files.to_string())).operation(Operation::List).skip(1));
    expect_failure(&site.of(ON_HUGGING_FACE), exit::REFUSED, "HF_TOKEN")?;
    ensure!(fs::read(site.path("model").join(FILE))? == CONTENTS, "the file has changed");
    Ok(())
}

#[test]
fn a_profile_of_the_hubs_client_selects_its_token() -> anyhow::Result<()> {
    let site = SmallDownload::new(Dialect::HuggingFace, Config::default())?;
    let key = oss_server::ACCESS_KEY_SECRET;
    let tokens = format!("[agent]\nhf_token = hf_other\n\n[oauth-agent]\nhf_token = {key}\nexpires_at = 1\n");
    site.write("hf/stored_tokens", &tokens)?;
    site.write("hf/token", "hf_other")?;
    let download =
        |profile| site.of(ON_HUGGING_FACE).env("HF_HOME", site.path("hf")).env("HF_PROFILE", profile);

    site.expect_loaded(&download("agent").env("HF_TOKEN", "hf_other")).map(drop)
}

#[test]
fn no_other_token_stands_in_for_a_profile_that_is_missing_or_refused() -> anyhow::Result<()> {
    let site = SmallDownload::new(Dialect::HuggingFace, Config::default())?;
    site.write("hf/stored_tokens", "[oauth-expired]\nhf_token = hf_expired\n")?;
    site.write("hf/token", oss_server::ACCESS_KEY_SECRET)?;
    let download = site.of(ON_HUGGING_FACE).env("HF_HOME", site.path("hf"));
    site.expect_loaded(&download)?;

    for (profile, words) in
        [("unknown", "there is no such profile"), ("expired", "come from profile expired")]
    {
        expect_failure(&download.clone().env("HF_PROFILE", profile), exit::REFUSED, words)?;
    }
    Ok(())
}

#[test]
fn the_switch_against_implicit_tokens_leaves_only_a_token_that_is_asked_for() -> anyhow::Result<()> {
    let site = SmallDownload::new(Dialect::HuggingFace, Config::default())?;
    site.write("hf/token", oss_server::ACCESS_KEY_SECRET)?;
    let download = site.of(ON_HUGGING_FACE).env("HF_HOME", site.path("hf"));
    let download = download.env("HF_HUB_DISABLE_IMPLICIT_TOKEN", "1");

    download.run()?.expect_status(exit::REFUSED)?;
    site.expect_loaded(&download.clone().option("--credentials", "env"))?;
    site.expect_loaded(&download.clone().option("--credentials", "file").env("HF_TOKEN", "hf_other"))?;
    download.option("--credentials", "env").env_remove("HF_TOKEN").run()?.expect_status(exit::REFUSED)
}

#[test]
fn a_storage_that_refuses_its_own_address_has_an_outage() -> anyhow::Result<()> {
    let site = SmallDownload::new(Dialect::HuggingFace, Config::default())?;
    site.server.put("stored.bin", Object::synthetic(1, MIB));
    let refusal = Rule::new(Fault::Error { status: 403, code: "AccessDenied".to_owned() });
    site.server.faults().add(refusal.operation(Operation::Get).key("stored.bin").times(4));
    site.expect_loaded(&site.of(ON_HUGGING_FACE).option("--block-size", "1M")).map(drop)
}

#[test]
fn a_redirect_from_https_to_http_is_not_followed() -> anyhow::Result<()> {
    let site = SmallDownload::new(Dialect::HuggingFace, Config { tls: true, ..Config::default() })?;
    let plain = Server::start(Config { dialect: Dialect::S3, public: true, ..Config::default() })?;
    plain.put(FILE, Object::bytes(CONTENTS));
    let location = format!("{}/{}/{FILE}", plain.endpoint(), plain.bucket());
    site.server.faults().add(Rule::new(header("Location", location)).key(FILE));
    let authority = site.write("authority.pem", site.server.ca_pem().context("the authority")?)?;
    let download = site.of(ON_HUGGING_FACE).option("--ca-file", authority).option("--request-tries", "1");
    expect_failure(&download, crate::download::MISSING, "from https to http")?;
    ensure!(plain.log().count(|_| true) == 0, "the redirect was followed");
    Ok(())
}

/// ModelScope with this listing.
fn modelscope(entries: &[Value]) -> anyhow::Result<SmallDownload> {
    let hub = HubConfig { mirror: true, ..HubConfig::default() };
    let site = SmallDownload::new(Dialect::ModelScope, Config { hub, ..Config::default() })?;
    let listing = json!({"Code": 200, "Data": {"Files": entries}});
    site.server.faults().add(Rule::new(document(listing.to_string())).operation(Operation::List));
    Ok(site)
}

/// An entry without a SHA-256.
fn entry(kind: &str, path: &str) -> Value {
    json!({"Type": kind, "Path": path, "Size": CONTENTS.len(), "Sha256": "", "Revision": "c".repeat(40)})
}

#[test]
fn a_listing_that_modelscope_has_cut_is_noticed() -> anyhow::Result<()> {
    let others = (0..2998).map(|number| entry("blob", &format!("x/{number}")));
    let site = modelscope(&others.chain([entry("blob", FILE), entry("tree", "x")]).collect::<Vec<_>>())?;
    expect_failure(&site.of(ON_MODELSCOPE).option("--include", FILE), exit::REFUSED, "3000").map(drop)
}

#[test]
fn files_of_modelscope_without_a_hash_stay_apart() -> anyhow::Result<()> {
    let site = modelscope(&[entry("blob", FILE), entry("blob", "other.bin")])?;
    site.server.put("other.bin", Object::bytes("987654321"));
    site.bare(ON_MODELSCOPE).env("MODELSCOPE_CACHE", site.path("cache")).run()?.expect_status(exit::OK)?;
    for (name, contents) in [(FILE, CONTENTS), ("other.bin", b"987654321")] {
        let found = Command::new("find").arg(site.path("cache")).args(["-name", name]).output()?.stdout;
        ensure!(!found.is_empty(), "no {name}");
        for path in String::from_utf8(found)?.lines() {
            ensure!(fs::read(path)? == contents, "{path} has the bytes of another file");
        }
    }
    Ok(())
}

#[test]
fn a_name_without_its_hub_gets_the_command_that_works() -> anyhow::Result<()> {
    let site = SmallDownload::new(Dialect::HuggingFace, Config::default())?;
    expect_failure(&site.bare("org/name"), exit::USAGE, &format!("`ossc-agent download {ON_HUGGING_FACE}`"))
        .map(drop)
}
