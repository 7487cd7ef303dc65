//! Bench: loads a modelcar with gzip layers from a distant registry. The report is in docs/bench/sources.md.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use test_network::SERVER;
use test_network::path::{EmulatedPath, Shape};
use xtask::cmd::{self, ChildGuard};
use xtask::setup;

use super::memory::MemoryReserve;
use super::table::{median, sorted};
use crate::bench_pages::Conditions;

const WEIGHTS: &str = "https://huggingface.co/distilbert/distilgpt2/resolve/main/model.safetensors";
/// Jumbo frames, because the emulation would take a processor with packets of 1,500 bytes.
const DISTANT: Shape = Shape { mtu: 9000, ..Shape::new(80, 2000, 50) };
const NEAR: Shape = Shape { mtu: 9000, ..Shape::new(1, 10_000, 10) };
/// The name of each column, its path, and the tag, which is the number of layers.
const CASES: [(&str, Shape, &str); 3] =
    [("one layer", DISTANT, "1"), ("four layers", DISTANT, "4"), ("one layer, near", NEAR, "1")];
/// Each script puts the files of `$IMAGE` into the folder `models`.
const CONTENDERS: [(&str, &str); 4] = [
    (
        "`ossc-agent download`",
        "exec $AGENT download --log-level=warn --endpoint http://$HOST oci://$IMAGE models",
    ),
    ("`crane export \\| tar -x`", "crane export --insecure $IMAGE - | tar -x"),
    (
        "`skopeo copy`, then `tar -xz` of each layer in turn",
        "skopeo --insecure-policy copy --src-tls-verify=false docker://$IMAGE dir:image
        find image -size +1M | xargs -n 1 tar -xzf",
    ),
    (
        "`skopeo copy`, then `tar -xz` of all layers at once",
        "skopeo --insecure-policy copy --src-tls-verify=false docker://$IMAGE dir:image
        find image -size +1M | xargs -P 4 -n 1 tar -xzf",
    ),
];
/// Makes the four parts of the weights.
const SPLIT: &str =
    "mkdir models; curl -sSfL $WEIGHTS -o weights; split -n 4 -d weights models/part; rm weights";
/// Pushes them in one layer and in four.
const PUSH: &str = "tar -cf all.tar models; for part in models/*; do tar -cf ${part#*/}.tar $part; done
    crane append --insecure -f all.tar -t $HOST/model:1
    crane append --insecure $(printf -- '-f %s ' part*.tar) -t $HOST/model:4
    rm *.tar";

struct Bench<'a> {
    scratch: &'a Path,
    agent: PathBuf,
    tools: PathBuf,
}

/// Runs the measurement and returns the report.
pub(super) fn report(
    rounds: usize,
    agent: Option<&Path>,
    conditions: &Conditions,
    scratch: &Path,
) -> Result<String> {
    setup::registry()?;
    let agent =
        agent.map_or_else(|| Ok(cmd::root().join("target/release/ossc-agent")), std::path::absolute)?;
    let bench = Bench { scratch, agent, tools: setup::image_tools()? };
    let config = json!({"version": 0.1, "storage": {"filesystem": {"rootdirectory": scratch.join("data")}}, "http": {"addr": ":5000"}});
    fs::write(scratch.join("config.yml"), config.to_string())?;
    cmd::run(bench.shell(scratch).env("WEIGHTS", WEIGHTS).args(["sh", "-ec", SPLIT]))?;
    bench.with_registry(NEAR, || cmd::run_quietly(bench.shell(scratch).args(["sh", "-ec", PUSH])))?;
    let mut samples = CONTENDERS.map(|_| CASES.map(|_| Vec::new()));
    for round in 0..rounds {
        for (column, (case, shape, tag)) in CASES.into_iter().enumerate() {
            // With one layer, the last two are the same.
            let count = CONTENDERS.len() - usize::from(tag == "1");
            for ((name, script), samples) in CONTENDERS.iter().zip(&mut samples).take(count) {
                let (seconds, mib) = bench.with_registry(shape, || bench.measure(script, tag))?;
                eprintln!("round {round}, {case}, {name}: {seconds:.2} s, {mib:.0} MiB");
                samples[column].push((seconds, mib));
            }
        }
    }
    let mut table =
        format!("| | {} | memory, MiB |\n|---|---|---|---|---|\n", CASES.map(|case| case.0).join(" | "));
    let medians =
        samples.each_ref().map(|row| row.each_ref().map(|all| median(&sorted(all.iter().map(|it| it.0)))));
    for (((name, _), row), samples) in CONTENDERS.iter().zip(medians).zip(&samples) {
        let cell = |((seconds, own), all): ((&f64, f64), &Vec<_>)| {
            if all.is_empty() { String::new() } else { format!("{seconds:.2} ({:.2})", own / seconds) }
        };
        let cells: Vec<_> = row.iter().zip(medians[0]).zip(samples).map(cell).collect();
        let memory = samples.iter().flatten().map(|it| it.1).fold(0.0, f64::max);
        table += &format!("| {name} | {} | {memory:.0} |\n", cells.join(" | "));
    }
    let bytes: u64 =
        fs::read_dir(scratch.join("models"))?.flatten().flat_map(|it| it.metadata()).map(|it| it.len()).sum();
    Ok(format!(
        "## Compressed layers\n\n\
         Written by `cargo xtask bench --layers`. Medians of {rounds} interleaved rounds, in seconds; in brackets, ossc's share of that time.\n\n\
         {conditions}\n\
         The model is the {} MB of distilgpt2's weights in four files, which `crane append` has compressed with gzip. Docker's registry sends them over an emulated path \
         with a round trip of {} ms and {} Mbit/s, or near with {} ms and {} Mbit/s. Memory is the largest resident set of a process in any round.\n\n{table}\n\
         Near, one decoder's thread is the limit: it writes {:.0} MB/s of files on this machine, which also runs the registry and the path.\n",
        bytes / 1_000_000,
        DISTANT.rtt.as_millis(),
        DISTANT.mbit,
        NEAR.rtt.as_millis(),
        NEAR.mbit,
        bytes as f64 / 1e6 / medians[0][2],
    ))
}

impl Bench<'_> {
    /// The program `env`, with the variables of the scripts.
    fn shell(&self, dir: &Path) -> Command {
        let mut shell = Command::new("env");
        shell
            .env("PATH", format!("{}:/usr/bin:/bin", self.tools.display()))
            .env("HOST", format!("{SERVER}:5000"));
        shell.env("AGENT", &self.agent).env("NO_PROXY", SERVER).env_remove("SUDO_UID").current_dir(dir);
        shell
    }

    /// Does `work` on a thread whose only route is a new path to a new registry.
    fn with_registry<T: Send>(&self, shape: Shape, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        let run = || {
            let (path, config) = (EmulatedPath::new(shape)?, self.scratch.join("config.yml"));
            let mut server = Command::new("docker-registry");
            server.arg("serve").arg(config).stdout(Stdio::null()).stderr(Stdio::null());
            let _server = path.on_server(move || ChildGuard::spawn(&mut server))??;
            let is_up = |_| {
                std::thread::sleep(Duration::from_millis(50));
                std::net::TcpStream::connect(format!("{SERVER}:5000")).is_ok()
            };
            ensure!((0..200).any(is_up), "the registry does not answer");
            work()
        };
        std::thread::scope(|scope| scope.spawn(run).join()).ok().context("the thread has panicked")?
    }

    /// Returns the seconds and the mebibytes of a script, and checks its files.
    fn measure(&self, script: &str, tag: &str) -> Result<(f64, f64)> {
        let target = tempfile::tempdir_in(self.scratch)?;
        // skopeo stores the layers and the files.
        let (_reserve, mut shell) = (MemoryReserve::fill(1 << 30)?, self.shell(target.path()));
        shell.env("IMAGE", format!("{SERVER}:5000/model:{tag}"));
        cmd::run_quietly(shell.args(["time", "-o", "usage", "-f", "%e %M", "sh", "-ec", script]))?;
        cmd::run(self.shell(target.path()).args(["diff", "-r", "--exclude=.ossc", "models", "../models"]))?;
        let usage = fs::read_to_string(target.path().join("usage"))?;
        let (seconds, kib) = usage.trim().split_once(' ').context("no figures of time(1)")?;
        Ok((seconds.parse()?, kib.parse::<f64>()? / 1024.0))
    }
}
