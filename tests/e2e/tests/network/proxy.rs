//! Tests of loads through an HTTP proxy. A third-party proxy (`proxy.py`) reads the requests with http and tunnels the
//! connections with https. The server must see connections from the proxy only, and the proxy's password must not leak.

use anyhow::{Context, ensure};
use e2e::agent::{AgentCommand, exit};
use e2e::forward_proxy::{ForwardProxy, PASSWORD, USER};
use e2e::origin::shards;
use e2e::scratch::FileSystem;
use e2e::test_node::TestNode;
use oss_server::{Authorization, Config, Dialect};

use crate::MIB;
use crate::download::small::{IN_BUCKET, SmallDownload, expect_failure};

/// Source address of the agent's own connections. The proxy uses another one.
const SOURCE: &str = "127.0.0.9";
/// A listing or another request without a range failed, and the agent tries it again.
const CONTROL_REQUEST_FAILED: &str = "control_request_failed";

fn site(tls: bool) -> anyhow::Result<(TestNode, AgentCommand)> {
    let config = Config { tls, ..Config::default() };
    let site = TestNode::new(FileSystem::Ext4, config, shards(2, 6 * MIB + 5))?;
    let mut start = site.agent().env("HTTP_SOURCE_IP", SOURCE).arg("--exit-when-complete");
    if tls {
        let authority = site.scratch_dir().join("authority.pem");
        std::fs::write(&authority, site.origin().server().ca_pem().context("the server's authority")?)?;
        start = start.option("--ca-file", &authority);
    }
    Ok((site, start.option("--log-level", "trace")))
}

#[test]
fn proxy_carries_a_whole_load() -> anyhow::Result<()> {
    let proxy = ForwardProxy::start()?;
    for tls in [false, true] {
        let (site, start) = site(tls)?;
        let ended = start.env("OSSC_ORIGIN_PROXY", proxy.url()).run()?;
        ended.expect_status(exit::OK)?;
        site.verify_files()?;
        ensure!(!ended.log_text().contains(PASSWORD), "the password is in the log:\n{}", ended.log_text());
        let requests = site.origin().server().log().select(|_| true);
        ensure!(requests.len() > 2, "only these requests: {requests:#?}");
        for request in requests {
            ensure!(request.peer.ip().to_string() != SOURCE, "not through the proxy: {request:#?}");
            ensure!(request.authorization == Authorization::V4Header, "wrong signature: {request:#?}");
        }
    }
    Ok(())
}

#[test]
fn refusing_or_missing_proxy_is_reported() -> anyhow::Result<()> {
    let proxy = ForwardProxy::start()?;
    let address = proxy.address().to_string();
    for tls in [false, true] {
        let (site, start) = site(tls)?;
        let wrong = format!("http://{USER}:{PASSWORD}x@{address}");
        let ended = start.clone().env("OSSC_ORIGIN_PROXY", wrong).run()?;
        let text = ended.log_text();
        ensure!(text.contains(&format!("proxy {address} answered 407")), "{text}");
        ensure!(!text.contains(PASSWORD), "the password is in the log:\n{text}");
        ensure!(site.origin().server().log().select(|_| true).is_empty(), "a request reached the server");
        ended.expect_status(exit::NETWORK)?;
    }
    drop(proxy);
    let (_site, start) = site(false)?;
    let agent = start.env("OSSC_ORIGIN_PROXY", format!("http://{address}")).spawn()?;
    let failed = agent.wait_for(CONTROL_REQUEST_FAILED)?;
    ensure!(failed.str_field("error").contains(&format!("proxy {address}")), "{}", failed.line());
    agent.interrupt()?;
    Ok(())
}

#[test]
fn untrusted_origin_certificate_is_refused_through_a_proxy() -> anyhow::Result<()> {
    let proxy = ForwardProxy::start()?;
    let (site, (other, _)) = (site(true)?.0, site(true)?);
    let authority = site.scratch_dir().join("other.pem");
    std::fs::write(&authority, other.origin().server().ca_pem().context("another authority")?)?;
    let start = site.agent().option("--ca-file", &authority).env("OSSC_ORIGIN_PROXY", proxy.url());
    let agent = start.spawn()?;
    let failed = agent.wait_for(CONTROL_REQUEST_FAILED)?;
    ensure!(failed.str_field("error").contains("certificate"), "{}", failed.line());
    agent.interrupt()?;
    ensure!(site.origin().server().log().select(|_| true).is_empty(), "a request reached the server");
    Ok(())
}

/// A model of each kind of store that has an endpoint.
const URLS: [&str; 6] = [
    IN_BUCKET,
    "oss://test-bucket/",
    "az://test-bucket@one/",
    "hf://org/name",
    "ms://org/name",
    "oci://store.invalid/name:1",
];

#[test]
fn no_request_goes_past_a_proxy_that_cannot_be_used() -> anyhow::Result<()> {
    let site = SmallDownload::new(Dialect::S3, Config::default())?;
    let socks = format!("socks5h://{USER}:{PASSWORD}@127.0.0.1:1");

    for url in URLS {
        let download = site.of(url).option("--endpoint", "http://store.invalid").env("ALL_PROXY", &socks);
        let log = expect_failure(&download, exit::USAGE, "ALL_PROXY")?;
        ensure!(!log.contains(PASSWORD), "the password is in the log:\n{log}");
    }

    // No proxy applies to a server on this machine.
    site.expect_loaded(&site.with_keys().env("ALL_PROXY", &socks)).map(drop)
}

#[test]
fn a_login_in_an_endpoint_is_refused_and_not_shown() -> anyhow::Result<()> {
    let site = SmallDownload::new(Dialect::S3, Config::default())?;
    let endpoint = site.server.endpoint().replace("://", &format!("://{USER}:{PASSWORD}@"));

    for url in URLS {
        let download = site.of(url).env("OSSC_ENDPOINT", &endpoint).option("--log-level", "trace");
        let log = expect_failure(&download, exit::USAGE, "a login in the address")?;
        ensure!(!log.contains(PASSWORD), "the password is in the log:\n{log}");
    }
    Ok(())
}
