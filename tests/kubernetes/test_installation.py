"""The first installation in a cluster."""

from harness import api, reader
from harness.case import ClusterTest
from harness.process import CommandError, run, wait_for
from harness.release import Release, entry
from harness.store import Model


class Installation(ClusterTest):
    def test_helm_refuses_what_cannot_work(self) -> None:
        self.prepare()
        run("kubectl", "create", "namespace", "ossc")
        wanted = Release({"models": [entry(Model())]})
        wanted.load_images()
        with self.subTest("`baseline` is the default of the cluster"):
            with self.assertRaisesRegex(CommandError, "privileged|PodSecurity") as refusal:
                wanted.helm("install", "--timeout=60s")
            self.report(str(refusal.exception).partition("\n")[2].strip())
        run("helm", "uninstall", "ossc", "--namespace=ossc", "--ignore-not-found")
        api.add_namespace("ossc", "privileged")
        with self.subTest("the namespace of a claim is missing"):
            with self.assertRaisesRegex(CommandError, "nowhere") as refusal:
                Release({"models": [entry(Model(), namespaces=["nowhere"])]}).helm("install")
            self.report(str(refusal.exception).partition("\n")[2].strip())
            self.assertEqual(api.items("daemonsets") + api.items("persistentvolumes"), [])

    def test_a_pod_waits_for_the_driver_of_a_new_and_busy_node(self) -> None:
        model = Model()
        self.prepare()
        self.serve(model)
        busy = reader.manifest({"emptyDir": {}})
        processors = int(api.get("nodes/node1")["status"]["allocatable"]["cpu"])
        busy["spec"]["containers"][0]["resources"] = {"requests": {"cpu": f"{processors * 1000 - 200}m"}}
        neighbour = reader.create(busy)
        neighbour.wait_for("started")
        wanted = Release({"models": [entry(model)]})
        wanted.values["defaults"].pop("requests", None)
        if not wanted.previous:
            run("kubectl", "taint", "node", "node1", "ossc/agent-not-ready:NoSchedule")
        pod = reader.start(reader.claim(model))
        wanted.install()
        pod.expect(model)
        # As a provisioner does that has read the node before.
        run("kubectl", "taint", "node", "node1", "ossc/agent-not-ready:NoSchedule")
        wait_for("the driver to remove the taint again", lambda: not api.get("nodes/node1")["spec"].get("taints"))
        self.assertTrue(api.is_ready(neighbour.pod()), "the driver has preempted a pod")
        events = api.items("events", reader.NAMESPACE)
        self.assertEqual([each["message"] for each in events if "registered CSI drivers" in each["message"]], [])
