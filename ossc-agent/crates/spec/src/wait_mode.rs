//! Who waits for a load, and how.
//!
//! A program needs its model's bytes, so somebody must wait for them: the user, the command `run`, or the program
//! itself. The [`WaitMode`] of a load says who. The crate `config` sets an initial mode that needs no privileges. `run`
//! may choose a different mode before the load begins.
//!
//! Most code does not look at the mode itself, but at the [`Policy`] that follows from it. The crate `load` also
//! matches on the mode, for steps that only the preloaded library, `download` or the service needs.

/// The library with which the program of `run` finds its model in the cache of a hub, such as Hugging Face.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HubClient {
    /// There is no client, so nothing else can fetch the files if the load fails. Either the program reads a plain
    /// model directory, or `run` did not start the program.
    None,
    /// The client may read the cache without asking the hub, so the cache must hold all files of the commit (a whole
    /// snapshot).
    Offline,
    /// The client asks the hub, and fetches the files that the cache lacks.
    Online,
    /// The client is huggingface_hub, and behaves as in `Online`. In addition, it waits for a lock file before it
    /// downloads a file. If the file is in the cache after that wait, the client skips the download.
    Locking,
}

impl HubClient {
    /// Whether the client fetches the files that a load does not deliver.
    #[must_use]
    pub fn is_online(self) -> bool {
        matches!(self, Self::Online | Self::Locking)
    }
}

/// Who waits for a load, and how.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum WaitMode {
    /// The user of `download` waits until the command exits.
    #[default]
    User,
    /// The agent runs without a subcommand, and the kernel blocks any program that reads missing bytes.
    Service,
    /// The kernel blocks the program of `run` when it reads missing bytes.
    Kernel(HubClient),
    /// The program's huggingface_hub waits for lock files that a background download holds.
    DownloadLocks,
    /// The program of `run` waits in ossc's `LD_PRELOAD` library. The library asks a background download for each file,
    /// and blocks until the download answers.
    Preload(HubClient),
    /// `run` itself waits, and starts its program after the download.
    Launcher(HubClient),
    /// Nobody waits yet. A pod's sidecar fills a hub's cache for this client, until the program's `run` takes over.
    Sidecar(HubClient),
}

/// What a [`WaitMode`] means for a load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    /// The client of the program.
    pub client: HubClient,
    /// Whether new files are created without reserving their disk space. If the load is killed, the hub's client
    /// downloads the files itself, and needs that space.
    pub is_sparse: bool,
    /// A download waits for another download in its directory to finish, instead of failing.
    pub awaits_other_download: bool,
    /// Whether a program may already be running while the load is incomplete.
    pub has_running_program: bool,
}

impl WaitMode {
    /// Returns the policy for this way of waiting.
    #[must_use]
    pub fn policy(self) -> Policy {
        match self {
            Self::Kernel(client) | Self::Preload(client) => {
                Policy { client, is_sparse: false, awaits_other_download: false, has_running_program: true }
            }
            // Each of the remaining policies is written as its differences from the policy of another mode.
            Self::Service => Self::Kernel(HubClient::None).policy(),
            Self::User => {
                Policy { awaits_other_download: true, has_running_program: false, ..Self::Service.policy() }
            }
            Self::DownloadLocks => Policy { is_sparse: true, ..Self::Kernel(HubClient::Locking).policy() },
            Self::Launcher(client) => Policy {
                is_sparse: client != HubClient::None,
                has_running_program: false,
                ..Self::Kernel(client).policy()
            },
            // The files reserve their space, so that the free space shows whether the whole model fits beside the pod's
            // container image.
            Self::Sidecar(client) => Policy { client, ..Self::User.policy() },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{HubClient as C, WaitMode as W, *};

    #[test]
    fn each_mode_has_its_policy() {
        // Client, sparse files, waits for another download, a program runs.
        for (mode, expected) in [
            (W::User, (C::None, false, true, false)),
            (W::Service, (C::None, false, false, true)),
            (W::Kernel(C::None), (C::None, false, false, true)),
            (W::Kernel(C::Offline), (C::Offline, false, false, true)),
            (W::Kernel(C::Locking), (C::Locking, false, false, true)),
            (W::DownloadLocks, (C::Locking, true, false, true)),
            (W::Preload(C::None), (C::None, false, false, true)),
            (W::Preload(C::Locking), (C::Locking, false, false, true)),
            (W::Launcher(C::None), (C::None, false, false, false)),
            (W::Launcher(C::Offline), (C::Offline, true, false, false)),
            (W::Launcher(C::Online), (C::Online, true, false, false)),
            (W::Sidecar(C::Locking), (C::Locking, false, true, false)),
        ] {
            let Policy { client, is_sparse, awaits_other_download, has_running_program } = mode.policy();
            assert_eq!((client, is_sparse, awaits_other_download, has_running_program), expected, "{mode:?}");
        }
    }
}
