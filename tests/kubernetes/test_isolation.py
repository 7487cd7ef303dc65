"""The fault of one model, share or tenant stays with it."""

from harness import api, reader, release
from harness.case import ClusterTest
from harness.machine import Machine
from harness.process import wait_for
from harness.reader import claim, volume
from harness.release import DRIVERS, SHARED, entry
from harness.store import KEY, Model


def replace_driver() -> None:
    """Returns when node1 has a new driver that is ready."""
    [old] = release.pods(DRIVERS, "node1")
    path = f"pods/{old['metadata']['name']}"
    api.delete(path, release.NAMESPACE)
    wait_for("the driver to end", lambda: not api.get(path, release.NAMESPACE))
    wait_for("the next driver", lambda: any(map(api.is_ready, release.pods(DRIVERS, "node1"))), 90)


class Isolation(ClusterTest):
    def test_wrong_values_leave_a_rebooted_node_its_driver(self) -> None:
        model, mistyped, installed = Model(), Model(), self.configure()
        self.addCleanup(SHARED.unlink)
        self.serve(model)
        mistyped.url = "hf://org/model:v1"
        installed.upgrade(models=[entry(mistyped), entry(model)])
        installed.wait()
        self.report(reader.start(claim(mistyped)).expect_refusal(mistyped.name, "write @"))
        installed.upgrade(defaults={"config": {"blockSize": "much"}})
        Machine("node1").reboot()
        for pod in [reader.start(volume(model)), reader.start(claim(model))]:
            pod.expect(model)
        wait_for("the upgrade to stay stopped", lambda: not any(map(api.is_ready, release.pods(DRIVERS, "node1"))))
        del installed.values["defaults"]["config"]
        installed.upgrade()
        installed.wait()

    def test_a_share_that_hangs_stops_only_its_own_pods(self) -> None:
        model, shared, node, root = Model(), Model(), Machine("node1"), "/var/lib/hanging"
        shared.files = {"config.json": b"{}"}
        self.configure(volumes={"directories": [root]})
        self.serve(model)
        # The share is mounted after the driver has started.
        server = node.shell(f"""umask 022; mkdir -p {root}.files/model; printf {{}} > {root}.files/model/config.json
            bindfs -f -o attr_timeout=0,entry_timeout=0 {root}.files {root} >/dev/null 2>&1 & echo $!""").strip()
        self.addCleanup(node.shell, f"kill -KILL {server}; umount --lazy {root}")
        first = reader.start(volume(f"{root}/model", secret=""))
        first.expect(shared)
        first.delete()
        shared.files = {"config.json": b"[]"}
        node.shell(f"umask 022; cd {root}.files; mkdir -p new; printf [] > new/config.json; kill -STOP {server}")
        replace_driver()
        waiting = reader.start(volume(f"{root}/new", secret=""))
        reader.start(volume(model)).expect(model)
        self.report(waiting.expect_refusal(root, "check the file server"))
        node.shell(f"kill -CONT {server}")
        waiting.expect(shared)

    def test_a_namespace_keeps_its_budget(self) -> None:
        first, second, large = Model(8), Model(8), Model(20)
        self.configure(volumes={"namespaceBudgets": {"*": "12Mi", "other": "50%"}})
        self.serve(first, second, large)
        reader.add_tenant("other", KEY)
        self.report(reader.start(volume("s3://my-bucket/")).expect_refusal("volumes.namespaceBudgets"))
        replicas = [reader.start(volume(first)) for _ in range(2)]
        reader.start(volume(large), namespace="other").expect(large)
        for pod in replicas:
            pod.expect(first)
        replace_driver()
        waiting = reader.start(volume(second))
        waiting.expect_refusal("volumes.namespaceBudgets")
        for pod in replicas:
            pod.delete()
        waiting.expect(second)
