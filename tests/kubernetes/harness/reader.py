"""Pods that read a model as an ordinary user, and print the digest of each file."""

import secrets
from datetime import datetime

from . import api
from .api import Object
from .layout import BUSYBOX
from .process import run, wait_for
from .store import Model, variables

# It enforces `restricted`, and has the secret `keys`.
NAMESPACE = "inference"
READ = """
set -o pipefail
for file in $(ls /model); do
  sum=$(dd if=/model/$file bs=1M status=none | md5sum) && echo "digest $file ${sum%% *}" || echo "error $file"
done
echo done
"""
RESTRICTED = {
    "runAsNonRoot": True,
    "runAsUser": 1000,
    "allowPrivilegeEscalation": False,
    "capabilities": {"drop": ["ALL"]},
    "seccompProfile": {"type": "RuntimeDefault"},
}


def volume(model: Model | str, /, secret: str = "keys", **attributes: str) -> Object:
    url = model if isinstance(model, str) else model.url
    keys = {"nodePublishSecretRef": {"name": secret}} if secret else {}
    return {"csi": {"driver": "ossc", "readOnly": True, "volumeAttributes": {"from": url, **attributes}, **keys}}


def add_tenant(namespace: str, key: tuple[str, str]) -> None:
    """A namespace with this key in its secret `keys`."""
    api.add_namespace(namespace, "restricted")
    api.set_secret("keys", namespace, variables(key))


def claim(model: Model) -> Object:
    return {"persistentVolumeClaim": {"claimName": model.name, "readOnly": True}}


def manifest(source: Object, node: str = "node1", script: str = READ, root: bool = False) -> Object:
    """A pod that runs the script with the volume at /model, and then keeps the volume."""
    container = {
        "name": "reader",
        "image": BUSYBOX,
        "command": ["sh", "-c", f"trap exit TERM; (echo started\n{script}\nexec sleep inf) 2>&1 & wait"],
        "volumeMounts": [{"name": "model", "mountPath": "/model"}],
        "securityContext": {} if root else RESTRICTED,
    }
    spec = {
        "nodeSelector": {"kubernetes.io/hostname": node} if node else {},
        "restartPolicy": "Never",
        "automountServiceAccountToken": False,
        "terminationGracePeriodSeconds": 1,
        "containers": [container],
        "volumes": [{"name": "model", **source}],
    }
    metadata = {"name": f"reader-{secrets.token_hex(4)}", "labels": {"app": "reader"}}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}


def digests(lines: list[str]) -> dict[str, str]:
    """The digests in the output of READ, which must have no error."""
    assert all(line in ("started", "done") or line.startswith("digest ") for line in lines), lines
    return dict(line.split()[1:] for line in lines if line.startswith("digest "))


class Reader:
    """A pod that exists."""

    def __init__(self, name: str, namespace: str = NAMESPACE) -> None:
        self.name, self.namespace = name, namespace

    def pod(self) -> Object:
        return api.get(f"pods/{self.name}", self.namespace)

    def output(self, container: str = "") -> dict[str, float]:
        """Each line, with the time at which the runtime got it. Empty while the log is not available."""
        response = api.request("GET", f"pods/{self.name}/log", self.namespace, timestamps="true", container=container)
        lines = [line.partition(" ") for line in response.text.splitlines()] if response.ok else []
        return {text: datetime.fromisoformat(time).timestamp() for time, _, text in lines if time[:1].isdigit()}

    def wait_for(self, line: str) -> float:
        """Returns the time of this line of the output."""
        return wait_for(f"{self.name} to print {line!r}", lambda: self.output().get(line))

    def expect(self, model: Model) -> None:
        """Waits until the pod has read all files, which must be those of the model."""
        self.wait_for("done")
        found = digests(list(wait_for(f"the log of {self.name}", self.output)))
        assert found == model.digests(), f"{self.name} has read {found} instead of {model.digests()}"

    def expect_again(self, model: Model) -> None:
        found = digests(self.shell(READ).splitlines())
        assert found == model.digests(), f"{self.name} has read {found} instead of {model.digests()}"

    def shell(self, script: str) -> str:
        return run("kubectl", "exec", f"--namespace={self.namespace}", self.name, "--", "sh", "-c", script)

    def events(self, reason: str) -> list[str]:
        events = api.items("events", self.namespace, fieldSelector=f"involvedObject.name={self.name}")
        return [each["message"] for each in events if each["reason"] == reason]

    def expect_refusal(self, *words: str) -> str:
        """Waits for an event that `kubectl describe` shows, with all these words. The pod must not start."""

        def find() -> str | None:
            assert not self.output(), f"{self.name} has started"
            return next((text for text in self.events("FailedMount") if all(word in text for word in words)), None)

        return wait_for(f"an event of {self.name} with {words}", find, timeout=90)

    def delete(self) -> None:
        """Returns when the kubelet has removed the pod's volume."""
        api.delete(f"pods/{self.name}", self.namespace)
        wait_for(f"{self.name} to be deleted", lambda: not self.pod())


def create(pod: Object, namespace: str = NAMESPACE) -> Reader:
    return Reader(api.create("pods", namespace, pod)["metadata"]["name"], namespace)


def start(source: Object, node: str = "node1", script: str = READ, namespace: str = NAMESPACE) -> Reader:
    return create(manifest(source, node, script), namespace)
