"""Folders and addresses of the cluster. The addresses exist only in its network namespaces."""

import os
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "ossc"
# Programs of conda-forge.
TOOLS = CACHE / "kubernetes/bin"
# Disks, logs and keys. A node hides /run, /var/lib and /var/log, so the folder must be elsewhere.
STATE = Path(os.environ.get("OSSC_CLUSTER", CACHE / "cluster")).resolve()
LOGS = STATE / "logs"
IMAGES = STATE / "images"
API_CERTIFICATE = STATE / "control/apiserver.crt"

NODES = ("node1", "node2", "node3")
# The machine of the API server, the DNS server, the stores and the tests.
CONTROL = "10.77.0.1"
# The service `kubernetes`. The control machine has this address, too, so the nodes need no kube-proxy.
API_SERVICE = "10.96.0.1"
BUSYBOX = "registry.test/busybox:1"
# The nodes pull the images of this registry from a port of the control machine.
REGISTRY, REGISTRY_PORT = "pulled.test", 9100


def address(node: str) -> str:
    return f"10.77.0.{10 + NODES.index(node)}"


def pod_network(node: str) -> str:
    return f"10.78.{NODES.index(node)}.0/24"


def kubeconfig(user: str) -> Path:
    return STATE / f"{user}.kubeconfig"


def environment() -> dict[str, str]:
    """Variables of all programs in the cluster. It has neither the developer's keys nor a proxy."""
    own = {name: value for name, value in os.environ.items() if name.startswith("OSSC_")}
    return own | {
        "PATH": f"{TOOLS}:/usr/sbin:/usr/bin:/sbin:/bin",
        "HOME": str(STATE),
        "XDG_CACHE_HOME": str(CACHE.parent),
        "HELM_CACHE_HOME": str(STATE / "helm"),
        "KUBECONFIG": str(kubeconfig("admin")),
        "OSSC_CLUSTER": str(STATE),
        "PYTHONDONTWRITEBYTECODE": "1",
    }
