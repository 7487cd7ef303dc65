"""Models and the chart are removed."""

import time

from harness import api, cgroups, nodes, reader, release
from harness.case import ClusterTest
from harness.machine import Machine
from harness.process import CommandError, run, wait_for
from harness.release import DRIVERS, NAMESPACE, Release, entry
from harness.store import Model

HOOKS = "ossc/clean-up=ossc"


class Removal(ClusterTest):
    def test_memory_is_freed_with_the_model_and_with_the_chart(self) -> None:
        first, second = Model(64), Model(64)
        place = {"inMemory": True, "nodeSelector": {"kubernetes.io/hostname": "node1"}}
        installed = self.configure(models=[entry(first, **place), entry(second, **place)])
        self.serve(first, second)
        for model in (first, second):
            pod = reader.start(reader.claim(model))
            pod.expect(model)
            pod.delete()
        self.assertGreater(cgroups.shared_memory("node1"), 1.9 * first.size)
        installed.upgrade(models=[entry(second, **place)])
        wait_for("the first model to be freed", lambda: cgroups.shared_memory("node1") < 1.5 * first.size, 120)
        self.assertGreater(cgroups.shared_memory("node1"), 0.9 * first.size)
        installed.uninstall()
        wait_for("the second model to be freed", lambda: cgroups.shared_memory("node1") < 0.5 * first.size, 120)

    def test_clean_up_refuses_while_in_use_and_names_a_node_that_is_down(self) -> None:
        model = Model()
        installed = self.configure(cleanUp=True, models=[entry(model)])
        self.serve(model)
        pod = reader.start(reader.claim(model))
        pod.expect(model)
        if not installed.previous:
            with self.assertRaisesRegex(CommandError, "node1") as refusal:
                installed.uninstall()
            self.report(str(refusal.exception).partition("\n")[2].strip())
            pod.expect_again(model)
        pod.delete()
        self.assertNotEqual(nodes.remains("node1"), [])
        Machine("node3").power_off()
        # The node still counts as ready. These taints make the scheduler choose it for the pod of the first hook.
        run("kubectl", "taint", "node", "node1", "node2", "busy:PreferNoSchedule")
        began = time.monotonic()
        output = installed.uninstall()
        self.report(f"ended after {time.monotonic() - began:.0f} s: {output.strip()}")
        self.assertIn("node3", output)
        self.assertEqual(api.items("jobs"), [])
        self.expect_clean("node1", "node2")

    def test_clean_up_of_a_rendered_chart_deletes_nothing_under_a_pod(self) -> None:
        model = Model()
        self.prepare()
        rendered = Release({"cleanUp": True, "models": [entry(model)]})
        rendered.apply_rendered()
        release.wait_for_drivers()
        self.serve(model)
        pod = reader.start(reader.claim(model))
        pod.expect(model)

        def expect_refusal(reason: str) -> None:
            def has_refused() -> bool:
                statuses = (each["status"] for each in release.pods(HOOKS, "node1"))
                return any(reason in str(status.get("containerStatuses")) for status in statuses)

            # A new pod has no back-off.
            api.delete("pods", NAMESPACE, labelSelector=HOOKS)
            wait_for(f"the clean-up to say that {reason}", has_refused)
            pod.expect_again(model)

        api.delete("pods", NAMESPACE, labelSelector=DRIVERS)
        expect_refusal("the driver is installed")
        api.delete("daemonsets/ossc-csi-node", NAMESPACE)
        expect_refusal("a container mounts")
