//! Detects whether only this process is stopping, or also its container or the machine.
//!
//! SIGTERM usually means that a service manager is restarting only the agent, so the keeper must keep running. But if
//! the container or the machine is shutting down, the keeper must exit too.

use nix::unistd::{getpid, getppid};

use ossc_sys::{procfs, systemd};

/// Process name of a keeper in ps(1) and pkill(1); at most 15 bytes.
pub const KEEPER_NAME: &str = "ossc-keeper";
/// The file through which this process changes its name.
pub(super) const OWN_NAME: &str = "/proc/self/comm";
/// The process name with which a parent tells its children that the container is stopping; at most 15 bytes.
///
/// Two kinds of parent take this name when they are asked to stop: the supervisor and the keeper service. Their
/// children read the name from /proc.
pub(super) const STOPPING_NAME: &str = "ossc-stopping";
/// Names of the programs that start a container's main process.
///
/// A child of such a program is the main process. When the main process exits, all other processes of the container are
/// killed.
///
/// The first two names are container runtimes, which are visible if the container shares the host's pid namespace. The
/// others are the init programs that `docker run --init`, `podman run --init` and some images start.
const CONTAINER_PARENTS: [&str; 7] =
    ["containerd-shim", "conmon", "docker-init", "podman-init", "catatonit", "tini", "dumb-init"];

/// The scope of a shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shutdown {
    /// Only this process exits.
    Process,
    /// All processes of the container exit, within seconds.
    Container,
    /// The machine shuts down.
    Machine,
}

impl Shutdown {
    /// Detects the scope, for a process that is about to exit or has received a termination signal.
    #[must_use]
    pub fn detect() -> Self {
        if is_container_ending() {
            Self::Container
        } else if systemd::is_system_stopping() {
            Self::Machine
        } else {
            Self::Process
        }
    }
}

/// Whether the container stops together with this process.
///
/// The container stops in two cases:
/// - This process is the container's main process: its pid is 1, or its parent is in `CONTAINER_PARENTS`.
/// - The parent has announced the stop, by renaming itself to `STOPPING_NAME`.
pub(super) fn is_container_ending() -> bool {
    let parent_name = procfs::name_of(getppid().as_raw().unsigned_abs());
    let stops_container = |name: &str| name == STOPPING_NAME || CONTAINER_PARENTS.contains(&name);
    let is_first_process = getpid().as_raw() == 1;
    is_first_process || parent_name.is_ok_and(|name| stops_container(&name))
}
