//! Bench: downloads from a hub with Xet's own server, beside Hugging Face's client.
//!
//! Each case is a column of `results`, from which [`text`] makes a table of docs/bench/sources.md.

use std::net::TcpListener;
use std::path::Path;
use std::{fs, thread};

use anyhow::{Result, anyhow};
use test_network::SERVER;
use test_network::path::{EmulatedPath, Shape};
use xtask::server::{Server, Settings};
use xtask::setup;
use xtask::xet::{Files, Storage};

use super::contenders::Tool::{self, AgentDownload, AgentWithoutXet, HfXet, HfXetHighPerformance};
use super::contenders::{Run, Timing};
use super::memory::MemoryReserve;
use super::mount::{Mount, TMPFS_OPTIONS};
use super::results::{Cell, Measured, Results};
use super::{Args, agent, page, quotes, select, turns};
use crate::bench_pages::Conditions;

/// Bytes of the headers of IP and TCP in a packet.
const HEADER_BYTES: u16 = 52;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Hub {
    WithXet,
    Mirror,
    Blocked,
    SlowStorage,
}

/// The name, the model, the path unless it is loopback, the hub, and the tools.
struct Case(&'static str, Files, Option<Shape>, Hub, &'static [Tool]);

const ALL: &[Tool] = &[AgentDownload, AgentWithoutXet, HfXet, HfXetHighPerformance];
const WITH_XET: &[Tool] = &[AgentDownload, HfXet, HfXetHighPerformance];
const AGENTS: &[Tool] = &[AgentDownload, AgentWithoutXet];

const CASES: [Case; 11] = [
    Case("xet-slow-near", Files::Bf16(1), path(1, 100), Hub::WithXet, WITH_XET),
    Case("xet-slow-distant", Files::Bf16(1), path(30, 100), Hub::WithXet, ALL),
    Case("xet-gigabit-near", Files::Bf16(8), path(1, 1000), Hub::WithXet, WITH_XET),
    Case("xet-gigabit-distant", Files::Bf16(8), path(30, 1000), Hub::WithXet, ALL),
    Case("xet-long-slow", Files::Bf16(2), path(30, 100), Hub::WithXet, WITH_XET),
    Case("xet-long-gigabit", Files::Bf16(24), path(30, 1000), Hub::WithXet, WITH_XET),
    Case("xet-quantized", Files::Quantized, path(30, 100), Hub::WithXet, ALL),
    Case("xet-mirror", Files::Quantized, path(30, 100), Hub::Mirror, AGENTS),
    Case("xet-blocked", Files::Quantized, path(30, 100), Hub::Blocked, AGENTS),
    Case("xet-throttled", Files::Bf16(1), path(30, 100), Hub::SlowStorage, AGENTS),
    Case("xet-unlimited", Files::Bf16(8), None, Hub::WithXet, AGENTS),
];

const fn path(rtt_ms: u64, mbit: u32) -> Option<Shape> {
    let (mtu, queue_ms) = if mbit >= 1000 { (32_000, 20) } else { (1500, 50) };
    Some(Shape { mtu, ..Shape::new(rtt_ms, mbit, queue_ms) })
}

/// Measures the selected cases, replaces their rows in the page, and returns their table.
pub(super) fn report(args: &Args, conditions: &Conditions, scratch: &Path) -> Result<String> {
    let memory = Mount::tmpfs(scratch.join("memory"), TMPFS_OPTIONS)?;
    let mut measured = Results::default();
    for case @ &Case(name, files, shape, ..) in select(&CASES, |case| case.0, &args.columns)? {
        let storage = Storage::of(files)?;
        let sizes = fs::read_dir(storage.files())?.map(|entry| Ok(entry?.metadata()?.len()));
        let bytes = sizes.sum::<Result<u64>>()?;
        // A path changes the network namespace of its thread.
        let cells =
            thread::scope(|scope| scope.spawn(|| measure(args, case, &storage, bytes, memory.path())).join());
        let link = shape
            .map_or("loopback".to_owned(), |it| format!("{} Mbit/s, {} ms", it.mbit, it.rtt.as_millis()));
        let format = if matches!(files, Files::Quantized) { "Q8_0" } else { "BF16" };
        let link_time =
            |it: Shape| it.transmission_time(bytes * u64::from(it.mtu) / u64::from(it.mtu - HEADER_BYTES));
        let column = Measured {
            name: name.to_owned(),
            setting: format!("{} MB {format}, {link}", bytes / 1_000_000),
            link_seconds: shape.map(|it| link_time(it).as_millis() as f64 / 1e3),
            machine: conditions.processor.clone(),
            date: conditions.date.clone(),
            load: conditions.load(),
            cells: cells.map_err(|_| anyhow!("{name} panicked"))??,
        };
        quotes::publish_column(conditions, column.clone())?;
        measured.insert(column);
    }
    Ok(table(&measured))
}

fn measure(args: &Args, case: &Case, storage: &Storage, bytes: u64, memory: &Path) -> Result<Vec<Cell>> {
    let &Case(name, _, shape, kind, tools) = case;
    let path = shape.map(EmulatedPath::new).transpose()?;
    let host = if path.is_some() { SERVER } else { "127.0.0.1" }.parse()?;
    let (stored, build) = (storage.clone(), args.agent.first().map(|_| "debug"));
    let start = move || {
        if shape.is_some() {
            // Otherwise each download would begin with what the kernel has learned from the one before.
            fs::write("/proc/sys/net/ipv4/tcp_no_metrics_save", "1")?;
        }
        let ((server, url), silent) = (stored.start(host)?, TcpListener::bind((host, 0))?);
        let url = if kind == Hub::Blocked { format!("http://{}", silent.local_addr()?) } else { url };
        let mut hub = Settings { listen: Some((host, 0).into()), build, ..stored.hub(&url) };
        hub.options.extend(match kind {
            Hub::WithXet | Hub::SlowStorage => Some(format!("--xet-xorbs={}", stored.xorbs().display())),
            Hub::Mirror => Some("--mirror".to_owned()),
            Hub::Blocked => None,
        });
        if kind == Hub::SlowStorage {
            hub.options.push("--fault=drip=200000,target=*term=*".to_owned());
        }
        anyhow::Ok((Server::start(&hub)?, server, silent))
    };
    let (hub, _server, _silent) = if let Some(path) = &path { path.on_server(start)? } else { start() }?;
    // The hub has read the plain files into the page cache.
    for xorb in fs::read_dir(storage.xorbs())? {
        std::io::copy(&mut fs::File::open(xorb?.path())?, &mut std::io::sink())?;
    }
    let tools = if args.tool.is_empty() { tools } else { &args.tool };
    let mut cells =
        Vec::from_iter(tools.iter().map(|&tool| Cell { tool, seconds: Vec::new(), memory_mib: None }));
    let (agent, packages) =
        (&args.agent.first().cloned().unwrap_or_else(agent::release_build), &setup::hf_xet());
    for round in 0..args.rounds() {
        for turn in turns(round, cells.len()) {
            let (cell, work) = (&mut cells[turn], tempfile::tempdir_in(memory)?);
            let _reserve = MemoryReserve::fill(bytes)?;
            let run = Run { server: &hub, agent, files: &[], file_bytes: 0, packages, work: work.path() };
            let Timing { seconds, max_rss } = run.load(cell.tool)?;
            eprintln!("{name}, round {}, {}: {seconds:.2} s", round + 1, cell.tool.name());
            if round == 0 {
                storage.compare(&run.model_dir())?;
            }
            cell.seconds.push((seconds * 1e3).round() / 1e3);
            cell.memory_mib = cell.memory_mib.max(max_rss.map(|bytes| bytes.div_ceil(1 << 20)));
        }
    }
    Ok(cells)
}

/// The section of the page.
pub(super) fn text(results: &Results) -> String {
    format!("### Beside hf_xet\n\n{}", table(results))
}

fn table(results: &Results) -> String {
    let mut text =
        "| case | tool | seconds | of the link's time | peak memory, MiB |\n|---|---|---|---|---|\n"
            .to_owned();
    for column @ Measured { name, setting, link_seconds, cells, .. } in
        CASES.iter().filter_map(|case| results.column(case.0))
    {
        let mut case = format!("`{name}`: {setting}; {}", column.conditions());
        for cell in cells {
            text += &format!(
                "| {} | {} | {} | {} | {} |\n",
                std::mem::take(&mut case),
                cell.tool.name(),
                page::seconds(cell.seconds.iter().copied()),
                link_seconds.map_or("-".to_owned(), |link| format!("{:.3}", cell.median() / link)),
                cell.memory_mib.unwrap_or(0),
            );
        }
    }
    text
}
