//! Detects what shuts down with this process: nothing else, its container, or the machine.
//!
//! SIGTERM usually comes from a service manager that restarts the agent, and the keeper keeps running. When the
//! container or the machine shuts down, every process in it that holds readers exits.

use nix::unistd::{getpid, getppid};

use ossc_sys::{procfs, systemd};

/// Process name of a keeper in ps(1) and pkill(1); at most 15 bytes.
pub const KEEPER_NAME: &str = "ossc-keeper";
/// The file through which this process changes its name.
pub(super) const OWN_NAME: &str = "/proc/self/comm";
/// Name of a supervisor or keeper service that was asked to stop; at most 15 bytes. Its children read it from /proc.
pub(super) const STOPPING_NAME: &str = "ossc-stopping";
/// Parents of a container's first process: the runtimes, if the container shares the host's pid namespace, and the init
/// programs that `docker run --init`, `podman run --init` and images start. When the first process exits, they kill all
/// others.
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

/// Whether the container stops when this process, or its stopping parent, exits.
pub(super) fn is_container_ending() -> bool {
    let parent = procfs::name_of(getppid().as_raw().unsigned_abs());
    let stops_container = |name: &str| name == STOPPING_NAME || CONTAINER_PARENTS.contains(&name);
    getpid().as_raw() == 1 || parent.is_ok_and(|name| stops_container(&name))
}
