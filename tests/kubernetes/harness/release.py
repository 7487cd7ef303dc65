"""Installs and changes the Helm release `ossc`, with the chart of this tree or with that of a release."""

import json
import os
import re
import shutil
from pathlib import Path

import yaml

from . import api, images, store
from .api import Object
from .layout import NODES, ROOT, STATE
from .process import run, wait_for
from .reader import NAMESPACE as READERS

NAMESPACE = "ossc"
REPOSITORY = "registry.test/ossc"
# Two names of the agent's image. A change from one to the other is an upgrade.
TAGS = ("first", "second")
PREVIOUS = os.environ.get("OSSC_PREVIOUS_RELEASE", "")
DRIVERS, KEEPERS = "app.kubernetes.io/name=ossc,!ossc/keeper", "ossc/keeper=ossc"
# Exists while the cluster has a release that further tests can use, and names its chart and agent.
SHARED = STATE / "shared-release"
# linux/capability.h
CAP_SYS_RESOURCE = 24


def tests_previous() -> bool:
    """Whether `--previous` was given."""
    return bool(os.environ.get("OSSC_PREVIOUS"))


def agent(previous: bool = False) -> Path:
    return Path(os.environ["OSSC_PREVIOUS_AGENT" if previous else "OSSC_AGENT"])


def version() -> str:
    return str(yaml.safe_load((ROOT / "packaging/helm/ossc/Chart.yaml").read_text())["appVersion"])


def tree(previous: bool = False) -> Path:
    """A folder with a copy of `packaging`."""
    folder = STATE / (PREVIOUS if previous else "tree")
    if folder.exists():
        return folder
    if previous:
        commit = os.environ["OSSC_PREVIOUS_COMMIT"]
        run("git", "archive", f"--prefix={PREVIOUS}/", f"--output={folder}.tar", commit, "packaging", cwd=ROOT)
        run("tar", "-xf", f"{folder}.tar", cwd=STATE)
    else:
        shutil.copytree(ROOT / "packaging", folder / "packaging")
    for file in folder.rglob("*.yaml"):
        file.write_text(without_missing_capability(file.read_text()))
    return folder


def without_missing_capability(text: str) -> str:
    """A container cannot start with a capability that its node lacks, and some sandboxes withhold this one."""
    [bounding] = re.findall(r"CapBnd:\s*(\w+)", Path("/proc/self/status").read_text())
    if int(bounding, 16) >> CAP_SYS_RESOURCE & 1:
        return text
    return re.sub(r"(,|\n *-|--cap-add) SYS_RESOURCE", "", text)


def entry(model: store.Model, **settings: object) -> Object:
    """An element of `models`, with a claim for the readers."""
    return {"name": model.name, "from": model.url, "namespaces": [READERS], **settings}


def merge(values: Object, changes: Object) -> Object:
    nested = {key: merge(values.get(key, {}), value) for key, value in changes.items() if isinstance(value, dict)}
    return values | changes | nested


def pods(selector: str, node: str = "") -> list[Object]:
    return api.items("pods", NAMESPACE, labelSelector=selector, fieldSelector=node and f"spec.nodeName={node}")


def wait_until_rolled_out() -> None:
    """Waits until the DaemonSets have only their newest pods, besides those that are terminating."""

    def is_current(daemon_set: Object) -> bool:
        status = daemon_set["status"]
        counts = {status.get(key, 0) for key in ("desiredNumberScheduled", "updatedNumberScheduled")}
        if daemon_set["metadata"]["name"] == "ossc-keeper":
            # A keeper works at once, and is ready 30 s later.
            running = [pod for pod in pods(KEEPERS) if pod["status"]["phase"] == "Running"]
            counts.add(sum("deletionTimestamp" not in pod["metadata"] for pod in running))
        else:
            counts.add(status.get("numberReady", 0))
        return status.get("observedGeneration") == daemon_set["metadata"]["generation"] and len(counts) == 1

    wait_for("the DaemonSets to roll out", lambda: all(map(is_current, api.items("daemonsets", NAMESPACE))))


def wait_for_drivers() -> None:
    wait_for("the old drivers to end", lambda: len(pods(DRIVERS)) == len(NODES))
    wait_for("the drivers to register", lambda: all(api.get(f"csinodes/{node}")["spec"]["drivers"] for node in NODES))


def add_kinds_of_prometheus() -> None:
    """Lets the cluster accept the objects of the Prometheus operator, with any content."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    for kind in ("PodMonitor", "PrometheusRule"):
        plural, group = f"{kind.lower()}s", "monitoring.coreos.com"
        version = {"name": "v1", "served": True, "storage": True, "schema": schema}
        spec = {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural}, "versions": [version]}
        api.create("customresourcedefinitions", "", {"metadata": {"name": f"{plural}.{group}"}, "spec": spec})
    run("kubectl", "wait", "--for=condition=Established", "customresourcedefinitions", "--all", "--timeout=200s")


def installed_values() -> Object:
    return json.loads(run("helm", "get", "values", "ossc", "-n", NAMESPACE, "--output=json"))


class Release:
    """The values of the release. All its endpoints are servers of the tests."""

    def __init__(self, changes: Object, previous: bool = False) -> None:
        self.previous = previous or tests_previous()
        self.has_operator = True
        self.values: Object = {
            "image": {"repository": REPOSITORY, "tag": TAGS[0]},
            "defaults": {"endpoint": store.endpoint()},
            "credentials": {"accessKeyId": store.KEY[0], "accessKeySecret": store.KEY[1]},
            "volumes": {"env": {"HF_ENDPOINT": store.endpoint(store.HUB_PORT)}},
        }
        self.values = merge(self.values, changes)

    def load_images(self) -> None:
        images.agent([f"{REPOSITORY}:{tag}" for tag in TAGS], agent(self.previous))

    def helm(self, action: str, *options: str) -> str:
        if "metrics" in self.values and self.has_operator and not api.items("customresourcedefinitions"):
            add_kinds_of_prometheus()
        chart = tree(self.previous) / "packaging/helm/ossc"
        return run("helm", action, "ossc", chart, "-n", NAMESPACE, "--values=-", *options, stdin=json.dumps(self.values))

    def install(self) -> None:
        self.load_images()
        api.add_namespace(NAMESPACE, "privileged")
        if self.previous:
            scope = {"scopeName": "PriorityClass", "operator": "In", "values": ["system-node-critical"]}
            spec = {"hard": {"pods": "100"}, "scopeSelector": {"matchExpressions": [scope]}}
            api.create("resourcequotas", NAMESPACE, {"metadata": {"name": "critical"}, "spec": spec})
        self.helm("install")

    def apply_rendered(self) -> None:
        """Installs the chart without a release of Helm, so that its hooks are ordinary objects."""
        self.load_images()
        api.add_namespace(NAMESPACE, "privileged")
        run("kubectl", "apply", "-f", "-", stdin=self.helm("template"))

    def wait(self) -> None:
        """Waits until each node is served by the newest driver."""
        wait_until_rolled_out()
        wait_for_drivers()

    def upgrade(self, **changes: object) -> None:
        """Returns without waiting for pods."""
        self.values = merge(self.values, changes)
        self.helm("upgrade")

    def upgrade_image(self) -> None:
        self.upgrade(image={"tag": TAGS[self.values["image"]["tag"] == TAGS[0]]})

    def uninstall(self) -> str:
        """Returns all output. Helm writes the logs of hooks to standard error."""
        SHARED.unlink(missing_ok=True)
        return run("sh", "-c", f"helm uninstall ossc --namespace={NAMESPACE} --timeout=200s 2>&1")
