//! Bench: what a start during the download gains, and what the learned order gains.
//!
//! The report is in docs/bench/starts.md. The table of vLLM also goes into the picture of the READMEs. `host` starts
//! the engines.

mod host;

use std::path::Path;

use anyhow::{Context, Result, ensure};
use xtask::server::{Dialect, Server, Settings};

pub(super) use self::host::traced::report as trace_report;
use self::host::{Case, Engine, Host, Model, User, Way};
use super::columns::NetworkPath;
use super::contenders::Tool;
use super::results::{Cell, Measured};
use super::table::{median, sorted};
use super::{page, quotes, select, turns};
use crate::bench_pages::{self, Conditions, STARTS};

const LATENCY_MS: u32 = 30;
/// Bytes per second of the fastest link, that of the column `llama`. The test server shares the processors with the engine.
const MAX_LINK_RATE: u64 = 250_000_000;

/// The name of a row, and its start.
type Row = (&'static str, Case);

const fn row(name: &'static str, way: Way, user: User, is_on_overlay: bool) -> Row {
    (name, Case { way, user, is_on_overlay })
}

const GATE: Row = row("`run --sudo`", Way::Run, User::Root, false);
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
    row("first load, with `--sudo`", Way::Run, User::Root, false),
    row("second load, with `--sudo`", Way::RunAgain, User::Root, false),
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

const TABLES: [Table; 4] = [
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
        heading: "The learned order",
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
];

/// Measures the tables whose names begin with one of `names`, or all, and replaces them in the page. Returns
/// them. `agent` is another build than the release, which then has the test server of the debug profile.
pub(super) fn report(
    names: &[String],
    rounds: usize,
    agent: Option<&Path>,
    conditions: &Conditions,
) -> Result<String> {
    let (tables, host) = (select(&TABLES, |table| table.name, names)?, Host::new(agent)?);
    let mut report = String::new();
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
        }
        let section =
            format!("### {}\n\n{conditions}\n{}{facts}\n", table.heading, markdown(table, &samples));
        bench_pages::publish(STARTS, &section, conditions)?;
        report += &section;
        if table.rows.contains(&STREAMER) {
            quotes::publish_column(
                conditions,
                Measured {
                    name: quotes::OVERLAP.to_owned(),
                    setting: path.describe(),
                    link_seconds: Some(link_seconds),
                    machine: conditions.processor.clone(),
                    date: conditions.date.clone(),
                    load: conditions.load(),
                    cells: quoted_cells(table, &samples),
                },
            )?;
        }
    }
    Ok(report)
}

fn markdown(table: &Table, samples: &[Vec<f64>]) -> String {
    let median = |seconds: &Vec<f64>| median(&sorted(seconds.iter().copied()));
    let mut text = format!("| | {} rounds, seconds | ratio |\n|---|---|---|\n", samples[0].len());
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
