//! Tests of the port on which a node serves its peers. Invalid and unauthorized requests are refused, regardless of
//! their sender, and peers are still served.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, TIMEOUT, exit};
use e2e::cluster::Cluster;
use e2e::events::named;
use e2e::origin::shards;
use e2e::scratch::Scratch;
use oss_server::Config;

use crate::MIB;
use crate::peers::PEER_STATS_REPORTED;

/// The headers of every request, with the default name of the cluster.
const NAMES: &str = "host: ossc\r\nx-ossc-cluster: ossc\r\nx-ossc-node: stranger\r\n";
/// Valid id of an object that does not exist.
const OBJECT: &str = "00112233445566778899aabbccddeeff";
/// Number of connections that send only half a request.
const PARTIAL_REQUESTS: usize = 200;

/// Sends these bytes to the node, and returns the status of its response.
fn response_status(to: SocketAddr, request: &[u8]) -> anyhow::Result<u16> {
    let mut stream = TcpStream::connect(to)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(request)?;
    let mut reply = Vec::new();
    while !reply.windows(2).any(|end| end == b"\r\n") {
        let mut byte = [0];
        // After this line, the node may close the connection without reading the rest of the request.
        ensure!(stream.read(&mut byte)? == 1, "closed without a response");
        reply.push(byte[0]);
    }
    let line = String::from_utf8(reply)?;
    let status = line.strip_prefix("HTTP/1.1 ").and_then(|rest| rest.get(..3)).context("no status line")?;
    status.parse().with_context(|| line.clone())
}

/// Invalid requests and the expected status. The last two requests are valid.
fn invalid_requests() -> Vec<(String, u16)> {
    let get = |path: &str, more: &str| format!("GET {path} HTTP/1.1\r\n{NAMES}{more}\r\n");
    let block = |object: &str, block: &str, more: &str| {
        get(&format!("/v2/o/{object}/b/{block}"), &format!("x-ossc-role: owner\r\n{more}"))
    };
    let named = |names: &str| format!("GET /v2/have HTTP/1.1\r\nhost: ossc\r\n{names}\r\n");
    let many: String = (0..40).map(|number| format!("x-more-{number}: 1\r\n")).collect();
    let long = format!("x-long: {}\r\n", "a".repeat(9 << 10));
    vec![
        // Objects and blocks that do not exist.
        (block(OBJECT, "0", ""), 404),
        (block(OBJECT, "4294967295", ""), 404),
        (get(&format!("/v2/o/{OBJECT}/digests"), ""), 404),
        // Invalid numbers.
        (block(OBJECT, "4294967296", ""), 400),
        (block(OBJECT, "99999999999999999999999", ""), 400),
        (block(OBJECT, "-1", ""), 400),
        (block(OBJECT, "", ""), 400),
        (block(OBJECT, "0", "x-ossc-hop: 3\r\n"), 400),
        (block(OBJECT, "0", "x-ossc-hop: 18446744073709551616\r\n"), 400),
        // Paths outside of the model.
        (block("..", "0", ""), 400),
        (block("%2e%2e%2f%2e%2e", "0", ""), 400),
        (get("/v2/o/../../../../etc/passwd", ""), 400),
        (get("/etc/passwd", ""), 403),
        (get("/v2/have/../o", ""), 400),
        (get("/v1/have", ""), 403),
        (get("/v2/have\0", ""), 400),
        // Violations of the protocol.
        (block(OBJECT, "0", "").replace("x-ossc-role: owner\r\n", ""), 400),
        (get("/v2/have", "").replace("GET", "PUT"), 400),
        (get("/v2/have", "content-length: 5\r\n") + "12345", 400),
        (get("/v2/have", "transfer-encoding: chunked\r\n"), 400),
        (get("/v2/have", "content-length: 99999999999\r\n").replace("GET", "POST"), 400),
        (get("/v2/have", "x-ossc-address: somewhere\r\n"), 400),
        (get("/v2/have", &many), 400),
        (get("/v2/have", &long), 400),
        ("\u{16}\u{3}\u{1} no HTTP at all\r\n\r\n".to_owned(), 400),
        // Invalid names of clusters and nodes.
        (named("x-ossc-node: stranger\r\n"), 400),
        (named("x-ossc-cluster: ossc\r\n"), 400),
        (named(&format!("x-ossc-cluster: ossc\r\nx-ossc-node: {}\r\n", "a".repeat(5000))), 400),
        (named("x-ossc-cluster: ossc\r\nx-ossc-node: ../../n\r\n"), 400),
        (named("x-ossc-cluster: other\r\nx-ossc-node: stranger\r\n"), 403),
        (get("/v2/have", ""), 200),
        (get("/v2/have", "x-more: 1\r\n"), 200),
    ]
}

#[test]
fn a_node_that_polls_becomes_a_member() -> anyhow::Result<()> {
    let cluster = Cluster::new(2, Config::default(), shards(1, MIB))?;
    let first = cluster.agent(0).env("OSSC_PEERS", "").spawn()?;
    first.wait_for(ALL_COMPLETE)?;
    let second = cluster.agent(1).spawn()?;
    second.wait_for(ALL_COMPLETE)?;
    let found = first.wait_for("peer_discovered")?;
    ensure!(found.field("address") == Some(&cluster.address(1).to_string().into()), "{}", found.line());
    // The next new node hears of it with its first poll.
    let mut stream = TcpStream::connect(cluster.address(0))?;
    stream.write_all(format!("GET /v2/have HTTP/1.1\r\n{NAMES}\r\n").as_bytes())?;
    let head: Vec<_> =
        BufReader::new(stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let members = head.iter().find_map(|line| line.strip_prefix("x-ossc-members: ")).unwrap_or_default();
    ensure!(members.split(' ').any(|member| member == cluster.address(1).to_string()), "{head:?}");
    second.terminate()?.expect_status(exit::OK)?;
    first.wait_for("peer_disconnected")?;
    first.terminate()?.expect_status(exit::OK)
}

#[test]
fn invalid_and_partial_requests_do_not_stop_peer_serving() -> anyhow::Result<()> {
    let cluster = Cluster::new(2, Config::default(), shards(2, 24 * MIB + 5))?;
    let first = cluster.agent(0).spawn()?;
    first.wait_for(ALL_COMPLETE)?;
    let to = cluster.address(0);
    for (request, status) in invalid_requests() {
        let shown: String = request.chars().take(200).collect();
        let got = response_status(to, request.as_bytes()).with_context(|| format!("{shown:?}"))?;
        ensure!(got == status, "the status for {shown:?} is {got}, not {status}");
    }
    let halves: Vec<_> = (0..PARTIAL_REQUESTS)
        .map(|_| {
            let mut stream = TcpStream::connect(to)?;
            stream.write_all(format!("GET /v2/have HTTP/1.1\r\n{NAMES}").as_bytes())?;
            anyhow::Ok(stream)
        })
        .collect::<anyhow::Result<_>>()?;
    let second = cluster.agent(1).spawn()?;
    second.wait_for(ALL_COMPLETE)?;
    drop(halves);
    for (node, agent) in cluster.nodes().zip([first, second]) {
        agent.terminate()?.expect_status(exit::OK)?;
        cluster.verify_files(node)?;
    }
    let (sent, size) = (cluster.origin().bytes_sent(), cluster.origin().size());
    ensure!(sent <= size + size / 10, "the second node read {sent} bytes from OSS, not from its peer");
    Ok(())
}

#[test]
fn nodes_of_different_protocols_are_told_to_run_the_same_release() -> anyhow::Result<()> {
    let cluster = Cluster::new(1, Config::default(), shards(1, MIB))?;
    let other_node = TcpListener::bind("127.0.0.1:0")?;
    let agent = cluster.agent(0).env("OSSC_PEERS", other_node.local_addr()?.to_string()).spawn()?;
    // The thread ends with the test process.
    thread::spawn(move || {
        for mut stream in other_node.incoming().map_while(Result::ok) {
            if stream.read(&mut [0; 4096]).is_ok() {
                stream.write_all(b"HTTP/1.1 400 \r\ncontent-length: 0\r\n\r\n").ok();
            }
        }
    });

    agent.wait_for("refused_by_peer")?;
    response_status(cluster.address(0), format!("GET /v1/have HTTP/1.1\r\n{NAMES}\r\n").as_bytes())?;
    agent.wait_for(ALL_COMPLETE)?;

    let ended = agent.terminate()?;
    ended.expect_event("refused_by_peer", &["run the same release"])?;
    ended.expect_event("peer_request_refused", &["run the same release"])
}

/// Id of the first object that the node has, in the form of the protocol.
fn first_object_id(of: SocketAddr) -> anyhow::Result<String> {
    let mut stream = TcpStream::connect(of)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(format!("GET /v2/have HTTP/1.1\r\n{NAMES}\r\n").as_bytes())?;
    let mut reply = Vec::new();
    loop {
        let body = reply.windows(4).position(|end| end == b"\r\n\r\n").map_or(usize::MAX, |end| end + 4);
        // The list starts with the id of the first object.
        if let Some(name) = reply.get(body..body.saturating_add(16)) {
            return Ok(name.iter().map(|byte| format!("{byte:02x}")).collect());
        }
        let mut piece = [0; 512];
        let length = stream.read(&mut piece)?;
        ensure!(length > 0, "closed within the response");
        reply.extend_from_slice(piece.get(..length).unwrap_or_default());
    }
}

#[test]
fn peer_that_reads_no_block_leaves_upload_slots_to_others_slow() -> anyhow::Result<()> {
    let cluster = Cluster::new(2, Config::default(), shards(2, 64 * MIB))?;
    // Blocks are larger than the buffers of a socket, so an upload that the peer does not read keeps its slot.
    let start = |node| cluster.agent(node).option("--block-size", "16M");
    let first = start(0).spawn()?;
    first.wait_for(ALL_COMPLETE)?;
    let to = cluster.address(0);
    let request =
        format!("GET /v2/o/{}/b/0 HTTP/1.1\r\n{NAMES}x-ossc-role: holder\r\n\r\n", first_object_id(to)?);
    let mut held = Vec::new();
    let status = loop {
        let mut stream = TcpStream::connect(to)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(request.as_bytes())?;
        let mut line = [0; 12];
        stream.read_exact(&mut line)?;
        if !line.ends_with(b"200") {
            break String::from_utf8_lossy(&line).into_owned();
        }
        held.push(stream);
        ensure!(held.len() < 100, "there is no limit of upload slots");
    };
    ensure!(status.ends_with("503") && !held.is_empty(), "{status:?} after {} blocks", held.len());
    // The first node may have requested some bytes twice. Only the requests of the second one count.
    let before = cluster.origin().bytes_sent();
    let second = start(1).spawn()?;
    second.wait_for(ALL_COMPLETE)?;
    drop(held);
    let second = second.terminate()?;
    second.expect_status(exit::OK)?;
    first.terminate()?.expect_status(exit::OK)?;
    cluster.nodes().try_for_each(|node| cluster.verify_files(node))?;
    let (sent, size) = (cluster.origin().bytes_sent() - before, cluster.origin().size());
    let reasons = named(&second.log, PEER_STATS_REPORTED).next();
    ensure!(
        sent <= size / 10,
        "the second node read {sent} bytes from the store, not from its peer: {reasons:?}"
    );
    Ok(())
}

/// All bytes that have passed a relay, in both directions.
type Wire = Arc<Mutex<Vec<u8>>>;

/// Forwards connections to a node, and records their bytes.
fn start_relay(to: SocketAddr, wire: &Wire) -> anyhow::Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    let wire = Arc::clone(wire);
    // The thread ends with the test process.
    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let Ok(server) = TcpStream::connect(to) else { return };
            let client = Arc::new(client);
            let server = Arc::new(server);
            for (from, to) in [(Arc::clone(&client), Arc::clone(&server)), (server, client)] {
                let wire = Arc::clone(&wire);
                thread::spawn(move || forward(&from, &to, &wire));
            }
        }
    });
    Ok(address)
}

fn forward(mut from: &TcpStream, mut to: &TcpStream, wire: &Wire) {
    let mut piece = vec![0; 64 << 10];
    while let Ok(length @ 1..) = from.read(&mut piece) {
        wire.lock().unwrap_or_else(PoisonError::into_inner).extend_from_slice(&piece[..length]);
        if to.write_all(&piece[..length]).is_err() {
            break;
        }
    }
    to.shutdown(std::net::Shutdown::Write).ok();
}

/// What the network sees when one node loads the model from another. `security` is the flag of both.
fn traffic_between_two_nodes(security: &str) -> anyhow::Result<Vec<u8>> {
    let cluster = Cluster::new(2, Config::default(), shards(1, 4 * MIB + 5))?;
    let start = |node| cluster.agent_with_peers(node).arg(security);
    let wire = Wire::default();
    let relay = start_relay(cluster.address(0), &wire)?;
    let first = start(0).env("OSSC_PEERS_ADVERTISE", relay.to_string()).spawn()?;
    first.wait_for(ALL_COMPLETE)?;

    let second = start(1).env("OSSC_PEERS", relay.to_string()).spawn()?;
    second.wait_for(ALL_COMPLETE)?;
    for agent in [second, first] {
        agent.terminate()?.expect_status(exit::OK)?;
    }
    cluster.nodes().try_for_each(|node| cluster.verify_files(node))?;

    let traffic = wire.lock().unwrap_or_else(PoisonError::into_inner).clone();
    ensure!(traffic.len() as u64 >= cluster.origin().size() / 2, "only {} bytes were shared", traffic.len());
    Ok(traffic)
}

#[test]
fn nodes_with_only_a_key_send_nothing_readable() -> anyhow::Result<()> {
    let keys = Scratch::directory()?;
    let key = super::write_key(&keys, "key", "a key of more than sixteen bytes")?;
    let has_header = |traffic: &[u8]| traffic.windows(7).any(|bytes| bytes == b"x-ossc-");

    let with_key = traffic_between_two_nodes(&format!("--peers-psk-file={}", key.display()))?;
    ensure!(!has_header(&with_key), "the traffic is readable");
    ensure!(has_header(&traffic_between_two_nodes("--insecure-peers")?), "the check cannot fail");
    Ok(())
}
