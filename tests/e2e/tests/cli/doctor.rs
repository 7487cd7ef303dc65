//! Tests that `ossc-agent doctor` detects problems before a load, and changes nothing.
//!
//! `e2e::doctor` has the problems, and tests each alone on a new test node. `cargo xtask vm` also runs the doctor on
//! other kernels, and under lockdown.

use std::net::TcpListener;
use std::process::Command;

use anyhow::ensure;
use e2e::agent::{ALL_COMPLETE, Build, exit};
use e2e::cluster::Cluster;
use e2e::doctor::{self, DoctorReport};
use e2e::origin::{from_store, shards};
use e2e::scratch::{FileSystem, Scratch};
use e2e::test_node::TestNode;
use oss_server::{ACCESS_KEY_ID, Config, Dialect, Fault, HubConfig, Operation, Rule};

use crate::MIB;

#[test]
fn doctor_detects_each_problem_slow() -> anyhow::Result<()> {
    let undetected = doctor::undetected_problems();
    ensure!(undetected.is_empty(), "{}", undetected.join("\n\n"));
    Ok(())
}

#[test]
fn doctor_inspects_a_process_of_another_user() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(1, MIB))?;
    let doctor = doctor::command(&site, &["--json", "--measure=0"])?;
    let _other = e2e::process::Process::spawn(e2e::user::command("sleep").arg("1000"))?;
    for (without, verdict, words) in [
        ("-mknod", "ok", "user 65534"),
        // As in the packaged unit and in a pod, where the doctor cannot start such a process itself.
        ("-setuid,-setgid", "ok", "sees the system calls"),
        ("-dac_read_search,-dac_override", "warn", "waits for the whole file"),
    ] {
        let mut less = Command::new("setpriv");
        less.args(["--bounding-set", without]).arg(doctor.get_program()).args(doctor.get_args()).env_clear();
        less.envs(doctor.get_envs().filter_map(|(name, value)| Some((name, value?))));
        DoctorReport::from_command(&mut less)?.expect_finding(("other users", verdict, words))?;
    }
    Ok(())
}

#[test]
fn doctor_checks_that_peers_accept_this_node() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(1, 4 * MIB))?;
    let cluster = Cluster::new(1, Config::default(), shards(1, 4 * MIB))?;
    let agent = cluster.agent(0).spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    let seed = cluster.address(0).to_string();
    let name = format!("peer {seed}");
    let arguments = ["--peers-listen", "127.0.0.1:0", "--peers", &seed, "--insecure-peers"];
    let other = [&arguments[..], &["--peers-cluster", "another"]].concat();
    DoctorReport::run(&site, &arguments)?.expect_finding((&name, "ok", "answers in"))?;
    DoctorReport::run(&site, &other)?.expect_finding((&name, "fail", "do not accept each other"))?;
    agent.terminate()?.expect_status(exit::OK)?;
    DoctorReport::run(&site, &arguments)?.expect_finding((&name, "warn", "no answer from"))
}

#[test]
fn doctor_passes_a_working_machine_and_changes_nothing() -> anyhow::Result<()> {
    let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(2, 8 * MIB))?;
    let arguments = ["--json", "--measure=1", "--nic", "127.0.0.1"];
    let report = DoctorReport::from_command(&mut doctor::command(&site, &arguments)?)?;
    ensure!(report.status.success(), "{report:#?}");
    ensure!(report.json["version"] == 1, "{report:#?}");
    ensure!(report.check("gate")?["seen"].as_str().is_some_and(|seen| seen.starts_with("pre-content")));
    ensure!(report.check("list")?["seen"].as_str().is_some_and(|seen| seen.starts_with("2 objects")));
    for name in [
        "other fanotify marks",
        "read",
        "throughput 127.0.0.1",
        "time to load",
        "free space",
        "memory",
        "eBPF",
        "clock",
    ] {
        let check = report.check(name)?;
        ensure!(check["verdict"] != "fail", "{check}");
    }
    ensure!(site.model_dir().read_dir()?.next().is_none(), "the model directory is no longer empty");
    let text = String::from_utf8(doctor::command(&site, &["--measure=0"])?.output()?.stdout)?;
    ensure!(text.starts_with("kernel\n  ok ") && text.contains(" 0 failed"), "{text}");
    Ok(())
}

#[test]
fn doctor_opens_no_connection_offline() -> anyhow::Result<()> {
    let site = from_store(Dialect::HuggingFace, || {
        TestNode::new(FileSystem::Ext4, Config::default(), shards(1, MIB))
    })?;
    let peer = TcpListener::bind("127.0.0.1:0")?;
    peer.set_nonblocking(true)?;
    let seed = peer.local_addr()?.to_string();

    let with_peer = || doctor::command(&site, &["--json", "--peers", &seed, "--insecure-peers"]);
    let expect_offline = |command: &mut Command| {
        DoctorReport::from_command(command)?.expect_finding(("offline", "ok", "no source and no peer"))
    };
    expect_offline(with_peer()?.arg("--offline"))?;
    expect_offline(with_peer()?.env("OSSC_OFFLINE", "1"))?;
    expect_offline(with_peer()?.env("HF_HUB_OFFLINE", "1"))?;
    expect_offline(with_peer()?.env_clear().env("OSSC_OFFLINE", "1"))?;

    let log = site.origin().server().log();
    ensure!(log.connections() == 0, "the hub was asked");
    ensure!(peer.accept().is_err(), "the peer was asked");

    DoctorReport::run(&site, &[])?.expect_finding(("list", "ok", "object"))?;
    ensure!(log.connections() > 0, "the hub counts no connections");
    Ok(())
}

#[test]
fn doctor_runs_without_a_configuration() -> anyhow::Result<()> {
    let mut command = Command::new(Build::UnderTest.binary()?);
    let report = DoctorReport::from_command(command.args(["doctor", "--json"]).env_clear())?;
    ensure!(report.check("settings")?["verdict"] == "fail", "{report:#?}");
    ensure!(report.check("privileges")?["verdict"] == "ok", "{report:#?}");
    ensure!(report.status.code() == Some(exit::INTERNAL), "{report:#?}");
    Ok(())
}

/// What is wrong, and parts of the finding and of the advice.
type Mistake = (fn(&TestNode), &'static [&'static str], &'static str, &'static str);

#[test]
fn doctor_names_what_is_wrong_with_s3_slow() -> anyhow::Result<()> {
    fn refuse(site: &TestNode, status: u16, code: &str) {
        let fault = Fault::Error { status, code: code.to_owned() };
        site.origin().server().faults().add(Rule::new(fault).operation(Operation::List));
    }
    let mistakes: [Mistake; 7] = [
        (|_| {}, &["--credentials", "anonymous"], "AccessDenied", "AWS_ACCESS_KEY_ID"),
        (
            |site| site.origin().server().keys().remove(ACCESS_KEY_ID),
            &[],
            "InvalidAccessKeyId",
            "access key id",
        ),
        (
            |site| site.origin().server().keys().add(ACCESS_KEY_ID, "another secret"),
            &[],
            "SignatureDoesNotMatch",
            "its secret",
        ),
        (|site| refuse(site, 403, "AccessDenied"), &[], "AccessDenied", "s3:ListBucket"),
        (|site| refuse(site, 301, "PermanentRedirect"), &[], "PermanentRedirect", "another region"),
        (|_| {}, &["--from", "s3://elsewhere/model/"], "NoSuchBucket", "check bucket"),
        (
            |site| {
                let page =
                    Fault::Document { status: 200, text: "<html><body>Console</body></html>".to_owned() };
                site.origin().server().faults().add(Rule::new(page).operation(Operation::List));
            },
            &[],
            "listing",
            "does not speak the protocol",
        ),
    ];
    from_store(Dialect::S3, || {
        for (set_up, arguments, seen, advice) in mistakes {
            let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(1, MIB))?;
            set_up(&site);
            let report = DoctorReport::run(&site, arguments)?;
            report.expect_finding(("list", "fail", seen))?;
            let list = report.check("list")?;
            ensure!(list["advice"].as_str().is_some_and(|text| text.contains(advice)), "{list}");
        }
        let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(1, MIB))?;
        let report = DoctorReport::run(&site, &["--region", "eu-north-1"])?;
        report.expect_finding(("region", "warn", "not in eu-north-1"))?;
        Ok(())
    })
}

#[test]
fn doctor_names_what_is_wrong_with_a_hub() -> anyhow::Result<()> {
    fn answer(site: &TestNode, fault: Fault) {
        site.origin().server().faults().add(Rule::new(fault).operation(Operation::List));
    }
    const ANONYMOUS: &[&str] = &["--credentials", "anonymous"];
    let mistakes: [Mistake; 5] = [
        (|_| {}, ANONYMOUS, "RepoNotFound", "or it is private"),
        (|_| {}, &["--from", "hf://org/other"], "RepoNotFound", "no model org/other"),
        (|_| {}, &["--from", "hf://org/name@v2"], "RevisionNotFound", "commit 'v2'"),
        (
            |site| {
                answer(site, Fault::Error { status: 429, code: "TooManyRequests".to_owned() });
                let (name, value) = ("RateLimit".to_owned(), "\"api\";r=0;t=123".to_owned());
                answer(site, Fault::Header { name, value });
            },
            &[],
            "429",
            "wait 123 s",
        ),
        (
            |site| {
                let text = "<html><body>Welcome</body></html>".to_owned();
                answer(site, Fault::Document { status: 200, text });
            },
            &[],
            "not that of a hub",
            "HF_ENDPOINT",
        ),
    ];
    from_store(Dialect::HuggingFace, || {
        for (set_up, arguments, seen, advice) in mistakes {
            let site = TestNode::new(FileSystem::Ext4, Config::default(), shards(1, MIB))?;
            set_up(&site);
            let report = DoctorReport::run(&site, arguments)?;
            report.expect_finding(("list", "fail", seen))?;
            let list = report.check("list")?;
            ensure!(list["advice"].as_str().is_some_and(|text| text.contains(advice)), "{list}");
        }
        // Everybody may see which files a gated model has.
        let hub = HubConfig { gated: true, ..HubConfig::default() };
        let gated = Config { public: true, hub, ..Config::default() };
        let site = TestNode::new(FileSystem::Ext4, gated, shards(1, MIB))?;
        let report = DoctorReport::run(&site, ANONYMOUS)?;
        report.expect_finding(("read", "fail", "GatedRepo"))?;
        let read = report.check("read")?;
        ensure!(
            read["advice"].as_str().is_some_and(|text| text.contains("accept the model's terms")),
            "{read}"
        );
        Ok(())
    })
}

#[test]
fn doctor_tries_a_peer_for_any_user_and_without_a_model() -> anyhow::Result<()> {
    const KEY: (&str, &str) = ("OSSC_PEERS_KEY", "a key of more than 16 bytes");
    let cluster = Cluster::new(1, Config::default(), shards(1, MIB))?;
    let agent = cluster.agent_with_peers(0).env(KEY.0, KEY.1).spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    let seed = cluster.address(0).to_string();
    let expect = |key: Option<(&str, &str)>, verdict, words| {
        let mut doctor = e2e::user::command(Build::UnderTest.binary()?);
        doctor.args(["doctor", "--json"]).env_clear().env("OSSC_PEERS", &seed).envs(key);
        DoctorReport::from_command(&mut doctor)?.expect_finding((&format!("peer {seed}"), verdict, words))
    };
    expect(Some(KEY), "ok", "answers in")?;
    expect(None, "fail", "do not accept each other")?;
    agent.terminate()?.expect_status(exit::OK)?;
    expect(None, "warn", "no answer from")
}

#[test]
fn doctor_reports_a_broken_configuration_file_although_peers_are_named() -> anyhow::Result<()> {
    let cluster = Cluster::new(1, Config::default(), shards(1, MIB))?;
    let scratch = Scratch::directory()?;
    let broken = scratch.path().join("broken.json");
    std::fs::write(&broken, r#"{"from": "oss://models/m/" "modelDir": "/srv/m"}"#)?;

    for config in [broken, scratch.path().join("absent.json")] {
        let mut doctor = Command::new(Build::UnderTest.binary()?);
        doctor.args(["doctor", "--json", "--config"]).arg(&config);
        doctor.env_clear().env("OSSC_PEERS", cluster.address(0).to_string());
        let report = DoctorReport::from_command(&mut doctor)?;

        ensure!(report.status.code() == Some(exit::INTERNAL), "{:#}", report.json);
        report.expect_finding(("settings", "fail", &config.to_string_lossy()))?;
        report.check("kernel")?;
    }
    Ok(())
}
