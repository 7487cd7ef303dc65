//! Chooses how the program of `run` waits for its model. Pure.

use ossc_config::{Config, HubClient, OnChange, Targets, WaitMode};
use ossc_load::other_users::is_loaded_by_other_user;

/// What the launcher does before it starts the program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Strategy {
    /// It loads the model, or starts a downloader for that. If the preloaded library cannot serve, it downloads first.
    Load(WaitMode),
    /// It starts an agent through sudo.
    Sudo(WaitMode),
    /// Nothing, because another user is loading the files.
    Join,
    /// It checks the local files, and sends no request.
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

/// All that the choice depends on.
#[derive(Debug, Clone, Copy)]
pub(super) struct Facts {
    privileges: Privileges,
    client: HubClient,
    demand: Demand,
    is_offline: bool,
    is_loaded_by_other_user: bool,
}

impl Demand {
    fn of(config: &Config) -> Self {
        let needs_agent = config.in_memory
            || config.copy_dir.is_some()
            || config.peers.is_some()
            || config.status_address.is_some()
            || config.audit_path.is_some()
            || config.otlp_endpoint.is_some()
            || config.targets != Targets::default();
        if config.eviction.is_limited() || config.on_change != OnChange::default() {
            Self::Gate
        } else if needs_agent {
            Self::Agent
        } else {
            Self::Download
        }
    }
}

impl Facts {
    pub(super) fn of(config: &Config, privileges: Privileges) -> Self {
        Self {
            privileges,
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
    pub(super) fn choose(self) -> Strategy {
        match self {
            // Also with privileges: a path that the client returns is a whole file then, whichever process ends first.
            Self {
                client: HubClient::Locking,
                demand: Demand::Download,
                is_offline: false,
                is_loaded_by_other_user: false,
                ..
            } => Strategy::Load(WaitMode::DownloadLocks),
            Self { privileges: Privileges::Own, .. } => Strategy::Load(self.behind_agent()),
            Self { privileges: Privileges::Sudo, .. } => Strategy::Sudo(self.behind_agent()),
            Self { is_offline: true, .. } => Strategy::Offline,
            Self { client, is_loaded_by_other_user: true, .. } if client.is_online() => Strategy::Join,
            Self { client: HubClient::Locking, .. } => Strategy::Load(WaitMode::DownloadLocks),
            Self { client: HubClient::None, is_loaded_by_other_user: false, .. } => {
                Strategy::Load(WaitMode::Preload)
            }
            Self { client, .. } => Strategy::Load(WaitMode::Launcher(client)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Demand as D, HubClient as C, Privileges as P, Strategy::*, WaitMode::*, *};

    #[test]
    fn the_strategy_follows_from_the_facts() {
        // Privileges, client, demand, offline, another user's load.
        for (privileges, client, demand, is_offline, is_loaded_by_other_user, expected) in [
            (P::Own, C::None, D::Download, false, false, Load(Kernel(C::None))),
            (P::Own, C::Offline, D::Download, false, false, Load(Kernel(C::Offline))),
            (P::Own, C::Online, D::Agent, false, false, Load(Kernel(C::Online))),
            (P::Own, C::Locking, D::Download, false, false, Load(DownloadLocks)),
            (P::Own, C::Locking, D::Download, true, true, Load(AgentLocks)),
            (P::Own, C::Locking, D::Agent, false, false, Load(AgentLocks)),
            (P::Own, C::Locking, D::Gate, false, false, Load(Kernel(C::Locking))),
            (P::Sudo, C::None, D::Download, false, false, Sudo(Kernel(C::None))),
            (P::Sudo, C::Locking, D::Download, false, false, Load(DownloadLocks)),
            (P::Sudo, C::Locking, D::Download, false, true, Sudo(AgentLocks)),
            (P::Sudo, C::Locking, D::Gate, false, false, Sudo(Kernel(C::Locking))),
            (P::None, C::Locking, D::Gate, false, false, Load(DownloadLocks)),
            (P::None, C::Locking, D::Download, false, true, Join),
            (P::None, C::Locking, D::Download, true, true, Offline),
            (P::None, C::Online, D::Download, false, false, Load(Launcher(C::Online))),
            (P::None, C::Online, D::Download, false, true, Join),
            (P::None, C::None, D::Agent, false, false, Load(Preload)),
            (P::None, C::None, D::Download, false, true, Load(Launcher(C::None))),
            // The other load may be a download, whose files are not there yet.
            (P::None, C::Offline, D::Download, false, true, Load(Launcher(C::Offline))),
            (P::None, C::None, D::Download, true, false, Offline),
        ] {
            let facts = Facts { privileges, client, demand, is_offline, is_loaded_by_other_user };
            assert_eq!(facts.choose(), expected, "{facts:?}");
        }
    }
}
