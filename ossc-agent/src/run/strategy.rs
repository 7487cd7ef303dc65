//! Chooses how the program of `run` waits for its model. Pure.

use ossc_config::{Config, HubClient, OnChange, Targets};
use ossc_load::Plan;
use ossc_load::other_users::is_loaded_by_other_user;

/// What the launcher does before it starts the program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Strategy {
    /// It becomes an agent, and the parent of the program.
    Agent,
    /// It starts an agent through sudo.
    Sudo,
    /// It needs no privileges, and becomes the program.
    NoAgent(Unprivileged),
}

/// How a program gets its model without an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unprivileged {
    /// A downloader holds the locks at which the hub's client waits.
    Locks,
    /// A downloader answers the preloaded library. If the library cannot serve, the launcher downloads first.
    Preload,
    /// The launcher downloads first.
    Download,
    /// Another user is loading the files, and the launcher does nothing.
    Join,
    /// The launcher checks the local files, and sends no request.
    Offline,
}

/// How this process can make readers wait in the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Privileges {
    Own,
    Sudo,
    None,
}

/// What the settings ask for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Demand {
    /// Nothing that a download lacks.
    Download,
    /// Something that only an agent has.
    Agent,
    /// Files that become incomplete again, which no lock of a client covers.
    Gate,
}

/// All that the choice depends on, besides the privileges.
#[derive(Debug, Clone, Copy)]
pub(super) struct LaunchFacts {
    client: HubClient,
    demand: Demand,
    is_offline: bool,
    is_loaded_by_other_user: bool,
    /// The preloaded library follows all settings, so it can take a model that belongs in memory from an agent.
    may_use_library: bool,
}

/// A setting that asks for more than a download behind locks.
struct Setting {
    is_set: bool,
    demand: Demand,
    /// The downloader of the preloaded library follows it, too.
    works_with_library: bool,
}

/// The table of these settings.
fn settings(config: &Config) -> impl Iterator<Item = Setting> {
    let agent = &config.agent;
    let rows = [
        (config.peers.is_some(), Demand::Agent, true),
        (config.status_address.is_some(), Demand::Agent, true),
        (config.audit_path.is_some(), Demand::Agent, true),
        (config.otlp_endpoint.is_some(), Demand::Agent, true),
        (config.in_memory, Demand::Agent, false),
        (config.copy_dir.is_some(), Demand::Agent, false),
        (agent.targets != Targets::default(), Demand::Agent, false),
        (agent.eviction.idle_timeout.is_some(), Demand::Gate, true),
        (agent.eviction.memory_budget.is_some(), Demand::Gate, false),
        (agent.on_change != OnChange::default(), Demand::Gate, false),
    ];
    rows.into_iter().map(|(is_set, demand, works_with_library)| Setting {
        is_set,
        demand,
        works_with_library,
    })
}

impl LaunchFacts {
    pub(super) fn of(config: &Config) -> Self {
        let given = || settings(config).filter(|setting| setting.is_set);
        Self {
            may_use_library: given().all(|setting| setting.works_with_library),
            client: config.hub_client(),
            demand: given().map(|setting| setting.demand).max().unwrap_or(Demand::Download),
            is_offline: config.offline,
            is_loaded_by_other_user: is_loaded_by_other_user(&config.files.model_dir),
        }
    }

    /// Whether the preloaded library carries out the plan of an agent, because the model belongs in memory.
    pub(super) fn prefers_library(self, plan: &Plan<'_>) -> bool {
        self.may_use_library && plan.needs_library()
    }

    /// The strategy that starts the program soonest on whole files.
    pub(super) fn choose(self, privileges: Privileges) -> Strategy {
        match (privileges, self.without_agent(), self.demand) {
            // Locks also serve with privileges: a path that the client returns is a whole file then, whichever process
            // ends first.
            (Privileges::None, way, _) | (_, way @ Unprivileged::Locks, Demand::Download) => {
                Strategy::NoAgent(way)
            }
            (Privileges::Own, ..) => Strategy::Agent,
            (Privileges::Sudo, ..) => Strategy::Sudo,
        }
    }

    /// The best way that needs no privileges.
    pub(super) fn without_agent(self) -> Unprivileged {
        match (self.client, self.is_loaded_by_other_user) {
            _ if self.is_offline => Unprivileged::Offline,
            (HubClient::Online | HubClient::Locking, true) => Unprivileged::Join,
            (HubClient::Locking, false) => Unprivileged::Locks,
            (HubClient::None, false) => Unprivileged::Preload,
            _ => Unprivileged::Download,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Demand as D, HubClient as C, Privileges as P, Strategy::*, Unprivileged::*, *};

    #[test]
    fn the_strategy_follows_from_the_facts() {
        // Privileges, client, demand, offline, another user's load.
        for (privileges, client, demand, is_offline, is_loaded_by_other_user, expected) in [
            (P::Own, C::None, D::Download, false, false, Agent),
            (P::Own, C::Offline, D::Download, false, false, Agent),
            (P::Own, C::Online, D::Agent, false, false, Agent),
            (P::Own, C::Locking, D::Download, false, false, NoAgent(Locks)),
            (P::Own, C::Locking, D::Download, true, true, Agent),
            (P::Own, C::Locking, D::Agent, false, false, Agent),
            (P::Own, C::Locking, D::Gate, false, false, Agent),
            (P::Sudo, C::None, D::Download, false, false, Sudo),
            (P::Sudo, C::Locking, D::Download, false, false, NoAgent(Locks)),
            (P::Sudo, C::Locking, D::Download, false, true, Sudo),
            (P::Sudo, C::Locking, D::Gate, false, false, Sudo),
            (P::None, C::Locking, D::Gate, false, false, NoAgent(Locks)),
            (P::None, C::Locking, D::Download, false, true, NoAgent(Join)),
            (P::None, C::Locking, D::Download, true, true, NoAgent(Offline)),
            (P::None, C::Online, D::Download, false, false, NoAgent(Download)),
            (P::None, C::Online, D::Download, false, true, NoAgent(Join)),
            (P::None, C::None, D::Agent, false, false, NoAgent(Preload)),
            (P::None, C::None, D::Download, false, true, NoAgent(Download)),
            // The other load may be a download, whose files are not there yet.
            (P::None, C::Offline, D::Download, false, true, NoAgent(Download)),
            (P::None, C::None, D::Download, true, false, NoAgent(Offline)),
        ] {
            let facts =
                LaunchFacts { client, demand, is_offline, is_loaded_by_other_user, may_use_library: false };
            assert_eq!(facts.choose(privileges), expected, "{privileges:?}, {facts:?}");
        }
    }
}
