//! Tests of URLs in the command of llama.cpp, and of the URLs of adapters.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{AgentCommand, TIMEOUT, exit};
use e2e::eventually::eventually;
use e2e::origin::from_store;
use e2e::scratch::{Scratch, run};
use e2e::{python, user};
use nix::sys::signal::Signal;
use oss_server::{Dialect, Object, Operation};

use super::machine::{Machine, expect_way};
use super::sudo::run_as_sudoer;
use super::url_cache::{agent, expect};
use super::{conda, llama};

/// Prints its arguments on one line. A path is replaced with the content of all files in its folder, in brackets.
const ENGINE: &str = r#"#!/bin/sh
for word; do
    case $word in
        /*.gguf) printf '%s[%s] ' "${word##*/}" "$(cat "${word%/*}"/*)";;
        *=/*) printf '%s=[%s] ' "${word%%=*}" "$(cat "${word#*=}"/*)";;
        *) printf '%s ' "$word";;
    esac
done
"#;
const BUCKET: &str = "oss://test-bucket";

fn machine(objects: &[(&str, &str)]) -> anyhow::Result<Machine> {
    let machine = from_store(Dialect::Oss, Machine::with_bucket)?;
    for name in ["llama-server", "vllm"] {
        machine.install(name, ENGINE)?;
    }
    for (key, text) in objects {
        machine.put(key, text);
    }
    Ok(machine)
}

/// A `run` whose settings name no model.
fn bare(start: AgentCommand) -> AgentCommand {
    start.env_remove("OSSC_FROM").env_remove("OSS_PATH")
}

/// Runs the command line, in which `@` stands for the bucket, and compares what the engine prints.
fn expect_engine(machine: &Machine, start: AgentCommand, line: &str, wanted: &str) -> anyhow::Result<()> {
    let ended = start.command(line.replace('@', BUCKET).split(' ')).run()?;
    ended.expect_status(exit::OK)?;
    ensure!(ended.output.trim() == wanted.replace('@', BUCKET), "{}\n{}", ended.output, ended.log_text());
    machine.wait_until_idle()
}

#[test]
fn llama_cpp_gets_only_the_files_that_its_urls_name() -> anyhow::Result<()> {
    let machine = machine(&[
        ("m-Q4-00001-of-00002.gguf", "a"),
        ("m-Q4-00002-of-00002.gguf", "b"),
        ("m-Q4-00001-of-00001.gguf", "another split"),
        ("m-Q8-00001-of-00002.gguf", "c"),
        ("m-Q8-00002-of-00002.gguf", "d"),
        ("mmproj.gguf", "p"),
        ("tuned/sql.gguf", "s"),
    ])?;
    let line = "llama-server --mmproj @/mmproj.gguf -m @/m-Q4-00001-of-00002.gguf \
                -md @/m-Q8-00001-of-00002.gguf --lora @/tuned/sql.gguf";
    let wanted = "--mmproj mmproj.gguf[p] -m m-Q4-00001-of-00002.gguf[ab] \
                  -md m-Q8-00001-of-00002.gguf[cd] --lora sql.gguf[s] --alias @/m-Q4-00001-of-00002.gguf";

    for start in [machine.run(), run_as_sudoer(&machine)?, machine.run_with_agent()] {
        expect_engine(&machine, bare(start.clone()), line, wanted)?;
        expect_engine(&machine, bare(start).arg("--offline"), line, wanted)?;
        fs::remove_dir_all(machine.home().join(".cache"))?;
    }

    // The files are at the root of the bucket, which could have millions of other objects.
    let listings = machine.site.origin().server().log().select(|entry| entry.operation == Operation::List);
    let are_narrow = listings.iter().all(|entry| entry.query.contains("prefix=m-Q"));
    ensure!(!listings.is_empty() && are_narrow, "{listings:?}");
    Ok(())
}

#[test]
fn llama_cpp_does_not_start_without_a_file() -> anyhow::Result<()> {
    let machine = machine(&[("m.gguf", "a")])?;
    for line in ["-m @/other.gguf", "-m @/other-00001-of-00002.gguf", "-m @/m.gguf -mm @/other.gguf"] {
        let line = format!("llama-server {}", line.replace('@', BUCKET));
        let ended = bare(machine.run()).command(line.split(' ')).run()?;

        ended.expect_status(exit::REFUSED)?;
        let log = ended.log_text();
        ensure!(ended.output.is_empty() && log.contains(&format!("{BUCKET}/other")), "{log}");
    }
    machine.wait_until_idle()
}

#[test]
fn each_adapter_gets_a_folder_beside_any_model() -> anyhow::Result<()> {
    let machine = machine(&[
        ("sql/adapter_model.safetensors", "s"),
        ("sql/checkpoint-5/optimizer.pt", "unread"),
        ("chat/adapter_model.safetensors", "c"),
    ])?;
    let line = "vllm serve /base --lora-modules sql=@/sql chat=@/chat/";
    let wanted = "serve /base --lora-modules sql=[s] chat=[c]";

    expect_engine(&machine, bare(machine.run()), line, wanted)?;
    // These settings name a model, and a folder for it.
    expect_engine(&machine, machine.run(), line, wanted)?;
    ensure!(!machine.site.model_dir().join("adapter_model.safetensors").exists(), "it has an adapter");

    // An adapter that is not in the cache keeps its URL, if the engine can read that.
    let offline = machine.run().arg("--offline");
    expect_engine(&machine, offline, &format!("{line} a=s3://abc/a"), &format!("{wanted} a=s3://abc/a"))
}

#[test]
fn an_engine_does_not_start_on_a_url_that_it_cannot_read() -> anyhow::Result<()> {
    let machine = machine(&[("two/a.gguf", "a"), ("two/b.gguf", "b"), ("none/model.safetensors", "s")])?;
    for (line, status, words) in [
        ("llama-server -m @/two", exit::USAGE, "a.gguf, b.gguf"),
        ("llama-server -m @/none/", exit::USAGE, "has no GGUF model"),
        ("llama-server -m @/two/*.gguf", exit::REFUSED, "a wildcard is not supported"),
        ("llama-server -m @/two/a.gguf?versionId=1", exit::REFUSED, "a query (?NAME=VALUE) is not supported"),
        ("llama-server -m @/two#a", exit::REFUSED, "a fragment (#TEXT) is not supported"),
        ("llama-server -m file:///absent/*.gguf", exit::REFUSED, "a wildcard is not supported"),
        ("llama-server -m /m.gguf -mm @/two", exit::USAGE, "needs a .gguf file"),
        ("env OSS_ENDPOINT=ftp://x llama-server -m @/two/a.gguf", exit::USAGE, "ftp://x"),
        ("vllm serve @/absent", exit::REFUSED, "matches no object"),
        ("vllm serve @/none --distributed-executor-backend ray", exit::USAGE, "cannot read this URL"),
        ("vllm serve /base --lora-modules a=@/absent", exit::REFUSED, "matches no object"),
    ] {
        let ended = bare(machine.run()).command(line.replace('@', BUCKET).split(' ')).run()?;

        ended.expect_status(status).context(line)?;
        let log = ended.log_text();
        ensure!(ended.output.is_empty() && log.contains(words), "{line}: {}\n{log}", ended.output);
    }
    ensure!(machine.site.origin().bytes_sent() == 0, "files were fetched in vain");
    machine.wait_until_idle()
}

#[test]
fn llama_cpp_gets_the_only_model_of_a_folder() -> anyhow::Result<()> {
    let machine = machine(&[
        ("tiny/m-00001-of-00002.gguf", "a"),
        ("tiny/m-00002-of-00002.gguf", "b"),
        ("tiny/mmproj.gguf", "unread"),
        ("tiny/model.safetensors", "unread"),
    ])?;
    let line = "llama-server -m @/tiny";
    let wanted = "-m m-00001-of-00002.gguf[ab] --alias @/tiny";

    for start in [run_as_sudoer(&machine)?, machine.run_with_agent(), machine.run()] {
        fs::remove_dir_all(machine.home().join(".cache")).ok();
        expect_engine(&machine, bare(start.clone()), line, wanted)?;
        expect_engine(&machine, bare(start).arg("--offline"), line, wanted)?;
    }

    expect(&mut agent(&machine, &["verify", &format!("{BUCKET}/tiny")])?, exit::OK)?;

    // A second model may be the start of an upload, so the engine gets its copy.
    machine.put("tiny/new.gguf", "c");
    expect_engine(&machine, bare(machine.run()), line, wanted)
}

#[test]
fn each_command_means_the_whole_series_by_the_url_of_a_part() -> anyhow::Result<()> {
    let machine = machine(&[("m-00001-of-00002.gguf", "a"), ("m-00002-of-00002.gguf", "b")])?;
    let url = format!("{BUCKET}/m-00001-of-00002.gguf");
    let output = |words: &[&str]| expect(agent(&machine, words)?.env_remove("OSS_PATH"), exit::OK);

    let downloaded = output(&["download", "--cache", &url])?;
    let verified = output(&["verify", &url])?;
    ensure!(downloaded.contains("2 files") && verified.contains("2 of 2 files"), "{downloaded}{verified}");
    let report =
        output(&["doctor", "--measure", "0", "run", "--offline", "/bin/env", "llama-server", "-m", &url])?;
    ensure!(report.contains("nothing to fetch"), "{report}");

    let offline = bare(machine.run()).arg("--offline");
    let wanted = "-m m-00001-of-00002.gguf[ab] --alias @/m-00001-of-00002.gguf";
    expect_engine(&machine, offline.clone(), &format!("llama-server -m {url}"), wanted)?;
    machine.install("script", ENGINE)?;
    let from = offline.env_remove("MODEL_DIR").option("--from", &url);
    expect_engine(&machine, from, &format!("script {url}"), "m-00001-of-00002.gguf[ab]")?;

    let listed = output(&["cache", "ls"])?;
    ensure!(listed.matches(&url).count() == 1, "{listed}");
    Ok(())
}

#[test]
fn the_real_llama_server_answers_from_the_url_of_a_series_slow() -> anyhow::Result<()> {
    llama::install()?;
    let machine = machine(&[("tiny/tiny-Q8_0.gguf", "another quantization")])?;
    let models = Scratch::directory()?;
    let bin = format!("{}/bin", conda::PREFIX);

    let mut write = Command::new(python::interpreter()?);
    run(write.args(["-c", include_str!("tiny_gguf.py"), "whole.gguf"]).current_dir(models.path()))?;
    let mut split = Command::new(format!("{bin}/llama-gguf-split"));
    run(split.args(["--split-max-tensors", "8", "whole.gguf", "tiny"]).current_dir(models.path()))?;
    for name in ["tiny-00001-of-00002.gguf", "tiny-00002-of-00002.gguf"] {
        machine.put_object(&format!("tiny/{name}"), Object::bytes(fs::read(models.path().join(name))?));
    }

    let url = format!("{BUCKET}/tiny/tiny-00001-of-00002.gguf");
    let socket = machine.home().join("llama.sock").display().to_string();
    let server = [&format!("{bin}/llama-server"), "-m", &url, "--host", &socket, "--threads", "1"];
    let ask = |path: &str, options: &[&str]| {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--max-time", "60", "--unix-socket", &socket]).args(options);
        Ok::<_, anyhow::Error>(String::from_utf8(
            curl.arg(format!("http://localhost/{path}")).output()?.stdout,
        )?)
    };
    let wait_for_health = |text: &str| {
        eventually(|| {
            let health = ask("health", &[])?;
            ensure!(health.contains(text), "the health is {health}");
            Ok(())
        })
    };

    // The server listens while the store holds back its last file.
    let stall = machine.site.origin().server().faults().add(Machine::stall("*00002-of-00002.gguf"));
    let mut running = bare(machine.run()).command(server).spawn()?;
    expect_way(&running, "preload")?;
    wait_for_health("Loading model")?;
    ensure!(fs::metadata(&socket)?.uid() == user::ID, "another user runs the server");
    stall.release();
    wait_for_health(r#""ok""#)?;

    let request = r#"{"prompt": "abc", "n_predict": 40, "temperature": 0, "ignore_eos": true}"#;
    let answer: serde_json::Value = serde_json::from_str(&ask("completion", &["--data", request])?)?;
    let text = answer["content"].as_str().with_context(|| answer.to_string())?;
    ensure!(text.len() >= 40 && answer["model"] == url, "{answer}");
    ensure!(
        machine.sent_weights(&[true, false]).iter().all(|key| !key.contains("Q8_0")),
        "it has fetched Q8_0"
    );

    running.process().signal(Signal::SIGTERM)?;
    running.process().wait(TIMEOUT)?;
    machine.wait_until_idle()
}

#[test]
fn each_series_of_a_folder_is_a_model_of_its_own() -> anyhow::Result<()> {
    let machine = machine(&[
        ("a-00001-of-00002.gguf", "a"),
        ("a-00002-of-00002.gguf", "b"),
        ("c-00001-of-00002.gguf", "c"),
        ("c-00002-of-00002.gguf", "d"),
    ])?;
    let expect_start = |name: &str, content: &str| {
        let wanted = format!("-m {name}[{content}] --alias @/{name}");
        expect_engine(&machine, bare(machine.run()), &format!("llama-server -m @/{name}"), &wanted)
    };
    expect_start("a-00001-of-00002.gguf", "ab")?;
    expect_start("c-00001-of-00002.gguf", "cd")?;

    let url = |name: &str| format!("{BUCKET}/{name}-00001-of-00002.gguf");
    let output = |words: &[&str]| expect(&mut agent(&machine, words)?, exit::OK);
    let verified = output(&["verify", &url("a")])?;
    ensure!(verified.contains("2 of 2 files"), "{verified}");
    output(&["verify", &url("a").replace("00001-of", "00002-of")])?;

    output(&["cache", "rm", &url("c")])?;
    let listed = output(&["cache", "ls"])?;
    ensure!(listed.contains(&url("a")) && !listed.contains(&url("c")), "{listed}");

    // The model is split anew. Its old URL names nothing, so the engine gets the copy, as from an emptied folder.
    machine.put("a-00001-of-00001.gguf", "ab");
    for key in ["a-00001-of-00002.gguf", "a-00002-of-00002.gguf"] {
        machine.site.origin().server().delete(key);
    }
    expect_start("a-00001-of-00002.gguf", "ab")
}

#[test]
fn a_series_in_a_local_folder_is_known_by_the_url_of_its_part() -> anyhow::Result<()> {
    let machine = machine(&[])?;
    let folder = machine.home().join("share");
    fs::create_dir(&folder)?;
    for (name, text) in
        [("m-00001-of-00002.gguf", "first"), ("m-00002-of-00002.gguf", "second"), ("other.gguf", "other")]
    {
        fs::write(folder.join(name), text)?;
    }

    let url = format!("file://{}/m-00001-of-00002.gguf", folder.display());
    let wanted = format!("-m m-00001-of-00002.gguf[firstsecond] --alias {url}");
    expect_engine(&machine, bare(machine.run()), &format!("llama-server -m {url}"), &wanted)?;

    let verified = expect(&mut agent(&machine, &["verify", &url])?, exit::OK)?;
    ensure!(verified.contains("2 of 2 files"), "{verified}");
    Ok(())
}
