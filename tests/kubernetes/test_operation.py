"""Metrics, a private CA, and the cost of idle models."""

import requests
from harness import api, reader, release, store
from harness.case import ClusterTest
from harness.layout import CONTROL, STATE
from harness.machine import Machine
from harness.process import wait_for
from harness.reader import volume
from harness.release import DRIVERS, Release
from harness.store import MIB, Model


class Operation(ClusterTest):
    def test_the_driver_has_metrics_without_the_operator(self) -> None:
        first, second = Model(32), Model(32)
        self.prepare()
        installed = Release({"metrics": {"enabled": True}, "volumes": {"diskBudget": "48M"}})
        installed.has_operator = False
        installed.install()
        installed.wait()
        self.serve(first, second)
        for model in (first, second):
            pod = reader.start(volume(model))
            pod.expect(model)
            pod.delete()
        reader.start(volume("s3://my-bucket/absent/")).expect_refusal("absent")
        [driver] = release.pods(DRIVERS, "node1")
        port = driver["metadata"]["annotations"]["prometheus.io/port"]
        lines = requests.get(f"http://{driver['status']['podIP']}:{port}/metrics", timeout=60).text.splitlines()

        def value(name: str, label: str = "") -> int:
            return sum(int(it.split()[-1]) for it in lines if it.startswith(f"ossc_driver_{name}{{") and label in it)

        self.assertEqual((value("mounts_total", '"mounted"'), value("evicted_copies_total")), (2, 1), lines)
        self.assertGreater(value("mounts_total", '"failed"'), 0)
        self.assertEqual(value("budget_bytes", "ossc-models"), 48 * MIB)
        self.assertEqual(value("used_bytes") + value("unused_bytes"), second.size)
        release.add_kinds_of_prometheus()
        installed.upgrade()
        self.assertTrue(api.get("podmonitors/ossc", release.NAMESPACE))

    def test_a_store_with_a_private_ca(self) -> None:
        model, endpoint = Model(), f"https://{CONTROL}:{store.SECOND_PORT}"
        installed = self.configure(volumes={"endpoints": [endpoint]})
        tls = ["--tls", f"--tls-name={CONTROL}", f"--ca-file={STATE}/ca.pem"]
        self.serve(model, port=store.SECOND_PORT, options=tls)
        self.report(reader.start(volume(model, endpoint=endpoint)).expect_refusal("certificate", "caBundle"))
        models = [release.entry(model, endpoint=endpoint)]
        installed.upgrade(volumes={"caBundle": (STATE / "ca.pem").read_text()}, models=models)
        installed.wait()
        reader.start(volume(model, endpoint=endpoint)).expect(model)
        reader.start(reader.claim(model), "node2").expect(model)

    def test_idle_models_have_no_process(self) -> None:
        models = [Model(1) for _ in range(10)]
        self.install()
        self.serve(*models)
        for pod, model in [(reader.start(volume(model)), model) for model in models]:
            pod.expect(model)

        def processes() -> int:
            return int(Machine("node1").shell("pgrep -c ossc"))

        busy = processes()
        self.delete_readers()
        wait_for("most agents to end", lambda: processes() < busy * 0.55, 60)
        self.report(f"{busy} processes with pods, {processes()} without")
        reader.start(volume(models[0])).expect(models[0])
