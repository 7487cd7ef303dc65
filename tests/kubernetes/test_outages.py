"""Models that a node has start while their store is down."""

import time

from harness import api, nodes, reader, store
from harness.case import ClusterTest
from harness.machine import Machine
from harness.process import wait_for
from harness.reader import volume
from harness.store import KEY, OTHER_KEY, OUTAGE, Model


class Outages(ClusterTest):
    def setUp(self) -> None:
        self.use_shared_release()
        self.model = Model()
        self.server = self.serve(self.model, keys=[KEY, OTHER_KEY])
        reader.add_tenant("other", OTHER_KEY)

    def load(self, namespace: str = reader.NAMESPACE) -> None:
        pod = reader.start(volume(self.model), namespace=namespace)
        pod.expect(self.model)
        nodes.wait_for_label("node1", self.model.label, "complete")
        pod.delete()

    def test_accepted_keys_and_public_sources_get_the_copy_also_after_a_reboot(self) -> None:
        public = Model()
        hub = self.serve(public, port=store.HUB_PORT, repository=f"org/{public.name}", options=["--public"])
        of_hub = volume(f"hf://org/{public.name}", secret="", ready="complete")
        reader.start(of_hub).expect(public)
        self.load()
        self.server.restart(options=[OUTAGE])
        hub.restart(options=["--fault=error=429:TooManyRequests"])
        for reboots in (False, True):
            if reboots:
                self.server.stop()
                Machine("node1").reboot()
            pod, other = reader.start(volume(self.model)), reader.start(of_hub)
            wait_for("the pods to start", lambda pods=(pod, other): all(it.output() for it in pods))
            pod.expect(self.model)
            other.expect(public)
            self.assertIn("the store is not available", pod.events("ModelMounted")[0])

    def test_a_slow_store_is_not_down_but_a_silent_one_is(self) -> None:
        self.load()
        self.server.restart(options=["--tail=100:600000"])
        reader.start(volume(self.model)).expect(self.model)
        self.server.stop()
        new, slow = Model(shards=6, name=self.model.name), ["--page-limit=1", "--tail=100:2000"]
        server = self.serve(new, options=slow)
        reader.start(volume(new)).expect(new)
        server.restart(options=[*slow, "--fault=error=403:AccessDenied,op=get"])
        reader.start(volume(new)).expect_refusal("AccessDenied")

    def test_several_waiting_pods_start_when_the_outage_ends(self) -> None:
        self.server.restart(options=[OUTAGE])
        pods = []
        for _ in range(6):
            pods.append(reader.start(volume(self.model)))
            pods[-1].expect_refusal("503")
        time.sleep(130)
        # The kubelet doubles its pause with each failed call.
        for pod in pods:
            events = api.items("events", pod.namespace, fieldSelector=f"involvedObject.name={pod.name},reason=FailedMount")
            self.assertLessEqual(sum(event["count"] for event in events), 3)
        self.server.restart()
        ended = time.time()
        self.report(f"the last started {max(pod.wait_for('started') for pod in pods) - ended:.1f} s after the outage")
        for pod in pods:
            pod.expect(self.model)

    def test_unknown_and_refused_keys_wait_for_the_store(self) -> None:
        self.load()
        self.server.restart(keys=[OTHER_KEY])
        revoked = reader.start(volume(self.model))
        revoked.expect_refusal("InvalidAccessKeyId")
        self.server.restart(options=[OUTAGE])
        unknown, began = reader.start(volume(self.model), namespace="other"), time.time()
        for pod in (revoked, unknown):
            pod.expect_refusal("503")
        # The kubelet's backoff would have reached 64 s.
        time.sleep(max(0, began + 66 - time.time()))
        self.server.restart(keys=[OTHER_KEY])
        ended = time.time()
        self.report(f"started {unknown.wait_for('started') - ended:.1f} s after the outage")
        unknown.expect(self.model)
        self.assertEqual(revoked.output(), {})
        self.assertLess(len(unknown.events("FailedMount")), 4, "the kubelet backs off")
