"""A pod names its model in a CSI volume."""

import io
import json
import statistics
import tarfile
import time

import requests
from harness import api, nodes, reader, release, store
from harness.case import ClusterTest
from harness.layout import CONTROL, NODES
from harness.machine import Machine
from harness.process import run, wait_for
from harness.reader import volume
from harness.store import MIB, Model

# Reads the start of each shard as a loader of safetensors does, and the end of the last one.
HEADERS = """
head -c 1 /model/model-0.bin >/dev/null; echo first byte
for file in /model/*.bin; do head -c 4096 $file; done | md5sum
tail -c 4096 /model/model-3.bin >/dev/null; echo headers
"""


class Volumes(ClusterTest):
    def setUp(self) -> None:
        self.use_shared_release()

    def apply(self, source: api.Object) -> tuple[reader.Reader, float]:
        """Returns the pod, and the seconds from `kubectl apply` to its first byte."""
        manifest, began = reader.manifest(source, "node2", HEADERS), time.time()
        run("kubectl", "apply", f"--namespace={reader.NAMESPACE}", "--filename=-", stdin=json.dumps(manifest))
        pod = reader.Reader(manifest["metadata"]["name"])
        return pod, pod.wait_for("first byte") - began

    def test_the_first_byte_is_at_most_three_seconds_later_than_with_an_empty_dir(self) -> None:
        plain, loaded, shares = [], [], []
        for _ in range(5):
            pod, seconds = self.apply({"emptyDir": {}})
            plain.append(seconds)
            pod.delete()
            model = Model(128, shards=4)
            # 100 Mbit/s. A block of 2 MiB takes at least 5 s on one of the 32 connections that share them.
            server = self.serve(model, rate=12_500_000)
            pod, seconds = self.apply(volume(model))
            loaded.append(seconds)
            read = pod.wait_for("headers")
            heads = b"".join(model.files[f"model-{n}.bin"][:4096] for n in range(4))
            self.assertEqual(list(pod.output()), ["started", "first byte", f"{store.digest(heads)}  -", "headers"])
            shares.append(server.sent(until=read) / model.size)
            pod.delete()
            server.stop()
        medians = statistics.median(plain), statistics.median(loaded)
        self.report("first byte, medians of 5: {:.2f} s with an emptyDir, {:.2f} s with a new model".format(*medians))
        self.report(f"all headers were read when the store had sent {statistics.median(shares):.0%} of the model")
        self.assertLess(medians[1], medians[0] + 3)
        # A reader that waited for whole blocks would need half of the model.
        self.assertLess(statistics.median(shares), 1 / 8)

    def test_six_pods_on_three_nodes_read_two_models_once(self) -> None:
        models = [Model(128, shards=4), Model(128, shards=4)]
        server = self.serve(*models, rate=16 * MIB)
        pods = [(reader.start(volume(model), node), model) for model in models for node in NODES]
        for pod, model in pods:
            pod.expect(model)
        times = server.sent() / sum(model.size for model in models)
        self.report(f"the store was read {times:.3f} times")
        self.assertLessEqual(times, 1.1)

    def test_pods_of_a_node_share_a_copy_that_stays(self) -> None:
        model = Model(8)
        server = self.serve(model)
        pods = [reader.start(volume(model)) for _ in range(2)]
        for pod in pods:
            pod.expect(model)
        [identity] = {pod.shell("stat -Lc %d:%i /model/model-0.bin") for pod in pods}
        for pod in pods:
            pod.delete()
        before = server.sent()
        later = reader.start(volume(model))
        later.expect(model)
        self.assertEqual(later.shell("stat -Lc %d:%i /model/model-0.bin"), identity)
        self.assertLess(server.sent() - before, 1024)

    def test_a_volume_has_only_the_files_that_it_selects(self) -> None:
        model = Model(shards=4)
        self.serve(model)
        whole = reader.start(volume(model))
        part = reader.start(volume(model, include="*.bin,*.txt", exclude="model-0.*,model-1.*"))
        whole.expect(model)
        self.assertEqual(whole.shell("ls -A /model").split(), sorted(model.files))
        model.files = {name: model.files[name] for name in ("model-2.bin", "model-3.bin")}
        part.expect(model)

    def test_a_compressed_layer_is_unpacked_once_also_over_a_restart_of_the_driver(self) -> None:
        model, image, layer = Model(8), Model(), io.BytesIO()
        with tarfile.open(fileobj=layer, mode="w:gz") as archive:
            for name, content in model.files.items():
                member = tarfile.TarInfo(name)
                member.size = len(content)
                archive.addfile(member, io.BytesIO(content))
        image.files = {"model.tar+gzip": layer.getvalue()}
        port, repository = store.SECOND_PORT, f"org/{model.name}"
        options = ["--public", "--fault=flip=100000,op=get,range=0-2097151,times=2"]
        server = self.serve(image, port=port, repository=repository, dialect="registry", options=options)
        model.url = f"oci://{CONTROL}:{port}/{repository}"
        source = volume(model, secret="", endpoint=store.endpoint(port))
        first = reader.start(source)
        first.expect(model)
        self.assertEqual(first.shell("ls -A /model").split(), sorted(model.files))
        before = server.sent()
        for pod in release.pods(release.DRIVERS, "node1"):
            api.delete(f"pods/{pod['metadata']['name']}", pod["metadata"]["namespace"])
        reader.start(source).expect(model)
        first.expect(model)
        self.assertLess(server.sent() - before, 1024)

    def test_ready_complete_starts_the_pod_after_the_load(self) -> None:
        model = Model(24)
        server = self.serve(model, rate=2 * MIB)
        pod = reader.start(volume(model, ready="complete"))
        started = pod.wait_for("started")
        pod.expect(model)
        self.assertGreaterEqual(server.sent(until=started), model.size)

    def test_a_new_version_never_changes_under_a_pod(self) -> None:
        old = Model()
        new = Model(name=old.name)
        new.files["model-0.bin"] = old.files["model-0.bin"]
        server = self.serve(old)
        first = reader.start(volume(old))
        first.expect(old)
        server.stop()
        self.serve(new)
        reader.start(volume(new)).expect(new)
        first.expect_again(old)

    def test_a_version_is_named_and_stays_over_a_reboot(self) -> None:
        old = Model()
        new = Model(name=old.name)
        server = self.serve(old)
        self.configure(models=[release.entry(old)])
        manifests = [reader.manifest(source) for source in (volume(old), reader.claim(old))]
        first, of_claim = (reader.create(it | {"spec": it["spec"] | {"restartPolicy": "Always"}}) for it in manifests)
        for pod in (first, of_claim):
            pod.expect(old)
        server.stop()
        self.serve(new)
        second = reader.start(volume(new), "node2")
        second.expect(new)
        Machine("node1").reboot()
        for pod in (first, of_claim):
            wait_for("a restart", lambda pod=pod: pod.pod()["status"]["containerStatuses"][0]["restartCount"])
            pod.expect(old)
        reader.start(volume(new)).expect(new)
        first.expect_again(old)
        [[one], [other]] = [{text.split()[2] for text in pod.events("ModelMounted")} for pod in (first, second)]
        wait_for("the node to name both", lambda: one in nodes.models("node1") and other in nodes.models("node1"))
        self.assertNotEqual(one, other)
        self.report(f"{first.events('ModelMounted')[0]}; {nodes.models('node2')}")

    def test_a_mount_costs_a_constant_number_of_requests(self) -> None:
        model = Model(1, shards=512)
        server = self.serve(model)
        reader.start(volume(model, ready="complete"), script="").wait_for("started")
        server.restart()
        reader.start(volume(model), script="").wait_for("started")
        self.report(f"{len(server.requests())} requests for {len(model.files)} files")
        self.assertLess(len(server.requests()), 5)

    def test_a_new_configuration_is_all_that_a_second_copy_fetches(self) -> None:
        old = Model()
        new = Model(name=old.name)
        new.files = {**old.files, "config.json": new.files["config.json"]}
        server = self.serve(old)
        first = reader.start(volume(old))
        first.expect(old)
        server.stop()
        server = self.serve(new)
        reader.start(volume(new)).expect(new)
        self.assertLess(server.sent(), 1024)
        first.expect_again(old)

    def test_a_model_of_a_hub(self) -> None:
        model = Model()
        self.serve(model, port=store.HUB_PORT, repository=f"org/{model.name}")
        api.set_secret("token", reader.NAMESPACE, {"HF_TOKEN": store.KEY[1]})
        reader.start(volume(f"hf://org/{model.name}", "token")).expect(model)
        self.report(reader.start(volume(f"hf://org/{model.name}", secret="")).expect_refusal("401"))

    def test_mistakes_are_events_of_the_pod(self) -> None:
        model = Model()
        self.serve(model)
        mistakes = {
            "s3://my-bucket/absent/": volume("s3://my-bucket/absent/"),
            "inmemory": volume(model, inmemory="true"),
            "soon": volume(model, ready="soon"),
            "hg://": volume("hg://org/name"),
            "from": {"csi": {"driver": "ossc"}},
        }
        for word, pod in {word: reader.start(source) for word, source in mistakes.items()}.items():
            self.report(pod.expect_refusal("rpc error", word))

    def test_nodes_say_what_they_have_and_pods_prefer_them(self) -> None:
        model = Model(32)
        slow = self.serve(model, rate=MIB // 4)
        first = reader.start(volume(model), "node2")
        progress = f"{model.url} "
        wait_for("the progress", lambda: progress in nodes.models("node2"))
        nodes.wait_for_label("node2", model.label, "loading")
        self.assertRegex(nodes.models("node2"), rf"{progress}\d\d?%")
        slow.stop()
        self.serve(model)
        first.expect(model)
        nodes.wait_for_label("node2", model.label, "complete")
        self.assertIn(f"{progress}100%", nodes.models("node2"))
        self.assertNotIn(model.label, nodes.metadata("node1", "labels"))
        term = {"weight": 100, "preference": {"matchExpressions": [{"key": model.label, "operator": "Exists"}]}}
        for _ in range(3):
            manifest = reader.manifest(volume(model), node="")
            manifest["spec"]["affinity"] = {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [term]}}
            pod = reader.create(manifest)
            pod.expect(model)
            self.assertEqual(pod.pod()["spec"]["nodeName"], "node2")

    def test_one_port_has_the_metrics_of_all_loads(self) -> None:
        models = [Model(), Model()]
        self.serve(*models)
        for pod, model in [(reader.start(volume(model), "node3"), model) for model in models]:
            pod.expect(model)
        [driver] = release.pods(release.DRIVERS, "node3")
        lines = requests.get(f"http://{driver['status']['podIP']}:9464/metrics", timeout=60).text.splitlines()
        for model in models:
            self.assertTrue(any('instance="node3/' in line and model.name in line for line in lines), lines)
        # Prometheus refuses a repeated type or series.
        keys = [line.rpartition(" ")[0] for line in lines if not line.startswith("# HELP")]
        self.assertEqual(len(keys), len(set(keys)))
