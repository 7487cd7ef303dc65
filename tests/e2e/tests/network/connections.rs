//! Tests of connections: round trips of the start, name look-ups, and silent addresses.
//!
//! The tests of addresses have a network of their own. The resolver returns the addresses that do not answer first.

use std::fs;
use std::io::{self, Read as _};
use std::net::{Ipv4Addr, Ipv6Addr, TcpListener, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::sync::mpsc::channel;
use std::time::Instant;

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, FILES_VISIBLE, TIMEOUT, exit};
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
    let names = format!("{NAME} {}.{NAME}", site.origin().server().bucket());
    replace_in_etc(
        site,
        "hosts",
        &addresses.map(|address| format!("{address} {names}\n")).collect::<String>(),
    )
}

/// Replaces a file of /etc, for this thread and the programs that it starts.
fn replace_in_etc(site: &TestNode, name: &str, text: &str) -> anyhow::Result<()> {
    unshare_mount_namespace()?;
    let file = site.scratch_dir().join(name);
    fs::write(&file, text)?;
    let place = Path::new("/etc").join(name).canonicalize()?;
    mount(Some(&file), &place, None::<&str>, MsFlags::MS_BIND, None::<&str>)
        .with_context(|| format!("replace {name}"))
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

/// Requests time out later than the test does, so only a second request to the other address ends the wait for the listing.
#[test]
fn the_listing_does_not_wait_for_a_silent_address() -> anyhow::Result<()> {
    unshare(CloneFlags::CLONE_NEWNET).context("create a network namespace, which needs root")?;
    run(Command::new("ip").args(["link", "set", "lo", "up"]))?;
    let config = Config { listen: (Ipv4Addr::new(127, 0, 0, 2), 0).into(), ..Config::default() };
    let site = TestNode::new(FileSystem::Ext4, config, shards(1, 1000))?;
    let server = site.origin().server();
    // The resolver prefers IPv6, so the listing goes here first.
    let silent = TcpListener::bind((Ipv6Addr::LOCALHOST, server.address().port()))?;
    set_addresses(&site, ["::1", "127.0.0.2"].map(str::to_owned).into_iter())?;
    let agent = site.agent().env("OSS_ENDPOINT", server.endpoint().replace("127.0.0.2", NAME));
    let agent = agent.option("--request-timeout", TIMEOUT.as_secs().to_string()).spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    agent.wait_for(ALL_COMPLETE)?;
    agent.terminate()?.expect_status(exit::OK)?;
    silent.set_nonblocking(true)?;
    let mut requests =
        silent.incoming().map_while(Result::ok).filter_map(|connection| io::read_to_string(connection).ok());
    ensure!(requests.any(|request| request.contains("list-type")), "the silent address got no listing");
    site.verify_files()
}

#[test]
fn one_look_up_serves_many_connections() -> anyhow::Result<()> {
    /// Type of a question for IPv4 addresses (RFC 1035, 3.2.2).
    const TYPE_A: [u8; 2] = [0, 1];
    unshare(CloneFlags::CLONE_NEWNET).context("create a network namespace, which needs root")?;
    run(Command::new("ip").args(["link", "set", "lo", "up"]))?;
    let site = TestNode::new(FileSystem::Tmpfs, Config::default(), shards(300, 10))?;
    let server = site.origin().server();
    server.faults().add(Rule::new(Fault::CloseAfter));
    replace_in_etc(&site, "resolv.conf", "nameserver 127.0.0.1\n")?;
    // The namespace has its own ports.
    let (dns, (on_look_up, look_ups)) = (UdpSocket::bind("127.0.0.1:53")?, channel());
    let name_server = std::thread::spawn(move || -> io::Result<()> {
        let mut query = [0; 512];
        // A header, a name, its type and its class. A shorter datagram ends the thread.
        while let (length @ 17.., client) = dns.recv_from(&mut query)? {
            let is_ipv4 = query[length - 4..length - 2] == TYPE_A;
            let header = [0x81, 0x80, 0, 1, 0, u8::from(is_ipv4), 0, 0, 0, 0];
            let record: &[u8] =
                if is_ipv4 { &[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 5, 0, 4, 127, 0, 0, 1] } else { &[] };
            if is_ipv4 {
                on_look_up.send(()).ok();
            }
            dns.send_to(&[&query[..2], &header, &query[12..length], record].concat(), client)?;
        }
        Ok(())
    });
    let began = Instant::now();
    let agent = site.agent().env("OSS_ENDPOINT", server.endpoint().replace("127.0.0.1", NAME));
    agent.arg("--exit-when-complete").run()?.expect_status(exit::OK)?;
    UdpSocket::bind("127.0.0.1:0")?.send_to(&[0], "127.0.0.1:53")?;
    name_server.join().ok().context("the name server panicked")??;
    // One for each second, and a few at the start.
    let (look_ups, allowed) = (look_ups.iter().count() as u64, 1..=began.elapsed().as_secs() + 4);
    let connections = server.log().connections();
    ensure!(
        connections > 300 && allowed.contains(&look_ups),
        "{look_ups} look-ups for {connections} connections"
    );
    site.verify_files()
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
