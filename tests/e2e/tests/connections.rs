//! Tests of connections: round trips of the start, and addresses that do not answer.
//!
//! The tests of addresses have a network of their own. The resolver returns the addresses that do not answer first.

use std::fs;
use std::io::Read as _;
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, TIMEOUT, exit};
use e2e::collector::Collector;
use e2e::eventually::eventually;
use e2e::origin::{from_store, shards};
use e2e::scratch::{FileSystem, run, unshare_mount_namespace};
use e2e::test_node::TestNode;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use oss_server::{Config, Dialect, Fault, MetadataConfig, Operation, Rule};

use crate::MIB;

/// Host name with several addresses.
const NAME: &str = "oss-lost.test";
/// Commands that create a network in which packets to some IPv6 addresses get lost. They arrive at the other end of a link,
/// which does not know the addresses.
const NETWORK: &str = "ip link set lo up
    ip link add lost type veth peer name void
    ip link set void up
    ip link set lost up
    ip addr add 2001:db8:77::1/64 dev lost nodad
    for host in 2 3 4 5; do
        ip neigh add 2001:db8:77::$host lladdr 02:00:00:00:00:02 dev lost nud permanent
    done";

/// Gives [`NAME`] these addresses, for this thread and the programs that it starts.
fn set_addresses(site: &TestNode, addresses: impl Iterator<Item = String>) -> anyhow::Result<()> {
    unshare_mount_namespace()?;
    let hosts = site.scratch_dir().join("hosts");
    let names = format!("{NAME} {}.{NAME}", site.origin().server().bucket());
    fs::write(&hosts, addresses.map(|address| format!("{address} {names}\n")).collect::<String>())?;
    let place = Path::new("/etc/hosts").canonicalize()?;
    mount(Some(&hosts), &place, None::<&str>, MsFlags::MS_BIND, None::<&str>).context("replace the hosts")
}

#[test]
fn addresses_that_do_not_answer_are_passed_over() -> anyhow::Result<()> {
    unshare(CloneFlags::CLONE_NEWNET).context("create a network namespace, which needs root")?;
    run(Command::new("sh").args(["-ec", NETWORK]))?;
    let config = Config { metadata: Some(MetadataConfig::default()), ..Config::default() };
    let site = TestNode::new(FileSystem::Ext4, config, shards(3, 16 * MIB))?;
    let addresses = (2..6).map(|host| format!("2001:db8:77::{host}")).chain(["127.0.0.1".to_owned()]);
    set_addresses(&site, addresses)?;
    let collector = Collector::start("200 OK")?;
    let by_name = |url: &str| url.replace("127.0.0.1", NAME);
    let endpoint = by_name(&site.origin().server().endpoint());
    let agent = site
        .agent()
        .env("OSS_ENDPOINT", &endpoint)
        .env_remove("OSS_ACCESS_KEY_ID")
        .env_remove("OSS_ACCESS_KEY_SECRET")
        .option("--credentials", "ecs")
        .env("OSSC_ECS_METADATA_ENDPOINT", &endpoint)
        .option("--otlp", by_name(&collector.url()))
        .spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    agent.terminate()?.expect_status(exit::OK)?;
    site.verify_files()?;
    for operation in [Operation::Metadata, Operation::List, Operation::Get] {
        let answered = site.origin().server().log().select(|entry| entry.operation == operation);
        ensure!(!answered.is_empty(), "no {operation:?}");
    }
    ensure!(!collector.take_spans()?.is_empty(), "no spans have arrived");
    Ok(())
}

#[test]
fn a_silent_address_is_left_alone_after_its_first_silence() -> anyhow::Result<()> {
    const CONNECTIONS: usize = 2;
    unshare(CloneFlags::CLONE_NEWNET).context("create a network namespace, which needs root")?;
    run(Command::new("ip").args(["link", "set", "lo", "up"]))?;
    let config = Config { listen: (Ipv4Addr::new(127, 0, 0, 2), 0).into(), ..Config::default() };
    let site = TestNode::new(FileSystem::Ext4, config, shards(24, 1000))?;
    let server = site.origin().server();
    // Each request needs a new connection, and with it an address.
    server.faults().add(Rule::new(Fault::CloseAfter));
    // The kernel completes the handshakes of a listener that accepts nothing.
    let silent = TcpListener::bind((Ipv4Addr::LOCALHOST, server.address().port()))?;
    set_addresses(&site, ["127.0.0.1", "127.0.0.2"].map(str::to_owned).into_iter())?;
    let agent = site.agent().env("OSS_ENDPOINT", server.endpoint().replace("127.0.0.2", NAME));
    let agent = agent.option("--threads", "1").option("--connections", CONNECTIONS.to_string());
    agent.option("--request-timeout", "2").arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    site.verify_files()?;
    silent.set_nonblocking(true)?;
    let connections = silent.incoming().map_while(Result::ok);
    let requests =
        connections.filter(|mut connection| connection.read(&mut [0]).is_ok_and(|count| count == 1));
    // Each connection may have a request there when the first of them times out. On a busy machine, the other address
    // may seem silent for a moment as well.
    let requests = requests.count();
    ensure!((1..=3 * CONNECTIONS).contains(&requests), "the silent address got {requests} requests");
    Ok(())
}

/// A request costs one round trip, and a new connection two more (TCP and TLS 1.3), unless it was opened while an earlier
/// request waited.
#[test]
fn the_start_takes_few_round_trips() -> anyhow::Result<()> {
    for (store, unset, expected) in [
        // Listing, bytes.
        (Dialect::Oss, "", [3, 1].as_slice()),
        (Dialect::S3, "", &[3, 1]),
        // Region, listing, bytes.
        (Dialect::Oss, "OSS_REGION", &[3, 1, 1]),
        (Dialect::S3, "AWS_REGION", &[3, 1, 1]),
        // Commit, its files, address of the file, bytes from the server of that address.
        (Dialect::HuggingFace, "", &[3, 1, 1, 3]),
    ] {
        let site = from_store(store, || TestNode::new(FileSystem::Ext4, Config::default(), shards(1, MIB)))?;
        let server = site.origin().server();
        let first = server.faults().add(Rule::new(Fault::Stall { after: None, time: None }).nth(1));
        let agent = site.agent().env_remove(unset).option("--threads", "1").option("--connections", "12");
        let agent = agent.arg("--exit-when-complete").spawn()?;
        ensure!(first.wait_held(1, TIMEOUT), "{store:?}: no request");
        let open = eventually(|| {
            let open = server.log().connections();
            ensure!(open > 12, "{store:?}: {open} connections are open while the first request waits");
            Ok(open)
        })?;
        first.release();
        agent.wait()?.expect_status(exit::OK)?;
        let entries = server.log().entries();
        let first_bytes = entries.iter().position(|entry| entry.range.is_some()).context("no bytes")?;
        let start = entries.iter().take(first_bytes + 1);
        let costs: Vec<_> =
            start.map(|entry| if entry.id == 1 || entry.connection > open { 3 } else { 1 }).collect();
        ensure!(costs == expected, "{store:?} without {unset:?}: {costs:?} round trips for {entries:#?}");
    }
    Ok(())
}
