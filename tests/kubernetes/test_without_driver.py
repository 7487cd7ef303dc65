"""The examples without the driver run as printed. A script stands in for vLLM, and the test for LeaderWorkerSet."""

import json

import yaml
from harness import api, cluster, engine, reader, store
from harness.api import Object
from harness.case import ClusterTest
from harness.guide import Guide
from harness.layout import ROOT
from harness.process import run, wait_for
from harness.reader import Reader
from harness.store import MIB, Model

SECTION, NAMESPACE = "Without the driver", "default"


class Examples(ClusterTest):
    def setUp(self) -> None:
        cluster.reset()
        self.model = Model(mebibytes=512, shards=4, name="qwen3")
        self.store = self.serve(self.model, rate=20 * MIB)
        engine.prepare_nodes()
        run("kubectl", "label", "namespace", NAMESPACE, "pod-security.kubernetes.io/enforce=restricted")
        Guide().run(SECTION)
        api.patch("secrets/my-keys", NAMESPACE, {"stringData": {"AWS_ENDPOINT_URL": store.endpoint()}})

    def expect_model(self, pod: Reader) -> None:
        engine.expect(pod, self.model)
        self.assertIn("started ", pod.output())

    def pods(self) -> list[Reader]:
        pods = api.items("pods", NAMESPACE, labelSelector="app=qwen3")
        return [Reader(pod["metadata"]["name"], NAMESPACE) for pod in pods if "deletionTimestamp" not in pod["metadata"]]

    def expect_sent(self, limit: float) -> None:
        sent = self.store.sent() / self.model.size
        self.report(f"the store has sent {sent:.2f} models")
        self.assertLessEqual(sent, limit)

    def test_a_deployment_with_a_rollout_during_its_load(self) -> None:
        wait_for("two replicas", lambda: len(self.pods()) == 2)
        for pod in self.pods():
            pod.wait_for("started ")
        self.assertLess(self.store.sent(), self.model.size, "the load has ended before the rollout")
        run("kubectl", "rollout", "restart", "deployment/qwen3")
        run("kubectl", "rollout", "status", "deployment/qwen3")
        for pod in self.pods():
            self.expect_model(pod)
        self.expect_sent(1.5)

    def test_a_leader_worker_set_whose_leader_comes_last_and_whose_worker_restarts(self) -> None:
        run("kubectl", "delete", "deployment", "qwen3", "--cascade=foreground")
        self.store.restart()
        example = (ROOT / "packaging/examples/without-driver/leader-worker-set.yaml").read_text()
        template = yaml.safe_load(example.replace("REGISTRY", "registry.test"))["spec"]["leaderWorkerTemplate"]

        def start(index: int) -> Reader:
            spec: Object = json.loads(json.dumps(template["workerTemplate"]["spec"]))
            variables = {"LEADER_ADDRESS": "qwen3-0.qwen3-peers.default", "GROUP_SIZE": 2, "WORKER_INDEX": index}
            added = [{"name": f"LWS_{name}", "value": str(it)} for name, it in variables.items()]
            for container in spec["initContainers"] + spec["containers"]:
                container["env"] = added + container.get("env", [])
            spec |= {"hostname": f"qwen3-{index}", "subdomain": "qwen3-peers"}
            metadata = {"name": f"qwen3-{index}", "labels": {"app": "qwen3"}}
            return reader.create({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}, NAMESPACE)

        worker = start(1)
        worker.wait_for("started ")
        leader = start(0)
        self.expect_model(worker)
        self.expect_model(leader)
        self.expect_sent(1.5)
        self.store.restart()
        worker.delete()
        self.expect_model(start(1))
        self.expect_sent(0.05)
