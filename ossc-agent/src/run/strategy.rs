//! Chooses how the program of `run` waits for its model. Pure.

use ossc_config::{Config, HubClient, OnChange, Targets, WaitMode};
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
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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
pub(super) struct Facts {
    client: HubClient,
    demand: Demand,
    is_offline: bool,
    is_loaded_by_other_user: bool,
    /// The preloaded library follows all settings, so it can take a model that belongs in memory from an agent.
    pub(super) may_use_library: bool,
}

impl Demand {
    fn of(config: &Config) -> Self {
        let needs_agent = config.in_memory
            || config.copy_dir.is_some()
            || config.peers.is_some()
            || config.status_address.is_some()
            || config.audit_path.is_some()
            || config.otlp_endpoint.is_some()
            || config.agent.targets != Targets::default();
        if config.agent.eviction.is_limited() || config.agent.on_change != OnChange::default() {
            Self::Gate
        } else if needs_agent {
            Self::Agent
        } else {
            Self::Download
        }
    }
}

impl Facts {
    pub(super) fn of(config: &Config) -> Self {
        let has_agent_settings = config.in_memory
            || config.copy_dir.is_some()
            || config.agent.targets != Targets::default()
            || config.agent.eviction.memory_budget.is_some()
            || config.agent.on_change != OnChange::default();
        Self {
            may_use_library: config.hub_client() == HubClient::None
                && config.hub_cache.is_none()
                && !has_agent_settings,
            client: config.hub_client(),
            demand: Demand::of(config),
            is_offline: config.offline,
            is_loaded_by_other_user: is_loaded_by_other_user(&config.files.model_dir),
        }
    }

    /// How the program waits if an agent loads its model. After a kill, locks leave no link to an incomplete file.
    pub(super) fn behind_agent(self) -> WaitMode {
        match (self.client, self.demand) {
            (HubClient::Locking, Demand::Download | Demand::Agent) => WaitMode::AgentLocks,
            (client, _) => WaitMode::Kernel(client),
        }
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
            let facts = Facts { client, demand, is_offline, is_loaded_by_other_user, may_use_library: false };
            assert_eq!(facts.choose(privileges), expected, "{privileges:?}, {facts:?}");
        }
    }

    #[test]
    fn an_agent_holds_the_locks_of_a_client_unless_files_become_incomplete_again() {
        for (client, demand, expected) in [
            (C::None, D::Download, WaitMode::Kernel(C::None)),
            (C::Offline, D::Download, WaitMode::Kernel(C::Offline)),
            (C::Online, D::Agent, WaitMode::Kernel(C::Online)),
            (C::Locking, D::Download, WaitMode::AgentLocks),
            (C::Locking, D::Agent, WaitMode::AgentLocks),
            (C::Locking, D::Gate, WaitMode::Kernel(C::Locking)),
        ] {
            let facts = Facts {
                client,
                demand,
                is_offline: false,
                is_loaded_by_other_user: false,
                may_use_library: false,
            };
            assert_eq!(facts.behind_agent(), expected, "{facts:?}");
        }
    }
}
