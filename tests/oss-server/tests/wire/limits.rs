//! Tests of the rate limits and delays. They check only the minimum time, because a busy machine may be slower.

use std::time::{Duration, Instant};

use oss_server::{Config, Dialect, Distance, Fault, Object, Rule, Server};

use crate::client::{Client, TIMEOUT, public_server};

const TARGET: &str = "/test-bucket/k";

/// Returns the seconds in which `connections` clients read `len` bytes each.
fn time_reads(server: &Server, connections: usize, len: usize, headers: &[(&str, &str)]) -> f64 {
    let begin = Instant::now();
    std::thread::scope(|scope| {
        for _ in 0..connections {
            scope.spawn(|| {
                let mut client = Client::connect(server);
                let range = format!("bytes=0-{}", len - 1);
                let all = [&[("Range", range.as_str())], headers].concat();
                assert_eq!(client.request("GET", TARGET, &all).body.len(), len);
            });
        }
    });
    begin.elapsed().as_secs_f64()
}

#[test]
fn rate_limits_hold_for_server_connection_and_request() {
    let config = |rate, connection_rate| Config { public: true, rate, connection_rate, ..Config::default() };
    for (rate, connection_rate, headers, least) in [
        // 400 kB in all at 2 MB/s.
        (2_000_000, 0, &[][..], 0.2),
        // 100 kB on each connection at 500 kB/s.
        (0, 500_000, &[], 0.2),
        // 100 kB at 819200 bit/s.
        (0, 0, &[("x-oss-traffic-limit", "819200")], 0.97),
    ] {
        let server = Server::start(config(rate, connection_rate)).unwrap();
        server.put("k", Object::tiled(1, 1 << 20));
        let seconds = time_reads(&server, 4, 100_000, headers);
        // The first chunk is sent at once, and late wake-ups are made up for.
        assert!(seconds > least - 0.03, "{seconds} s for {rate} {connection_rate} {headers:?}");
    }
}

#[test]
fn each_response_and_each_new_connection_waits_in_all_dialects() {
    let latency = Duration::from_millis(30);
    for (dialect, target, status) in [
        (Dialect::Oss, TARGET, 200),
        (Dialect::S3, TARGET, 200),
        (Dialect::HuggingFace, "/test-bucket/resolve/main/k", 302),
        (Dialect::ModelScope, "/api/v1/models/test-bucket/repo?FilePath=k", 302),
    ] {
        let config = Config { public: true, dialect, distance: Distance::of(latency), ..Config::default() };
        let server = Server::start(config).unwrap();
        server.put("k", Object::synthetic(1, 1 << 20));
        let begin = Instant::now();
        let mut client = Client::connect(&server);
        for _ in 0..2 {
            assert_eq!(client.get(target).status(), status, "{dialect:?}");
        }
        assert!(begin.elapsed() >= 4 * latency, "{dialect:?}");
        assert!(server.log().entries()[0].started >= begin + 2 * latency, "{dialect:?}");
    }
}

#[test]
fn delayed_responses_do_not_wait_for_each_other_or_delay_the_end() {
    let server = public_server();
    server.set_distance(Distance { handshakes: 0, ..Distance::of(Duration::from_secs(86_400)) });
    let mut clients: Vec<_> = (0..300).map(|_| Client::connect(&server)).collect();
    for client in &mut clients {
        client.send("GET", TARGET, &[], "");
    }
    assert!(server.log().wait(TIMEOUT, |entries| entries.len() == clients.len()));
    drop(server);
    assert!(clients.iter_mut().all(|client| client.read_head().is_err()));
}

#[test]
fn a_drip_slows_its_reply_only() {
    let server = public_server();
    server.put("k", Object::tiled(1, 1 << 20));
    server.faults().add(Rule::new(Fault::Drip { rate: 100_000 }).nth(1));
    assert!(time_reads(&server, 1, 20_000, &[]) > 0.17);
    assert!(server.log().wait_idle(TIMEOUT));
    let entry = server.log().entries().remove(0);
    assert!(entry.ended.unwrap() - entry.started > Duration::from_millis(170));
}

#[test]
fn a_new_limit_frees_those_who_wait_under_the_old_one() {
    let server = public_server();
    server.put("k", Object::tiled(1, 1 << 20));
    for change in [Server::set_rate, Server::set_connection_rate] {
        change(&server, 1);
        let mut client = Client::connect(&server);
        client.send("GET", TARGET, &[], "");
        client.read_head().unwrap();
        assert!(server.log().wait(TIMEOUT, |entries| !entries.is_empty()));
        change(&server, 0);
        assert_eq!(client.read(1 << 20).unwrap().len(), 1 << 20);
    }
}

#[test]
fn a_senseless_traffic_limit_is_refused() {
    let server = public_server();
    server.put("k", Object::bytes("x"));
    let mut client = Client::connect(&server);
    for limit in ["0", "819199", "838860801", "fast"] {
        let reply = client.request("GET", TARGET, &[("x-oss-traffic-limit", limit)]);
        assert_eq!((reply.status(), reply.code().as_str()), (400, "InvalidArgument"), "{limit}");
    }
}
