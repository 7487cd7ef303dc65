//! Tests of servers in front of a store, and of logins. A load works, or names the cause.

use std::os::unix::fs::PermissionsExt as _;
use std::{env, fs};

use anyhow::ensure;
use e2e::agent::exit;
use e2e::events::named;
use oss_server::{ACCESS_KEY_ID, ACCESS_KEY_SECRET, Config, Dialect, Fault, Object, Operation, Rule};

use crate::download::MISSING;
use crate::download::small::{FILE, IN_BUCKET, KEYS, SmallDownload, document, expect_failure, header};

fn site() -> anyhow::Result<SmallDownload> {
    SmallDownload::new(Dialect::S3, Config::default())
}

fn refusal(status: u16, code: &str) -> Rule {
    Rule::new(Fault::Error { status, code: code.to_owned() })
}

#[test]
fn a_weak_etag_loads_and_another_one_is_explained() -> anyhow::Result<()> {
    let site = site()?;
    let etag = site.server.etag(FILE).unwrap_or_default();
    let weak = site.server.faults().add(Rule::new(header("ETag", format!("W/{etag}"))).key(FILE));
    site.expect_loaded(&site.with_keys())?;
    // A server that has only the weak ETag refuses each `If-Match`.
    site.server.faults().add(refusal(412, "PreconditionFailed").operation(Operation::Get).times(1));
    site.expect_loaded(&site.with_keys())?;
    let last = site.server.log().select(|entry| entry.operation == Operation::Get).pop();
    ensure!(last.as_ref().is_some_and(|entry| entry.if_match.is_none()), "{last:?}");
    weak.remove();
    site.server.faults().add(Rule::new(header("ETag", "\"of-a-cache\"")).key(FILE));
    let log = expect_failure(&site.with_keys(), MISSING, "sends other ETags than it lists")?;
    ensure!(!log.contains("replaced or deleted"), "{log}");
    Ok(())
}

#[test]
fn one_object_loads_through_a_cache_that_refuses_each_head() -> anyhow::Result<()> {
    let site = site()?;
    site.server.faults().add(refusal(403, "AccessDenied").method("HEAD"));
    let download = |name| {
        site.of(&format!("{IN_BUCKET}{name}")).env("AWS_ENDPOINT_URL", site.server.endpoint()).envs(KEYS)
    };
    site.expect_loaded(&download(FILE))?;
    expect_failure(&download("model"), exit::REFUSED, "matches no object").map(drop)
}

#[test]
fn missing_keys_a_redirect_and_a_web_console_name_the_setting() -> anyhow::Result<()> {
    let site = site()?;
    let anonymous = site.of(IN_BUCKET).env("AWS_ENDPOINT_URL", site.server.endpoint());
    expect_failure(&anonymous, exit::REFUSED, "anonymous: set AWS_ACCESS_KEY_ID")?;
    let page = "<!doctype html><html lang=\"en\"><head><title>Console</title></head><body></body></html>";
    let console = site.server.faults().add(Rule::new(document(page)));
    expect_failure(&site.with_keys(), exit::REFUSED, "may be that of a web console")?;
    console.remove();
    site.server.faults().add(Rule::new(Fault::Document { status: 308, text: page.to_owned() }));
    site.server.faults().add(Rule::new(header("Location", "https://127.0.0.1/")));
    let log = expect_failure(&site.with_keys(), exit::REFUSED, "write https:// instead of http://")?;
    ensure!(!log.contains("<html"), "{log}");
    Ok(())
}

#[test]
fn a_profile_of_aws_login_gets_its_keys_from_the_aws_command_whose_wait_is_named() -> anyhow::Result<()> {
    let site = site()?;
    site.write(".aws/config", "[default]\nlogin_session = arn:aws:iam::1000:user/name\n")?;
    let keys =
        format!(r#"{{"Version":1,"AccessKeyId":"{ACCESS_KEY_ID}","SecretAccessKey":"{ACCESS_KEY_SECRET}"}}"#);
    let script = format!(
        "#!/bin/sh\n[ \"$*\" = 'configure export-credentials --profile default' ] || exit\n\
         until [ -e \"$HOME/done\" ]; do sleep 0.1; done\necho '{keys}'\n"
    );
    fs::set_permissions(site.write("bin/aws", &script)?, fs::Permissions::from_mode(0o755))?;
    let path = format!("{}:{}", site.path("bin").display(), env::var("PATH")?);
    let agent =
        site.of(IN_BUCKET).env("AWS_ENDPOINT_URL", site.server.endpoint()).env("PATH", path).spawn()?;
    agent.wait_for("credential_process_waiting")?;
    site.write("done", "")?;
    agent.wait()?.expect_status(exit::OK)
}

#[test]
fn the_address_of_a_bucket_of_r2_is_a_source() -> anyhow::Result<()> {
    let site = SmallDownload::new(Dialect::S3, Config { region: "auto".to_owned(), ..Config::default() })?;
    let download = site.of("https://0123456789abcdef0123456789abcdef.r2.cloudflarestorage.com/test-bucket");
    site.expect_loaded(&download.option("--endpoint", site.server.endpoint()).envs(KEYS)).map(drop)
}

#[test]
fn responses_that_oss_delays_give_one_warning() -> anyhow::Result<()> {
    let site = SmallDownload::new(Dialect::Oss, Config::default())?;
    let keys = [("OSS_ACCESS_KEY_ID", ACCESS_KEY_ID), ("OSS_ACCESS_KEY_SECRET", ACCESS_KEY_SECRET)];
    let download = site.of("oss://test-bucket/").option("--endpoint", site.server.endpoint()).envs(keys);
    let download = download.option("--region", Config::default().region);
    site.server.put("other.bin", Object::bytes("other"));
    let warnings = || {
        let ended = site.expect_loaded(&download)?;
        anyhow::Ok(named(&ended.log, "store_bandwidth_limited").count())
    };
    ensure!(warnings()? == 0);
    site.server.faults().add(Rule::new(header("x-oss-qos-delay-time", "120")).operation(Operation::Get));
    ensure!(warnings()? == 1);
    Ok(())
}
