//! Bench: what a start during the download gains, and what the learned order gains.
//!
//! The report is docs/bench/overlap.md. The table of vLLM also goes into the picture of the READMEs. `host` starts the engines.

mod host;

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};

pub(super) use self::host::traced::report as trace_report;
use self::host::{Case, Engine, Host, Model, User, Way};
use super::columns::NetworkPath;
use super::contenders::Tool;
use super::results::{Cell, Measured, Results};
use super::table::{median, sorted};
use super::{machine, page, quotes, select, turns};
use crate::cmd;
use crate::server::{Dialect, Server, Settings};

const PAGE: &str = "docs/bench/overlap.md";
const LATENCY_MS: u32 = 30;
/// Bytes per second of the fastest link, that of the column `llama`. The test server shares the processors with the engine.
const MAX_LINK_RATE: u64 = 250_000_000;

const METHOD: &str = "\
## Method

- **One effect.** The engine's own files are in memory with their bytecode, its caches are those of an earlier start, and `run` has `--no-warm`.
- **The model** is GPT-2 in one file, in the S3 dialect of the test server, which answers after 30 ms. Its `config.json` names no data type, so
  [vLLM reads the header early](../reference/readers.md#programs-that-only-read).
- **The link** needs as long for the weights as the engine did, in one start before the rounds, until it mapped them. That is where a start during the
  download gains most. No link is faster than 250 MB/s, which limits that of llama.cpp: it maps its weights at once.
- **The engines** run on the processor, with a context of 512 tokens, and as an ordinary user unless the row names another one.
  [host.rs](../../xtask/src/bench/overlap/host.rs) has the commands, with the options that shorten vLLM's start.
- **`run`** holds the readers of root in the kernel, and those of the others in its preloaded library; the script for transformers needs `--ld-preload on` for that.
  The bench checks this in the log, and that all rows of a table answer with the same token.
- **The learned order.** The bucket has the weights twice, as openai/whisper-large-v3 has: `model.fp32.safetensors`, and then `model.safetensors` with 16 bits,
  which transformers reads. A first load fetches them in this order until the program asks. Before a second load the files are removed, and the state directory stays.
  `--exclude` gains the same if you know which files the program reads. An order gains nothing for a program that opens its only file at once.
";

/// The name of a row, and its start.
type Row = (&'static str, Case);

const fn row(name: &'static str, way: Way, user: User, is_on_overlay: bool) -> Row {
    (name, Case { way, user, is_on_overlay })
}

const GATE: Row = row("`run` as root", Way::Run, User::Root, false);
const USER: Row = row("`run` as an ordinary user", Way::Run, User::Ordinary, false);
const USER_ON_OVERLAY: Row = row("`run` as an ordinary user, on overlayfs", Way::Run, User::Ordinary, true);
const NO_CAPABILITIES: Row =
    row("`run` as root without capabilities", Way::Run, User::RootWithoutCapabilities, false);
const CONTAINER: Row =
    row("`run` as root without capabilities, on overlayfs", Way::Run, User::RootWithoutCapabilities, true);
const PRESENT: Row = row("the model is already there", Way::Present, User::Ordinary, false);
const S5CMD: Row = row("`s5cmd`, then the engine", Way::S5cmd, User::Ordinary, false);
const STREAMER: Row =
    row("`vllm serve s3://...`, with run:ai's streamer", Way::Streamer, User::Ordinary, false);

const ALL_USERS: &[Row] = &[GATE, USER, USER_ON_OVERLAY, NO_CAPABILITIES, CONTAINER, PRESENT, S5CMD];
/// A second load follows a first one of its user.
const ORDERS: &[Row] = &[
    row("first load, as root", Way::Run, User::Root, false),
    row("second load, as root", Way::RunAgain, User::Root, false),
    row("first load, as an ordinary user", Way::Run, User::Ordinary, false),
    row("second load, as an ordinary user", Way::RunAgain, User::Ordinary, false),
];
/// The rows that the READMEs quote.
const QUOTED: [(Row, Tool); 4] =
    [(USER, Tool::Agent), (S5CMD, Tool::S5cmd), (STREAMER, Tool::Streamer), (PRESENT, Tool::Cached)];

struct Table {
    /// Name on the command line.
    name: &'static str,
    heading: &'static str,
    engine: Engine,
    model: Model,
    rows: &'static [Row],
}

const TABLES: [Table; 5] = [
    Table { name: "llama", heading: "llama.cpp", engine: Engine::Llama, model: Model::Gguf, rows: ALL_USERS },
    Table {
        name: "transformers",
        heading: "transformers",
        engine: Engine::Transformers,
        model: Model::Safetensors,
        rows: ALL_USERS,
    },
    Table {
        name: "order",
        heading: "the learned order, transformers",
        engine: Engine::Transformers,
        model: Model::TwoPrecisions,
        rows: ORDERS,
    },
    Table {
        name: "vllm",
        heading: "vLLM",
        engine: Engine::Vllm,
        model: Model::Safetensors,
        rows: &[GATE, USER, CONTAINER, PRESENT, S5CMD, STREAMER],
    },
    Table {
        name: "users",
        heading: "other users of vLLM",
        engine: Engine::Vllm,
        model: Model::Safetensors,
        rows: &[GATE, USER_ON_OVERLAY, NO_CAPABILITIES],
    },
];

/// Measures the tables whose names begin with one of `names`, or all, and replaces them in the page after each round. Returns
/// the page. `agent` is another build than the release, which then has the test server of the debug profile.
pub(super) fn report(
    names: &[String],
    rounds: usize,
    agent: Option<&Path>,
    description: &str,
    load: &str,
) -> Result<String> {
    let (tables, host) = (select(&TABLES, |table| table.name, names)?, Host::new(agent)?);
    let head = format!(
        "# Starting during the download\n\n\
         Written by `cargo xtask bench --overlap`. Seconds until the first token: medians of rounds in which the rows take turns, with the \
         fastest and the slowest one. Each ratio is to the first row of its table.\n\n{description}\n{METHOD}\n## Results\n"
    );
    for table in tables {
        let (bucket, weight_bytes) = host.bucket(table.model)?;
        let (token, mapped) = host.rehearse(table.engine, table.model)?;
        let before_weights = mapped.as_secs_f64();
        eprintln!(
            "{}: the engine maps its weights after {before_weights:.2} s, and answers {token:?}",
            table.name
        );
        let link_rate = (weight_bytes * 1000 / u64::try_from(mapped.as_millis())?.max(1)).min(MAX_LINK_RATE);
        let link_seconds = weight_bytes as f64 / link_rate as f64;
        let path = NetworkPath { tls: false, latency_ms: LATENCY_MS, connection_rate: link_rate, link_rate };
        let (directory, build) = (Some(bucket), agent.map(|_| "debug"));
        let server = Server::start(&Settings { directory, build, dialect: Dialect::S3, ..path.settings() })?;
        let facts = format!(
            "| the engine before its weights | {before_weights:.1} | |\n| the link, for {} MB of weights | {link_seconds:.1} | |\n",
            weight_bytes / 1_000_000
        );
        let mut samples = vec![Vec::new(); table.rows.len()];
        for round in 1..=rounds {
            for turn in turns(round - 1, table.rows.len()) {
                let (name, case) = table.rows[turn];
                let (seconds, answer) =
                    host.start(table.engine, table.model, case, Some(&server)).context(name)?;
                eprintln!("{}, round {round}, {name}: {seconds:.2}", table.name);
                ensure!(answer == token, "{name}: the engine has answered {answer:?} instead of {token:?}");
                samples[turn].push(seconds);
            }
            let text = markdown(table, &samples) + &facts;
            super::replace_table(PAGE, &head, &TABLES.map(|table| table.heading), &text)?;
            if table.rows.contains(&STREAMER) && round >= quotes::MIN_ROUNDS {
                let mut results = Results::read(&cmd::root())?;
                results.insert(Measured {
                    name: quotes::OVERLAP.to_owned(),
                    setting: path.describe(),
                    link_seconds: Some(link_seconds),
                    machine: machine::hardware(host.path())?,
                    date: machine::today(),
                    load: load.to_owned(),
                    cells: quoted_cells(table, &samples),
                });
                quotes::publish(&cmd::root(), &results)?;
            }
        }
    }
    Ok(fs::read_to_string(cmd::root().join(PAGE))?)
}

fn markdown(table: &Table, samples: &[Vec<f64>]) -> String {
    let median = |seconds: &Vec<f64>| median(&sorted(seconds.iter().copied()));
    let mut text =
        format!("| {} | {} rounds, seconds | ratio |\n|---|---|---|\n", table.heading, samples[0].len());
    for ((name, _), seconds) in table.rows.iter().zip(samples) {
        let ratio = median(seconds) / median(&samples[0]);
        text += &format!("| {name} | {} | {ratio:.2} |\n", page::seconds(seconds.iter().copied()));
    }
    text
}

fn quoted_cells(table: &Table, samples: &[Vec<f64>]) -> Vec<Cell> {
    let cell = |(row, seconds): (&Row, &Vec<f64>)| {
        let (_, tool) = QUOTED.into_iter().find(|(quoted, _)| quoted == row)?;
        let seconds = seconds.iter().map(|seconds| (seconds * 1e3).round() / 1e3).collect();
        Some(Cell { tool, seconds, memory_mib: None })
    };
    table.rows.iter().zip(samples).filter_map(cell).collect()
}
