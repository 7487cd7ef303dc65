//! Defines the errors of the Kubernetes storage (CSI) driver.
//!
//! The driver mounts models into pods as volumes, and starts an *agent* process to download each model. An error about
//! a volume becomes a Kubernetes event of the volume's pod. So the hints speak of what the reader of that event can
//! change: the pod, its secret, or the values of the driver's Helm chart.

use std::io;
use std::mem::{Discriminant, discriminant};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ossc_base::{ByteSize, error_chain};
use ossc_csi::{Code, Status};
use ossc_load::version::{Failure, SourceError};

/// Why the driver or one of its volumes failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum Error {
    #[error("cannot {action} {}", path.display())]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    #[error("{} is invalid; hint: correct the chart's values", .0.display())]
    Settings(PathBuf, #[source] serde_json::Error),
    #[error("the Helm chart has an invalid value in {0}")]
    Value(&'static str, #[source] Box<Self>),
    #[error("{0} is not set or invalid; hint: the chart sets it for the driver's pod")]
    Variable(&'static str),
    #[error(transparent)]
    Api(#[from] ossc_csi::ApiError),
    /// A mistake in the pod's volume or secret.
    #[error("{0}")]
    Volume(String),
    /// The settings of the driver do not allow what the pod asks for.
    #[error("{0}")]
    Forbidden(String),
    #[error(transparent)]
    Config(#[from] ossc_config::Error),
    #[error(transparent)]
    Source(#[from] ossc_load::Error),
    #[error(
        "{url} needs {needed} of {place}, but the driver can make room for only {room}; hint: delete pods that use \
         other models, free space, or {remedy} in the chart's values"
    )]
    NoRoom { url: String, needed: ByteSize, room: ByteSize, place: &'static str, remedy: &'static str },
    #[error(
        "{url} needs {needed} of disk, but the pod's namespace has only {room} left on this node; hint: check that \
         the URL names one model, delete pods that use others, or raise volumes.namespaceBudgets in the chart's \
         values"
    )]
    OverBudget { url: String, needed: ByteSize, room: ByteSize },
    #[error("the CSI driver could not mount the node's directory {} yet; hint: check the file server, the mount on the \
         node, and the log of the driver's pod", .0.display())]
    Share(PathBuf),
    /// The fatal error of an agent, or the reason why its download cannot be completed.
    #[error("{url}: {reason}")]
    Load { url: String, reason: String },
    /// The last failure of a model that is configured in the Helm chart. The first field is the model's name.
    #[error("model {0}")]
    Model(String, #[source] Arc<Self>),
    #[error("the volume is waiting: {0}")]
    Waiting(String),
    #[error(
        "pods still use volumes of the driver, and cannot terminate without it: {0}; hint: delete them first"
    )]
    InUse(String),
    #[error(
        "no model is deleted, because the driver is installed; hint: if the chart is rendered and applied without \
         Helm, set cleanUp to false, and delete the objects named clean-up"
    )]
    Installed,
    #[error("no model is deleted, because a container mounts {}; hint: delete its pod first", .0.display())]
    Mounted(PathBuf),
}

/// The kind of an error, without its details. Two errors of the same kind need the same remedy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// The store cannot be reached.
    Outage,
    /// Any other error, identified by its variant of `Error`.
    Other(Discriminant<Error>),
}

impl Error {
    /// Returns a function for `map_err` that produces the message "cannot ACTION PATH".
    pub(super) fn io(action: &'static str, path: impl AsRef<Path>) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, path: path.as_ref().to_owned(), source }
    }

    /// The kind of failure, without its details.
    pub(super) fn cause(&self) -> Cause {
        match self {
            Self::Model(_, error) => error.cause(),
            _ if self.is_outage() => Cause::Outage,
            _ => Cause::Other(discriminant(self)),
        }
    }

    /// Whether the store cannot be reached.
    pub(super) fn is_outage(&self) -> bool {
        self.failure() == Failure::Outage
    }
}

impl SourceError for Error {
    fn failure(&self) -> Failure {
        match self {
            Self::Source(error) => error.failure(),
            Self::Model(_, error) => error.failure(),
            Self::Share(_) => Failure::Outage,
            _ => Failure::Refusal,
        }
    }
}

impl From<ossc_origin::Error> for Error {
    fn from(error: ossc_origin::Error) -> Self {
        Self::Source(error.into())
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        let code = match error {
            Error::Volume(_) | Error::Config(_) => Code::InvalidArgument,
            Error::Forbidden(_) => Code::PermissionDenied,
            _ => Code::FailedPrecondition,
        };
        code.with(with_pod_remedies(&error_chain(&error)))
    }
}

/// Rewrites the hints in an agent's error for the owner of a pod.
///
/// The agent's hints speak of the command line, but the owner of a pod neither starts the agent nor passes options to
/// it.
pub(super) fn with_pod_remedies(text: &str) -> String {
    // Each pair has a piece of an agent's hint, and the text that replaces it.
    let remedies = [
        ("--ca-file", "the chart's volumes.caBundle"),
        ("--include", "`include`"),
        ("--exclude", "`exclude`"),
        ("--request-timeout", "requestTimeoutSec in the chart's defaults.config"),
        ("--force-update", "forceUpdate in the chart's defaults.config"),
        ("use another model directory", "change the chart's defaults.folder"),
        (", or AWS_PROFILE", " in the secret of nodePublishSecretRef"),
        (
            "use `docker login`, `podman login` or `oras login`",
            "name a secret of type kubernetes.io/dockerconfigjson in nodePublishSecretRef",
        ),
        (
            "check the keys with `docker login` or `oras login`; a public model loads with --credentials anonymous",
            "check the secret of nodePublishSecretRef; a public model needs none",
        ),
        (", or run `az login`", " in the secret of nodePublishSecretRef"),
        (
            "run `az login`, or set --credentials anonymous for a public container",
            "name a secret with AZURE_STORAGE_SAS_TOKEN in nodePublishSecretRef",
        ),
        ("start the agent again", "delete the pod and create it again"),
    ];
    remedies.iter().fold(text.to_owned(), |text, (for_agent, for_pod)| text.replace(for_agent, for_pod))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_refusal_of_a_registry_or_of_azure_names_the_secret_of_the_volume() {
        let sources = [
            include_str!("../../origin/src/sources/oci.rs"),
            include_str!("../../origin/src/sources/oci/login.rs"),
            include_str!("../../origin/src/sources/azure.rs"),
            include_str!("../../origin/src/sources/azure/identity.rs"),
        ];
        for source in sources {
            let is_advice = |line: &&str| line.contains(" login`") && !line.trim_start().starts_with("//");
            let of_pod = with_pod_remedies(source.lines().find(is_advice).unwrap());
            assert!(of_pod.contains("nodePublishSecretRef") && !of_pod.contains("login`"), "{of_pod}");
        }
    }
}
