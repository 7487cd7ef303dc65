//! Bench: what `ossc-agent trace` costs a start, and how much of it the rows explain.
//!
//! The report is in docs/bench/starts.md.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use xtask::cmd::ChildGuard;

use super::{Case, Engine, Host, LLAMA, Model, POLL, User, VLLM, Way, stop};
use crate::bench::table::{median, sorted};
use crate::bench::{first_token, page, select, turns};
use crate::bench_pages::{self, Conditions, STARTS};

/// The engines have a network of their own.
const PORT: u16 = 8000;
const CASE: Case = Case { way: Way::Present, user: User::Root, is_on_overlay: false };
/// Notes the time in the file `began`, and becomes the engine.
const STAMP: &str = r#"date +%s.%N > began && exec "$0" "$@""#;
/// The name of an engine on the command line and in the page, and its command.
const ENGINES: [(&str, &str, Engine, Model, &str); 3] = [
    ("llama", "llama.cpp", Engine::Llama, Model::Gguf, LLAMA),
    ("transformers", "transformers", Engine::Transformers, Model::Safetensors, "python3 ../answer.py MODEL"),
    ("vllm", "vLLM", Engine::Vllm, Model::Safetensors, VLLM),
];

/// Seconds: from the engine's first instruction to its first token, before that instruction, and of all rows of the trace.
type Sample = [f64; 3];

/// Measures the engines whose names begin with one of `names`, or all, and replaces their tables. Returns them.
pub(crate) fn report(
    names: &[String],
    rounds: usize,
    agent: Option<&Path>,
    conditions: &Conditions,
) -> Result<String> {
    let (engines, host) = (select(&ENGINES, |engine| engine.0, names)?, Host::new(agent)?);
    // The end of the interpreter would count in the trace, but not in the time until the token.
    fs::write(
        host.path().join("answer.py"),
        format!("{}\nimport os; os._exit(0)", first_token::TRANSFORMERS),
    )?;
    let mut report = String::new();
    for &(_, heading, engine, model, line) in engines {
        host.bucket(model)?;
        // This start fills the engine's caches.
        super::renew(&host.home(CASE))?;
        host.sample(engine, model, line, false)?;
        let mut samples = [Vec::new(), Vec::new()];
        for turn in (0..rounds).flat_map(|round| turns(round, 2)) {
            samples[turn].push(host.sample(engine, model, line, turn == 1)?);
            eprintln!("{heading}, {}: {:.2?}", ["alone", "traced"][turn], samples[turn].last());
        }
        let [alone, traced] = samples.each_ref().map(|samples| page::seconds(samples.iter().map(|it| it[0])));
        let of = |turn: usize, value: fn(&Sample) -> f64| median(&sorted(samples[turn].iter().map(value)));
        let ratio = of(1, |it| it[0]) / of(0, |it| it[0]);
        let (attaching, explained) = (of(1, |it| it[1]), of(1, |it| 100.0 * it[2] / it[0]));
        let section = format!(
            "### Tracing {heading}\n\n{conditions}\n\
             | | {rounds} rounds, seconds | ratio | attaching, s | sum of the rows |\n|---|---|---|---|---|\n\
             | alone | {alone} | | | |\n| traced | {traced} | {ratio:.3} | {attaching:.2} | {explained:.1} % |\n\n"
        );
        bench_pages::publish(STARTS, &section, conditions)?;
        report += &section;
    }
    Ok(report)
}

impl Host {
    fn sample(&self, engine: Engine, model: Model, line: &str, is_traced: bool) -> Result<Sample> {
        let (home, port, name) = (self.home(CASE), PORT, self.files(model).display().to_string());
        let trace = home.join("trace.json");
        fs::write(&trace, "")?;
        fs::write(self.path().join("log"), "")?;
        let mut command = self.command(CASE, None)?;
        if is_traced {
            command.args(["ossc-agent", "trace", "--format", "json", "--output"]).arg(&trace);
        }
        let words = line
            .split_whitespace()
            .map(|word| word.replace("PORT", &port.to_string()).replace("MODEL", &name));
        command.args(["sh", "-c", STAMP]).args(words);
        if engine == Engine::Transformers {
            command.stdout(Stdio::piped());
        }
        let now = || SystemTime::now().duration_since(UNIX_EPOCH).map(|time| time.as_secs_f64());
        let (spawned, mut process) = (now()?, ChildGuard::spawn(&mut command)?);
        first_token::wait(process.child(), port, &name).with_context(|| self.log())?;
        let (answered, waiting) = (now()?, Instant::now());
        while is_traced && !fs::read_to_string(&trace)?.contains(r#"{"type":"summary""#) {
            ensure!(waiting.elapsed().as_secs() < 60, "the trace does not end:\n{}", self.log());
            std::thread::sleep(POLL);
        }
        stop(process, &home)?;
        let began: f64 = fs::read_to_string(home.join("began"))?.trim().parse()?;
        let records = fs::read_to_string(trace)?;
        let mut records = records.lines().flat_map(serde_json::from_str::<Value>);
        let start = records.find(|record| record["type"] == "start").unwrap_or_default();
        let rows = start["rows_ns"].as_object().into_iter().flatten().filter_map(|(_, ns)| ns.as_f64());
        Ok([answered - began, began - spawned, rows.sum::<f64>() / 1e9])
    }
}
