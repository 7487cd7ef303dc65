"""Starts and removes the cluster: a control plane and three nodes."""

import ctypes
import json
import secrets
import shutil
from pathlib import Path

from . import api, cgroups, images
from .layout import API_CERTIFICATE, CONTROL, IMAGES, LOGS, NODES, STATE, kubeconfig
from .machine import Machine

MACHINES = [Machine(name) for name in ("control", *NODES)]
# linux/sched.h
CLONE_NEWNET = 0x40000000


def is_running() -> bool:
    return all(machine.pid() for machine in MACHINES)


def reset() -> None:
    """Boots all machines with empty disks, which is faster than deleting a release and its namespaces."""
    power_off()
    if not IMAGES.exists():
        # Fails for a folder with other files, which would be deleted.
        STATE.mkdir(mode=0o700, parents=True)
        IMAGES.mkdir()
    for entry in set(STATE.iterdir()) - {IMAGES}:
        shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
    LOGS.mkdir()
    add_user("admin", "admin", "system:masters")
    for node in NODES:
        add_user(node, f"system:node:{node}", "system:nodes")
    for machine in MACHINES:
        machine.start()
    enter()
    api.wait_for_nodes()
    images.busybox()


def enter() -> None:
    """Moves this process into the network of the control plane, which has no route to any other host."""
    with Path(f"/proc/{Machine('control').pid()}/ns/net").open() as network:
        if ctypes.CDLL(None, use_errno=True).setns(network.fileno(), CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "cannot enter the network of the cluster")
    api.session.cache_clear()


def add_user(file: str, name: str, group: str) -> None:
    token = secrets.token_hex()
    with (STATE / "tokens.csv").open("a") as tokens:
        tokens.write(f"{token},{name},{name},{group}\n")
    server = {"server": f"https://{CONTROL}", "certificate-authority": str(API_CERTIFICATE)}
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    kubeconfig(file).touch(0o600)
    kubeconfig(file).write_text(json.dumps(config))


def power_off() -> None:
    for machine in reversed(MACHINES):
        machine.power_off()
    cgroups.remove()


def remove() -> None:
    """Ends all processes of the cluster, and deletes its cgroups and files."""
    power_off()
    if IMAGES.exists():
        shutil.rmtree(STATE)
