//! Tests of two peers with real links between them.
//!
//! The first node has two NICs and the model. The second one is in the namespace of the store.

use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, Agent, AgentCommand, AgentOutput, Build, exit};
use e2e::origin::PREFIX;
use e2e::scratch::{Scratch, run};
use e2e::test_node::TestNode;
use oss_server::Object;
use test_network::SERVER;
use test_network::links::{Links, address, nic};

use super::PEER_STATS_REPORTED;
use crate::MIB;
use crate::network::nics::{run_in_own_thread, site};

const SHARD_BYTES: u64 = 8 * MIB;

struct Pair {
    first: Agent,
    /// The store, and the directories of the second node.
    site: TestNode,
    _first_dirs: Scratch,
    links: Links,
}

fn variables() -> [(&'static str, String); 2] {
    [("OSSC_PEERS_KEY", "a key of more than 16 bytes".to_owned()), ("OSSC_PEERS", address(0))]
}

impl Pair {
    /// Loads the model on the first node, which has these `sources`.
    fn new(sources: fn(&Links) -> String) -> anyhow::Result<Self> {
        Self::with_options(sources, &[])
    }

    /// The same with further options for the first node.
    fn with_options(sources: fn(&Links) -> String, options: &[&str]) -> anyhow::Result<Self> {
        let links = Links::new(&[1000, 1000])?;
        let (site, dirs) = (site(&links, SHARD_BYTES)?, Scratch::directory()?);
        // This file fits into one small packet.
        site.origin().server().put(&format!("{PREFIX}config.json"), Object::bytes(b"{}".to_vec()));
        let first = site
            .agent()
            .env("MODEL_DIR", dirs.path().join("model"))
            .envs(variables())
            .option("--block-size", "128K");
        let first = options.iter().fold(first, AgentCommand::arg);
        let first = first.env("HTTP_SOURCE_IP", sources(&links)).spawn()?;
        first.wait_for(ALL_COMPLETE)?;
        Ok(Self { first, site, _first_dirs: dirs, links })
    }

    /// Loads the model on the second node, and ends both. Also returns the bytes that each NIC of the first has sent.
    fn load(self) -> anyhow::Result<(AgentOutput, [u64; 2])> {
        let second = self.site.agent().envs(variables()).option("--block-size", "128K");
        let second = self.links.on_server(move || second.env("HTTP_SOURCE_IP", SERVER).spawn())??;
        second.wait_for(PEER_STATS_REPORTED)?;
        self.site.verify_files()?;
        self.first.terminate()?.expect_status(exit::OK)?;
        Ok((second.terminate()?, [sent_bytes(0)?, sent_bytes(1)?]))
    }
}

/// The ninth counter of a device (proc_net(5)).
fn sent_bytes(link: usize) -> anyhow::Result<u64> {
    let devices = std::fs::read_to_string("/proc/thread-self/net/dev")?;
    let (_, counters) = devices.split_once(&format!("{}:", nic(link))).context("no such NIC")?;
    Ok(counters.split_whitespace().nth(8).context("no counter")?.parse()?)
}

#[test]
fn each_nic_sends_blocks_also_by_name_without_a_routing_rule() -> anyhow::Result<()> {
    [false, true].into_iter().try_for_each(|by_name| {
        run_in_own_thread(|| {
            let pair = Pair::new(if by_name { Links::names } else { Links::addresses })?;
            if by_name {
                pair.links.forget_rule(1)?;
            }
            let (_, sent) = pair.load()?;
            ensure!(sent.iter().all(|bytes| *bytes > SHARD_BYTES / 4), "by name: {by_name}, {sent:?}");
            Ok(())
        })
    })
}

/// The addresses on which processes listen in the network namespace of this thread.
fn listening_addresses() -> anyhow::Result<Vec<String>> {
    let output = Command::new("ss").arg("-Hltn").output().context("run ss")?;
    let table = String::from_utf8(output.stdout)?;

    Ok(table.lines().filter_map(|line| line.split_whitespace().nth(3)).map(str::to_owned).collect())
}

#[test]
fn a_node_listens_only_at_the_address_and_port_that_its_user_names() -> anyhow::Result<()> {
    run_in_own_thread(|| {
        let named = format!("{}:7600", address(0));
        let pair = Pair::with_options(Links::addresses, &["--peers-listen", &named])?;
        let listening = listening_addresses()?;
        ensure!(listening == [named.as_str()], "{listening:?}");

        // A second node does not move to another port.
        let dirs = Scratch::directory()?;
        let same_port = pair.site.agent().env("MODEL_DIR", dirs.path().join("model")).envs(variables());
        let ended = same_port.option("--peers-listen", &named).arg("--exit-when-complete").run()?;
        ensure!(!ended.status.success() && ended.log_text().contains(&named), "{}", ended.log_text());

        let (_, sent) = pair.load()?;
        ensure!(sent[0] > SHARD_BYTES, "{sent:?}");
        Ok(())
    })
}

#[test]
fn a_node_that_listens_on_every_address_sends_through_each_nic() -> anyhow::Result<()> {
    run_in_own_thread(|| {
        let options = ["--peers-listen", "0.0.0.0:7600", "--peers-advertise", &address(0)];
        let (_, sent) = Pair::with_options(Links::addresses, &options)?.load()?;

        ensure!(sent.iter().all(|bytes| *bytes > SHARD_BYTES / 4), "{sent:?}");
        Ok(())
    })
}

#[test]
fn a_peer_with_an_unreachable_nic_sends_through_the_other() -> anyhow::Result<()> {
    run_in_own_thread(|| {
        let pair = Pair::new(Links::addresses)?;
        pair.links.kill(1)?;
        let (_, sent) = pair.load()?;
        ensure!(sent[0] > SHARD_BYTES, "{sent:?}");
        Ok(())
    })
}

/// Makes the link to the first node lose full packets. Returns the report of `doctor` on the second node.
fn doctor_behind_wrong_mtu(links: &Links) -> anyhow::Result<String> {
    // The second node still announces segments for 1,500 bytes, and its veth drops each single one.
    run(Command::new("ip").args(["link", "set", &nic(0), "gso_max_segs", "1"]))?;
    let script = format!("ip link set s0 mtu 1400; ip route add {} dev s0 advmss 1460", address(0));
    links.on_server(move || run(Command::new("sh").args(["-ec", &script])))??;

    let mut doctor = Command::new(Build::UnderTest.binary()?);
    doctor.arg("doctor").env_clear().envs(variables());
    Ok(String::from_utf8(links.on_server(move || doctor.output())??.stdout)?)
}

#[test]
fn doctor_names_a_wrong_mtu_beside_a_model_of_many_files() -> anyhow::Result<()> {
    run_in_own_thread(|| {
        let links = Links::new(&[1000])?;
        let site = site(&links, 1)?;
        // The list of these files fills several packets.
        for number in 0..163 {
            site.origin().server().put(&format!("{PREFIX}{number}.json"), Object::bytes(b"{}".to_vec()));
        }
        let first = site.agent().envs(variables()).env("HTTP_SOURCE_IP", address(0)).spawn()?;
        first.wait_for(ALL_COMPLETE)?;

        let report = doctor_behind_wrong_mtu(&links)?;
        ensure!(report.contains("its answer does not arrive") && report.contains("MTU"), "{report}");
        first.terminate()?.expect_status(exit::OK)
    })
}

#[test]
fn doctor_and_a_load_name_a_wrong_mtu_slow() -> anyhow::Result<()> {
    run_in_own_thread(|| {
        let pair = Pair::new(|_| address(0))?;
        let report = doctor_behind_wrong_mtu(&pair.links)?;
        ensure!(report.contains("a block does not arrive"), "{report}");
        let (second, _) = pair.load()?;
        second.expect_event("store_faster_than_peers", &[])?;
        second.expect_event("peers_gave_nothing", &["MTU"]).map(drop)
    })
}
