//! Decides whether a start gets the source's version, a local copy, or an error.
//!
//! If the source fails, what serves uses its copy, and what fetches fails. Only refused credentials are an error for
//! both, because they do not pass by themselves, and a copy would hide them. A source that is silent for its request
//! timeout is down. Offline, the source is not asked.
//!
//! [`choose`] is this rule for all entrances. Its callers, the module `plan` and the CSI driver, only know how to ask
//! the source and where their copies are.

use std::future::pending;
use std::io::ErrorKind;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::error::Error;
use ossc_base::error_chain;
use ossc_origin::Client;
use ossc_spec::{HubClient, LoadSpec};

/// What a version is wanted for. This alone decides what a failure of the source means.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// To give a program its model. A complete copy stands in for a source that fails.
    Serve,
    /// To fill a folder with the source's version. A failure of the source is an error.
    Fetch,
    /// To look at the source's version, without a load. A failure of the source is an error.
    Inspect,
}

/// Why a start uses its version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Basis {
    /// The source has this version.
    Current,
    /// The settings forbid requests to the source, so the start uses what an earlier load recorded.
    Offline,
    /// The start names a version that cannot change, and that version is complete here. The source is not asked.
    Immutable,
    /// Programs were already given this version. The source holds a different version, or did not confirm this one.
    Pinned,
    /// The source is down or empty, and this version is complete here.
    Outage,
    /// The source lacks some files of the model, and this version is complete here.
    IncompleteSource,
}

/// Why a start cannot use the source's current version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// The source's version differs from the [pinned](Basis::Pinned) version.
    OtherVersion,
    /// The source is down, is silent, limits requests, or sends a response above its limit.
    Outage,
    /// The source has no object.
    EmptySource,
    /// The source lacks some files of the model, or cannot deliver them.
    IncompleteSource,
    /// The source refuses the credentials, or the fault lies on this machine, such as in a setting.
    Refusal,
}

/// An error of a request to the source.
pub trait SourceError: From<Error> + std::error::Error + 'static {
    /// What the error says about the source.
    fn failure(&self) -> Failure;
}

impl SourceError for Error {
    fn failure(&self) -> Failure {
        match self {
            Self::VersionChanged { .. } | Self::VolumeChanged { .. } => Failure::OtherVersion,
            Self::ListingTimeout { .. } => Failure::Outage,
            Self::IncompleteUpdate { .. } | Self::NoGgufModel { .. } => Failure::IncompleteSource,
            Self::Origin(error) => failure_of_request(error),
            Self::OtherEndpoint { source, .. } => source.failure(),
            _ => Failure::Refusal,
        }
    }
}

fn failure_of_request(error: &ossc_origin::Error) -> Failure {
    use ossc_origin::Error as Origin;

    match error {
        _ if error.is_outage() => Failure::Outage,
        Origin::Service(response) if response.status == 401 => Failure::Refusal,
        // For example, this machine's clock is not set yet.
        _ if error.is_retryable() => Failure::Outage,
        Origin::NoObject { .. } => Failure::EmptySource,
        Origin::Service(response) if response.status == 404 => Failure::EmptySource,
        Origin::File { source, .. } if source.kind() == ErrorKind::NotFound => Failure::EmptySource,
        Origin::Changed { .. }
        | Origin::Listing { .. }
        | Origin::AllExcluded { .. }
        | Origin::Unpacked { .. } => Failure::IncompleteSource,
        _ => Failure::Refusal,
    }
}

impl Purpose {
    /// The basis on which a local version may be used after this failure. `None` means that the start fails.
    fn basis_after(self, failure: Failure, spec: &LoadSpec) -> Option<Basis> {
        // The agent of a volume makes no start of its own. The driver has chosen its version, and pods may be reading.
        if failure == Failure::OtherVersion || spec.volume.is_some() && self != Self::Inspect {
            return Some(Basis::Pinned);
        }

        match (self, failure) {
            (Self::Serve, Failure::Outage | Failure::EmptySource) => Some(Basis::Outage),
            (Self::Serve, Failure::IncompleteSource) => Some(Basis::IncompleteSource),
            _ => None,
        }
    }

    /// Whether requests to a silent source are repeated if there is no copy. Only a load that nothing else can stand in
    /// for is worth that wait.
    fn outwaits_silence(self, spec: &LoadSpec) -> bool {
        self != Self::Inspect && spec.hub_client() == HubClient::None
    }
}

/// The result of [`choose`].
#[derive(Debug)]
pub struct Choice<V, E> {
    /// The chosen version.
    pub version: V,
    /// Why this version was chosen.
    pub basis: Basis,
    /// The source's error, if that is why the start falls back to a copy.
    pub cause: Option<E>,
}

/// Chooses the version of a start.
///
/// `ask` requests the source's version. `silence` finishes once the source counts as down, as [`silence`] does.
/// `find_copy` returns the local version that fits a basis.
///
/// # Errors
/// - The error of `find_copy`, if it fails before the source is asked.
/// - `NothingRecorded`, if the start is offline and no copy exists.
/// - The source's error, if the purpose accepts no copy, or if `find_copy` then finds none or fails.
pub async fn choose<V, E: SourceError>(
    spec: &LoadSpec,
    purpose: Purpose,
    ask: impl Future<Output = Result<V, E>>,
    silence: impl Future<Output = ()>,
    find_copy: impl Fn(Basis) -> Result<Option<V>, E>,
) -> Result<Choice<V, E>, E> {
    // First look for a copy that can be used without asking the source.
    let basis = if spec.offline { Basis::Offline } else { Basis::Immutable };
    if let Some(version) = find_copy(basis)? {
        return Ok(Choice { version, basis, cause: None });
    }
    if spec.offline {
        return Err(Error::NothingRecorded { model_dir: spec.folder().to_owned() }.into());
    }

    let fall_back = |cause: E| {
        let Some(basis) = purpose.basis_after(cause.failure(), spec) else { return Err(cause) };
        match find_copy(basis) {
            Ok(Some(version)) => Ok(Choice { version, basis, cause: Some(cause) }),
            Ok(None) | Err(_) => Err(cause),
        }
    };
    let after_silence = async {
        silence.await;
        let timeout = Error::ListingTimeout { url: spec.urls(), seconds: request_timeout(spec).as_secs() };
        match fall_back(timeout.into()) {
            Err(_) if purpose.outwaits_silence(spec) => pending().await,
            choice => choice,
        }
    };

    tokio::select! {
        biased;
        answer = ask => match answer {
            Ok(version) => Ok(Choice { version, basis: Basis::Current, cause: None }),
            Err(error) => fall_back(error),
        },
        choice = after_silence => choice,
    }
}

/// Logs the one warning of a start whose copy stands in for its source.
pub fn warn_about_copy(cause: &impl SourceError) {
    let error = error_chain(cause);
    tracing::warn!(event = "recorded_model_used", "using the complete model of an earlier load: {error}");
}

fn request_timeout(spec: &LoadSpec) -> Duration {
    spec.sources.iter().map(|source| source.request_timeout).max().unwrap_or_default()
}

/// Returns once the client's sources have been silent for their request timeout. A response that indicates an outage
/// counts as silence.
///
/// Never returns if a source is a directory, whose reads fail by themselves after that timeout.
pub async fn silence(spec: &LoadSpec, client: &Client) {
    if spec.sources.iter().any(|source| source.path().is_some()) {
        return pending().await;
    }

    let timeout = request_timeout(spec);
    let mut answers = client.answers();
    let mut silent_since = Instant::now();
    while silent_since.elapsed() < timeout {
        sleep(timeout / 20).await;
        let current = client.answers();
        if current != answers {
            answers = current;
            silent_since = Instant::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::{Basis as B, Failure as F, *};
    use ossc_spec::{VolumeLayout, WaitMode};

    const PURPOSES: [Purpose; 3] = [Purpose::Serve, Purpose::Fetch, Purpose::Inspect];
    const COPIES: [Basis; 4] = [B::Offline, B::Pinned, B::Outage, B::IncompleteSource];

    /// What the source does.
    #[derive(Debug, Clone, Copy)]
    enum Source {
        Lists,
        Fails(Failure),
        /// It lists after the timeout.
        IsSilent,
    }

    #[derive(Debug, thiserror::Error)]
    #[error("{0:?}")]
    struct Failed(Failure);

    impl From<Error> for Failed {
        fn from(error: Error) -> Self {
            Self(error.failure())
        }
    }

    impl SourceError for Failed {
        fn failure(&self) -> Failure {
            self.0
        }
    }

    /// The basis of a start on a machine that has a copy for each of `copies`.
    async fn basis(spec: &LoadSpec, purpose: Purpose, source: Source, copies: &[Basis]) -> Option<Basis> {
        let ask = async {
            match source {
                Source::Lists => {}
                Source::Fails(failure) => return Err(Failed(failure)),
                Source::IsSilent => tokio::task::yield_now().await,
            }
            Ok(B::Current)
        };
        let find_copy = |basis| Ok(copies.contains(&basis).then_some(basis));

        let choice = choose(spec, purpose, ask, ready(()), find_copy).await.ok()?;
        assert_eq!(choice.version, choice.basis);
        Some(choice.basis)
    }

    #[tokio::test]
    async fn each_answer_of_the_source_has_its_basis() {
        let online = LoadSpec::default();
        let offline = LoadSpec { offline: true, ..LoadSpec::default() };
        let [current, pinned, old] = [B::Current, B::Pinned, B::Outage].map(Some);

        // For each purpose with a copy, and then without.
        for (source, with_copy, without_copy) in [
            (Source::Lists, [current; 3], [current; 3]),
            (Source::IsSilent, [old, current, None], [current, current, None]),
            (Source::Fails(F::OtherVersion), [pinned; 3], [None; 3]),
            (Source::Fails(F::Outage), [old, None, None], [None; 3]),
            (Source::Fails(F::EmptySource), [old, None, None], [None; 3]),
            (Source::Fails(F::IncompleteSource), [Some(B::IncompleteSource), None, None], [None; 3]),
            (Source::Fails(F::Refusal), [None; 3], [None; 3]),
        ] {
            for (index, purpose) in PURPOSES.into_iter().enumerate() {
                let case = format!("{source:?} {purpose:?}");
                assert_eq!(basis(&online, purpose, source, &COPIES).await, with_copy[index], "{case}");
                assert_eq!(basis(&online, purpose, source, &[]).await, without_copy[index], "{case}");
                assert_eq!(basis(&online, purpose, source, &[B::Immutable]).await, Some(B::Immutable));
                assert_eq!(basis(&offline, purpose, source, &COPIES).await, Some(B::Offline));
                assert_eq!(basis(&offline, purpose, source, &[]).await, None);
            }
        }
    }

    #[tokio::test]
    async fn the_agent_of_a_volume_keeps_the_version_of_its_pods_after_a_refusal() {
        let spec = LoadSpec { volume: Some(VolumeLayout { folder: None }), ..LoadSpec::default() };
        assert_eq!(basis(&spec, Purpose::Serve, Source::Fails(F::Refusal), &COPIES).await, Some(B::Pinned));
    }

    #[tokio::test]
    async fn a_program_with_its_own_client_does_not_wait_for_a_silent_hub() {
        let spec = LoadSpec { wait_mode: WaitMode::Launcher(HubClient::Online), ..LoadSpec::default() };
        assert_eq!(basis(&spec, Purpose::Serve, Source::IsSilent, &[]).await, None);
    }
}
