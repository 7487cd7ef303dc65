"""Seeded events hit the nodes during loads of two tenants.

No reader gets a wrong byte. A reader gets an error only if its own key is revoked, or the driver is removed.
"""

import os
import random
import time
from collections import Counter
from dataclasses import dataclass
from functools import partial

from harness import api, reader, release
from harness.case import ClusterTest
from harness.layout import LOGS, NODES
from harness.machine import Machine
from harness.process import run, wait_for
from harness.release import DRIVERS, KEEPERS, entry
from harness.store import KEY, MIB, OTHER_KEY, OUTAGE, Model

OF_NODES = {"driver": 17, "keeper": 13, "both": 8, "reader": 13, "kubelet": 10, "containerd": 4, "drain": 3}
OF_CLUSTER = {"upgrade": 8, "tag": 4, "uninstall": 2, "key": 10, "outage": 8}
# Most events begin before the cluster has recovered from the one before.
LONGEST_PAUSE = 4
SEED = 1746418250
# The key of the second tenant is revoked and replaced in turn.
FIRST, SECOND = reader.NAMESPACE, "other"


@dataclass
class Engine:
    pod: reader.Reader
    model: Model
    may_fail: bool


def is_stuck_in_kubelet(pod: api.Object) -> bool:
    """Whether the kubelet has deleted its own record of the pod's volume, without which it never calls the driver.

    This is kubernetes/kubernetes#126607. "A pod that stays Terminating" in docs/reference/kubernetes.md has the remedy.
    """
    node = pod["spec"].get("nodeName")
    if not node:
        return False

    record = f"{pod['metadata']['uid']}/volumes/kubernetes.io~csi/model/vol_data.json"
    log = (LOGS / f"{node}-kubelet.log").read_text(errors="replace")
    return f"{record}: no such file or directory" in log


class Disruptions(ClusterTest):
    def check(self, engine: Engine) -> bool:
        """Compares what a reader has read so far. Returns whether it has ended."""
        lines = list(engine.pod.output())
        errors = [line for line in lines if engine.may_fail and line.startswith(("error ", "dd: "))]
        found = reader.digests([line for line in lines if line not in errors])
        self.assertEqual(found, {name: self.digests[engine.model][name] for name in found}, engine.pod.name)
        if "done" in lines:
            failed = {line.split()[1] for line in errors if line.startswith("error ")}
            self.assertEqual(found.keys() | failed, engine.model.files.keys(), engine.pod.name)
            self.failed |= {(engine.pod.name, name) for name in failed}
        self.compared |= {(engine.pod.name, name) for name in found}
        return "done" in lines

    def start_readers(self, node: str, model: Model) -> None:
        """Replaces the readers of a node. Either may start the load, and either may mount each file as a `subPath`."""
        for namespace in self.dice.sample([FIRST, SECOND], 2):
            if earlier := self.engines.get((node, namespace)):
                self.check(earlier)
                api.delete(f"pods/{earlier.pod.name}", namespace)
            has_claim = model is self.models[0] and namespace == FIRST
            manifest = reader.manifest(reader.claim(model) if has_claim else reader.volume(model), node)
            if self.dice.random() < 1 / 3:
                mounts = [{"name": "model", "mountPath": f"/model/{name}", "subPath": name} for name in model.files]
                manifest["spec"]["containers"][0]["volumeMounts"] = mounts
            may_fail = namespace == SECOND and len(self.keys) == 1
            self.engines[node, namespace] = Engine(reader.create(manifest, namespace), model, may_fail)

    def is_reading(self, node: str) -> bool:
        """Gives each node whose first reader has ended the next model."""
        for each in NODES:
            if self.check(engine := self.engines[each, FIRST]):
                self.start_readers(each, self.models[self.models.index(engine.model) + 1])
        output = self.engines[node, FIRST].pod.output()
        return "started" in output and "done" not in output

    def change_key(self) -> None:
        if len(self.keys) == 1:
            self.keys = [KEY, (f"id-{self.dice.getrandbits(32)}", "secret")]
            reader.add_tenant(SECOND, self.keys[1])
        else:
            self.keys = [KEY]
            for node in NODES:
                self.engines[node, SECOND].may_fail = True
        self.server.restart(self.keys)

    def mistype_tag(self) -> None:
        tag = self.installed.values["image"]["tag"]
        self.installed.upgrade(image={"tag": "mistyped"})
        wait_for("a pod without its image", lambda: "ErrImage" in str(release.pods("")))
        self.installed.upgrade(image={"tag": tag})

    def reinstall(self) -> None:
        for engine in self.engines.values():
            engine.may_fail = True
        self.installed.uninstall()
        wait_for("drivers and keepers to end", lambda: not release.pods(""))
        for engine in self.engines.values():
            if engine.pod.output():
                wait_for(f"{engine.pod.name} to end", partial(self.check, engine))
        # The claim stays until its pods are gone, and they need a driver for that.
        models = self.installed.values.pop("models")
        self.installed.helm("install")
        self.remove_readers()
        wait_for("the claim to be deleted", lambda: not api.items("persistentvolumes"))
        self.installed.upgrade(models=models)
        for node in NODES:
            self.start_readers(node, self.engines[node, FIRST].model)

    def remove_readers(self) -> None:
        self.delete_readers()
        released: set[str] = set()

        def are_deleted() -> bool:
            pods = api.items("pods", labelSelector="app=reader")
            for pod in pods:
                name = pod["metadata"]["name"]
                if name not in released and is_stuck_in_kubelet(pod):
                    self.report(f"restarted the kubelet for {name}")
                    Machine(pod["spec"]["nodeName"]).restart("kubelet")
                    released.add(name)
            return not pods

        wait_for("the readers to be deleted", are_deleted)

    def disrupt(self, event: str, node: str) -> None:
        actions = {"upgrade": self.installed.upgrade_image, "tag": self.mistype_tag, "key": self.change_key}
        if action := (actions | {"uninstall": self.reinstall}).get(event):
            action()
        elif event == "outage":
            self.server.restart(self.keys, [OUTAGE])
            time.sleep(self.dice.uniform(0, 3 * LONGEST_PAUSE))
            self.server.restart(self.keys)
        elif event in ("kubelet", "containerd"):
            Machine(node).restart(event)
        elif event in ("reader", "drain"):
            if event == "drain":
                run("kubectl", "drain", node, "--ignore-daemonsets", "--force", "--delete-emptydir-data")
                run("kubectl", "uncordon", node)
            self.start_readers(node, self.engines[node, FIRST].model)
        else:
            for selector in {"driver": [DRIVERS], "keeper": [KEEPERS], "both": [KEEPERS, DRIVERS]}[event]:
                api.delete("pods", release.NAMESPACE, labelSelector=selector, fieldSelector=f"spec.nodeName={node}")

    def test_a_hundred_events_and_a_clean_removal(self) -> None:
        seed = int(os.environ.get("OSSC_TEST_SEED", SEED))
        self.report(f"OSSC_TEST_SEED={seed}")
        self.dice = random.Random(seed)
        events = [(event, self.dice.choice(NODES)) for event in Counter(OF_NODES | OF_CLUSTER).elements()]
        self.dice.shuffle(events)
        self.models = [Model(32, shards=8) for _ in range(30)]
        self.digests = {model: model.digests() for model in self.models}
        self.engines: dict[tuple[str, str], Engine] = {}
        self.compared: set[tuple[str, str]] = set()
        self.failed: set[tuple[str, str]] = set()
        self.keys = [KEY, OTHER_KEY]
        self.installed = self.install(models=[entry(self.models[0])])
        reader.add_tenant(SECOND, OTHER_KEY)
        self.server = self.serve(*self.models, rate=MIB, keys=self.keys)
        for node in NODES:
            self.start_readers(node, self.models[0])
        for number, (event, node) in enumerate(events):
            wait_for(f"a reader that waits on {node}", partial(self.is_reading, node))
            with (LOGS / "events.log").open("a") as log:
                print(time.strftime("%T"), number, event, node, file=log)
            self.disrupt(event, node)
            time.sleep(self.dice.uniform(0, LONGEST_PAUSE))
        self.server.restart(self.keys, rate=40 * MIB)
        self.installed.upgrade(cleanUp=True)
        self.installed.wait()
        for engine in self.engines.values():
            if not engine.may_fail:
                engine.pod.expect(engine.model)
            self.check(engine)
        self.report(f"{len(events)} events; {len(self.compared)} files right, {len(self.failed)} allowed errors")
        self.remove_readers()
        self.installed.uninstall()
        self.expect_clean(*NODES)
