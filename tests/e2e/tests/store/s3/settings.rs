//! Tests of the settings of AWS's clients: shared files, profiles, roles and logins.

use anyhow::ensure;
use e2e::agent::exit;
use oss_server::{ACCESS_KEY_ID as ID, ACCESS_KEY_SECRET as SECRET, Config, Dialect, Rule, Server};

use crate::download::small::{IN_BUCKET, SmallDownload, document, expect_failure};

fn site() -> anyhow::Result<SmallDownload> {
    SmallDownload::new(Dialect::S3, Config::default())
}

/// Writes `~/.aws/config` with a profile that has the endpoint of the server.
fn write_profile(site: &SmallDownload, section: &str, lines: &str) -> anyhow::Result<()> {
    site.write(".aws/config", &format!("[{section}]\nendpoint_url = {}\n{lines}", site.server.endpoint()))
        .map(drop)
}

fn keys(secret: &str) -> String {
    format!("aws_access_key_id = {ID}\naws_secret_access_key = {secret}\n")
}

#[test]
fn the_credential_of_a_unit_may_be_json() -> anyhow::Result<()> {
    let site = site()?;
    site.write("unit/ossc", &format!(r#"{{"AccessKeyId": "{ID}", "AccessKeySecret": "{SECRET}"}}"#))?;
    let download = site.of(IN_BUCKET).option("--endpoint", site.server.endpoint());
    site.expect_loaded(&download.env("CREDENTIALS_DIRECTORY", site.path("unit"))).map(drop)
}

#[test]
fn shared_files_are_read_as_the_aws_command_reads_them() -> anyhow::Result<()> {
    let site = site()?;
    let plain = format!("endpoint_url = {}\n{}", site.server.endpoint(), keys(SECRET));
    let comment = format!("# {}\n", "x".repeat(1 << 20));
    for (text, variable) in [
        (format!("[default]\n{}", plain.replace("aws_", "AWS_")), None),
        (format!("[default]\n  {}", plain.replace('\n', "\n  ")), None),
        (format!("[default]\n{}", plain.replace(" =", ":")), None),
        (format!("[profile \"a b\"]\n{plain}"), Some(("AWS_PROFILE", "a b"))),
        (format!("[profile ml]\n{plain}"), Some(("AWS_DEFAULT_PROFILE", "ml"))),
        (format!("[default]\n{plain}{comment}"), None),
    ] {
        site.write(".aws/config", &text)?;
        site.expect_loaded(&site.of(IN_BUCKET).envs(variable))?;
    }
    Ok(())
}

#[test]
fn a_missing_shared_file_is_named() -> anyhow::Result<()> {
    let site = site()?;
    let download = site.of(IN_BUCKET).option("--endpoint", site.server.endpoint());
    let download = download.env("AWS_CONFIG_FILE", site.path("gone"));
    expect_failure(&download, exit::REFUSED, "gone is not used: No such file").map(drop)
}

#[test]
fn the_flag_for_a_profile_wins_over_keys_in_the_environment() -> anyhow::Result<()> {
    let site = site()?;
    write_profile(&site, "profile ml", &keys(SECRET))?;
    let others = [("AWS_ACCESS_KEY_ID", "AKIAOTHER"), ("AWS_SECRET_ACCESS_KEY", "other")];
    site.expect_loaded(&site.of(IN_BUCKET).option("--profile", "ml").envs(others)).map(drop)
}

#[test]
fn a_wrong_secret_is_named_by_its_variable_or_file() -> anyhow::Result<()> {
    let site = site()?;
    expect_failure(
        &site.with_keys().env("AWS_SECRET_ACCESS_KEY", "x"),
        exit::REFUSED,
        "AWS_SECRET_ACCESS_KEY",
    )?;
    write_profile(&site, "default", &keys("x"))?;
    expect_failure(&site.of(IN_BUCKET), exit::REFUSED, ".aws/config").map(drop)
}

/// MinIO has its STS at the endpoint, and takes only a POST.
#[test]
fn a_role_is_assumed_at_the_endpoint_of_the_profile() -> anyhow::Result<()> {
    let site = site()?;
    site.server.keys().remove(ID);
    site.server.keys().add_temporary("ASIAROLE", "secret", "token", None);
    let reply = "<AssumeRoleResponse><AssumeRoleResult><Credentials><AccessKeyId>ASIAROLE</AccessKeyId>\
        <SecretAccessKey>secret</SecretAccessKey><SessionToken>token</SessionToken>\
        <Expiration>2999-01-01T00:00:00Z</Expiration></Credentials></AssumeRoleResult></AssumeRoleResponse>";
    site.server.faults().add(Rule::new(document(reply)).method("POST"));
    let role = "role_arn = arn:aws:iam::1:role/r\nsource_profile = own\n[profile own]\n";
    write_profile(&site, "default", &format!("{role}{}", keys(SECRET)))?;
    site.expect_loaded(&site.of(IN_BUCKET)).map(drop)
}

#[test]
fn a_login_of_the_aws_command_is_used() -> anyhow::Result<()> {
    let site = site()?;
    site.server.keys().add_temporary("ASIASSO", "secret", "token", None);
    let portal = Server::start(Config::default())?;
    portal.faults().add(Rule::new(document(
        r#"{"roleCredentials": {"accessKeyId": "ASIASSO", "secretAccessKey": "secret", "sessionToken": "token",
            "expiration": 32472144000000}}"#,
    )));
    let login = "sso_session = abc\nsso_account_id = 1\nsso_role_name = r\n[sso-session abc]\nsso_region = us-east-1\n";
    write_profile(&site, "default", login)?;
    // The SHA-1 of the name of the session.
    let cached = ".aws/sso/cache/a9993e364706816aba3e25717850c26c9cd0d89d.json";
    site.write(cached, r#"{"accessToken": "t", "expiresAt": "2999-01-01T00:00:00Z"}"#)?;
    site.expect_loaded(&site.of(IN_BUCKET).env("AWS_ENDPOINT_URL_SSO", portal.endpoint()))?;
    ensure!(portal.log().count(|entry| entry.query == "account_id=1&role_name=r") > 0, "not this role");
    Ok(())
}
