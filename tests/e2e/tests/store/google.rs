//! Tests with the key files of Google, requester pays and generations.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::ensure;
use e2e::agent::{AgentCommand, exit};
use oss_server::{Config, Dialect, OAUTH_CLIENT, Object};
use serde_json::{Value, json};

use super::token_service::{SECRET, expect_tokens, rsa_key, start};
use crate::download::small::{CONTENTS, FILE, KEYS, SmallDownload, expect_failure};

/// A download without credentials, for which the test server stands for the store and the metadata server.
fn download(site: &SmallDownload, path: &str) -> AgentCommand {
    let download = site.of(&format!("gs://test-bucket/{path}")).option("--endpoint", site.server.endpoint());
    download.env("GCE_METADATA_HOST", site.server.address().to_string())
}

fn with_key(site: &SmallDownload, key: &Value) -> anyhow::Result<AgentCommand> {
    Ok(download(site, "").env("GOOGLE_APPLICATION_CREDENTIALS", site.write("key.json", &key.to_string())?))
}

fn login(site: &SmallDownload, kind: &str, url: (&str, &str)) -> Value {
    json!({
        "type": kind, "client_id": OAUTH_CLIENT, "client_secret": SECRET, "refresh_token": SECRET, "quota_project_id": "payer",
        url.0: site.server.endpoint() + url.1,
    })
}

fn external(site: &SmallDownload, source: Value) -> Value {
    json!({
        "type": "external_account", "audience": "//iam.googleapis.com/pool", "token_url": site.server.endpoint() + "/v1/token",
        "subject_token_type": "urn:ietf:params:oauth:token-type:jwt", "credential_source": source,
    })
}

#[test]
fn each_type_of_key_file_gets_a_token() -> anyhow::Result<()> {
    let (pem, public_key) = rsa_key()?;
    let site = start(Dialect::Google, public_key, Config::default())?;
    let server = site.server.endpoint();
    let account = json!({
        "type": "service_account", "client_email": OAUTH_CLIENT, "private_key_id": "1", "private_key": pem,
        "token_uri": format!("{server}/token"),
    });
    let impersonated = json!({
        "type": "impersonated_service_account", "source_credentials": account,
        "service_account_impersonation_url": format!("{server}/v1/projects/-/serviceAccounts/a:generateAccessToken"),
    });
    let format = json!({"type": "json", "subject_token_field_name": "value"});
    let of_url =
        json!({"url": format!("{server}/subject"), "headers": {"Metadata": "true"}, "format": format});
    for (key, tokens) in [
        (account.clone(), 1),
        (impersonated, 2),
        (login(&site, "authorized_user", ("token_uri", "/token")), 1),
        (login(&site, "external_account_authorized_user", ("token_url", "/v1/oauthtoken")), 1),
        (external(&site, json!({"file": site.write("token", SECRET)?})), 1),
        (external(&site, of_url), 1),
    ] {
        expect_tokens(&site, &with_key(&site, &key)?, tokens)
            .map_err(|error| error.context(key["type"].clone()))?;
    }
    let named =
        download(&site, "").option("--credentials-file", site.write("named.json", &account.to_string())?);
    expect_tokens(&site, &named, 1)
}

#[test]
fn the_profile_of_the_shell_counts_only_with_an_hmac_key() -> anyhow::Result<()> {
    let site = start(Dialect::Google, Vec::new(), Config::default())?;
    let [(_, id), (_, secret)] = KEYS;
    let profiles = format!(
        "[work]\naws_access_key_id = AKIAWORK\naws_secret_access_key = HUSH\n\
         [hmac]\naws_access_key_id = {id}\naws_secret_access_key = {secret}\n"
    );
    site.write(".aws/credentials", &profiles)?;
    let printed = json!({"Version": 1, "AccessKeyId": id, "SecretAccessKey": secret});
    let printed = site.write("hmac.json", &printed.to_string())?;
    let processes = format!(
        "[profile tool]\ncredential_process = false\n\
         [profile vault]\ncredential_process = /bin/cat {}\nendpoint_url = https://storage.googleapis.com\n",
        printed.display()
    );
    site.write(".aws/config", &processes)?;
    let with_key = with_key(&site, &login(&site, "authorized_user", ("token_uri", "/token")))?;
    for (variable, profile, tokens) in [
        ("AWS_PROFILE", "work", 1),
        ("AWS_DEFAULT_PROFILE", "tool", 1),
        ("AWS_PROFILE", "hmac", 0),
        ("AWS_PROFILE", "vault", 0),
    ] {
        expect_tokens(&site, &with_key.clone().env(variable, profile), tokens)?;
    }
    let without_key = download(&site, "").env("AWS_PROFILE", "work");
    expect_failure(&without_key, exit::REFUSED, "the request was anonymous")?;
    let given = with_key.env("AWS_PROFILE", "work").option("--profile", "work");
    expect_failure(&given, exit::REFUSED, "AWS profile work").map(drop)
}

#[test]
fn an_external_account_of_aws_or_of_a_program_is_refused() -> anyhow::Result<()> {
    let site = start(Dialect::Google, Vec::new(), Config::default())?;
    for source in [
        json!({"environment_id": "aws1", "url": site.server.endpoint()}),
        json!({"executable": {"command": "true"}}),
    ] {
        expect_failure(&with_key(&site, &external(&site, source))?, exit::REFUSED, "not AWS or a program")?;
    }
    Ok(())
}

#[test]
fn a_key_that_fails_is_an_error_although_the_bucket_is_public() -> anyhow::Result<()> {
    let site = start(Dialect::Google, Vec::new(), Config { public: true, ..Config::default() })?;
    let mut revoked = login(&site, "authorized_user", ("token_uri", "/token"));
    revoked["refresh_token"] = "HUSH".into();
    let download = with_key(&site, &revoked)?;
    expect_failure(
        &download,
        exit::REFUSED,
        "The request was refused.; hint: run `gcloud auth application-default login`",
    )?;
    expect_tokens(&site, &download.clone().option("--credentials", "anonymous"), 0)?;
    site.write("key.json", "{\"private_key\": HUSH}")?;
    let log = expect_failure(&download, exit::USAGE, "not valid JSON at line 1")?;
    ensure!(!log.contains("HUSH"), "{log}");
    Ok(())
}

#[test]
fn the_requester_pays_with_a_token_or_an_hmac_key() -> anyhow::Result<()> {
    let site = start(Dialect::Google, Vec::new(), Config { requester_pays: true, ..Config::default() })?;
    let of_login = with_key(&site, &login(&site, "authorized_user", ("token_uri", "/token")))?;
    expect_failure(&of_login, exit::REFUSED, "UserProjectMissing")?;
    expect_tokens(&site, &of_login.arg("--request-payer"), 1)?;
    let of_key = download(&site, "").envs(KEYS).env("GOOGLE_CLOUD_PROJECT", "payer");
    expect_tokens(&site, &of_key.arg("--request-payer"), 0)
}

#[test]
fn only_the_named_generation_is_loaded() -> anyhow::Result<()> {
    let site = start(Dialect::Google, Vec::new(), Config::default())?;
    site.server
        .put(FILE, Object::bytes(CONTENTS).last_modified(UNIX_EPOCH + Duration::from_secs(1_767_323_045)));
    let of = |generation| download(&site, &format!("{FILE}#{generation}000000")).envs(KEYS);
    expect_failure(&of(1_767_323_044), exit::REFUSED, "matches no object")?;
    site.expect_loaded(&of(1_767_323_045))?;
    let others = site.server.log().select(|entry| entry.key == FILE && !entry.query.contains("generation="));
    ensure!(others.is_empty(), "without the generation: {others:#?}");
    Ok(())
}
