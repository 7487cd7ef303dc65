//! Tests of downloads from a hub that has its files in Xet.

use std::fs;
use std::time::Duration;

use anyhow::ensure;
use e2e::agent::{AgentCommand, exit};
use oss_server::{Config, Dialect, Entry, Fault, HubConfig, Object, Rule, synthetic};

use crate::MIB;
use crate::download::small::SmallDownload;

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

#[test]
fn a_full_link_carries_compressed_terms_after_one_query_slow() -> anyhow::Result<()> {
    let hub = Hub::new(48, 3)?;
    let log = hub.load()?;
    ensure!(log.matches("xet_queried").count() == 1 && !log.contains("checksum_mismatched"), "{log}");
    let sent = hub.site.server.log().bytes_sent(|entry: &Entry| !is_term(entry) && entry.status == 206);
    ensure!(sent < 46 * MIB, "{sent} plain bytes were sent:\n{log}");
    Ok(())
}

#[test]
fn a_file_with_wrong_chunks_comes_again_over_plain_http_slow() -> anyhow::Result<()> {
    let hub = Hub::new(48, 3)?;
    for offset in (1..24).map(|count| count * MIB / 2) {
        hub.site.server.faults().add(Rule::new(Fault::Flip { offset }).target("*xorb=*"));
    }
    let log = hub.load()?;
    ensure!(log.contains("checksum_mismatched"), "{log}");
    Ok(())
}

#[test]
fn a_file_that_the_hub_refuses_over_http_loads_from_xet() -> anyhow::Result<()> {
    let hub = Hub::new(16, 0)?;
    let refusal = Fault::Error { status: 400, code: "BadRequest".to_owned() };
    hub.site.server.faults().add(Rule::new(refusal).target("/storage/*SIGNATURE"));
    hub.site.server.faults().add(Rule::new(Fault::Reset { after: MIB }).target("*xorb=*").times(2));
    let without_xet = hub.download().env("HF_HUB_DISABLE_XET", "1").spawn()?;
    without_xet.wait_for("request_failed")?;
    without_xet.terminate()?;
    ensure!(hub.site.server.log().count(is_term) == 0, "Xet was not turned off");
    let log = hub.load()?;
    ensure!(log.matches("xet_queried").count() == 1 && !log.contains("checksum_mismatched"), "{log}");
    ensure!(
        !log.contains("XET-TOKEN") && !log.contains("STORAGE-SIGNATURE"),
        "a secret is in the log:\n{log}"
    );
    Ok(())
}
