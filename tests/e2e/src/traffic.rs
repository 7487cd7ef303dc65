//! Exact checks of the requests that agents send, on a machine that may be busy.

use anyhow::{Context, anyhow, ensure};

use crate::agent::{AgentOutput, REQUEST_STALLED};
use crate::events::named;
use crate::origin::Origin;

/// Maximum number of loads that one test runs.
const ATTEMPTS: usize = 10;

/// The output of a load's agents, logged at level `debug`, and the result of checking the load's traffic.
pub type Load = (Vec<AgentOutput>, anyhow::Result<()>);

/// Retries a load while its traffic check fails and a request stalled.
///
/// A busy machine sometimes delays a response, and the agent then requests the same bytes on other connections or from
/// a peer. Such a load proves nothing. Any other error fails the test.
pub fn repeat_after_stalls(load: impl Fn() -> anyhow::Result<Load>) -> anyhow::Result<()> {
    let mut last_error = anyhow!("no load");
    for _ in 0..ATTEMPTS {
        let (agents, traffic) = load()?;
        let logged = |event| agents.iter().any(|agent| named(&agent.log, event).next().is_some());
        let has_stalls =
            logged(REQUEST_STALLED) || logged("request_overtaken") || logged("request_preempted");

        match traffic {
            Err(error) if has_stalls => last_error = error,
            traffic => return traffic,
        }
    }

    Err(last_error).context("each load had a stalled request")
}

/// Checks that the server has sent the model, and at most `limit` bytes.
pub fn check_sent(origin: &Origin, limit: u64) -> anyhow::Result<()> {
    let sent = origin.bytes_sent();
    let allowed = origin.size()..=limit;
    ensure!(allowed.contains(&sent), "the server sent {sent} bytes, not {allowed:?}");
    Ok(())
}
