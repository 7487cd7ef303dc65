//! Tests of settings and credentials files in the forms that users write.
//!
//! Valid settings must load the model into the intended directory. For invalid ones, the agent must name the setting
//! and load nothing. Host names are resolved with files of the test.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{AgentCommand, AgentOutput, exit};
use e2e::doctor::{self, DoctorReport};
use e2e::events::named;
use e2e::origin::{from_store, shards};
use e2e::scratch::FileSystem;
use e2e::test_node::TestNode;
use oss_server::{ACCESS_KEY_ID, ACCESS_KEY_SECRET, Authorization, Config, Dialect, Operation};

use crate::MIB;

/// Shell command that starts the agent with another /etc/hosts and /etc/resolv.conf, from the directory $0.
const PRIVATE_RESOLVER: &str = "mount --bind \"$0/hosts\" /etc/hosts && \
                                mount --bind \"$0/resolv.conf\" /etc/resolv.conf && exec \"$@\"";

fn site() -> anyhow::Result<TestNode> {
    TestNode::new(FileSystem::Ext4, Config::default(), shards(2, 3 * MIB))
}

/// Loads the model, verifies the files in the model directory, and removes them.
fn load(site: &TestNode, start: &AgentCommand) -> anyhow::Result<AgentOutput> {
    let ended = start.clone().arg("--exit-when-complete").run()?;
    ended.expect_status(exit::OK)?;
    site.verify_files()?;
    fs::remove_dir_all(site.model_dir())?;
    fs::create_dir(site.model_dir())?;
    let strays: Vec<_> = fs::read_dir(site.state_dir())?.flatten().map(|entry| entry.file_name()).collect();
    let strays: Vec<_> =
        strays.iter().filter(|name| name.to_string_lossy().contains(['"', '\'', '~'])).collect();
    ensure!(strays.is_empty(), "files in the working directory: {strays:?}");
    Ok(ended)
}

fn without_keys(start: AgentCommand) -> AgentCommand {
    start.env_remove("OSS_ACCESS_KEY_ID").env_remove("OSS_ACCESS_KEY_SECRET")
}

#[test]
fn quoted_and_tilde_paths_mean_the_same_directory() -> anyhow::Result<()> {
    let site = site()?;
    let dir = site.model_dir().display().to_string();
    let quoted = |text: &str| format!("\"{text}\"");
    let endpoint = site.origin().server().endpoint().to_string();
    let all = site
        .agent()
        .env("OSS_PATH", quoted(&site.origin().path()))
        .env("OSS_ENDPOINT", format!("'{endpoint}/' "))
        .env("OSS_REGION", "\"oss-cn-hangzhou-internal\"")
        .env("OSS_ACCESS_KEY_ID", quoted(ACCESS_KEY_ID))
        .env("OSS_ACCESS_KEY_SECRET", format!("'{ACCESS_KEY_SECRET}'\r"));
    load(&site, &all.clone().env("MODEL_DIR", quoted(&dir)))?;
    load(&site, &all.clone().env_remove("MODEL_DIR").arg(format!("--model-dir='{dir}'")))?;
    load(&site, &all.env("HOME", site.disk().path()).env("MODEL_DIR", "~/model"))?;
    Ok(())
}

#[test]
fn malformed_settings_are_refused_by_name() -> anyhow::Result<()> {
    let site = site()?;
    for (name, value, message) in [
        ("MODEL_DIR", "\"/models/x", "MODEL_DIR = '\"/models/x': it contains an unmatched quote"),
        ("MODEL_DIR", "$HOME/x", "MODEL_DIR = '$HOME/x': the variable in it was not expanded"),
        ("OSS_PATH", "oss://models/a\nb", "'oss://models/a\\nb' is not an OSS path"),
        ("OSS_ENDPOINT", "a b", "endpoint 'a b' cannot be used"),
    ] {
        let ended = site.agent().env(name, value).arg("--exit-when-complete").run()?;
        ended.expect_status(exit::USAGE)?;
        ensure!(ended.log_text().contains(message), "{name}: {}", ended.log_text());
    }
    Ok(())
}

#[test]
fn settings_that_do_not_fit_the_server_are_named() -> anyhow::Result<()> {
    let site = site()?;
    let plain = site.origin().server().address().to_string();
    let with_tls =
        TestNode::new(FileSystem::Ext4, Config { tls: true, ..Config::default() }, shards(1, MIB))?;
    let tls = format!("http://{}", with_tls.origin().server().address());
    for (name, value, status, parts) in [
        ("OSS_ENDPOINT", plain.as_str(), exit::NETWORK, [plain.as_str(), "http:// before"]),
        ("OSS_ENDPOINT", &format!("https://{plain}"), exit::NETWORK, [&plain, "http:// before"]),
        ("OSS_ENDPOINT", &tls, exit::NETWORK, ["https://", "TLS"]),
        ("OSS_REGION", "beijing", exit::REFUSED, ["OSS_REGION = 'beijing'", "cn-hangzhou"]),
    ] {
        let ended = site.agent().env(name, value).arg("--exit-when-complete").run()?;
        ended.expect_status(status).with_context(|| format!("{name}={value}"))?;
        for part in parts {
            ensure!(ended.log_text().contains(part), "{name}={value}: no {part}: {}", ended.log_text());
        }
    }
    Ok(())
}

#[test]
fn values_of_environment_files_and_short_forms_are_understood() -> anyhow::Result<()> {
    let site = site()?;
    let commented = |value: &str| format!("{value}  # as in a file for EnvironmentFile=");
    let dir = site.model_dir().display().to_string();
    let start = site
        .agent()
        .env("OSS_PATH", commented(&site.origin().path()))
        .env("MODEL_DIR", commented(&format!("\"{dir}\"")))
        .env("OSS_ACCESS_KEY_ID", commented(ACCESS_KEY_ID))
        .env("OSS_ACCESS_KEY_SECRET", format!("{ACCESS_KEY_SECRET} #secret"))
        .option("--log-path", "-")
        .option("--http", "0");
    load(&site, &start)?.expect_event("status_address_bound", &["127.0.0.1"])?;
    ensure!(!site.state_dir().join("-").exists(), "the log is in a file named -");
    let sudo = site.agent().env_remove("OSS_PATH").env("SUDO_COMMAND", "/usr/bin/ossc-agent").run()?;
    sudo.expect_status(exit::USAGE)?;
    ensure!(sudo.log_text().contains("ossc-agent --pid $$ "), "{}", sudo.log_text());
    Ok(())
}

#[test]
fn config_file_is_read_in_the_encodings_of_editors() -> anyhow::Result<()> {
    let site = site()?;
    let file = site.scratch_dir().join("config.json");
    let json = format!(
        "// of this node\n{{\n  \"ossPath\": \"{}\", // the model\n  \"modelDir\": \"'{}'\",\n  \
         \"logLevel\": 1,\n  \"prefetch\": {{ \"vcpus\": 2, }},\n}}\n",
        site.origin().path(),
        site.model_dir().display()
    )
    .replace('\n', "\r\n");
    let wide: Vec<u8> = format!("\u{feff}{json}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [json.as_bytes(), format!("\u{feff}{json}").as_bytes(), &wide] {
        fs::write(&file, bytes)?;
        load(&site, &site.agent().env_remove("OSS_PATH").env_remove("MODEL_DIR").option("--config", &file))?;
    }
    Ok(())
}

#[test]
fn options_that_a_command_cannot_obey_are_refused() -> anyhow::Result<()> {
    let site = site()?;
    let download = site.agent().subcommand("download").arg(site.origin().path()).arg(site.model_dir());
    let verify = site.agent().subcommand("verify");

    for (command, options) in [
        (
            &download,
            &["--in-memory", "--model-dir=m", "--log-path=log", "--pid=1", "--copy-dir=c", "--state-dir=s"][..],
        ),
        (
            &verify,
            &[
                "--threads=1",
                "--peers=a:1",
                "--http=0",
                "--audit-path=a",
                "--log-path=log",
                "--cgroup=c",
                "--expire-time=9",
            ],
        ),
    ] {
        for option in options {
            let ended = command.clone().arg(option).run()?;
            ended.expect_status(exit::USAGE)?;
            let name = option.split('=').next().unwrap_or_default();
            ensure!(ended.log_text().contains(name), "{option}: {}", ended.log_text());
        }
    }
    ensure!(site.origin().request_count(Operation::List) == 0, "a refused command has asked the store");
    Ok(())
}

#[test]
fn run_does_not_drop_the_proxy_of_an_invalid_default_file() -> anyhow::Result<()> {
    let site = site()?;
    let upper = site.scratch_dir().join("etc");
    fs::create_dir_all(upper.join("oss-connector"))?;
    fs::write(upper.join("oss-connector/config.json"), r#"{"origin_proxy": "http://u:HUSH@127.0.0.1:1"}"#)?;
    let script = r#"mount -t overlay overlay -o "lowerdir=$0:/etc" /etc && exec "$@""#;

    // Only the command names the model, so no other setting of the file is needed.
    let run = site.agent().env_remove("OSS_PATH").subcommand("run");
    let run = run.command(["vllm", "serve", &site.origin().path()]);
    let log = run
        .wrapped_by(["unshare", "--mount", "sh", "-c", script, &upper.to_string_lossy()])
        .run()?
        .log_text();
    ensure!(log.contains("originProxy") && !log.contains("HUSH"), "{log}");
    ensure!(site.origin().request_count(Operation::List) == 0, "a request went past the proxy");
    Ok(())
}

#[test]
fn credentials_files_are_read_as_documented() -> anyhow::Result<()> {
    let site = site()?;
    let file = site.scratch_dir().join("credentials");
    let ini = format!(
        "[default]      # Default credential\r\ntype = access_key\r\n\
         access_key_id = {ACCESS_KEY_ID}     # access key id\r\n\
         access_key_secret = \"{ACCESS_KEY_SECRET}\"  # secret\r\n"
    );
    let json = format!(
        "\u{feff}{{\"accessKeyId\": \"{ACCESS_KEY_ID}\", \"access_key_secret\": \"{ACCESS_KEY_SECRET}\",}}"
    );
    for text in [ini, json] {
        fs::write(&file, text)?;
        load(&site, &without_keys(site.agent()).option("--credentials-file", &file))?;
    }
    Ok(())
}

#[test]
fn missing_region_is_read_from_oss() -> anyhow::Result<()> {
    let site = site()?;
    load(&site, &site.agent().env_remove("OSS_REGION"))?
        .expect_event("region_discovered", &["cn-hangzhou"])?;
    let old = site.origin().server().log().select(|entry| entry.authorization != Authorization::V4Header);
    ensure!(old.len() == 1 && old[0].query.contains("location"), "{old:#?}");
    Ok(())
}

/// Writes the files for [`PRIVATE_RESOLVER`], with which only this host name is found. Returns the endpoint there.
fn name_server(site: &TestNode, name: &str) -> anyhow::Result<String> {
    let dir = site.scratch_dir();
    fs::write(dir.join("hosts"), format!("127.0.0.1 {name}\n"))?;
    fs::write(dir.join("resolv.conf"), "nameserver 127.0.0.1\noptions timeout:1 attempts:1\n")?;
    Ok(site.origin().server().endpoint().replace("127.0.0.1", name))
}

/// The agent with the server at this host name.
fn agent_at(site: &TestNode, name: &str) -> anyhow::Result<AgentCommand> {
    let endpoint = name_server(site, name)?;
    let dir = site.scratch_dir().display().to_string();
    let start = site.agent().env("OSS_ENDPOINT", endpoint);
    Ok(start.wrapped_by(["unshare", "--mount", "sh", "-c", PRIVATE_RESOLVER, &dir]))
}

#[test]
fn an_endpoint_that_begins_with_the_bucket_is_named() -> anyhow::Result<()> {
    let site = site()?;
    let ended = agent_at(&site, "test-bucket.gateway.test")?.arg("--exit-when-complete").run()?;
    ended.expect_status(exit::REFUSED)?;
    let port = site.origin().server().address().port();
    let advice = format!(
        "OSS_ENDPOINT = 'test-bucket.gateway.test:{port}' begins with the name of the bucket: write \
         'gateway.test:{port}'"
    );
    ensure!(ended.log_text().contains(&advice), "{}", ended.log_text());
    Ok(())
}

#[test]
fn path_style_is_used_when_the_bucket_host_is_not_found() -> anyhow::Result<()> {
    let site = site()?;
    let start = agent_at(&site, "localhost")?;
    let selected = |ended: &AgentOutput| named(&ended.log, "path_style_selected").count();
    let ended = load(&site, &start)?;
    ensure!(selected(&ended) > 0, "{}", ended.log_text());
    let ended = load(&site, &start.arg("--path-style"))?;
    ensure!(selected(&ended) == 0, "{}", ended.log_text());
    Ok(())
}

/// The files of the tools in docs/guides/migrating.md.
#[test]
fn credentials_files_of_other_tools_are_accepted() -> anyhow::Result<()> {
    let site = site()?;
    let endpoint = site.origin().server().endpoint().to_string();
    let home = site.scratch_dir();
    let write = |name: &str, text: String| -> anyhow::Result<_> {
        let path = home.join(name);
        fs::create_dir_all(path.parent().unwrap_or(Path::new("/")))?;
        fs::write(&path, text).with_context(|| path.display().to_string())?;
        Ok(path)
    };
    // ossutil config
    let ossutil = write(
        ".ossutilconfig",
        format!(
            "[Credentials]\nlanguage=EN\nendpoint={endpoint}\naccessKeyID={ACCESS_KEY_ID}\n\
             accessKeySecret={ACCESS_KEY_SECRET}\n"
        ),
    )?;
    // ossfs 1 and 2
    let ossfs_1 = write("passwd-ossfs", format!("test-bucket:{ACCESS_KEY_ID}:{ACCESS_KEY_SECRET}\n"))?;
    let ossfs_2 = write(
        "ossfs2.conf",
        format!(
            "# bucket\n--oss_endpoint={endpoint}\n--oss_bucket=test-bucket\n--oss_access_key_id={ACCESS_KEY_ID}\n\
             --oss_access_key_secret={ACCESS_KEY_SECRET}\n"
        ),
    )?;
    for file in [ossutil, ossfs_1, ossfs_2] {
        load(&site, &without_keys(site.agent()).option("--credentials-file", file))?;
    }
    // OSS Connector: its variables, its config.json, and the credentials in the home directory.
    let config = write(
        "config.json",
        "{\n    \"logLevel\": 1,\n    \"logPath\": \"\",\n    \"auditPath\": \"\",\n    \"expireTimeSec\": 120,\n    \
         \"prefetch\": {\n        \"vcpus\": 4,\n        \"workers\": 4\n    },\n    \
         \"fastList\": {\n        \"vcpus\": 1,\n        \"workers\": 4\n    }\n}\n"
            .to_owned(),
    )?;
    write(
        ".alibabacloud/credentials",
        format!(
            "{{\n  \"AccessKeyId\": \"{ACCESS_KEY_ID}\",\n  \"AccessKeySecret\": \"{ACCESS_KEY_SECRET}\",\n  \
             \"SecurityToken\": \"\",\n  \"Expiration\": \"2099-01-02T00:00:00Z\"\n}}\n"
        ),
    )?;
    let start = without_keys(site.agent()).env("HOME", &home).env("ENABLE_CONNECTOR", "1");
    load(&site, &start.option("--config", config))?;
    Ok(())
}

#[test]
fn lines_for_the_journal_have_priorities() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(1, 5))?;
    let start = |variable: &str| {
        let script = format!("{variable} exec \"$0\" \"$@\"");
        let wrapped = site.agent().wrapped_by(["sh", "-c", &script]);
        wrapped.env("OSS_ACCESS_KEY_SECRET", "wrong").arg("--exit-when-complete").run()
    };
    let ended = start("JOURNAL_STREAM=$(stat -L -c %d:%i /proc/self/fd/2)")?;
    ended.expect_status(exit::REFUSED)?;
    let text = ended.log_text();
    let failed = text.lines().find(|line| line.contains("agent_failed")).context("no error")?;
    ensure!(failed.contains("<3>{"), "{text}");
    // Standard error is another stream, such as a file.
    let ended = start("JOURNAL_STREAM=1:1")?;
    ensure!(!ended.log_text().contains("<3>"), "{}", ended.log_text());
    Ok(())
}

#[test]
fn settings_of_aws_clients_load_from_s3() -> anyhow::Result<()> {
    from_store(Dialect::S3, || {
        let site = site()?;
        let home = site.scratch_dir();
        let endpoint = site.origin().server().endpoint();
        fs::create_dir_all(home.join(".aws"))?;
        fs::write(
            home.join(".aws/credentials"),
            format!(
                "[ml]\naws_access_key_id = {ACCESS_KEY_ID}\naws_secret_access_key = {ACCESS_KEY_SECRET}\n"
            ),
        )?;
        // Everything but the name of the model and of the profile comes from the files.
        let files = |config: String| {
            fs::write(home.join(".aws/config"), config)?;
            anyhow::Ok(
                ["AWS_ENDPOINT_URL", "AWS_REGION", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"]
                    .into_iter()
                    .fold(site.agent(), AgentCommand::env_remove)
                    .env("HOME", &home)
                    .env("AWS_ENDPOINT_URL", "")
                    .env("AWS_PROFILE", "ml")
                    .env("AWS_EC2_METADATA_DISABLED", "true"),
            )
        };
        let ended = load(&site, &files(format!("[profile ml]\nendpoint_url = {endpoint}\n"))?)?;
        ended.expect_event("credentials_found", &["AWS profile ml"])?;
        let keys =
            format!("{{\"AccessKeyId\": \"{ACCESS_KEY_ID}\", \"SecretAccessKey\": \"{ACCESS_KEY_SECRET}\"}}");
        fs::remove_file(home.join(".aws/credentials"))?;
        let by_program =
            format!("[profile ml]\nendpoint_url = {endpoint}\ncredential_process = echo '{keys}'\n");
        load(&site, &files(by_program)?)?;
        Ok(())
    })
}

/// A store that has no names for its buckets.
#[test]
fn doctor_finds_out_where_requests_have_the_bucket() -> anyhow::Result<()> {
    from_store(Dialect::S3, || {
        let site = site()?;
        let endpoint = name_server(&site, "gateway.test")?;
        let doctor = doctor::command(&site, &["--json", "--measure=0", "--addressing", "host"])?;
        let mut wrapped = Command::new("unshare");
        wrapped.args(["--mount", "sh", "-c", PRIVATE_RESOLVER]).arg(site.scratch_dir());
        wrapped.arg(doctor.get_program()).args(doctor.get_args()).env_clear();
        wrapped.envs(doctor.get_envs().filter_map(|(name, value)| Some((name, value?))));
        let report = DoctorReport::from_command(wrapped.env("AWS_ENDPOINT_URL", endpoint))?;
        let check = report.check("endpoint")?;
        ensure!(check["advice"].as_str().is_some_and(|text| text.contains("--addressing path")), "{check}");
        Ok(())
    })
}
