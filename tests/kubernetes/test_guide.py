"""The commands of the guide work as printed in a new cluster. A script that reads the model stands in for vLLM."""

import json
from pathlib import Path

import yaml
from harness import api, cluster, images, nodes, reader, release, store
from harness.case import ClusterTest
from harness.guide import Guide
from harness.layout import NODES, ROOT
from harness.process import run
from harness.reader import READ, Reader
from harness.store import Model

# The stores of the page's URLs.
STORES = {"HF_ENDPOINT": store.endpoint(store.HUB_PORT), "AWS_ENDPOINT_URL": store.endpoint()}
INSTALL, WITHOUT_HELM = "Install the driver", "Without Helm"


class Page(ClusterTest):
    def setUp(self) -> None:
        cluster.reset()
        self.guide = Guide()
        self.public, self.private = Model(), Model(name="qwen3")
        self.serve(self.public, port=store.HUB_PORT, repository="Qwen/Qwen3-8B", options=["--public"])
        self.serve(self.private)
        image = self.guide.yaml("With the driver")["spec"]["containers"][0]["image"]
        script = ["sh", "-c", f"trap exit TERM; ({READ}\nexec sleep inf) 2>&1 & wait"]
        images.build([image], Path("/bin/busybox"), images.add_busybox, {"Entrypoint": script, "User": "1000"})
        gpus = {"nvidia.com/gpu": "1"}
        for node in NODES:
            api.patch(f"nodes/{node}/status", "", {"status": {"capacity": gpus, "allocatable": gpus}})
        self.guide.run("Build the image")

    def test_with_helm(self) -> None:
        guide, defaults = self.guide, self.guide.folder / "packaging/helm/ossc/values.yaml"
        defaults.write_text(
            yaml.dump(release.merge(yaml.safe_load(defaults.read_text()), {"volumes": {"env": STORES}}))
        )
        guide.run(INSTALL, 0)
        first = Reader("qwen3", "default")
        first.expect(self.public)
        node = first.pod()["spec"]["nodeName"]
        nodes.wait_for_label(node, "model.ossc/Qwen.Qwen3-8B", "complete")
        shown = guide.run(INSTALL, 1)
        self.report(shown[shown.rindex("NODE ") :].rstrip().replace("\n", "\n    "))
        self.assertRegex(shown, rf"{node} +hf://Qwen/Qwen3-8B/? 100%")

        guide.run("Private models")
        manifest = reader.manifest({}, node="")
        manifest["spec"] |= guide.yaml("Private models") | guide.yaml("Prefer nodes that have the model")
        second = reader.create(manifest, "default")
        second.expect(self.private)
        self.assertEqual(second.pod()["spec"]["nodeName"], node)
        second.delete()

        guide.run("Preload models (PVCs)")
        third = reader.start(reader.claim(self.private), node="")
        third.expect(self.private)
        third.delete()

        guide.run("Uninstall")
        self.expect_clean(*NODES)
        others = guide.sections[WITHOUT_HELM] + guide.sections["Without the driver"]
        self.assertEqual([script for script in guide.unused if script not in others], [])

    def test_without_helm(self) -> None:
        base = self.guide.folder / "packaging/kustomize/ossc.yaml"
        before, empty, after = base.read_text().partition('"env": {}')
        self.assertTrue(empty)
        base.write_text(f'{before}"env": {json.dumps(STORES)}{after}')
        self.guide.run(WITHOUT_HELM)
        api.add_namespace(reader.NAMESPACE, "restricted")
        run("kubectl", "apply", "-n", reader.NAMESPACE, "-f", ROOT / "packaging/examples/inference-pod.yaml")
        Reader("qwen3").expect(self.public)
