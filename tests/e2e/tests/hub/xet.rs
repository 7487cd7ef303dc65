//! Tests of downloads from a hub that has its files in Xet.

use std::fs;
use std::net::TcpListener;
use std::time::Duration;

use anyhow::{bail, ensure};
use e2e::agent::{AgentCommand, exit};
use e2e::soak::checks::{MAX_RSS_KIB, peak_kib};
use oss_server::{Config, Dialect, Entry, Fault, HubConfig, Object, Rule, synthetic};
use serde_json::json;

use crate::MIB;
use crate::download::small::{SmallDownload, document};

const WEIGHTS: &str = "weights.bin";

struct Hub {
    site: SmallDownload,
    contents: Vec<u8>,
}

impl Hub {
    /// A hub behind a link of `rate` MiB/s, with a file that packs to a quarter.
    fn new(size_mib: usize, rate: u64) -> anyhow::Result<Self> {
        let hub = HubConfig { xet: true, ..HubConfig::default() };
        let site =
            SmallDownload::new(Dialect::HuggingFace, Config { hub, rate: rate * MIB, ..Config::default() })?;
        let mut contents = vec![0; (size_mib << 20) + 4099];
        for (seed, piece) in (0..).zip(contents.chunks_mut(16 << 10)) {
            synthetic::fill(seed, 0, &mut piece[..4096]);
        }
        site.server.put(WEIGHTS, Object::bytes(contents.clone()));
        Ok(Self { site, contents })
    }

    fn refuse_plain_http(&self) {
        let refusal = Fault::Error { status: 400, code: "BadRequest".to_owned() };
        self.site.server.faults().add(Rule::new(refusal).target("/storage/*SIGNATURE"));
    }

    fn download(&self) -> AgentCommand {
        self.site
            .of("hf://org/name")
            .option("--block-size", "256K")
            .option("--log-level", "debug")
            .option("--threads", "2")
    }

    /// Downloads and compares the file, and returns the log. The link is slow only until a term is requested.
    fn load(&self) -> anyhow::Result<String> {
        let download = self.download().spawn()?;
        let has_term = self.site.server.log().wait(Duration::from_secs(60), |all| all.iter().any(is_term));
        self.site.server.set_rate(0);
        let ended = download.wait()?;
        ensure!(has_term, "no term was requested:\n{}", ended.log_text());
        ended.expect_status(exit::OK)?;
        ensure!(fs::read(self.site.path("model").join(WEIGHTS))? == self.contents, "wrong bytes");
        Ok(ended.log_text())
    }
}

fn is_term(entry: &Entry) -> bool {
    entry.query.contains("xorb=")
}

/// Loads from a hub that `prepare` has set up, and returns the hub and the log of a load that has stayed with Xet.
///
/// On a starved machine, terms may really be slower than the link. Such a load is repeated.
fn load_with_terms(prepare: impl Fn(&Hub)) -> anyhow::Result<(Hub, String)> {
    let mut log = String::new();
    for _ in 0..3 {
        let hub = Hub::new(48, 3)?;
        prepare(&hub);
        log = hub.load()?;
        if !log.contains("xet_slower") {
            return Ok((hub, log));
        }
    }
    bail!("each load has left a fast Xet:\n{log}")
}

#[test]
fn a_full_link_carries_compressed_terms_after_one_query_slow() -> anyhow::Result<()> {
    let (hub, log) = load_with_terms(|_| ())?;
    ensure!(log.matches("xet_queried").count() == 1 && !log.contains("checksum_mismatched"), "{log}");
    let sent = hub.site.server.log().bytes_sent(|entry: &Entry| !is_term(entry) && entry.status == 206);
    ensure!(sent < 46 * MIB, "{sent} plain bytes were sent:\n{log}");
    Ok(())
}

#[test]
fn the_terms_of_several_shards_give_their_bytes_after_one_query_each_slow() -> anyhow::Result<()> {
    let hub = Hub::new(24, 3)?;
    let shards = [1, 2].map(|number| (format!("shard-{number}.bin"), &hub.contents[number * 70_001..]));
    for (name, contents) in &shards {
        hub.site.server.put(name, Object::bytes(contents.to_vec()));
    }
    let log = hub.load()?;
    for (name, contents) in shards {
        ensure!(fs::read(hub.site.path("model").join(&name))? == contents, "{name} has wrong bytes");
    }
    ensure!(log.matches("xet_queried").count() <= 3 && !log.contains("checksum_mismatched"), "{log}");
    Ok(())
}

#[test]
fn a_load_leaves_a_slow_xet_for_plain_http_slow() -> anyhow::Result<()> {
    let hub = Hub::new(48, 3)?;
    // A term would take minutes.
    hub.site.server.faults().add(Rule::new(Fault::Drip { rate: 8 << 10 }).target("*xorb=*"));

    let download = hub.download().spawn()?;
    download.wait_for("xet_slower")?;
    hub.site.server.set_rate(0);
    let ended = download.wait()?;
    ended.expect_status(exit::OK)?;
    ensure!(fs::read(hub.site.path("model").join(WEIGHTS))? == hub.contents, "wrong bytes");
    ensure!(!ended.log_text().contains("checksum_mismatched"), "{}", ended.log_text());
    Ok(())
}

#[test]
fn a_file_with_wrong_chunks_comes_again_over_plain_http_slow() -> anyhow::Result<()> {
    let (_hub, log) = load_with_terms(|hub| {
        for offset in (1..24).map(|count| count * MIB / 2) {
            hub.site.server.faults().add(Rule::new(Fault::Flip { offset }).target("*xorb=*"));
        }
    })?;
    ensure!(log.contains("checksum_mismatched"), "{log}");
    Ok(())
}

#[test]
fn a_file_that_the_hub_refuses_over_http_loads_from_xet() -> anyhow::Result<()> {
    let hub = Hub::new(16, 0)?;
    hub.refuse_plain_http();
    // The reset is within the first chunk, because a request for a slice reads only the beginning of its term.
    hub.site.server.faults().add(Rule::new(Fault::Reset { after: 8 << 10 }).target("*xorb=*").times(2));
    let without_xet = hub.download().env("HF_HUB_DISABLE_XET", "1").spawn()?;
    without_xet.wait_for("request_failed")?;
    without_xet.terminate()?;
    ensure!(hub.site.server.log().count(is_term) == 0, "Xet was not turned off");
    let log = hub.load()?;
    ensure!(log.matches("xet_queried").count() == 1 && !log.contains("checksum_mismatched"), "{log}");
    ensure!(log.matches("xet_failed").count() == 1, "the broken transfers have not one line:\n{log}");
    ensure!(
        !log.contains("XET-TOKEN") && !log.contains("STORAGE-SIGNATURE"),
        "a secret is in the log:\n{log}"
    );
    Ok(())
}

#[test]
fn a_file_that_only_xet_serves_names_the_server_that_does_not_answer() -> anyhow::Result<()> {
    let hub = Hub::new(2, 0)?;
    hub.refuse_plain_http();
    let silent = TcpListener::bind("127.0.0.1:0")?;
    let address = silent.local_addr()?;
    let token = json!({"casUrl": format!("http://{address}"), "accessToken": "a", "exp": u32::MAX});
    hub.site.server.faults().add(Rule::new(document(token.to_string())).target("*read-token*"));

    let download = hub.download().option("--request-timeout", "3").spawn()?;
    let warning = download.wait_for("xet_unreachable")?;
    download.terminate()?;
    ensure!(warning.line().contains(&address.to_string()), "{}", warning.line());
    Ok(())
}

#[test]
fn invalid_reconstructions_are_refused_within_the_limit_of_memory_slow() -> anyhow::Result<()> {
    let fetch = |chunk| {
        let range = format!(r#"{{"chunks":{{"start":{chunk},"end":0}},"bytes":{{"start":0,"end":9}}}}"#);
        format!(r#"{{"url":"http://127.0.0.1/","ranges":[{range}]}}"#)
    };
    let document = |count: u32| {
        let fetches = Vec::from_iter((0..count).map(fetch)).join(",");
        format!(r#"{{"offset_into_first_range":0,"terms":[],"xorbs":{{"a":[{fetches}]}}}}"#)
    };
    // The first one is just below the limit of 8 MiB.
    for (count, reason) in [(80_000, "does not add up"), (150_000, "too long")] {
        let hub = Hub::new(2, 0)?;
        hub.refuse_plain_http();
        let invalid = Fault::Document { status: 200, text: document(count) };
        hub.site.server.faults().add(Rule::new(invalid).target("/xet/*"));
        let mut download = hub.download().spawn()?;
        let failure = download.wait_for("xet_failed")?;
        let peak = peak_kib(download.process().pid()?);
        download.terminate()?;
        ensure!(failure.line().contains(reason), "{}", failure.line());
        ensure!((1..MAX_RSS_KIB).contains(&peak), "{peak} KiB for a reconstruction that {reason}");
    }
    Ok(())
}
