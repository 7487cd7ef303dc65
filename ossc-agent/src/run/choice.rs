//! Chooses how `ossc-agent run` makes a program wait for its model.
//!
//! `run`, the *launcher*, starts a program such as vLLM, if possible while the model is still downloading. The program
//! must then be kept from reading missing bytes. There are three mechanisms:
//!
//! - The *library* is loaded into the program with `LD_PRELOAD`, and makes the program's calls wait.
//! - An *agent* is a privileged process that makes the kernel block the program's reads.
//! - The *locks* are the lock files of Hugging Face's client library. The client waits for such a lock before it
//!   downloads a file itself.
//!
//! The choice has no side effects. It depends on the [`Facts`] about the command and the machine. It may also depend on
//! the *plan*, which the launcher makes by listing the files in the model's source.
//!
//! "The table of starts" in docs/reference/run.md describes the choice, and a test compares that table with this code.

use ossc_config::HubClient;

/// A way to start the program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    /// A helper process downloads, and the program waits in the library.
    Library,
    /// The launcher becomes an agent, and the program waits in the kernel.
    Agent,
    /// sudo starts an agent, and the program waits in the kernel.
    Sudo,
    /// A helper process holds the locks while it downloads, so the hub's client in the program waits.
    Locks,
    /// The launcher downloads before it starts the program.
    DownloadFirst,
    /// Another user is loading the hub's model, so the launcher loads nothing.
    Join,
    /// The launcher checks the local files, and sends no request.
    LocalFiles,
}

impl Way {
    pub(super) fn has_agent(self) -> bool {
        matches!(self, Self::Agent | Self::Sudo)
    }
}

/// How the launcher gets the privileges of an agent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Privileges {
    /// The user has asked for an agent, and the launcher has its privileges.
    Own,
    /// The user has passed `--sudo`, and the launcher lacks the privileges.
    Sudo,
    /// The launcher starts no agent, whoever runs it.
    #[default]
    None,
}

/// What the launcher knows before it asks the source.
#[derive(Debug, Clone, Copy)]
pub(super) struct Facts {
    pub(super) privileges: Privileges,
    /// A setting asks for something that the locks cannot provide, such as `--in-memory`.
    pub(super) needs_more_than_locks: bool,
    /// How the program finds a hub's model.
    pub(super) client: HubClient,
    /// The model directory has the unfinished load of another user.
    pub(super) has_other_user: bool,
    pub(super) is_offline: bool,
    /// The program can wait in the preloaded library for this model.
    pub(super) can_preload: bool,
    /// Whether the plan might decide to load the model into memory. If that is ruled out, a program with a hub's client
    /// needs no plan, and starts before the source is listed.
    pub(super) may_fill_memory: bool,
    /// Nothing was ever loaded into the directory, and it has no weights. So no file must stay visible, and no copy can
    /// stand in for the source.
    pub(super) is_first_load: bool,
    /// A source is a container image, whose files may be in compressed layers.
    pub(super) may_have_layers: bool,
}

/// What the launcher learns from its plan, in addition to the [`Facts`].
///
/// These facts exist only if the source has answered, and the listed version of the model will really be loaded.
#[derive(Debug, Clone, Copy)]
pub(super) struct PlanFacts {
    /// The model will be loaded into memory, or another `run` already has it in memory.
    pub(super) fills_memory: bool,
    /// The directory has weights, which must stay visible until a new version is complete.
    pub(super) has_earlier_weights: bool,
    /// All files are in compressed layers of a container image, so not even their names are known before the download.
    pub(super) has_only_layers: bool,
}

/// The ways to try, in order. If none of them works, the launcher chooses again without privileges.
pub(super) fn choose(facts: &Facts, plan: Option<PlanFacts>) -> Vec<Way> {
    let fallback = facts.way_without_library();
    if facts.is_library_certain() {
        return vec![Way::Library, fallback];
    }

    let Some(plan) = plan else { return vec![fallback] };
    if !facts.needs_plan() {
        return vec![fallback];
    }

    // For a model on the disk, the library helps only if the program would otherwise wait for the whole download. With
    // the locks of a hub's client, the program starts just as early. The library must also show each
    // file under its name at once. That is impossible if earlier weights have those names, or if the names are unknown.
    let starts_sooner = facts.would_wait_for_download() && !plan.has_earlier_weights && !plan.has_only_layers;

    if plan.fills_memory || starts_sooner { vec![Way::Library, fallback] } else { vec![fallback] }
}

impl Facts {
    /// Whether the launcher must list the source before it can choose.
    ///
    /// That is the case if the listing decides whether the library is the best way. Otherwise the launcher leaves the
    /// listing to the process that loads the model, which opens its connections meanwhile.
    pub(super) fn needs_plan(&self) -> bool {
        self.may_use_library() && !self.is_library_certain()
    }

    /// Whether the library is the best way, whatever the source lists.
    fn is_library_certain(&self) -> bool {
        self.may_use_library()
            && self.would_wait_for_download()
            && self.is_first_load
            && !self.may_have_layers
    }

    /// Whether the program reads a folder, and would start only after the whole download without the library.
    fn would_wait_for_download(&self) -> bool {
        self.way_without_library() == Way::DownloadFirst && self.client == HubClient::None
    }

    /// Whether the library may turn out to be the best way.
    fn may_use_library(&self) -> bool {
        if !self.can_preload || self.is_offline {
            return false;
        }

        match self.way_without_library() {
            // The library is better than the locks only for a model in memory.
            Way::Locks => self.may_fill_memory,
            // The library avoids the wait, but cannot load into a directory that another user is filling.
            Way::DownloadFirst => !self.has_other_user,
            Way::Library | Way::Agent | Way::Sudo | Way::Join | Way::LocalFiles => false,
        }
    }

    /// The best way other than [`Way::Library`].
    pub(super) fn way_without_library(&self) -> Way {
        let unprivileged = self.unprivileged_way();
        // The locks are preferred even if the user allows an agent. With locks, the hub's client returns only the paths of
        // complete files. So the program is safe even if the downloading process exits early.
        let locks_suffice = unprivileged == Way::Locks && !self.needs_more_than_locks;

        match self.privileges {
            Privileges::Own if !locks_suffice => Way::Agent,
            Privileges::Sudo if !locks_suffice => Way::Sudo,
            Privileges::Own | Privileges::Sudo | Privileges::None => unprivileged,
        }
    }

    fn unprivileged_way(&self) -> Way {
        if self.is_offline {
            Way::LocalFiles
        } else if self.has_other_user && self.client.is_online() {
            Way::Join
        } else if self.client == HubClient::Locking {
            Way::Locks
        } else {
            Way::DownloadFirst
        }
    }
}

#[cfg(test)]
mod tests;
