//! Records why better ways to start are unavailable, for the first line and the warnings.

use std::fmt;

use super::choice::{Facts, Occupant, PlanFacts, Way};
use ossc_config::HubClient;

/// Reasons for which the library cannot serve a program that could use it.
pub(super) const BUSY: &str = "another process is loading into the folder";
pub(super) const UPDATE: &str = "the folder has earlier files, which stay until the new ones are whole";
const LAYERS: &str = "the files are in compressed layers";

/// Why the program does not wait in the kernel.
#[derive(Debug, Clone)]
pub(super) enum NoAgent {
    /// The launcher lacks the privileges, and `--sudo` could provide them.
    NeedsSudo,
    /// For any other reason.
    Because(String),
}

impl fmt::Display for NoAgent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NeedsSudo => f.write_str("if you may use sudo, add --sudo to start it during the download"),
            Self::Because(reason) => f.write_str(reason),
        }
    }
}

/// Why the program waits neither in the kernel nor in the library.
#[derive(Debug)]
pub(super) struct Reasons {
    pub(super) no_agent: NoAgent,
    /// Why the program cannot load the library.
    pub(super) obstacle: Option<&'static str>,
    /// Why the attempt with the library has failed.
    pub(super) refusal: Option<String>,
}

impl Reasons {
    /// Records why a way has turned out to be unavailable.
    pub(super) fn record(&mut self, way: Way, reason: String) {
        if way.has_agent() {
            self.no_agent = NoAgent::Because(reason);
        } else {
            self.refusal = Some(reason);
        }
    }

    /// Explains why the program starts only after the download. The text ends the first log line of `run`.
    pub(super) fn for_download_first(&self, facts: &Facts, plan: Option<PlanFacts>) -> String {
        let Self { no_agent, obstacle, refusal } = self;
        // For a model on the disk, the library helps neither a hub's client nor during another user's load. So only an
        // agent could start the program earlier.
        if facts.client != HubClient::None || facts.occupant == Occupant::OtherUser {
            return no_agent.to_string();
        }

        match (refusal, obstacle, plan) {
            (Some(refusal), ..) => refusal.clone(),
            (None, Some(obstacle), _) => format!("{obstacle}; {no_agent}"),
            (None, None, Some(plan)) if plan.has_earlier_weights => UPDATE.to_owned(),
            (None, None, Some(_)) => LAYERS.to_owned(),
            (None, None, None) => BUSY.to_owned(),
        }
    }
}
