"""The installation of an earlier release is upgraded with its values, its claims and its running pods."""

from harness import api, images, nodes, reader, release
from harness.case import ClusterTest
from harness.process import wait_for
from harness.reader import claim
from harness.release import REPOSITORY, Release, entry
from harness.store import MIB, Model

USED = ("node1", "node3")


class Upgrade(ClusterTest):
    def install_previous(self, *models: api.Object) -> Release:
        self.prepare()
        nodes.label("node2", {"ossc/model": None})
        installed = Release({"models": list(models), "cleanUp": True}, previous=True)
        installed.load_images()
        images.agent([f"{REPOSITORY}:new"], release.agent())
        return installed

    def upgrade(self, installed: Release, *options: str) -> None:
        """Changes the chart and the image, and no other value."""
        installed.previous = False
        installed.values["image"]["tag"] = "new"
        installed.helm("upgrade", *options)
        installed.wait()

    def test_after_a_load_nothing_is_fetched_again(self) -> None:
        disk, memory = Model(16), Model(16)
        installed = self.install_previous(entry(disk), entry(memory, inMemory=True))
        server = self.serve(disk, memory)
        installed.install()
        installed.wait()
        old = [(reader.start(claim(model), node), model) for model in (disk, memory) for node in USED]
        for pod, model in old:
            pod.expect(model)
        before = server.sent()
        self.upgrade(installed, "--reset-then-reuse-values")
        new = [(reader.start(claim(model), node), model) for model in (disk, memory) for node in USED]
        new.append((reader.start(reader.volume(disk)), disk))
        for pod, model in new:
            pod.expect(model)
        for pod, model in old:
            pod.expect_again(model)
        self.report(f"the store sent {server.sent() - before} bytes after the upgrade")
        # The driver reads one byte of each object, to check the keys.
        self.assertLess(server.sent() - before, 1024)
        for pod, _ in old + new:
            api.delete(f"pods/{pod.name}", pod.namespace)
        wait_for("the readers to be deleted", lambda: not api.items("pods", reader.NAMESPACE))
        installed.uninstall()
        self.expect_clean(*USED)

    def test_during_a_load_readers_wait(self) -> None:
        model = Model(96, shards=8)
        installed = self.install_previous(entry(model))
        # The store withholds the last byte, so the load cannot end while the pods start.
        last_byte = f"key={model.name}/model-7.bin,range={len(model.files['model-7.bin']) - 1}-{model.size}"
        server = self.serve(model, rate=4 * MIB, options=[f"--fault=error=500:InternalError,op=get,{last_byte}"])
        installed.install()
        installed.wait()
        pods = [reader.start(claim(model), node) for node in USED]
        for pod in pods:
            pod.wait_for(f"digest model-0.bin {model.digests()['model-0.bin']}")
        server.stop()
        # No file can become complete with this store. It has no bytes of the first one, which the nodes must keep.
        fault = f"--fault=error=500:InternalError,op=get,key={model.name}/model-0.bin,range=1024-{model.size}"
        slow = self.serve(model, rate=MIB // 16, options=[fault])
        self.assertFalse(any("done" in pod.output() for pod in pods), "the load has ended before the upgrade")
        self.upgrade(installed)
        pods.append(reader.start(claim(model)))
        pods[-1].wait_for("started")
        slow.stop()
        fast = self.serve(model, options=[fault])
        for pod in pods:
            pod.expect(model)
        self.report(f"the stores sent {(server.sent() + slow.sent() + fast.sent()) / model.size:.2f} times the model")
