//! Detects that container or machine end, so that no agent can take over readers.
//!
//! SIGTERM usually comes from a service manager that restarts the agent, so readers stay held. It is different when the
//! container or the machine ends: all processes end, and with them whatever holds readers. The agent asks when it gets
//! SIGTERM, and so does the keeper.

use std::sync::atomic::{AtomicBool, Ordering};

use nix::unistd::{getpid, getppid};

use ossc_sys::{procfs, systemd};

/// Name of a supervisor that was asked to end; at most 15 bytes. Its agent and keepers read it from /proc.
pub(super) const STOPPING_NAME: &str = "ossc-stopping";
/// Parents of the first process of a container: the runtimes, where it has the pid namespace of the host, and the programs
/// that `docker run --init`, `podman run --init` and images start before it. When it ends, they end all others.
const CONTAINER_PARENTS: [&str; 7] =
    ["containerd-shim", "conmon", "docker-init", "podman-init", "catatonit", "tini", "dumb-init"];

/// Whether the keeper of this agent outlives its container.
static HAS_OUTER_KEEPER: AtomicBool = AtomicBool::new(false);

pub(super) fn set_outer_keeper(is_outer: bool) {
    HAS_OUTER_KEEPER.store(is_outer, Ordering::Relaxed);
}

/// Whether the container or the machine of this process ends, and with it whatever holds readers. To be called after a
/// signal to end.
#[must_use]
pub fn is_last_stop() -> bool {
    is_keeper_ending() || systemd::is_system_stopping()
}

/// Whether the container of this process ends, and its keeper with it.
pub(super) fn is_keeper_ending() -> bool {
    is_container_ending() && !HAS_OUTER_KEEPER.load(Ordering::Relaxed)
}

/// Whether the container of this process ends, and all its processes with it, within seconds.
#[must_use]
pub fn is_container_ending() -> bool {
    let parent = procfs::name_of(getppid().as_raw().unsigned_abs());
    let ends_all = |name: &str| name == STOPPING_NAME || CONTAINER_PARENTS.contains(&name);
    getpid().as_raw() == 1 || parent.is_ok_and(|name| ends_all(&name))
}
