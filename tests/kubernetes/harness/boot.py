"""Process 1 of a machine: sets up its namespaces, and keeps its daemons running.

`machine.py` starts it with the machine's name. A daemon's process id is in /run/NAME.pid.
"""

import json
import os
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import NoReturn

from . import cgroups
from .layout import (
    API_CERTIFICATE,
    API_SERVICE,
    BUSYBOX,
    CONTROL,
    LOGS,
    NODES,
    REGISTRY,
    REGISTRY_PORT,
    STATE,
    TOOLS,
    address,
    kubeconfig,
    pod_network,
)
from .machine import Machine
from .process import run, wait_for

Daemons = list[list[str]]
# The kubelet sets these, and no namespace separates them from the developer's machine.
GLOBAL_SYSCTLS = [
    "vm/overcommit_memory",
    "vm/panic_on_oom",
    "kernel/panic",
    "kernel/panic_on_oops",
    "kernel/keys/root_maxkeys",
    "kernel/keys/root_maxbytes",
]


def write(name: str, content: object) -> Path:
    path = Path("/run", name)
    path.parent.mkdir(exist_ok=True)
    path.write_text(content if isinstance(content, str) else json.dumps(content))
    return path


def ip(*commands: str) -> None:
    run("ip", "-batch", "-", stdin="\n".join(commands))


def control(disk: Path) -> Daemons:
    """The control plane. Namespaces without a label enforce `baseline`, as in clusters of Talos."""
    ip("link add switch up type bridge", f"address add {CONTROL}/24 dev switch", f"address add {API_SERVICE} dev lo")
    ip(*(f"route add {pod_network(node)} via {address(node)}" for node in NODES))
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
    run("mount", "-t", "proc", "proc", "/proc")
    key = disk / "service-accounts.key"
    run("openssl", "ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", key)
    security = {
        "apiVersion": "pod-security.admission.config.k8s.io/v1",
        "kind": "PodSecurityConfiguration",
        "defaults": {"enforce": "baseline"},
    }
    # As on GKE, a namespace needs a quota for critical pods.
    scope = {"scopeName": "PriorityClass", "operator": "In", "values": ["system-node-critical"]}
    quotas = {
        "apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "ResourceQuotaConfiguration",
        "limitedResources": [{"resource": "pods", "matchScopes": [scope]}],
    }
    admission = {
        "apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "AdmissionConfiguration",
        "plugins": [{"name": "PodSecurity", "configuration": security}, {"name": "ResourceQuota", "configuration": quotas}],
    }
    names = f"cluster.local {{\n kubernetes {{\n  kubeconfig {kubeconfig('admin')} test\n }}\n}}\n"
    client = [f"--kubeconfig={kubeconfig('admin')}", "--leader-elect=false", "--secure-port=0"]
    return [
        ["etcd", f"--data-dir={disk}/etcd", "--unsafe-no-fsync"],
        [
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--advertise-address={CONTROL}",
            "--secure-port=443",
            f"--cert-dir={disk}",
            f"--service-cluster-ip-range={API_SERVICE}/24",
            f"--token-auth-file={STATE}/tokens.csv",
            "--authorization-mode=Node,RBAC",
            "--enable-admission-plugins=NodeRestriction",
            f"--admission-control-config-file={write('admission.json', admission)}",
            "--allow-privileged",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
            "--kubelet-preferred-address-types=InternalIP",
            # These two save processor time.
            "--watch-cache=false",
            "--enable-priority-and-fairness=false",
        ],
        [
            "kube-controller-manager",
            *client,
            f"--root-ca-file={API_CERTIFICATE}",
            "--flex-volume-plugin-dir=/run/flex",
            "--kube-api-qps=200",
            "--pvclaimbinder-sync-period=3s",
        ],
        ["kube-scheduler", *client],
        ["coredns", "-conf", str(write("Corefile", names))],
    ]


def node(name: str, disk: Path) -> Daemons:
    """A node. The last one has the runc of conda-forge, and the others that of the distribution."""
    switch = f"/proc/{Machine('control').pid()}/ns/net"
    ip(f"link add eth0 type veth peer name {name} netns {switch}", "link set eth0 up")
    run("nsenter", f"--net={switch}", "ip", "link", "set", name, "master", "switch", "up")
    ip(f"address add {address(name)}/24 dev eth0", f"route add default via {CONTROL}")
    run("mount", "-t", "proc", "proc", "/proc")
    cgroups.enter(name)
    run("mount", "-t", "bpf", "bpf", "/sys/fs/bpf")
    run("mount", "-t", "tracefs", "tracefs", "/sys/kernel/tracing")
    for folder in ("lib", "log"):
        (disk / folder).mkdir(exist_ok=True)
        run("mount", "--bind", disk / folder, f"/var/{folder}")
    # The driver deletes unused models from a disk that is nearly full, as that of the developer may be.
    if not (disk / "models.img").exists():
        run("mkfs.ext4", "-qF", "-O", "^has_journal", disk / "models.img", "4G")
    run("mount", "--mkdir", "-o", "loop,noinit_itable", disk / "models.img", "/var/lib/ossc-models")
    for sysctl in (Path("/proc/sys", each) for each in GLOBAL_SYSCTLS):
        run("mount", "--bind", write(f"sysctl/{sysctl.name}", sysctl.read_text()), sysctl)
    run("mount", "--make-rshared", "/")
    addresses = {"type": "host-local", "subnet": pod_network(name), "routes": [{"dst": "0.0.0.0/0"}]}
    write("cni/net.conflist", {"cniVersion": "0.4.0", "name": "net", "plugins": [{"type": "ptp", "ipam": addresses}]})
    containerd = f"""
        version = 2
        disabled_plugins = ["io.containerd.internal.v1.opt"]
        [plugins."io.containerd.grpc.v1.cri"]
        sandbox_image = "{BUSYBOX}"
        restrict_oom_score_adj = true
        registry.mirrors."{REGISTRY}".endpoint = ["http://{CONTROL}:{REGISTRY_PORT}"]
        cni.bin_dir = "/usr/lib/cni"
        cni.conf_dir = "/run/cni"
        containerd.runtimes.runc.runtime_type = "io.containerd.runc.v2"
        containerd.runtimes.runc.options.BinaryName = "{TOOLS if name == NODES[-1] else "/usr/sbin"}/runc"
    """
    kubelet = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "clusterDNS": [CONTROL],
        "clusterDomain": "cluster.local",
        "resolvConf": "",
        "makeIPTablesUtilChains": False,
        "volumePluginDir": "/run/flex",
        # The developer's machine may have swap and a full disk.
        "failSwapOn": False,
        "evictionHard": {"memory.available": "50Mi"},
        "imageGCHighThresholdPercent": 100,
    }
    return [
        ["containerd", f"--config={write('containerd.toml', containerd)}"],
        [
            "kubelet",
            f"--config={write('kubelet.json', kubelet)}",
            f"--kubeconfig={kubeconfig(name)}",
            f"--node-ip={address(name)}",
        ],
    ]


def supervise(machine: str, daemons: Daemons) -> NoReturn:
    """Starts each daemon again when it ends, and reaps the orphans of the machine."""
    running: dict[int, tuple[list[str], subprocess.Popen[bytes]]] = {}

    def start(command: list[str]) -> None:
        with (LOGS / f"{machine}-{command[0]}.log").open("a") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log)
        running[process.pid] = (command, process)
        write(f"{command[0]}.pid", str(process.pid))

    for command in daemons:
        start(command)
        if command[0] == "kube-apiserver":
            wait_for("the certificate of the API server", API_CERTIFICATE.exists)
    while True:
        if ended := running.pop(os.wait()[0], None):
            time.sleep(0.5)
            start(ended[0])


def main(name: str) -> NoReturn:
    disk = STATE / name
    disk.mkdir(exist_ok=True)
    # /proc is still that of the developer's machine.
    Machine(name).record(int(os.readlink("/proc/self")))
    socket.sethostname(name)
    run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", "/run")
    ip("link set lo up")
    supervise(name, control(disk) if name == "control" else node(name, disk))


if __name__ == "__main__":
    main(sys.argv[1])
