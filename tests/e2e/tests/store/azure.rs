//! Tests with Azure Blob Storage: credentials, checksums, folders and peers.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{AgentCommand, exit};
use e2e::origin::from_store;
use oss_server::{
    AZURE_ACCOUNT, Algorithm, Config, Dialect, Fault, OAUTH_CLIENT, Object, Operation, Rule, azure_key,
    azure_sas,
};

use super::token_service::{SECRET, expect_tokens, rsa_key, start};
use crate::download::MISSING;
use crate::download::small::{CONTENTS, FILE, SmallDownload, expect_failure};
use crate::peers;

const METADATA_HOST: &str = "AZURE_POD_IDENTITY_AUTHORITY_HOST";
const LATER: &str = "2099-01-01T00:00:00Z";

fn site() -> anyhow::Result<SmallDownload> {
    start(Dialect::Azure, Vec::new(), Config::default())
}

/// A download without credentials, for which the test server stands for all servers of Azure.
fn download(site: &SmallDownload) -> AgentCommand {
    let servers =
        ["OSSC_ENDPOINT", "AZURE_AUTHORITY_HOST", METADATA_HOST].map(|name| (name, site.server.endpoint()));
    site.of("az://test-bucket/").envs(servers).env("AZURE_STORAGE_ACCOUNT_NAME", AZURE_ACCOUNT)
}

fn principal(site: &SmallDownload) -> AgentCommand {
    download(site).envs([("AZURE_TENANT_ID", "test-tenant"), ("AZURE_CLIENT_ID", OAUTH_CLIENT)])
}

/// The address of the container, as Azurite has it.
fn address(site: &SmallDownload) -> String {
    format!("{}/{AZURE_ACCOUNT}/test-bucket", site.server.endpoint())
}

/// Writes a shell script into `bin`, and returns a `PATH` that has it.
fn program(site: &SmallDownload, name: &str, script: &str) -> anyhow::Result<String> {
    let path = site.write(&format!("bin/{name}"), &format!("#!/bin/sh\n{script}\n"))?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o755))?;
    Ok(format!("{}:/usr/bin:/bin", site.path("bin").display()))
}

#[test]
fn two_nodes_read_the_model_once_slow() -> anyhow::Result<()> {
    from_store(Dialect::Azure, peers::two_nodes_read_the_model_once)
}

#[test]
fn keys_and_signatures_are_taken_from_each_variable() -> anyhow::Result<()> {
    let (site, sas) = (site()?, azure_sas("test-bucket", "rl", LATER));
    for variable in [
        ("AZURE_STORAGE_SAS_TOKEN", format!("?{sas}")),
        ("AZURE_STORAGE_ACCESS_KEY", azure_key()),
        ("AZURE_STORAGE_ACCESS_KEY", sas.clone()),
        ("AZURE_STORAGE_KEY", format!("?{sas}")),
        (
            "AZURE_STORAGE_CONNECTION_STRING",
            format!("AccountName={AZURE_ACCOUNT};AccountKey={}", azure_key()),
        ),
    ] {
        expect_tokens(&site, &download(&site).envs([variable]), 0)?;
    }
    // One blob needs no permission to list.
    expect_tokens(
        &site,
        &site.of(&format!("{}/{FILE}?{}", address(&site), azure_sas("test-bucket", "r", LATER))),
        0,
    )
}

/// The test server is the proxy, and opens no tunnel.
#[test]
fn a_sas_goes_to_the_cloud_of_the_endpoint_suffix() -> anyhow::Result<()> {
    let site = site()?;
    let download = site.of("az://test-bucket@one/").env("https_proxy", site.server.endpoint()).envs([
        ("AZURE_STORAGE_SAS_TOKEN", "sig=HUSH"),
        ("AZURE_STORAGE_ENDPOINT_SUFFIX", "blob.cloud.test"),
    ]);
    let log = expect_failure(&download, exit::NETWORK, "one.blob.cloud.test")?;
    ensure!(!log.contains("windows.net"), "{log}");
    Ok(())
}

#[test]
fn each_identity_gets_a_token() -> anyhow::Result<()> {
    let (pem, public_key) = rsa_key()?;
    let site = start(Dialect::Azure, public_key, Config::default())?;
    let of_app = [
        ("IDENTITY_ENDPOINT", site.server.endpoint() + "/msi/token"),
        ("IDENTITY_HEADER", SECRET.to_owned()),
    ];
    for download in [
        principal(&site).env("AZURE_CLIENT_SECRET", SECRET),
        principal(&site).env("AZURE_CLIENT_CERTIFICATE_PATH", site.write("certificate", &pem)?),
        principal(&site).env("AZURE_FEDERATED_TOKEN_FILE", site.write("token", &format!("{SECRET}\n"))?),
        principal(&site).option("--credentials", "instance"),
        download(&site).envs(of_app).option("--credentials", "instance"),
    ] {
        expect_tokens(&site, &download, 1)?;
    }
    Ok(())
}

/// A download from a name in Azure's domain, because only those get the identity of a machine unasked. The test server is its proxy.
fn in_azure(site: &SmallDownload) -> AgentCommand {
    let download = download(site).env("http_proxy", site.server.endpoint());
    download.env("OSSC_ENDPOINT", format!("http://{AZURE_ACCOUNT}.blob.core.windows.net"))
}

#[test]
fn azure_machine_learning_issues_the_token_of_its_identity() -> anyhow::Result<()> {
    let site = site()?;
    let download = in_azure(&site).env("MSI_ENDPOINT", site.server.endpoint() + "/MSI/auth");
    expect_tokens(&site, &download.envs([("MSI_SECRET", SECRET), ("AZURE_CLIENT_ID", OAUTH_CLIENT)]), 1)?;
    ensure!(site.server.log().count(|entry| entry.key == "/MSI/auth") == 1, "another service was asked");
    Ok(())
}

#[test]
fn a_machine_with_several_identities_is_told_to_name_one() -> anyhow::Result<()> {
    let site = site()?;
    let text =
        r#"{"error": "invalid_request", "error_description": "There are several identities"}"#.to_owned();
    site.server.faults().add(Rule::new(Fault::Document { status: 400, text }).operation(Operation::Sts));
    let log = expect_failure(&in_azure(&site), exit::REFUSED, "There are several identities")?;
    ensure!(log.contains("set AZURE_CLIENT_ID"), "{log}");
    Ok(())
}

#[test]
fn a_variable_limits_the_identities() -> anyhow::Result<()> {
    let site = site()?;
    site.write(".azure/azureProfile.json", r#"{"subscriptions": [{"tenantId": "test-tenant"}]}"#)?;
    site.server.keys().add_temporary("HUSH", "", "", None);
    let az = program(&site, "az", r#"echo '{"accessToken": "HUSH"}'"#)?;
    let download =
        in_azure(&site).env("PATH", az).env("AZURE_FEDERATED_TOKEN_FILE", site.write("token", SECRET)?);
    let principal = [
        ("AZURE_TENANT_ID", "test-tenant"),
        ("AZURE_CLIENT_ID", OAUTH_CLIENT),
        ("AZURE_CLIENT_SECRET", SECRET),
    ];
    let limited = |value| download.clone().envs(principal).env("AZURE_TOKEN_CREDENTIALS", value);
    for (value, source) in [
        ("prod", "AZURE_CLIENT_ID and AZURE_CLIENT_SECRET"),
        ("EnvironmentCredential", "AZURE_CLIENT_ID and AZURE_CLIENT_SECRET"),
        ("WorkloadIdentityCredential", "AZURE_CLIENT_ID and AZURE_FEDERATED_TOKEN_FILE"),
        ("managedidentitycredential", "the managed identity"),
        ("AzureCliCredential", "the login of `az`"),
        ("dev", "the login of `az`"),
    ] {
        let log = site.expect_loaded(&limited(value))?.log_text();
        ensure!(log.contains(&format!(r#""source":"{source}""#)), "{value}: {log}");
    }
    expect_failure(&limited("AzurePowerShellCredential"), exit::REFUSED, "names none that is supported")
        .map(drop)
}

#[test]
fn a_token_that_the_store_refuses_is_renewed() -> anyhow::Result<()> {
    let site = site()?;
    let refusal = Fault::Error { status: 401, code: "InvalidAuthenticationInfo".to_owned() };
    site.server.faults().add(Rule::new(refusal).operation(Operation::Get).times(1));
    expect_tokens(&site, &principal(&site).env("AZURE_CLIENT_SECRET", SECRET), 2)
}

#[test]
fn a_machine_without_an_identity_uses_the_login_of_az() -> anyhow::Result<()> {
    let site = site()?;
    let download = in_azure(&site);
    expect_tokens(&site, &download, 1)?;
    let no_identity = Fault::Document { status: 400, text: r#"{"error": "invalid_request"}"#.to_owned() };
    site.server.faults().add(Rule::new(no_identity).operation(Operation::Sts));
    expect_failure(&download, exit::REFUSED, "the request was anonymous: set AZURE_STORAGE_SAS_TOKEN")?;
    site.write(".azure/azureProfile.json", "\u{feff}{\"subscriptions\": [{\"tenantId\": \"test-tenant\"}]}")?;
    let download = download.env("PATH", program(&site, "az", "exit 1")?);
    expect_failure(&download, exit::REFUSED, "(exit status: 1); hint: run `az login`")?;
    site.server.keys().add_temporary("HUSH", "", "", None);
    let script = r#"[ "$*" = "account get-access-token --output json --resource https://storage.azure.com" ] &&
        echo '{"accessToken": "HUSH", "expires_on": 4000000000}'"#;
    program(&site, "az", script)?;
    expect_tokens(&site, &download, 0)
}

#[test]
fn credentials_that_fail_are_an_error_although_another_identity_works() -> anyhow::Result<()> {
    let site = site()?;
    let download = principal(&site).env("AZURE_FEDERATED_TOKEN_FILE", site.write("token", SECRET)?);
    for (variable, value, words) in [
        (
            "AZURE_STORAGE_SAS_TOKEN",
            azure_sas("test-bucket", "rl", "2020-01-01T00:00:00Z"),
            "the SAS has expired",
        ),
        ("AZURE_STORAGE_SAS_TOKEN", azure_sas("test-bucket", "r", LATER), "sp=rl"),
        ("AZURE_STORAGE_KEY", "HUSH".to_owned(), "AZURE_STORAGE_KEY"),
        ("AZURE_CLIENT_SECRET", "HUSH".to_owned(), "AZURE_CLIENT_SECRET: the token service answered 400"),
    ] {
        let log = expect_failure(&download.clone().env(variable, value), exit::REFUSED, words)?;
        ensure!(!log.contains("HUSH") && !log.contains("sig="), "{log}");
    }
    ensure!(site.server.metadata().context("the token service")?.issued() == 0, "another identity was tried");
    Ok(())
}

#[test]
fn the_md5_of_a_blob_is_compared_and_markers_become_folders() -> anyhow::Result<()> {
    let site =
        start(Dialect::Azure, Vec::new(), Config { public: true, page_limit: Some(1), ..Config::default() })?;
    site.server.put(FILE, Object::bytes(CONTENTS).checksum(Algorithm::Md5, &[])?);
    for (key, bytes) in [("empty/", ""), ("sub/", ""), ("sub/a", "a")] {
        site.server.put(key, Object::bytes(bytes));
    }
    let flip =
        site.server.faults().add(Rule::new(Fault::Flip { offset: 3 }).operation(Operation::Get).key(FILE));
    expect_failure(&site.of(&address(&site)), MISSING, "25f9e794323b453885f5181f1b624d0b")?;
    flip.remove();
    site.of(&address(&site)).run()?.expect_status(exit::OK)?;
    ensure!(
        site.path("model/empty").is_dir() && fs::read(site.path("model/sub/a"))? == b"a",
        "wrong folders"
    );
    Ok(())
}

#[test]
fn a_sas_on_the_command_line_reaches_no_process_list_status_or_state() -> anyhow::Result<()> {
    let (site, sas) = (site()?, azure_sas("test-bucket", "rl", LATER));
    let script = format!(
        "cat /proc/$PPID/cmdline model/{FILE} > seen; \"$0\" status --json --model-dir model >> seen"
    );
    let run = AgentCommand::new(&site.path(""))
        .subcommand("run")
        .arg("--sudo")
        .option("--from", format!("{}?{sas}", address(&site)));
    let agent = e2e::agent::Build::UnderTest.binary()?;
    let run = run.option("--model-dir", site.path("model")).command([
        "sh",
        "-c",
        &script,
        &agent.to_string_lossy(),
    ]);
    let ended = run.option("--audit-path", site.path("audit")).run()?;
    ended.expect_status(exit::OK)?;
    let seen = fs::read_to_string(site.path("seen"))?;
    for words in ["test-bucket?***", "123456789", "az://test-bucket@devstoreaccount1/"] {
        ensure!(seen.contains(words), "no '{words}' in {seen}");
    }
    ensure!(fs::read_to_string(site.path("audit"))?.contains(FILE), "no request is in the audit log");
    let found = Command::new("grep").args(["-rlD", "skip", "sig="]).arg(site.path("")).output()?;
    ensure!(
        found.stdout.is_empty() && !ended.log_text().contains("sig="),
        "the SAS is in {found:?} or the log"
    );
    Ok(())
}
