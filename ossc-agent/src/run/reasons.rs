//! Explains to the user why `run` cannot start its program during the download.
//!
//! `ossc-agent run` has several ways to start a program before the model is complete. In each of them, the program must
//! wait when it reaches missing bytes. An agent makes the program wait in the kernel. Without privileges, a preloaded
//! library makes the program wait. If no such way works, `run` downloads first, and logs the reason.

use std::fmt;

use super::choice::{Facts, PlanFacts, Way};
use ossc_config::HubClient;

/// The reason if the library cannot be used because the model's folder is occupied.
pub(super) const BUSY: &str = "another process is loading into the folder";
/// The reason if the library cannot be used because the download replaces an earlier version.
pub(super) const UPDATE: &str = "the folder has earlier files, which stay until the new ones are whole";
/// The reason if the library cannot be used because the files are in a container image's compressed layers. Not even
/// their names are known before the download.
const LAYERS: &str = "the files are in compressed layers";

/// Why no agent is available to make the program wait in the kernel.
#[derive(Debug, Clone)]
pub(super) enum NoAgent {
    /// The user has not asked for an agent, and `--sudo` could provide one.
    NeedsSudo,
    /// For any other reason.
    Because(String),
}

impl fmt::Display for NoAgent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NeedsSudo => f.write_str("with --sudo, an agent lets it start at once"),
            Self::Because(reason) => f.write_str(reason),
        }
    }
}

/// Why neither an agent nor the library can make the program wait.
#[derive(Debug)]
pub(super) struct Reasons {
    pub(super) no_agent: NoAgent,
    /// Why the program cannot load the library at all.
    pub(super) obstacle: Option<&'static str>,
    /// Why the library was tried and has failed.
    pub(super) refusal: Option<String>,
}

impl Reasons {
    /// Records why a way has turned out to be unavailable.
    pub(super) fn record(&mut self, way: Way, reason: String) {
        if way == Way::Kernel {
            self.no_agent = NoAgent::Because(reason);
        } else {
            self.refusal = Some(reason);
        }
    }

    /// Explains why the program starts only after the download. The text ends the first log line of `run`.
    ///
    /// `plan` is what `run` has learned from listing the model's source, if it got that far.
    pub(super) fn for_download_first(&self, facts: &Facts, plan: Option<PlanFacts>) -> String {
        let Self { no_agent, obstacle, refusal } = self;
        // The library is of no use here if the program downloads through a hub's client, such as `huggingface_hub`. Nor
        // does the library help while another user is loading the model. Only an agent could start the program earlier.
        if facts.client != HubClient::None || facts.has_other_user {
            return no_agent.to_string();
        }

        match (refusal, obstacle, plan) {
            (Some(refusal), ..) => refusal.clone(),
            (None, Some(obstacle), _) => format!("{obstacle}; {no_agent}"),
            (None, None, Some(plan)) if plan.has_earlier_weights => UPDATE.to_owned(),
            // A plan can rule out the library in two ways. There are no earlier weights, so compressed layers remain.
            (None, None, Some(_)) => LAYERS.to_owned(),
            (None, None, None) => BUSY.to_owned(),
        }
    }
}
