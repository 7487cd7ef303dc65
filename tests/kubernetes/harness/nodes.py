"""What the driver says about a node, and what it leaves there."""

from . import api
from .machine import Machine
from .process import wait_for

# Mounts, files, and the pinned programs of the kernel lock. The kubelet's pod folders are its own to delete.
REMAINS = """
cut -d' ' -f2 /proc/mounts | grep -E '^/var/lib/ossc.*/|^/run/ossc|kubernetes.io~csi'
find /var/lib/ossc* /run/ossc /var/lib/kubelet/plugins /var/lib/kubelet/plugins_registry ! -type d 2>/dev/null
find /sys/fs/bpf -path '*ossc*' ! -type d
"""


def metadata(node: str, kind: str) -> dict[str, str]:
    return api.get(f"nodes/{node}")["metadata"].get(kind, {})


def models(node: str) -> str:
    return metadata(node, "annotations").get("ossc/models", "")


def label(node: str, labels: dict[str, str | None]) -> None:
    api.patch(f"nodes/{node}", "", {"metadata": {"labels": labels}})


def wait_for_label(node: str, key: str, value: str) -> None:
    wait_for(f"{node} to have {key}={value}", lambda: metadata(node, "labels").get(key) == value)


def remains(node: str) -> list[str]:
    """Everything of ossc on a node and in its object, except for empty folders and the administrator's label."""
    keys = [*metadata(node, "labels"), *metadata(node, "annotations")]
    found = Machine(node).shell(f"set +e\n{REMAINS}\ntrue").splitlines()
    return found + [key for key in keys if "ossc/" in key and key != "ossc/model"]
