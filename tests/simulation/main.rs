//! Simulates a cluster of nodes that share blocks of a model. It uses the agent's own placement and scheduling in
//! simulated time, and prints the result as one line of JSON. `cargo xtask cluster --simulate` runs it; the agent
//! itself contains none of it.

mod cluster;

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Parser;
use ossc_base::BlockSize;
use ossc_peer::cluster_state::Settings;

use self::cluster::{Links, Simulation, SimulationConfig};

#[derive(Debug, Parser)]
struct Args {
    #[arg(long)]
    nodes: usize,
    /// Blocks of the model
    #[arg(long)]
    blocks: u32,
    /// KiB
    #[arg(long)]
    block_size: u64,
    /// Speed of a node's link, Mbit/s
    #[arg(long)]
    link: f64,
    /// Speed at which a node takes in data, Mbit/s
    #[arg(long)]
    sink: f64,
    /// Speed of a path to the origin, Mbit/s
    #[arg(long)]
    origin: f64,
    /// Time from a request to the origin until its first byte, ms
    #[arg(long)]
    latency: u64,
    /// Speed of one connection to the origin, Mbit/s
    #[arg(long)]
    connection: f64,
    /// Give each node its own path to the origin
    #[arg(long)]
    own_paths: bool,
    /// Request blocks only from their owners
    #[arg(long)]
    owners_only: bool,
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let block_size =
        BlockSize::new(args.block_size << 10).context("--block-size is not a valid block size")?;
    ensure!(args.nodes > 0 && args.blocks >= 100, "--nodes must be at least 1, and --blocks at least 100");
    let bits = Duration::from_micros(block_size.bytes() * 8);
    let links = Links {
        up: bits.div_f64(args.link),
        down: bits.div_f64(args.sink.min(args.link)),
        origin: bits.div_f64(args.origin),
        first_byte: Duration::from_millis(args.latency),
        connection: bits.div_f64(args.connection),
        delay: Duration::from_micros(200),
    };
    let settings = Settings { any_holder: !args.owners_only, ..Settings::default() };
    let config = SimulationConfig {
        nodes: args.nodes,
        blocks: args.blocks,
        block_size,
        settings,
        links,
        has_own_paths: args.own_paths,
        warm: true,
        ..SimulationConfig::default()
    };
    let one = Simulation::run(SimulationConfig { nodes: 1, ..config.clone() });
    let one = one
        .took()
        .first()
        .copied()
        .context("the simulated load of a single node did not finish")?
        .as_secs_f64();
    let began = Instant::now();
    let sim = Simulation::run(config);
    let mean = |times: &[Duration]| times.iter().sum::<Duration>().as_secs_f64() / times.len().max(1) as f64;
    let took = sim.took();
    let slowest = took.iter().max().copied().unwrap_or_default().as_secs_f64();
    println!(
        "{{\"one\": {one:.3}, \"mean\": {:.4}, \"slowest\": {:.4}, \
         \"origin\": {:.4}, \"reader\": {:.4}, \"first\": {:.4}, \"connections\": {}, \"seconds\": {:.0}}}",
        mean(&took) / one,
        slowest / one,
        f64::from(sim.origin_reads()) / f64::from(args.blocks),
        mean(&sim.read_until(args.blocks)) / one,
        mean(&sim.read_until(args.blocks / 100)) / one,
        sim.peak_transfers(),
        began.elapsed().as_secs_f64(),
    );
    Ok(())
}
