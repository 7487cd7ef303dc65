//! Chooses how `ossc-agent run` makes a program wait for its model.
//!
//! A program that starts during the download must not read missing bytes. [`Way`] lists the four ways to prevent that.
//!
//! The choice has no side effects. It depends on the [`Facts`] about the command and the machine, and sometimes on the
//! [`PlanFacts`], for which the source must be listed.
//!
//! "The table of starts" in docs/reference/run.md describes the choice, and a test compares that table with this code.

use ossc_config::HubClient;

/// How the program waits for its model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    /// The hub's client in the program waits at its own lock files, which ossc holds while it downloads.
    Locks,
    /// The program's calls wait in ossc's library, which it gets through `LD_PRELOAD`.
    Library,
    /// An agent makes the program's reads wait in the kernel. [`Privileges`] says where that agent runs.
    Kernel,
    /// The program does not wait, because it starts when nothing is left for this `run` to download.
    DownloadFirst,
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

/// Returns the best way. If that way turns out to be unavailable, the launcher corrects the facts and chooses again.
pub(super) fn choose(facts: &Facts, plan: Option<PlanFacts>) -> Way {
    if facts.is_library_certain() {
        return Way::Library;
    }

    let other_way = facts.way_without_library();
    let Some(plan) = plan else { return other_way };
    if !facts.may_use_library() {
        return other_way;
    }

    // For a model on the disk, the library helps only if the program would otherwise wait for the whole download. With
    // the locks of a hub's client, the program starts just as early. The library must also show each
    // file under its name at once. That is impossible if earlier weights have those names, or if the names are unknown.
    let starts_sooner = facts.would_wait_for_download() && !plan.has_earlier_weights && !plan.has_only_layers;

    if plan.fills_memory || starts_sooner { Way::Library } else { other_way }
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
            Way::Library | Way::Kernel => false,
        }
    }

    /// The best way other than [`Way::Library`].
    fn way_without_library(&self) -> Way {
        let has_locks = self.client == HubClient::Locking && !self.has_nothing_to_load();
        // The locks are preferred even if the user allows an agent. With locks, the hub's client returns only the paths of
        // complete files. So the program is safe even if the downloading process exits early.
        let locks_suffice = has_locks && !self.needs_more_than_locks;

        if self.privileges != Privileges::None && !locks_suffice {
            Way::Kernel
        } else if has_locks {
            Way::Locks
        } else {
            Way::DownloadFirst
        }
    }

    /// Whether the start is offline, or the program's hub client fetches whatever another user's load leaves out.
    pub(super) fn has_nothing_to_load(&self) -> bool {
        self.is_offline || (self.has_other_user && self.client.is_online())
    }
}

#[cfg(test)]
mod tests;
