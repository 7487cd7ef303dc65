"""The driver leaves a node during a load. Its pods get errors, however they have mounted the model."""

from collections.abc import Callable

from harness import api, nodes, reader, release
from harness.case import ClusterTest
from harness.process import wait_for
from harness.reader import Reader, volume
from harness.release import DRIVERS, KEEPERS, TAGS, Release
from harness.store import MIB, Model

WEIGHTS = "text/model-0.bin"
# The places of the whole volume, of a subfolder and of a file, with their `subPath`, and how to read all that they have.
MOUNTS = {
    "/model": ("", "cat /model/*/*"),
    "/folder": ("text", "cat /folder/*"),
    "/file": (WEIGHTS, "cat /file"),
}


def start(model: Model, *places: str, root: bool = False) -> Reader:
    """A pod whose container is restarted when the file /tmp/end appears."""
    pod = reader.manifest(volume(model), root=root)
    pod["spec"]["restartPolicy"] = "Always"
    [container] = pod["spec"]["containers"]
    container["command"] = ["sh", "-c", "trap exit TERM; echo started; until [ -e /tmp/end ]; do sleep 1; done"]
    container["volumeMounts"] = [{"name": "model", "mountPath": at, "subPath": MOUNTS[at][0]} for at in places]
    started = reader.create(pod, "root" if root else reader.NAMESPACE)
    started.wait_for("started")
    return started


def read(pod: Reader, place: str) -> tuple[bool, int]:
    """Whether reading succeeds, and the number of bytes."""
    status, size = pod.shell(f"{MOUNTS[place][1]} >/tmp/out 2>/dev/null; echo $? $(wc -c </tmp/out)").split()
    return status == "0", int(size)


def restart(pod: Reader) -> None:
    def status() -> api.Object:
        return pod.pod()["status"]["containerStatuses"][0]

    before = status()["restartCount"]
    pod.shell("touch /tmp/end")
    wait_for(f"{pod.name} to restart", lambda: status()["restartCount"] > before and "running" in status()["state"])


class LostDriver(ClusterTest):
    def begin(self, **values: object) -> Release:
        """Starts the readers of a load that makes almost no progress."""
        self.model = Model(20, shards=1)
        self.model.files = {f"text/{name}": content for name, content in self.model.files.items()}
        installed = self.install(**values)
        self.slow = self.serve(self.model, rate=MIB // 64)
        api.add_namespace("root", "baseline")
        api.create("secrets", "root", {"metadata": {"name": "keys"}, "data": api.get("secrets/keys", "inference")["data"]})
        self.user, self.root = start(self.model, *MOUNTS), start(self.model, *MOUNTS, root=True)
        self.restarted = start(self.model, "/model", "/folder")
        self.user.shell("cat /folder/config.json")
        return installed

    def expect_errors(self, *, has_keeper: bool) -> None:
        restart(self.restarted)
        readers = [(self.user, MOUNTS), (self.root, ["/model", "/folder"]), (self.restarted, ["/model", "/folder"])]
        for pod, place in ((pod, place) for pod, places in readers for place in places):
            succeeded, size = read(pod, place)
            self.assertTrue(not succeeded and size < 100, f"{pod.namespace} {place}: {succeeded}, {size} bytes")
        # Without a keeper, root finds the file empty, as docs/reference/readers.md says.
        self.assertEqual(read(self.root, "/file"), (not has_keeper, 0))

    def expect_model_after(self, repair: Callable[[], object]) -> None:
        self.slow.stop()
        self.serve(self.model)
        repair()
        wait_for("the load to end", lambda: "100%" in nodes.models("node1"))
        self.assertEqual(read(self.user, "/folder"), (True, self.model.size))
        restart(self.user)
        self.assertEqual(self.user.shell("md5sum </file").split()[0], self.model.digests()[WEIGHTS])

    def wait_until_left(self) -> None:
        wait_for("driver and keeper to end", lambda: not any(release.pods(each, "node1") for each in (DRIVERS, KEEPERS)))

    def test_uninstallation(self) -> None:
        self.begin().uninstall()
        self.wait_until_left()
        self.expect_errors(has_keeper=False)

    def test_node_selector(self) -> None:
        installed = self.begin()
        installed.upgrade(volumes={"nodeSelector": {"pool": "gpu"}})
        self.wait_until_left()
        self.expect_errors(has_keeper=False)
        self.expect_model_after(lambda: nodes.label("node1", {"pool": "gpu"}))

    def test_mistyped_tag(self) -> None:
        # With requests, the old driver ends before the new one starts.
        deadlines = {"takeoverDeadlineSec": 5, "restartDeadlineSec": 5}
        installed = self.begin(defaults={"requests": {"cpu": "50m"}, "config": deadlines})
        wait_for("the keepers to be ready", lambda: all(map(api.is_ready, release.pods(KEEPERS))))
        installed.upgrade(image={"tag": "mistyped"})
        # The upgrade stops at the first node, which may be another one.
        api.delete("pods", release.NAMESPACE, labelSelector=DRIVERS, fieldSelector="spec.nodeName=node1")
        wait_for("the keeper to give up", lambda: self.user.shell("stat -c %s /file").strip() == "0", 60)
        self.expect_errors(has_keeper=True)
        self.expect_model_after(lambda: installed.upgrade(image={"tag": TAGS[0]}))
