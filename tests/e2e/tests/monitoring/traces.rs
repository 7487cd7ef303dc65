//! Tests of the OpenTelemetry trace of a load. They check which spans a collector receives, and that a collector which
//! refuses them does not hinder the load.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, exit};
use e2e::collector::{Collector, string_attribute};
use e2e::events::named;
use e2e::origin::shards;
use e2e::scratch::FileSystem;
use e2e::test_node::TestNode;
use oss_server::{Config, Fault, Operation, Rule};

use crate::MIB;

const FILES: usize = 3;

fn site() -> anyhow::Result<TestNode> {
    TestNode::new(FileSystem::Ext4, Config::default(), shards(FILES, 8 * MIB + 3))
}

#[test]
fn a_collector_gets_a_span_for_each_step_file_and_failure() -> anyhow::Result<()> {
    let (site, collector) = (site()?, Collector::start("200 OK")?);
    // One request fails. Its span is always sent, although only a sample of the others is.
    let refusal = Fault::Error { status: 503, code: "ServiceUnavailable".into() };
    let failing = site.origin().server().faults().add(Rule::new(refusal).operation(Operation::Get).times(1));
    let agent = site.agent().option("--otlp", collector.url()).spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    agent.terminate()?.expect_status(exit::OK)?;
    drop(failing);
    let mut by_name: BTreeMap<String, Vec<_>> = BTreeMap::new();
    for resource in collector.take_spans()? {
        let about = resource.resource.context("no resource")?.attributes;
        ensure!(string_attribute(&about, "service.name") == Some("ossc-agent"), "{about:?}");
        for span in resource.scope_spans.into_iter().flat_map(|scope| scope.spans) {
            by_name.entry(span.name.clone()).or_default().push(span);
        }
    }
    let names: Vec<_> = by_name.keys().map(String::as_str).collect();
    let wanted = ["complete", "file", "first byte", "lay out", "list", "load", "request", "show"];
    ensure!(names == wanted, "{names:?}");
    let [load] = by_name["load"].as_slice() else { anyhow::bail!("several loads: {by_name:?}") };
    ensure!(load.parent_span_id.is_empty(), "{load:?}");
    for span in by_name.values().flatten().filter(|span| span.name != "load") {
        ensure!(span.trace_id == load.trace_id && span.parent_span_id == load.span_id, "{span:?}");
        ensure!(span.start_time_unix_nano <= span.end_time_unix_nano, "{span:?}");
        ensure!(span.start_time_unix_nano >= load.start_time_unix_nano, "{span:?}");
    }
    let mut files: Vec<_> =
        by_name["file"].iter().filter_map(|span| string_attribute(&span.attributes, "ossc.file")).collect();
    files.sort_unstable();
    let mut listed: Vec<_> = site.origin().files().iter().map(|file| file.name.as_str()).collect();
    listed.sort_unstable();
    ensure!(files == listed, "{files:?}");
    let refused = by_name["request"].iter().filter_map(|span| span.status.as_ref());
    let refused = refused.filter(|status| status.message.contains("503"));
    ensure!(refused.count() == 1, "{:?}", by_name["request"]);
    site.verify_files()
}

#[test]
fn refusing_collector_is_logged_once_and_does_not_hinder_the_load() -> anyhow::Result<()> {
    let (site, collector) = (site()?, Collector::start("503 Service Unavailable")?);
    let agent = site.agent().option("--otlp", collector.url()).spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    let ended = agent.terminate()?;
    ended.expect_status(exit::OK)?;
    ensure!(named(&ended.log, "spans_rejected").count() == 1, "{}", ended.log_text());
    ensure!(!collector.take_spans()?.is_empty(), "the agent sent no spans");
    site.verify_files()
}
