"""The layout of a hub's cache, several sources, and what people write into attributes and secrets."""

import sys

from harness import api, reader, store
from harness.case import ClusterTest
from harness.layout import ROOT
from harness.machine import Machine
from harness.process import run, wait_for
from harness.reader import NAMESPACE, READ, volume
from harness.store import HUB_PORT, OTHER_KEY, SECOND_PORT, Model

# Asks for a model as engines do. It runs on the node, because no image has Python.
CLIENT = """
import sys
from huggingface_hub import hf_hub_download, snapshot_download
for path in (hf_hub_download(sys.argv[1], "config.json"), snapshot_download(sys.argv[1]) + "/config.json"):
    print(open(path).read())
"""


class Attributes(ClusterTest):
    def setUp(self) -> None:
        self.use_shared_release()
        self.model = Model()
        self.name = f"org/{self.model.name}"
        self.hub = self.serve(self.model, port=HUB_PORT, repository=self.name, options=["--public"])

    def test_the_client_of_the_hub_finds_the_model_by_its_name(self) -> None:
        reader.start(volume(f"hf://{self.name}", secret=""), "node3").expect(self.model)
        sent, folder = self.hub.sent(), f"/model/models--org--{self.model.name}"
        script = READ.replace("/model", f"{folder}/snapshots/$(cat {folder}/refs/main)/")
        for is_read_only in (False, True):
            source = volume(f"hf://{self.name}", secret="", layout="hub-cache")
            source["csi"]["readOnly"] = is_read_only
            pod = reader.start(source, "node3", script)
            pod.expect(self.model)
        cache = f"/var/lib/kubelet/pods/{pod.pod()['metadata']['uid']}/volumes/kubernetes.io~csi/model/mount"
        for offline in (1, 0):
            variables = [f"HF_HUB_CACHE={cache}", f"HF_HUB_OFFLINE={offline}", f"HF_ENDPOINT={store.endpoint(HUB_PORT)}"]
            found = run(*Machine("node3").enter(), "env", *variables, sys.executable, "-c", CLIENT, self.name)
            self.assertEqual(found.encode().splitlines(), [self.model.files["config.json"]] * 2)
        self.assertLess(self.hub.sent() - sent, 1024, "both layouts have one copy")

    def test_a_volume_can_be_one_repository_of_a_cache(self) -> None:
        script = READ.replace("/model", "/model/snapshots/$(cat /model/refs/main)/")
        reader.start(volume(f"hf://{self.name}", secret="", layout="hub-cache"), "node3", script).expect(self.model)

    def test_a_claim_needs_no_change_of_the_chart(self) -> None:
        example = (ROOT / "packaging/examples/claim.yaml").read_text()
        run("kubectl", "apply", "-f", "-", stdin=example.replace("Qwen/Qwen3-8B", self.name).replace("qwen3", self.model.name))
        reader.start(reader.claim(self.model)).expect(self.model)

    def test_a_mistyped_pattern_is_an_event(self) -> None:
        pod = reader.start(volume(f"hf://{self.name}", secret="", include="*.json,*.bim"))
        [event] = wait_for("the event", lambda: pod.events("PatternUnmatched"), 60)
        self.assertIn("with *.bim;", event)

    def test_each_source_gets_its_endpoint_and_its_keys(self) -> None:
        public, private, both = Model(), Model(), Model()
        public.files = {"adapter.bin": b"adapter"}
        both.files = self.model.files | public.files
        self.serve(public, options=["--public"])
        self.serve(private, port=SECOND_PORT, keys=[OTHER_KEY])
        api.set_secret("token", NAMESPACE, {"HF_TOKEN": "of-the-hub"})
        api.set_secret("second", NAMESPACE, store.variables(OTHER_KEY) | {"AWS_S3_ENDPOINT": store.endpoint(SECOND_PORT)})
        pods = {
            reader.start(volume(public, "token")): public,
            reader.start(volume(private, "second")): private,
            reader.start(volume(f"hf://{self.name} {public.url}", secret="")): both,
        }
        for pod, model in pods.items():
            pod.expect(model)
