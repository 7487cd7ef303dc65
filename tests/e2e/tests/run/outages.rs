//! Tests of `run` with a hub that refuses connections during the load.

use std::fs;
use std::time::Duration;

use anyhow::ensure;
use e2e::agent::{Agent, TIMEOUT};
use e2e::events::Event;
use e2e::eventually::eventually;
use oss_server::{Entry, Fault, Object, Operation, Rule};

use super::lifetime::incomplete_bytes;
use super::machine::{Machine, SHARDS, on_own_address, wait_for_end_of_load};
use super::{VLLM, expect_model};
use crate::MIB;

fn is_of_last_shard(entry: &Entry) -> bool {
    entry.key == SHARDS[1] && entry.operation == Operation::Get
}

fn is_end(line: &Event) -> bool {
    line.str_field("way") == "alone"
}

/// Starts a load whose hub refuses connections after these bytes of the last shard, which are less than a block.
fn start_outage(bytes: Option<u64>, options: &[&str]) -> anyhow::Result<(Machine, Agent)> {
    let machine = Machine::with_shards(on_own_address(), &[])?;
    machine.put_object(SHARDS[1], Object::synthetic(1, 3 * MIB));
    let server = machine.site.origin().server();
    let stall = Rule::new(Fault::Stall { after: bytes, time: None }).operation(Operation::Get).key(SHARDS[1]);
    // A repeated request for the rest must stall at the same byte.
    let stall = server.faults().add(if let Some(offset) = bytes { stall.at(offset) } else { stall });
    let start = machine.run().option("--block-size", "16M").env("WAIT_FOR", machine.home().join("go"));
    let running = options.iter().fold(start, |start, option| start.arg(option)).command(VLLM).spawn()?;
    machine.wait_for_blobs(3)?;
    eventually(|| {
        let has_begun = server.log().count(is_of_last_shard) > 0;
        ensure!(
            has_begun && incomplete_bytes(&machine)? >= bytes.unwrap_or(0) / 2,
            "the shard has not begun"
        );
        Ok(())
    })?;
    server.set_refusing(true)?;
    stall.remove();
    Ok((machine, running))
}

#[test]
fn a_hub_that_refuses_connections_is_left_to_the_client_soon_slow() -> anyhow::Result<()> {
    let (machine, running) = start_outage(None, &[])?;
    let end = running.log().wait_for("the end of the load", TIMEOUT, is_end)?;
    ensure!(end.line().contains("no data received for 5 s"), "{}", end.line());
    machine.site.origin().server().set_refusing(false)?;
    fs::write(machine.home().join("go"), "")?;
    expect_model(&machine, &running.wait()?)
}

#[test]
fn a_hub_that_restarts_costs_no_byte_of_the_blocks_in_flight_slow() -> anyhow::Result<()> {
    let sent = restart_hub(&[])?;
    ensure!(sent <= 2 * MIB, "{sent} bytes");
    Ok(())
}

#[test]
fn a_load_continues_soon_after_an_outage_that_has_used_up_its_tries_slow() -> anyhow::Result<()> {
    // The usual pause after the last try is longer than this timeout.
    restart_hub(&["--request-tries=2", "--reader-timeout=25"]).map(drop)
}

/// Returns the bytes of the last shard that the hub has sent after its restart.
fn restart_hub(options: &[&str]) -> anyhow::Result<u64> {
    let (machine, running) = start_outage(Some(2 * MIB), options)?;
    let given_up = running.log().wait_for("the end of the load", Duration::from_secs(7), is_end);
    ensure!(given_up.is_err(), "{given_up:?}");
    let server = machine.site.origin().server();
    server.log().clear();
    server.set_refusing(false)?;
    wait_for_end_of_load(&running)?;
    fs::write(machine.home().join("go"), "")?;
    let ended = running.wait()?;
    ensure!(machine.sent_weights(&[false]).is_empty(), "the client has fetched:\n{}", ended.log_text());
    let sent = server.log().select(is_of_last_shard).iter().map(|entry| entry.sent).sum();
    expect_model(&machine, &ended).map(|()| sent)
}
