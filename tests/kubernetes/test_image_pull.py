"""A model loads while the node pulls the engine's image, with and without the driver."""

import json
import secrets
import time

import yaml
from harness import api, engine, reader, store
from harness.api import Object
from harness.case import ClusterTest
from harness.layout import ROOT
from harness.machine import Machine
from harness.process import run, wait_for
from harness.reader import NAMESPACE, Reader
from harness.registry import Registry
from harness.store import Model

# The time of a download, and that of a timed pull.
SECONDS = 40
SIDECAR = "ossc-sidecar"


class ImagePull(ClusterTest):
    def setUp(self) -> None:
        self.model = Model(mebibytes=256, shards=4, name="qwen3")
        example = (ROOT / "packaging/examples/without-driver/deployment.yaml").read_text()
        self.service, self.deployment = yaml.safe_load_all(example.replace("REGISTRY", "registry.test"))

    def prepare(self) -> None:
        super().prepare()
        self.store = self.serve(self.model, rate=self.model.size // SECONDS)

    def prepare_example(self) -> None:
        self.prepare()
        engine.prepare_nodes()
        # An emptyDir is on the developer's disk, which may be nearly full.
        settings = {"AWS_ENDPOINT_URL": store.endpoint(), "OSSC_DISK_COPY": "on"}
        api.set_secret("my-keys", NAMESPACE, store.variables(store.KEY) | settings)
        api.set_secret("ossc-peers", NAMESPACE, {"key": secrets.token_hex()})
        api.create("services", NAMESPACE, self.service)

    def replica(self, node: str = "node1") -> Object:
        """A pod of the example's Deployment."""
        pod: Object = json.loads(json.dumps(self.deployment["spec"]["template"]))
        pod["metadata"]["generateName"] = "qwen3-"
        pod["spec"]["nodeName"] = node
        return pod

    def start(self, pod: Object, registry: Registry) -> Reader:
        probe = {"httpGet": {"path": "/health", "port": 8000}, "periodSeconds": 1}
        pod["spec"]["containers"][0] |= {"image": registry.image, "readinessProbe": probe}
        return reader.create(pod)

    def time_start(self, title: str, manifest: Object) -> tuple[float, float, float]:
        """The seconds until the pod is ready, and the models that the store has sent before its engine and in all."""
        self.store.restart()
        with Registry(engine.fill, SECONDS) as registry:
            registry.released.set()
            began, pod = time.monotonic(), self.start(manifest, registry)
            wait_for("the pod to be ready", lambda: api.is_ready(pod.pod()))
            seconds = time.monotonic() - began
        engine.expect(pod, self.model)
        early, sent = (self.store.sent(pod.wait_for("started ")) / self.model.size, self.store.sent() / self.model.size)
        pod.delete()
        self.report(f"{title}: ready after {seconds:.1f} s; {sent:.2f} models sent, {early:.2f} before the engine")
        return seconds, early, sent

    def expect_overlap(self, new: Object, present: Object) -> None:
        seconds, early, sent = self.time_start("new node", new)
        self.assertGreater(early, 0.5)
        self.assertLess(sent, 1.1)
        least, _, sent = self.time_start("model present", present)
        self.assertLess(sent, 0.01)
        self.report(f"ratio: {seconds / least:.2f}")

    def wait_for_sidecar(self, pod: Reader, text: str) -> None:
        wait_for(f"the sidecar to print {text!r}", lambda: any(text in line for line in pod.output(SIDECAR)))

    def test_the_sidecar_overlaps_with_the_pull(self) -> None:
        self.prepare_example()
        api.add_namespace(NAMESPACE, "privileged")
        Machine("node1").shell("mkdir -m 777 /var/lib/models")
        plain = self.replica()
        spec, kept = (plain["spec"], {"name": "models", "hostPath": {"path": "/var/lib/models"}})
        spec["initContainers"] = [each for each in spec["initContainers"] if each["name"] != SIDECAR]
        spec["volumes"] = [kept if each["name"] == "models" else each for each in spec["volumes"]]
        _, early, _ = self.time_start("no sidecar", plain)
        self.assertLess(early, 0.5)
        self.expect_overlap(self.replica(), plain)

    def test_the_driver_overlaps_with_the_pull(self) -> None:
        self.install()
        pod = reader.manifest(reader.volume(self.model))
        pod["spec"]["containers"][0]["command"] = ["vllm", "serve", "/model"]
        self.expect_overlap(pod, pod)

    def test_sidecars_share_blocks_and_engines_take_over_during_the_load(self) -> None:
        self.prepare_example()
        with Registry(engine.fill) as registry:
            pods = [self.start(self.replica(node), registry) for node in ("node1", "node2")]
            wait_for("a third of the model", lambda: self.store.sent() > self.model.size / 3)
            registry.released.set()
            for pod in pods:
                engine.expect(pod, self.model)
                self.assertTrue(any("while the program starts" in line for line in pod.output()), pod.output())
        self.report(f"the store has sent {self.store.sent() / self.model.size:.2f} models")
        self.assertLess(self.store.sent(), 1.3 * self.model.size)

    def test_a_pod_survives_a_failed_early_load_and_keeps_its_caches_over_restarts(self) -> None:
        self.prepare_example()
        self.store.restart(keys=[store.OTHER_KEY])
        with Registry(engine.fill) as registry:
            pod = self.start(self.replica(), registry)
            self.wait_for_sidecar(pod, "stays idle")
            self.store.restart(rate=self.model.size)
            registry.released.set()
            engine.expect(pod, self.model)
        self.assertFalse({"found bytecode", "found cache"} & set(pod.output()))
        self.store.restart()
        status = wait_for("the pod to be ready", lambda: api.is_ready(found := pod.pod()) and found["status"])
        for container in (status["initContainerStatuses"][0], *status["containerStatuses"]):
            self.assertEqual(container["restartCount"], 0)
            task = container["containerID"].removeprefix("containerd://")
            run(*Machine("node1").enter(), "ctr", "-n", "k8s.io", "tasks", "kill", "--signal=KILL", task)
        pod.wait_for("found bytecode")
        pod.wait_for("found cache")
        engine.expect(pod, self.model)
        wait_for("the next sidecar", lambda: pod.pod()["status"]["initContainerStatuses"][0]["restartCount"])
        self.wait_for_sidecar(pod, "stays idle")
        wait_for("the pod to be ready again", lambda: api.is_ready(pod.pod()))
        self.assertEqual(self.store.sent(), 0)
