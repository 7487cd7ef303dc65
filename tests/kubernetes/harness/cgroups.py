"""Gives each node a cgroup of its own, which its kubelet takes for the root."""

import contextlib
import ctypes
import hashlib
import os
from pathlib import Path

from .layout import NODES, STATE
from .process import run, wait_for

MOUNT = Path("/sys/fs/cgroup")
GROUP = "ossc-cluster-" + hashlib.sha256(bytes(STATE)).hexdigest()[:8]
# linux/sched.h
CLONE_NEWCGROUP = 0x02000000


def hierarchies() -> list[tuple[Path, str, str]]:
    """Mount point, type and options of each hierarchy."""
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    return [(Path(path), kind, options) for _, path, kind, options, *_ in mounts if kind in ("cgroup", "cgroup2")]


def enter(node: str) -> None:
    """Moves this process into the node's cgroups, and replaces /sys with one that shows only these."""
    mounted = hierarchies()
    if not (MOUNT / "memory").is_dir():
        raise SystemExit("the nodes need cgroups of version 1: boot with systemd.unified_cgroup_hierarchy=0")
    for root, _, _ in mounted:
        for group in (root / GROUP, root / GROUP / node):
            group.mkdir(exist_ok=True)
            # A new cpuset is empty, and accepts no process.
            for setting in [*root.glob("cpuset.cpus"), *root.glob("cpuset.mems")]:
                (group / setting.name).write_text(setting.read_text())
        (root / GROUP / node / "cgroup.procs").write_text("0")
    # Each node has the weight of one other session of the developer (sched(7)).
    (MOUNT / "cpu" / GROUP / "cpu.shares").write_text(str(1024 * len(NODES)))
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWCGROUP):
        raise OSError(ctypes.get_errno(), "cannot create a cgroup namespace")
    run("mount", "-t", "sysfs", "sysfs", "/sys")
    run("mount", "-t", "tmpfs", "tmpfs", MOUNT)
    for root, kind, options in mounted:
        if kind == "cgroup":
            run("mount", "--mkdir", "-t", kind, "-o", options, kind, root)


def shared_memory(node: str) -> int:
    """Bytes in tmpfs that processes of the node have written, also those that have ended."""
    lines = (MOUNT / "memory" / GROUP / node / "memory.stat").read_text().splitlines()
    return int(dict(line.split() for line in lines)["total_shmem"])


def thaw(node: str) -> None:
    """Lets SIGKILL end the containers that runc had frozen when it was killed (cgroup-v1/freezer-subsystem.rst)."""
    for folder, _, _ in os.walk(MOUNT / "freezer" / GROUP / node):
        with contextlib.suppress(OSError):
            Path(folder, "freezer.state").write_text("THAWED")


def remove() -> None:
    """Removes the cgroups of all nodes, whose processes must be ending."""

    def is_removed() -> bool:
        groups = [root / GROUP for root, _, _ in hierarchies()]
        for folder, _, _ in (each for group in groups for each in os.walk(group, topdown=False)):
            with contextlib.suppress(OSError):
                os.rmdir(folder)
        return not any(group.exists() for group in groups)

    wait_for("the cgroups of the nodes to be empty", is_removed)
