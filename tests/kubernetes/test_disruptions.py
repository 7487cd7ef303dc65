"""Seeded events hit the nodes during loads. No reader gets an error or a wrong byte."""

import os
import random
import time
from collections import Counter
from functools import partial

from harness import api, reader, release
from harness.case import ClusterTest
from harness.layout import LOGS, NODES
from harness.machine import Machine
from harness.process import run, wait_for
from harness.reader import Reader
from harness.release import DRIVERS, KEEPERS, entry
from harness.store import MIB, Model

EVENTS = {"upgrade": 6, "driver": 11, "keeper": 9, "both": 5, "reader": 7, "kubelet": 7, "containerd": 3, "drain": 2}
# Most events begin before the cluster has recovered from the one before.
LONGEST_PAUSE = 4
# Its events include a rollback of the keepers, and a successor that ends before its predecessor.
SEED = 1746418250


class Disruptions(ClusterTest):
    def check(self, node: str) -> bool:
        """Compares what the node's reader has read so far. Returns whether that is everything."""
        pod, model = self.readers[node]
        lines = list(pod.output())
        found = reader.digests(lines)
        self.assertEqual(found, {name: self.digests[model][name] for name in found}, pod.name)
        self.compared |= {(pod.name, name) for name in found}
        return "done" in lines

    def start_reader(self, node: str, model: Model) -> None:
        source = reader.claim(model) if model is self.models[0] else reader.volume(model)
        self.readers[node] = (reader.start(source, node), model)

    def keep_loading(self) -> None:
        """Gives each node whose reader has ended the next model."""
        for node in NODES:
            if self.check(node):
                pod, model = self.readers[node]
                pod.expect(model)
                api.delete(f"pods/{pod.name}", pod.namespace)
                self.start_reader(node, self.models[self.models.index(model) + 1])

    def is_reading(self, node: str) -> bool:
        self.keep_loading()
        output = self.readers[node][0].output()
        return "started" in output and "done" not in output

    def disrupt(self, event: str, node: str) -> None:
        pod, model = self.readers[node]
        if event == "upgrade":
            self.installed.upgrade_image()
        elif event in ("kubelet", "containerd"):
            Machine(node).restart(event)
        elif event == "reader":
            api.delete(f"pods/{pod.name}", pod.namespace)
            self.start_reader(node, model)
        elif event == "drain":
            run("kubectl", "drain", node, "--ignore-daemonsets", "--force", "--delete-emptydir-data")
            run("kubectl", "uncordon", node)
            self.start_reader(node, model)
        else:
            for selector in {"driver": [DRIVERS], "keeper": [KEEPERS], "both": [KEEPERS, DRIVERS]}[event]:
                api.delete("pods", release.NAMESPACE, labelSelector=selector, fieldSelector=f"spec.nodeName={node}")

    def test_fifty_events_and_a_clean_removal(self) -> None:
        seed = int(os.environ.get("OSSC_TEST_SEED", SEED))
        self.report(f"OSSC_TEST_SEED={seed}")
        dice = random.Random(seed)
        self.models = [Model(32, shards=16) for _ in range(12)]
        self.digests = {model: model.digests() for model in self.models}
        self.readers: dict[str, tuple[Reader, Model]] = {}
        self.compared: set[tuple[str, str]] = set()
        self.installed = self.install(cleanUp=True, models=[entry(self.models[0])])
        slow = self.serve(*self.models, rate=MIB)
        for node in NODES:
            self.start_reader(node, self.models[0])
        events = list(Counter(EVENTS).elements())
        dice.shuffle(events)
        for number, event in enumerate(events):
            node, pause = dice.choice(NODES), dice.uniform(0, LONGEST_PAUSE)
            wait_for(f"a reader that waits on {node}", partial(self.is_reading, node))
            with (LOGS / "events.log").open("a") as log:
                print(time.strftime("%T"), number, event, node, file=log)
            self.disrupt(event, node)
            time.sleep(pause)
        slow.stop()
        self.serve(*self.models)
        self.installed.wait()
        for node, (pod, model) in self.readers.items():
            pod.expect(model)
            self.check(node)
        self.report(f"{len(events)} events; readers got {len(self.compared)} files right, and no error")
        api.delete("pods", reader.NAMESPACE)
        wait_for("the readers to be deleted", lambda: not api.items("pods", reader.NAMESPACE))
        self.installed.uninstall()
        self.expect_clean(*NODES)
