"""A tenant, a typing error or the driver itself does no harm to the rest of a cluster."""

import json

from harness import api, nodes, reader, release
from harness.case import ClusterTest
from harness.machine import Machine
from harness.process import CommandError, run, wait_for
from harness.reader import volume
from harness.release import DRIVERS
from harness.store import KEY, MIB, Model, variables


def driver(node: str) -> api.Object:
    [pod] = release.pods(DRIVERS, node)
    return pod


class SharedCluster(ClusterTest):
    def test_wrong_settings_stop_the_upgrade(self) -> None:
        model, installed = Model(), self.configure()
        self.serve(model)
        # An earlier test may have restarted a kubelet. That reports its pods as unready for a moment, and the DaemonSet
        # controller replaces an unready pod at once. New drivers are not affected.
        installed.upgrade_image()
        installed.wait()
        earlier = {pod["metadata"]["name"] for pod in release.pods(DRIVERS)}
        installed.values["defaults"]["config"] = {"blockSize": "much"}
        with self.assertRaises(CommandError):
            installed.helm("upgrade", "--wait", "--timeout=30s")
        pods = {pod["metadata"]["name"]: pod for pod in release.pods(DRIVERS)}
        [new] = pods.keys() - earlier
        self.assertTrue(all(api.is_ready(pods[name]) for name in earlier))
        self.assertRegex(json.dumps(pods[new]["status"]), "defaults.config.*much")
        reader.start(volume(model), pods[new]["spec"]["nodeName"]).expect(model)

    def test_a_refused_registration_is_repeated(self) -> None:
        model, key = Model(), "csi.volume.kubernetes.io/nodeid"
        self.configure()
        self.serve(model)
        # The kubelet cannot add a driver to this annotation.
        api.patch("nodes/node1", "", {"metadata": {"annotations": {key: "damaged"}}})
        earlier = driver("node1")["metadata"]["name"]
        api.delete(f"pods/{earlier}", release.NAMESPACE)
        wait_for("the driver to end", lambda: not api.get(f"pods/{earlier}", release.NAMESPACE))
        wait_for("the next driver", lambda: release.pods(DRIVERS, "node1"))
        log = f"pods/{driver('node1')['metadata']['name']}/log"
        wait_for("the refusal", lambda: "refuses the driver" in api.request("GET", log, release.NAMESPACE).text)
        wait_for("the driver to be unready", lambda: not api.is_ready(driver("node1")), 30)
        api.patch("nodes/node1", "", {"metadata": {"annotations": {key: None}}})
        wait_for("the driver to be ready", lambda: api.is_ready(driver("node1")), 60)
        reader.start(volume(model)).expect(model)

    def test_the_driver_changes_only_its_own_entries_of_its_own_node(self) -> None:
        self.configure()
        bound = ["--bound-object-kind=Pod", f"--bound-object-name={driver('node1')['metadata']['name']}"]
        token = run("kubectl", "create", "token", "ossc", f"--namespace={release.NAMESPACE}", *bound).strip()

        def patch(node: str, changes: api.Object) -> None:
            options = [f"--token={token}", "--dry-run=server", "--type=merge", f"--patch={json.dumps(changes)}"]
            run("kubectl", "patch", "node", node, *options)

        own = {"metadata": {"labels": {"model.ossc/m": "loading"}, "annotations": {"ossc/models": "m"}}}
        patch("node1", own)
        other_taint = {"key": "other", "effect": "PreferNoSchedule"}
        for node, changes in [
            ("node2", own),
            ("node1", {"metadata": {"labels": {"node-restriction.kubernetes.io/pool": "secret"}}}),
            ("node1", {"metadata": {"labels": {"ossc/model": None}}}),
            ("node1", {"metadata": {"annotations": {"other": "x"}}}),
            ("node1", {"metadata": {"finalizers": ["example.test/stay"]}}),
            ("node1", {"spec": {"unschedulable": True}}),
            ("node1", {"spec": {"taints": [other_taint]}}),
        ]:
            with self.subTest(node=node, changes=changes), self.assertRaisesRegex(CommandError, "the driver may"):
                patch(node, changes)
        keys = ["ossc/agent-not-ready", "startup-taint.cluster-autoscaler.kubernetes.io/ossc"]
        taints = [other_taint, *({"key": key, "effect": "NoSchedule"} for key in keys)]
        api.patch("nodes/node1", "", {"spec": {"taints": taints}})
        self.addCleanup(api.patch, "nodes/node1", "", {"spec": {"taints": None}})
        with self.assertRaisesRegex(CommandError, "its own taints"):
            patch("node1", {"spec": {"taints": None}})
        Machine("node1").restart("kubelet")
        wait_for("the driver to remove its taints", lambda: api.get("nodes/node1")["spec"]["taints"] == [other_taint])

    def test_the_disk_of_the_kubelet_keeps_its_reserve(self) -> None:
        first, second = Model(), Model()
        # The default folder of a node has a disk of its own.
        installed = self.configure(defaults={"folder": "/var/lib/models"}, volumes={"diskReserve": "0%"})
        self.serve(first, second)
        pod = reader.start(volume(first))
        pod.expect(first)
        installed.upgrade(volumes={"diskReserve": "100%", "memoryNamespaces": ["other"]})
        installed.wait()
        self.report(reader.start(volume(second)).expect_refusal("volumes.diskReserve"))
        self.report(reader.start(volume(second, inMemory="true")).expect_refusal("volumes.memoryNamespaces"))
        pod.expect_again(first)
        pod.delete()
        wait_for("the unused copy to be deleted", lambda: first.url not in nodes.models("node1"), 60)

    def test_pods_read_only_below_the_listed_directories(self) -> None:
        model, root, installed = Model(), "/var/lib/shared", self.configure()
        model.files = {"config.json": b"{}", "model.bin": b"weights"}
        Machine("node1").shell(f"""umask 022; mkdir -p {root}; cd {root}; mkdir model link closed
            printf {{}} > model/config.json; printf weights > blob; ln -s {root}/blob model/model.bin
            ln -s /etc/ossc/driver/driver.json link/config.json; ln -s /etc/ossc/driver folder
            install -m 640 blob closed/config.json""")
        self.addCleanup(Machine("node1").shell, f"rm -rf {root}/*")
        pod = reader.start(volume(f"{root}/model", secret=""))
        self.report(pod.expect_refusal("volumes.directories"))
        pod.delete()
        installed.upgrade(volumes={"directories": [root]})
        installed.wait()
        reader.start(volume(f"{root}/model", secret="")).expect(model)
        causes = {"link": "points outside", "folder": "points outside", "closed": "user 65534", "../ossc": "volumes.directories"}
        pods = {reader.start(volume(f"{root}/{name}", secret="")): cause for name, cause in causes.items()}
        for pod, cause in pods.items():
            self.report(pod.expect_refusal(cause))

    def test_a_load_that_a_pod_waits_for_is_not_deleted_for_another(self) -> None:
        first, second = Model(32), Model(32)
        self.install(volumes={"diskBudget": "48M"})
        slow = self.serve(first, second, rate=MIB // 16)
        api.set_secret("first", reader.NAMESPACE, variables(KEY))
        waiting = reader.start(volume(first, secret="first", ready="complete"))
        wait_for("the first load", lambda: Machine("node1").shell("find /var/lib/ossc-models -name config.json"))
        nodes.wait_for_label("node1", first.label, "loading")
        # The kubelet's call ends, and there is no next one without the secret.
        api.delete("secrets/first", reader.NAMESPACE)
        Machine("node1").restart("kubelet")
        waiting.expect_refusal("secret")
        other = reader.start(volume(second, ready="complete"))
        other.expect_refusal("diskBudget")
        slow.stop()
        self.serve(first, second)
        api.set_secret("first", reader.NAMESPACE, variables(KEY))
        waiting.expect(first)
        waiting.delete()
        other.expect(second)
