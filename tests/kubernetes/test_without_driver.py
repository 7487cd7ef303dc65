"""The examples without the driver run as printed. A script stands in for vLLM, and the test for LeaderWorkerSet."""

import copy
from pathlib import Path

import yaml
from harness import api, cluster, images, reader, release, store
from harness.api import Object
from harness.case import ClusterTest
from harness.guide import Guide
from harness.layout import NODES, ROOT
from harness.process import run, wait_for
from harness.reader import Reader
from harness.store import MIB, Model

SECTION, NAMESPACE = "Without the driver", "default"
ENGINE = """#!/usr/bin/sh
trap exit TERM
echo "started $OSSC_PEERS_KEY"
for file in "$2"/*; do sum=$(md5sum "$file") && echo "digest ${file##*/} ${sum%% *}"; done
echo done
mkdir /tmp/www; touch /tmp/www/health; httpd -f -p 8000 -h /tmp/www & wait
"""


def add_engine(root: Path) -> None:
    images.add_busybox(root)
    for name, program in (("sh", "/bin/dash"), ("md5sum", "/usr/bin/md5sum")):
        (root / "usr/bin" / name).unlink()
        images.add_program(root, Path(program), name)
    # The preloaded library needs this part of glibc.
    images.add_file(root, next(Path("/lib").glob("*-linux-gnu/libdl.so.2")))
    # Unlike that of the packages, the agent under test needs shared libraries.
    images.add_agent(root, release.agent())
    (root / "usr/bin/ossc-agent").unlink()
    (root / "usr/bin/vllm").write_text(ENGINE)
    (root / "usr/bin/vllm").chmod(0o755)


class Examples(ClusterTest):
    def setUp(self) -> None:
        cluster.reset()
        self.model = Model(mebibytes=256, shards=4, name="qwen3")
        self.store = self.serve(self.model, rate=10 * MIB)
        images.agent(["registry.test/ossc:" + release.version()], release.agent())
        images.build(["docker.io/vllm/vllm-openai:v0.32.0"], Path(__file__), add_engine, {})
        gpus = {"nvidia.com/gpu": "8"}
        for node in NODES:
            api.patch(f"nodes/{node}/status", "", {"status": {"capacity": gpus, "allocatable": gpus}})
        run("kubectl", "label", "namespace", NAMESPACE, "pod-security.kubernetes.io/enforce=restricted")
        Guide().run(SECTION)
        api.patch("secrets/my-keys", NAMESPACE, {"stringData": {"AWS_ENDPOINT_URL": store.endpoint()}})

    def expect_model(self, pod: Reader) -> None:
        pod.wait_for("done")
        lines = list(pod.output())
        self.assertIn("started ", lines)
        self.assertTrue(any("while the program starts" in line for line in lines), lines)
        self.assertEqual(reader.digests([line for line in lines if line.startswith("digest ")]), self.model.digests())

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
            spec: Object = copy.deepcopy(template["workerTemplate"]["spec"])
            variables = {"LEADER_ADDRESS": "qwen3-0.qwen3-peers.default", "GROUP_SIZE": 2, "WORKER_INDEX": index}
            spec["containers"][0]["env"] += [{"name": f"LWS_{name}", "value": str(it)} for name, it in variables.items()]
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
