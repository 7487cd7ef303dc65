//! Bench: downloads from a hub with Xet's own server, beside Hugging Face's client.
//!
//! Each case is a column of `results`, from which [`text`] makes docs/bench/xet.md.

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::path::Path;
use std::{fs, thread};

use anyhow::{Result, anyhow};
use test_network::SERVER;
use test_network::path::{EmulatedPath, Shape};

use super::contenders::Tool::{self, AgentDownload, AgentWithoutXet, HfXet, HfXetHighPerformance};
use super::contenders::{Run, Timing};
use super::memory::MemoryReserve;
use super::mount::{Mount, TMPFS_OPTIONS};
use super::quotes::{self, MIN_ROUNDS};
use super::results::{Cell, Measured, Results};
use super::{Args, agent, machine, page, select, turns};
use crate::server::{Server, Settings};
use crate::xet::{Files, Storage};
use crate::{cmd, setup};

pub(super) const PAGE: &str = "docs/bench/xet.md";
/// Bytes of the headers of IP and TCP in a packet.
const HEADER_BYTES: u16 = 52;

const METHOD: &str = "\
## Method

`cargo xtask bench --xet [CASE...]` measures the cases whose names begin so. The tools take turns and download into memory. A time is
the median of 5 rounds, from the start of the command, with the fastest and the slowest round in brackets.

- **The servers** share the processors with the tools. Xet's is `local_cas_server` of the crate xet-client 1.8.2, compiled without optimization and
  filled by hf_xet 1.8.2. It answers the queries. The [test server](../../tests/oss-server) is the hub, and sends the plain files and the xorbs that Xet's server has stored,
  because that server stalls for seconds at 1 Gbit/s. Neither uses TLS. The real service was not reached.
- **The link** is an [emulated path](tcp.md) with this round trip. Its time is that of the plain files with the headers of IP and TCP.
  At 100 Mbit/s, packets have 1,500 bytes and the queue 50 ms; at 1 Gbit/s, 32,000 bytes and 20 ms. Such packets stand for the offloads of a NIC,
  without which the emulation takes a third of the processors.
- **BF16** is SmolLM2-135M-Instruct, which Xet packs to 0.87 of its size. A larger model consists of copies that differ in the last bits of each weight. **Q8_0** is GPT-2.
- **hf_xet** is `hf download`, by default and with `HF_XET_HIGH_PERFORMANCE=1`. ossc also compares each file with its SHA-256.
- **At 1 Gbit/s** two processors without SHA instructions are over 90 % busy with that hash, the unpacking and the emulated link.
- **Without Xet** is ossc with `HF_HUB_DISABLE_XET=1`. In `xet-mirror` the hub sends the files itself, and in `xet-blocked` Xet's server never answers.
";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Hub {
    WithXet,
    Mirror,
    Blocked,
}

/// The name, the model, the path unless it is loopback, the hub, and the tools.
struct Case(&'static str, Files, Option<Shape>, Hub, &'static [Tool]);

const ALL: &[Tool] = &[AgentDownload, AgentWithoutXet, HfXet, HfXetHighPerformance];
const WITH_XET: &[Tool] = &[AgentDownload, HfXet, HfXetHighPerformance];
const AGENTS: &[Tool] = &[AgentDownload, AgentWithoutXet];

const CASES: [Case; 8] = [
    Case("xet-slow-near", Files::Bf16(1), path(1, 100), Hub::WithXet, WITH_XET),
    Case("xet-slow-distant", Files::Bf16(1), path(30, 100), Hub::WithXet, ALL),
    Case("xet-gigabit-near", Files::Bf16(8), path(1, 1000), Hub::WithXet, WITH_XET),
    Case("xet-gigabit-distant", Files::Bf16(8), path(30, 1000), Hub::WithXet, ALL),
    Case("xet-quantized", Files::Quantized, path(30, 100), Hub::WithXet, ALL),
    Case("xet-mirror", Files::Quantized, path(30, 100), Hub::Mirror, AGENTS),
    Case("xet-blocked", Files::Quantized, path(30, 100), Hub::Blocked, AGENTS),
    Case("xet-unlimited", Files::Bf16(8), None, Hub::WithXet, AGENTS),
];

const fn path(rtt_ms: u64, mbit: u32) -> Option<Shape> {
    let (mtu, queue_ms) = if mbit >= 1000 { (32_000, 20) } else { (1500, 50) };
    Some(Shape { mtu, ..Shape::new(rtt_ms, mbit, queue_ms) })
}

/// Measures the selected cases and returns their table. Those with all tools and rounds are published.
pub(super) fn report(args: &Args, load: &str, scratch: &Path) -> Result<String> {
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
            machine: machine::hardware(scratch)?,
            date: machine::today(),
            load: load.to_owned(),
            cells: cells.map_err(|_| anyhow!("{name} panicked"))??,
        };
        if args.tool.is_empty() && args.rounds.is_none() {
            let mut all = Results::read(&cmd::root())?;
            all.insert(column.clone());
            quotes::publish(&cmd::root(), &all)?;
        }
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
            Hub::WithXet => Some(format!("--xet-xorbs={}", stored.xorbs().display())),
            Hub::Mirror => Some("--mirror".to_owned()),
            Hub::Blocked => None,
        });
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
    for round in 0..args.rounds.map_or(MIN_ROUNDS, |rounds| rounds as usize) {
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

/// The whole page.
pub(super) fn text(results: &Results) -> String {
    let columns = CASES.iter().filter_map(|case| results.column(case.0));
    let machines = BTreeSet::from_iter(columns.map(|it| format!("\nOn {}:\n\n{}", it.date, it.machine)));
    format!("# Downloads from a hub with Xet\n\n{}\n{METHOD}{}", table(results), String::from_iter(machines))
}

fn table(results: &Results) -> String {
    let mut text =
        "| case | tool | seconds | of the link's time | peak memory, MiB |\n|---|---|---|---|---|\n"
            .to_owned();
    for Measured { name, setting, link_seconds, load, cells, .. } in
        CASES.iter().filter_map(|case| results.column(case.0))
    {
        let mut case = format!("`{name}`: {setting}; load average {load}");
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
