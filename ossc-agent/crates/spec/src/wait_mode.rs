//! Who waits for a load, and how.
//!
//! A program needs its model's bytes, so somebody must wait for them: the user, the command `run`, or the program
//! itself. The [`WaitMode`] of a load says who. The crate `config` sets an initial mode that needs no privileges. `run`
//! may choose a different mode before the load begins.
//!
//! Most code does not look at the mode itself, but at the [`Policy`] that follows from it. The crate `load` also
//! matches on the mode, for steps that only the preloaded library, `download` or the service needs.

use std::time::Duration;

/// How long a program may be delayed while ossc lists the files of a hub's model. huggingface_hub waits equally long
/// before it falls back to its cache (`DEFAULT_ETAG_TIMEOUT` in its `constants.py`).
const LISTING_TIMEOUT: Duration = Duration::from_secs(10);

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
    /// How long listing the source may delay a program that can start without the load. `None` means no limit.
    pub listing_timeout: Option<Duration>,
    /// A download waits for another download in its directory to finish, instead of failing.
    pub awaits_other_download: bool,
    /// Whether a program may already be running while the load is incomplete.
    pub has_running_program: bool,
    /// If the source is down, the program starts with the complete files that are already in its directory.
    pub accepts_earlier_version: bool,
}

impl WaitMode {
    /// Returns the policy for this way of waiting.
    #[must_use]
    pub fn policy(self) -> Policy {
        match self {
            Self::Kernel(client) | Self::Preload(client) => Policy {
                client,
                is_sparse: false,
                listing_timeout: if client == HubClient::None { None } else { Some(LISTING_TIMEOUT) },
                awaits_other_download: false,
                has_running_program: true,
                accepts_earlier_version: client == HubClient::None,
            },
            // Each of the remaining policies is written as its differences from the policy of another mode.
            Self::Service => {
                Policy { accepts_earlier_version: false, ..Self::Kernel(HubClient::None).policy() }
            }
            Self::User => {
                Policy { awaits_other_download: true, has_running_program: false, ..Self::Service.policy() }
            }
            Self::DownloadLocks => {
                Policy { is_sparse: true, listing_timeout: None, ..Self::Kernel(HubClient::Locking).policy() }
            }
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
        // Client, sparse files, limit of the listing in seconds, waits for another download, a program runs.
        for (mode, expected) in [
            (W::User, (C::None, false, None, true, false)),
            (W::Service, (C::None, false, None, false, true)),
            (W::Kernel(C::None), (C::None, false, None, false, true)),
            (W::Kernel(C::Offline), (C::Offline, false, Some(10), false, true)),
            (W::Kernel(C::Locking), (C::Locking, false, Some(10), false, true)),
            (W::DownloadLocks, (C::Locking, true, None, false, true)),
            (W::Preload(C::None), (C::None, false, None, false, true)),
            (W::Preload(C::Locking), (C::Locking, false, Some(10), false, true)),
            (W::Launcher(C::None), (C::None, false, None, false, false)),
            (W::Launcher(C::Offline), (C::Offline, true, Some(10), false, false)),
            (W::Launcher(C::Online), (C::Online, true, Some(10), false, false)),
            (W::Sidecar(C::Locking), (C::Locking, false, None, true, false)),
        ] {
            let Policy {
                client, is_sparse, listing_timeout, awaits_other_download, has_running_program, ..
            } = mode.policy();
            let seconds = listing_timeout.map(|timeout| timeout.as_secs());
            assert_eq!(
                (client, is_sparse, seconds, awaits_other_download, has_running_program),
                expected,
                "{mode:?}"
            );
        }
    }
}
