//! Tests of loads from an OCI registry: layers, their digests, and keys.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use anyhow::ensure;
use e2e::agent::{AgentCommand, TIMEOUT, exit};
use e2e::scratch::{run, unshare_mount_namespace};
use oss_server::{
    ACCESS_KEY_ID, ACCESS_KEY_SECRET, Config, Dialect, Entry, Fault, HubConfig, Object, Operation, Rule,
    Server, StorageAddress,
};
use serde_json::json;

use crate::download::MISSING;
use crate::download::small::{CONTENTS, FILE, SmallDownload, document, expect_failure};

/// The files of a tar layer. The shards are not read with its headers.
const MEMBERS: [(&str, usize); 4] =
    [("config.json", 10), ("a.safetensors", 3_000_001), ("sub/empty", 0), ("sub/b.safetensors", 1_500_000)];

fn contents(size: usize) -> Vec<u8> {
    (0..size).map(|at| (at ^ (at >> 9) ^ size).to_le_bytes()[0]).collect()
}

fn archive(files: &[(&str, usize)]) -> anyhow::Result<Object> {
    Ok(Object::bytes(tar_of(files)?))
}

fn tar_of(files: &[(&str, usize)]) -> anyhow::Result<Vec<u8>> {
    let mut builder = tar::Builder::new(Vec::new());
    for (name, size) in files {
        let mut header = tar::Header::new_gnu();
        // The builder refuses names that leave the archive.
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header.set_size(*size as u64);
        header.set_cksum();
        builder.append(&header, &contents(*size)[..])?;
    }
    Ok(builder.into_inner()?)
}

fn site(config: Config) -> anyhow::Result<SmallDownload> {
    SmallDownload::new(Dialect::Registry, config)
}

fn anonymous(site: &SmallDownload) -> AgentCommand {
    site.of(&format!("oci://{}/org/name", site.server.address())).option("--block-size", "1M")
}

fn docker_config(site: &SmallDownload, password: &str) -> String {
    let host = site.server.address();
    format!(r#"{{"auths": {{"{host}": {{"username": "{ACCESS_KEY_ID}", "password": "{password}"}}}}}}"#)
}

fn with_keys(site: &SmallDownload) -> AgentCommand {
    anonymous(site).env("DOCKER_AUTH_CONFIG", docker_config(site, ACCESS_KEY_SECRET))
}

fn expect_members(site: &SmallDownload, download: &AgentCommand) -> anyhow::Result<String> {
    let ended = download.run()?;
    ended.expect_status(exit::OK)?;
    for (name, size) in MEMBERS {
        ensure!(fs::read(site.path("model").join(name))? == contents(size), "{name}:\n{}", ended.log_text());
    }
    let completed = e2e::events::named(&ended.log, "load_completed");
    ensure!(
        completed.into_iter().all(|line| line.line().contains(r#""unverified":0"#)),
        "{}",
        ended.log_text()
    );
    Ok(ended.log_text())
}

#[test]
fn the_files_of_a_tar_are_fetched_once_and_checked_against_its_digest() -> anyhow::Result<()> {
    // A redirect would use up a fault.
    let site = site(Config { hub: HubConfig { mirror: true, ..HubConfig::default() }, ..Config::default() })?;
    site.server.put("weights.tar", archive(&MEMBERS)?);
    expect_members(&site, &with_keys(&site))?;
    let sent = site.server.log().bytes_sent(|entry| entry.key == "weights.tar");
    ensure!((4_500_000..5_100_000).contains(&sent), "{sent} bytes");
    expect_members(&site, &with_keys(&site))?;
    let again = site.server.log().bytes_sent(|entry| entry.key == "weights.tar") - sent;
    ensure!(again < 600_000, "the second load has fetched {again} bytes");
    // In the first shard, which is full before the second one.
    let flip = Rule::new(Fault::Flip { offset: 2_000_000 }).key("weights.tar").at(2_000_000);
    fs::remove_dir_all(site.path("model"))?;
    let always = site.server.faults().add(flip.clone());
    expect_failure(&with_keys(&site), MISSING, "SHA-256")?;
    ensure!(!site.path("model/a.safetensors").exists(), "a wrong file is visible");
    always.remove();
    expect_members(&site, &with_keys(&site))?;
    fs::remove_dir_all(site.path("model"))?;
    site.server.faults().add(flip.times(1));
    ensure!(expect_members(&site, &with_keys(&site))?.contains("checksum_mismatched"), "no bit was changed");
    // In the small file, which comes with the headers.
    fs::remove_dir_all(site.path("model"))?;
    site.server.faults().add(Rule::new(Fault::Flip { offset: 515 }).key("weights.tar").times(1));
    expect_members(&site, &with_keys(&site)).map(drop)
}

#[test]
fn a_changed_bit_in_a_small_tar_or_a_raw_layer_is_fetched_again() -> anyhow::Result<()> {
    let site = site(Config::default())?;
    site.server.put("small.tar", archive(&MEMBERS[..1])?);
    for (key, offset) in [("small.tar", 515), (FILE, 3)] {
        site.server
            .faults()
            .add(Rule::new(Fault::Flip { offset }).operation(Operation::Get).key(key).times(1));
    }
    with_keys(&site).run()?.expect_status(exit::OK)?;
    ensure!(fs::read(site.path("model/config.json"))? == contents(10), "wrong bytes");
    site.expect_loaded(&with_keys(&site)).map(drop)
}

#[test]
fn the_layers_of_ollama_get_the_names_of_their_roles() -> anyhow::Result<()> {
    let site = site(Config { public: true, ..Config::default() })?;
    let layers =
        [("model", "model.gguf", 2_000_000), ("draft", "draft.gguf", 1000), ("params", "params.json", 9)];
    for (role, _, size) in layers {
        site.server.put(&format!("ollama.image.{role}"), Object::bytes(contents(size)));
    }
    site.of(&format!("ollama://{}/org/name", site.server.address())).run()?.expect_status(exit::OK)?;
    for (_, name, size) in layers {
        ensure!(fs::read(site.path("model").join(name))? == contents(size), "{name} differs");
    }
    Ok(())
}

#[test]
fn a_name_with_capitals_is_requested_as_it_is_written() -> anyhow::Result<()> {
    let site = site(Config::default())?;
    let name = "User/Name-GGUF";
    let server = Server::start(Config {
        dialect: Dialect::Registry,
        bucket: name.to_owned(),
        public: true,
        ..Config::default()
    })?;
    server.put(FILE, Object::bytes(CONTENTS));
    site.expect_loaded(&site.of(&format!("ollama://{}/{name}", server.address()))).map(drop)
}

#[test]
fn names_of_a_publisher_stay_in_the_directory() -> anyhow::Result<()> {
    let site = site(Config::default())?;
    for (key, object, words) in [
        ("../outside", Object::bytes("x"), "'..'"),
        ("a.tar", archive(&[("sub/../../outside", 1)])?, "'..'"),
        ("a.tar", archive(&[("a//b", 1)])?, "empty component"),
        ("a.tar", archive(&[(FILE, 1)])?, "two files named model.bin"),
        ("a.tar+gzip", Object::bytes("x"), "cannot be unpacked"),
    ] {
        site.server.put(key, object);
        let ended = with_keys(&site).run()?;
        ensure!(!ended.status.success() && ended.log_text().contains(words), "{key}: {}", ended.log_text());
        ensure!(
            !site.path("outside").exists() && !site.path("model").join(FILE).exists(),
            "{key} left a file"
        );
        site.server.delete(key);
    }
    Ok(())
}

#[test]
fn keys_come_from_dockers_file_its_helper_or_a_pull_secret() -> anyhow::Result<()> {
    for mirror in [false, true] {
        let site = site(Config { hub: HubConfig { mirror, ..HubConfig::default() }, ..Config::default() })?;
        let (host, right) = (site.server.address(), docker_config(&site, ACCESS_KEY_SECRET));
        expect_failure(&anonymous(&site), exit::REFUSED, "docker login")?;
        site.expect_loaded(&anonymous(&site).env(".dockerconfigjson", &right))?;
        site.write(".docker/config.json", &right)?;
        site.expect_loaded(&anonymous(&site))?;
        site.write(".docker/config.json", &docker_config(&site, "HUSH"))?;
        let log = expect_failure(&anonymous(&site), exit::REFUSED, ".docker/config.json")?;
        ensure!(!log.contains("HUSH"), "{log}");
        let user = if mirror { ACCESS_KEY_ID } else { "<token>" };
        let answer = format!(r#"{{"Username": "{user}", "Secret": "{ACCESS_KEY_SECRET}"}}"#);
        let helper = site.write(
            "bin/docker-credential-test",
            &format!("#!/bin/sh\ntest $1$(cat) = get{host} && echo '{answer}'"),
        )?;
        fs::set_permissions(helper, Permissions::from_mode(0o755))?;
        let with_helper = anonymous(&site).env("PATH", format!("{}:/usr/bin", site.path("bin").display()));
        let named = format!(r#"{{"credsStore": "missing", "credHelpers": {{"{host}": "test"}}}}"#);
        expect_failure(&with_helper.clone().env(".dockerconfigjson", &named), exit::REFUSED, "docker login")?;
        site.write(".docker/config.json", &named)?;
        site.expect_loaded(&with_helper)?;
        site.write(".docker/config.json", r#"{"credsStore": "missing"}"#)?;
        expect_failure(&with_helper, exit::REFUSED, "docker-credential-missing failed")?;
    }
    Ok(())
}

#[test]
fn similar_hosts_in_dockers_file_have_logins_of_their_own() -> anyhow::Result<()> {
    let site = site(Config::default())?;
    let host = site.server.address().to_string();
    let wrong = json!({"username": ACCESS_KEY_ID, "password": "wrong"});

    let config = json!({
        "auths": {
            "my-registry.example.com": wrong,
            "myregistry.example.com": wrong,
            format!("-{host}"): wrong,
            host: {"username": ACCESS_KEY_ID, "password": ACCESS_KEY_SECRET},
        },
        "HttpHeaders": {"X-Team": "a", "x_team": "b"},
    });
    site.write(".docker/config.json", &config.to_string())?;

    site.expect_loaded(&anonymous(&site)).map(drop)
}

#[test]
fn keys_come_from_the_first_file_with_a_login_for_the_repository() -> anyhow::Result<()> {
    let site = site(Config::default())?;
    unshare_mount_namespace()?;
    run(Command::new("mount").args(["-t", "tmpfs", "none", "/run"]))?;
    let host = site.server.address();
    let entry = |password| json!({"username": ACCESS_KEY_ID, "password": password});
    let login = format!(
        r#"{{"auths": {{"{host}": {}, "{host}/org": {}}}}}"#,
        entry("HUSH"),
        entry(ACCESS_KEY_SECRET)
    );
    site.write(
        ".docker/config.json",
        &json!({"auths": {format!("{host}/other"): entry("HUSH")}}).to_string(),
    )?;
    let download = anonymous(&site);
    for (file, download) in [
        ("run/containers/auth.json", download.clone().env("XDG_RUNTIME_DIR", site.path("run"))),
        ("/run/containers/0/auth.json", download.clone()),
        ("xdg/containers/auth.json", download.clone().env("XDG_CONFIG_HOME", site.path("xdg"))),
        (".config/containers/auth.json", download.clone()),
    ] {
        let path = site.write(file, &login)?;
        let log = site.expect_loaded(&download)?.log_text();
        ensure!(log.contains(file), "{log}");
        fs::remove_file(path)?;
    }
    site.expect_loaded(&download.env(".dockerconfigjson", &login)).map(drop)
}

#[test]
fn a_login_for_another_namespace_is_used_only_for_a_private_repository() -> anyhow::Result<()> {
    // A mirror asks for the password itself, and other registries for a token.
    for mirror in [false, true] {
        for (public, password) in [(false, ACCESS_KEY_SECRET), (true, "expired")] {
            let hub = HubConfig { mirror, ..HubConfig::default() };
            let site = site(Config { public, hub, ..Config::default() })?;

            let namespace = format!("{}/other", site.server.address());
            let login = json!({"auths": {namespace: {"username": ACCESS_KEY_ID, "password": password}}});
            site.write(".docker/config.json", &login.to_string())?;

            site.expect_loaded(&anonymous(&site))?;
        }
    }
    Ok(())
}

#[test]
fn a_redirect_without_a_path_is_followed() -> anyhow::Result<()> {
    let hub = HubConfig { storage_address: StorageAddress::QueryOnly, ..HubConfig::default() };
    let site = site(Config { hub, ..Config::default() })?;
    site.server.put("weights.tar", archive(&MEMBERS)?);
    expect_members(&site, &with_keys(&site)).map(drop)
}

#[test]
fn a_token_and_an_address_that_end_during_the_load_are_renewed() -> anyhow::Result<()> {
    expect_renewal(StorageAddress::OtherHost)
}

#[test]
fn an_address_on_the_registrys_own_host_is_renewed() -> anyhow::Result<()> {
    expect_renewal(StorageAddress::OwnHost)
}

fn expect_renewal(storage_address: StorageAddress) -> anyhow::Result<()> {
    let hub = HubConfig { storage_address, ..HubConfig::default() };
    let site = site(Config { public: true, hub, ..Config::default() })?;
    site.server.put("weights.tar", archive(&MEMBERS)?);
    let outage = Rule::new(Fault::Error { status: 500, code: "InternalError".to_owned() });
    let outage = site.server.faults().add(outage.key("weights.tar").at(1_200_000));
    let running = anonymous(&site).spawn()?;
    // Other blocks have come from the storage, so its address is known.
    let has_block = |entries: &[Entry]| entries.iter().any(|entry| entry.sent >= 1 << 20);
    ensure!(site.server.log().wait(TIMEOUT, has_block), "no block was sent");
    // Wait until only the retries of the failing block are left. Another request could meet the ended token first, and
    // would then bring a new address before anybody has tried the old one.
    ensure!(outage.wait(outage.hits() + 2, TIMEOUT), "the failing block was not retried");
    ensure!(site.server.log().wait_idle(TIMEOUT), "a request is still running");
    site.server.set_clock_offset(7200);
    outage.remove();
    let ended = running.wait()?;
    ended.expect_status(exit::OK)?;
    let refusals = |status| site.server.log().count(|entry| entry.status == status && entry.method == "GET");
    ensure!(refusals(401) > 0, "the token has not ended");
    ensure!(refusals(403) > 0, "the address has not ended");
    let log = ended.log_text();
    ensure!(!log.contains("REGISTRY-TOKEN") && !log.contains("STORAGE-SIGNATURE"), "{log}");
    expect_members(&site, &anonymous(&site)).map(drop)
}

#[test]
fn a_registry_that_is_down_is_unreachable_and_refuses_no_keys() -> anyhow::Result<()> {
    let site = site(Config::default())?;
    let expect_outage = |words| {
        let log = expect_failure(&with_keys(&site), exit::NETWORK, words)?;
        ensure!(!log.contains("no credentials"), "{log}");
        Ok(())
    };
    // The HEAD is for the manifest, and the first GET for the token.
    for (method, words) in [("HEAD", "the registry answered 503"), ("GET", "the token service answered 503")]
    {
        let outage = Rule::new(Fault::Error { status: 503, code: "ServiceUnavailable".to_owned() });
        let outage = site.server.faults().add(outage.method(method));
        expect_outage(words)?;
        outage.remove();
    }
    site.server.set_refusing(true)?;
    expect_outage("does not answer")
}

#[test]
fn a_response_above_its_limit_is_refused_without_a_retry() -> anyhow::Result<()> {
    let site = site(Config::default())?;
    let expect_refusal = |download: &AgentCommand, rule: Rule, limit| {
        let rule = site.server.faults().add(rule);
        let log = expect_failure(download, exit::REFUSED, limit)?;
        ensure!(
            !log.contains("retrying") && !log.contains("trying again") && !log.contains("does not answer"),
            "{log}"
        );
        rule.remove();
        anyhow::Ok(())
    };

    // The first GET is for the token.
    let token = json!({"token": "t".repeat(64 << 10)}).to_string();
    expect_refusal(&with_keys(&site), Rule::new(document(token)).method("GET"), "limit of 64.0 KiB")?;

    let manifest = Rule::new(document(" ".repeat((16 << 20) + 1))).operation(Operation::List).method("GET");
    expect_refusal(&with_keys(&site), manifest, "limit of 16.0 MiB")
}

#[test]
fn a_complete_copy_is_used_if_a_response_is_above_its_limit() -> anyhow::Result<()> {
    let site = site(Config::default())?;
    let download = site
        .bare(&format!("oci://{}/org/name", site.server.address()))
        .arg("--cache")
        .env("DOCKER_AUTH_CONFIG", docker_config(&site, ACCESS_KEY_SECRET));
    download.run()?.expect_status(exit::OK)?;

    // The first GET is for the token.
    let token = Rule::new(document(json!({"token": "t".repeat(64 << 10)}).to_string())).method("GET");
    let manifest = Rule::new(document(" ".repeat((16 << 20) + 1))).operation(Operation::List).method("GET");
    for (rule, limit) in [(token, "limit of 64.0 KiB"), (manifest, "limit of 16.0 MiB")] {
        let rule = site.server.faults().add(rule);
        let ended = download.run()?;
        ended.expect_status(exit::OK)?;

        let log = ended.log_text();
        ensure!(log.contains("using the complete model of an earlier load") && log.contains(limit), "{log}");
        rule.remove();
    }
    Ok(())
}

#[test]
fn an_error_page_above_the_limit_is_judged_by_its_status() -> anyhow::Result<()> {
    let site = site(Config::default())?;
    let page = Fault::Document { status: 403, text: " ".repeat((64 << 10) + 1) };
    site.server.faults().add(Rule::new(page).method("GET"));

    expect_failure(&with_keys(&site), exit::REFUSED, "the token service answered 403").map(drop)
}
