//! Tests of commands that start their engine in a container. The container's client is a stand-in.

use anyhow::ensure;
use e2e::agent::exit;
use e2e::events::named;

use super::machine::{Machine, WAY_CHOSEN};

/// Prints its arguments.
const CLIENT: &str = "#!/bin/sh\necho \"$@\"\n";

#[test]
fn docker_runs_unchanged_and_the_line_has_the_recipe() -> anyhow::Result<()> {
    let machine = Machine::with_hub(&[])?;
    machine.install("docker", CLIENT)?;
    let arguments = "run --gpus all --env=HF_TOKEN=hush vllm/vllm-openai org/name";

    for start in [machine.run(), machine.run_as_root()] {
        let ended =
            start.arg("--on-disk").command(["docker"].into_iter().chain(arguments.split(' '))).run()?;
        ended.expect_status(exit::OK)?;
        ensure!(ended.output.trim() == arguments, "{}", ended.output);

        let log = ended.log_text();
        for part in [
            "docker run --gpus all --env=HF_TOKEN=... -v ossc-cache:/root/.cache -v /",
            ":/ossc-agent:ro --entrypoint /ossc-agent vllm/vllm-openai run ",
            " --on-disk ",
            " vllm serve org/name",
        ] {
            ensure!(log.contains(part), "no `{part}` in {log}");
        }
        machine.wait_until_idle()?;
    }
    Ok(())
}

#[test]
fn an_isolated_apptainer_gets_whole_files_and_their_folder() -> anyhow::Result<()> {
    let machine = Machine::with_bucket()?;
    machine.install("apptainer", CLIENT)?;
    let url = machine.site.origin().path();

    let start = machine.run().env_remove("OSSC_FROM").env_remove("OSS_PATH").arg("--ld-preload=on");
    let ended = start.command(["apptainer", "exec", "--containall", "a.sif", "vllm", "serve", &url]).run()?;
    ended.expect_status(exit::OK)?;

    let words: Vec<_> = ended.output.split(' ').collect();
    let ["exec", bind, "--containall", "a.sif", "vllm", "serve", folder, _] = words[..] else {
        anyhow::bail!("{}\n{}", ended.output, ended.log_text());
    };
    ensure!(bind == format!("--bind={folder}") && folder.starts_with('/'), "{}", ended.output);

    let says_why = named(&ended.log, WAY_CHOSEN)
        .any(|line| line.str_field("way") == "download_first" && line.line().contains("isolated"));
    ensure!(says_why, "{}", ended.log_text());
    machine.wait_until_idle()
}
