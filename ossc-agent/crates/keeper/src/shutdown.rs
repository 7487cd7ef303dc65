//! Detects what shuts down with this process: nothing else, its container, or the machine.
//!
//! SIGTERM usually comes from a service manager that restarts only the agent. The keeper (the process that keeps
//! readers blocked meanwhile) then keeps running. But when the container or the machine shuts down, the keeper must
//! exit too.

use nix::unistd::{getpid, getppid};

use ossc_sys::{procfs, systemd};

/// Process name of a keeper in ps(1) and pkill(1); at most 15 bytes.
pub const KEEPER_NAME: &str = "ossc-keeper";
/// The file through which this process changes its name.
pub(super) const OWN_NAME: &str = "/proc/self/comm";
/// The process name that a supervisor or keeper service takes when it is asked to stop; at most 15 bytes. Its children
/// read the name from /proc, and so learn that the container is stopping.
pub(super) const STOPPING_NAME: &str = "ossc-stopping";
/// Names of the processes that can be the parent of a container's first process. If this process has such a parent,
/// it is the container's first process. When it exits, the parent kills all other processes of the container.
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
/// That is the case if this process is the container's first process, which means that its pid is 1 or that its parent
/// is in `CONTAINER_PARENTS`. It is also the case if its parent is a supervisor or a keeper service that is stopping.
pub(super) fn is_container_ending() -> bool {
    let parent_name = procfs::name_of(getppid().as_raw().unsigned_abs());
    let stops_container = |name: &str| name == STOPPING_NAME || CONTAINER_PARENTS.contains(&name);
    let is_first_process = getpid().as_raw() == 1;
    is_first_process || parent_name.is_ok_and(|name| stops_container(&name))
}
