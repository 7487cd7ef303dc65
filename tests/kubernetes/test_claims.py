"""The chart's `models` and their claims, while the administrator changes the release."""

import time

from harness import api, nodes, reader, release, store
from harness.case import ClusterTest
from harness.layout import NODES
from harness.machine import Machine
from harness.process import CommandError, run, wait_for
from harness.reader import claim
from harness.release import KEEPERS, Release, entry
from harness.store import MIB, Model


def keepers() -> set[str]:
    return {pod["metadata"]["name"] for pod in release.pods(KEEPERS) if "deletionTimestamp" not in pod["metadata"]}


def phase(model: Model, namespace: str) -> str:
    return api.get(f"persistentvolumeclaims/{model.name}", namespace)["status"]["phase"]


class Claims(ClusterTest):
    def test_readers_wait_during_upgrades(self) -> None:
        model, other = Model(48, shards=4), Model()
        installed = self.configure(models=[entry(model)])
        # The load cannot end with this store.
        slow = self.serve(model, other, rate=MIB // 8)
        readers = [reader.start(claim(model), node) for node in NODES]
        for each in readers:
            each.wait_for("started")
        installed.wait()
        with self.subTest("a model for other nodes leaves the keepers alone"):
            before = keepers()
            installed.upgrade(models=[entry(model), entry(other, nodeSelector={"pool": "other"})])
            installed.wait()
            self.assertEqual(keepers(), before)
        installed.upgrade_image()
        installed.wait()
        run("kubectl", "rollout", "restart", "daemonset", "--namespace=ossc")
        installed.wait()
        slow.stop()
        self.serve(model, other)
        for each in readers:
            each.expect(model)

    def test_a_new_key_reaches_a_running_load(self) -> None:
        model, key = Model(32), ("new-id", "new-secret")
        installed = self.configure(models=[entry(model)])
        slow = self.serve(model, rate=MIB // 8, keys=[store.KEY, key])
        pod = reader.start(claim(model))
        pod.wait_for("started")
        installed.upgrade(credentials={"accessKeyId": key[0], "accessKeySecret": key[1]})
        installed.wait()
        slow.stop()
        self.serve(model, keys=[key])
        pod.expect(model)

    def test_events_and_nodes_name_the_cause(self) -> None:
        model, missing = Model(), Model()
        installed = self.configure()
        server = self.serve(model, keys=[(store.KEY[0], "another-secret")])
        installed.upgrade(models=[entry(model), entry(missing)])
        if not installed.previous:
            installed.wait()
        self.report(reader.start(claim(model)).expect_refusal("SignatureDoesNotMatch"))
        wait_for(
            "the node to name it",
            lambda: f"{model.url} failed" in nodes.models("node1"),
        )
        server.stop()
        self.serve(model)
        wait_for("the node to name the path", lambda: "matches no object" in nodes.models("node1"))
        self.report(reader.start(claim(missing)).expect_refusal(missing.url, "matches no object"))

    def test_a_pod_that_has_waited_a_minute_starts_at_once(self) -> None:
        model, private = Model(), Model()
        installed = self.configure(models=[entry(model, nodeSelector={"kubernetes.io/hostname": "node1"})])
        refusing = self.serve(model, private, keys=[("other-id", "other-secret")])
        pod, with_secret = reader.start(claim(model)), reader.start(reader.volume(private), "node3")
        pod.expect_refusal()
        created = time.time()
        plain = reader.start({"emptyDir": {}}, "node2").wait_for("started") - created
        # The kubelet's backoff would have reached 64 s.
        time.sleep(max(0, created + 66 - time.time()))
        refusing.stop()
        server = self.serve(model, private)
        corrected = time.time()
        started = pod.wait_for("started")
        # The load begins when the files are visible. Before, the driver reads single bytes to check the keys.
        asked = [each for each in server.requests() if each["key"].startswith(model.name)]
        visible = min(each["time"] for each in asked if each["range"] and each["sent"] > 1) / 1000
        self.report(f"started {started - visible:.1f} s after the load began; with an emptyDir it takes {plain:.1f} s")
        self.report(f"that is {started - corrected:.1f} s after the store accepted the key")
        self.assertLess(started - visible, plain + 3)
        pod.expect(model)
        if not installed.previous:
            self.report(f"a pod with its own secret: {with_secret.wait_for('started') - corrected:.1f} s")

    def test_a_model_in_use_is_removed_and_added_again(self) -> None:
        model = Model()
        installed = self.configure(models=[entry(model)])
        self.serve(model)
        first = reader.start(claim(model))
        first.expect(model)
        installed.upgrade(models=[])
        with self.assertRaisesRegex(CommandError, model.name) as refusal:
            installed.upgrade(models=[entry(model)])
        self.report(str(refusal.exception).splitlines()[1])
        first.expect_again(model)
        first.delete()
        wait_for(
            "the volume to be deleted", lambda: not api.get(f"persistentvolumes/ossc-{model.name}-{reader.NAMESPACE}")
        )
        installed.upgrade(models=[entry(model)])
        reader.start(claim(model)).expect(model)

    def test_a_namespace_is_made_again(self) -> None:
        model = Model()
        installed = self.configure()
        self.serve(model)
        for _ in range(3):
            api.delete("namespaces/again")
            wait_for("the namespace to be deleted", lambda: not api.get("namespaces/again"))
            api.add_namespace("again", "restricted")
            installed.upgrade(models=[entry(model, namespaces=["again"])])
            wait_for("the claim to be bound", lambda: phase(model, "again") == "Bound", 30)
            installed.upgrade()
            installed.wait()
            reader.start(claim(model), namespace="again").expect(model)

    def test_a_changed_node_selector_or_driver_name_is_refused_beforehand(self) -> None:
        model = Model()
        installed = self.configure(models=[entry(model)])
        before = api.get("configmaps/ossc-csi-node", release.NAMESPACE)
        with self.assertRaisesRegex(CommandError, "cannot change the nodeSelector") as refusal:
            installed.upgrade(models=[entry(model, nodeSelector={"pool": "gpu"})])
        self.report(str(refusal.exception).strip().splitlines()[-1])
        with self.assertRaisesRegex(CommandError, "driverName cannot change"):
            Release({"models": [entry(model)], "volumes": {"driverName": "renamed"}}).upgrade()
        self.assertEqual(api.get("configmaps/ossc-csi-node", release.NAMESPACE), before)
        installed.upgrade(models=[entry(model, nodeSelector={"pool": "gpu"}, namespaces=[])])
        wait_for("the claim to be deleted", lambda: not any(model.name in str(it) for it in api.items("persistentvolumes")))
        installed.upgrade(models=[entry(model, nodeSelector={"pool": "gpu"})])
        wait_for("the claim to be bound", lambda: phase(model, reader.NAMESPACE) == "Bound", 30)

    def test_models_are_loaded_ahead_on_their_nodes(self) -> None:
        model = Model(8)
        self.configure(models=[entry(model, nodeSelector={"pool": "gpu"})])
        server = self.serve(model)
        nodes.label("node2", {"pool": "gpu"})
        name = f"model.ossc/{model.name}"
        nodes.wait_for_label("node2", name, "complete")
        self.assertNotIn(name, nodes.metadata("node1", "labels"))
        for path in (f"/var/lib/ossc-models/{model.name}", f"/run/ossc/var/lib/ossc-models/{model.name}"):
            self.assertEqual(Machine("node2").shell(f"cat {path}/config.json").encode(), model.files["config.json"])
        before = server.sent()
        pod = reader.start(claim(model), node="")
        pod.expect(model)
        self.assertEqual(pod.pod()["spec"]["nodeName"], "node2")
        reader.start(reader.volume(model), "node2").expect(model)
        self.assertLess(server.sent() - before, 1024, "claim and volume share the node's copy")
