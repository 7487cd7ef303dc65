"""A running load loses its key or its objects. Other pods get no error."""

import time
from http import HTTPStatus

from harness import api, nodes, reader
from harness.case import ClusterTest
from harness.machine import Machine
from harness.process import wait_for
from harness.reader import volume
from harness.store import KEY, MIB, OTHER_KEY, Model, variables


class Failover(ClusterTest):
    def setUp(self) -> None:
        self.use_shared_release()
        self.model = Model(32)
        self.server = self.serve(self.model, rate=MIB // 16, keys=[KEY, OTHER_KEY])
        reader.add_tenant("first", KEY)
        self.first = reader.start(volume(self.model), namespace="first")
        self.first.wait_for("started")

    def test_the_load_takes_the_key_of_another_tenant(self) -> None:
        reader.add_tenant("other", OTHER_KEY)
        second = reader.start(volume(self.model), namespace="other")
        second.wait_for("started")
        self.server.restart(keys=[OTHER_KEY], rate=40 * MIB)
        second.expect(self.model)

    def test_readers_wait_for_a_replaced_key(self) -> None:
        self.server.restart(keys=[OTHER_KEY], rate=40 * MIB)
        wait_for("a refusal", lambda: any(each["status"] == HTTPStatus.FORBIDDEN for each in self.server.requests()))
        # The kubelet may need a minute to pass a secret on.
        time.sleep(20)
        api.set_secret("keys", "first", variables(OTHER_KEY))
        self.first.expect(self.model)

    def test_a_new_pod_does_not_get_the_errors_of_an_earlier_load(self) -> None:
        self.server.restart(options=["--fault=error=404:NoSuchKey,op=get"])
        self.first.wait_for("done")
        wait_for("the node to name the remedy", lambda: "delete the pod" in nodes.models("node1"), 30)
        self.server.restart(rate=40 * MIB)
        reader.start(volume(self.model), namespace="first").expect(self.model)

    def test_a_version_that_is_lost_over_a_reboot_is_not_mounted(self) -> None:
        manifest = reader.manifest(volume(self.model))
        manifest["spec"]["restartPolicy"] = "Always"
        pod = reader.create(manifest, "first")
        pod.wait_for("started")
        self.server.stop()
        self.serve(Model(name=self.model.name))
        Machine("node1").reboot()
        wait_for("the remedy", lambda: any("delete the pod" in text for text in pod.events("FailedMount")))
        self.assertEqual(len(pod.events("ModelMounted")), 1)
