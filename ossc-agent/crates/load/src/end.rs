//! Lists the ways in which a load ends, and what happens to its files.
//!
//! When a load ends, two things must be decided. If the load was an update, either the new or the previous version of
//! the model stays visible. And incomplete files are either kept for the next load, or passed on to the hub's client in
//! the program, which can fetch missing files by itself.
//!
//! This module only decides, and does no I/O.

use ossc_spec::HubClient;

/// Why a load ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// Every file is complete.
    Complete,
    /// The program exited successfully, and did not need the files that are still incomplete.
    Unneeded,
    /// A signal, an error or the program's failure ended the load.
    Stopped,
    /// Like `Stopped`, but the container or machine is shutting down, so there is no time to copy the incomplete files
    /// for the client.
    Shutdown,
    /// Like `Stopped`, but another load continues with the incomplete files, so the client needs no copy of them.
    TakenOver,
    /// The load cannot fetch the remaining files, and leaves them to the client of a program that is running or about
    /// to start.
    Fallback,
}

/// What happens to the two versions of the model if the load was an update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Version {
    /// The new version is final, and the previous version is removed.
    Confirm,
    /// Both versions stay, and the next load continues the update.
    Keep,
    /// The previous version is restored.
    RollBack,
}

/// What happens to the rest of the load: its incomplete files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rest {
    /// The files stay for the next load.
    Keep,
    /// The files stay, but the disk space that was reserved for their missing blocks is freed.
    Trim,
    /// As for `Trim`. In addition, the beginning of each file is stored as a partial download in the client's own
    /// format, so that the client can resume from it.
    Offer,
    /// The client receives the beginning of each file as a partial download. The files are then removed, to free their
    /// space for the client.
    HandOver,
}

impl End {
    /// Decides what happens to the version and to the incomplete files, given the `client` that the program uses.
    pub(super) fn steps(self, client: HubClient) -> (Version, Rest) {
        let version = match self {
            Self::Complete => Version::Confirm,
            Self::Unneeded => Version::Keep,
            Self::Stopped | Self::Shutdown | Self::TakenOver | Self::Fallback => Version::RollBack,
        };
        let rest = match (self, client) {
            // There is no incomplete file, no time or need to pass one on, or no client.
            (Self::Complete | Self::Shutdown | Self::TakenOver, _) | (_, HubClient::None) => Rest::Keep,
            // An offline client downloads nothing, so it has no use for a partial download.
            (_, HubClient::Offline) => Rest::Trim,
            (Self::Unneeded | Self::Stopped, HubClient::Online | HubClient::Locking) => Rest::Offer,
            (Self::Fallback, HubClient::Online | HubClient::Locking) => Rest::HandOver,
        };
        (version, rest)
    }
}

#[cfg(test)]
mod tests {
    use super::{Rest::*, *};

    #[test]
    fn each_end_has_its_steps() {
        let clients = [HubClient::None, HubClient::Offline, HubClient::Online, HubClient::Locking];
        for (end, version, rests) in [
            (End::Complete, Version::Confirm, [Keep, Keep, Keep, Keep]),
            (End::Unneeded, Version::Keep, [Keep, Trim, Offer, Offer]),
            (End::Stopped, Version::RollBack, [Keep, Trim, Offer, Offer]),
            (End::Shutdown, Version::RollBack, [Keep, Keep, Keep, Keep]),
            (End::TakenOver, Version::RollBack, [Keep, Keep, Keep, Keep]),
            (End::Fallback, Version::RollBack, [Keep, Trim, HandOver, HandOver]),
        ] {
            assert_eq!(clients.map(|client| end.steps(client)), rests.map(|rest| (version, rest)), "{end:?}");
        }
    }
}
