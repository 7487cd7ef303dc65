"""The base class of all tests. It prepares the cluster, and saves its logs when a test fails."""

import json
import shutil
import subprocess
import sys
import time
import unittest
from typing import Any

from . import api, cluster, nodes, reader, release, store
from .layout import LOGS, NODES, ROOT, STATE
from .process import wait_for
from .release import SHARED, Release
from .store import Model, Store

FAILURES = ROOT / "target/kubernetes"


class ClusterTest(unittest.TestCase):
    def prepare(self) -> None:
        """Resets the cluster, and adds the namespace of the readers. All nodes are for the chart's models."""
        cluster.reset()
        api.add_namespace(reader.NAMESPACE, "restricted")
        api.set_secret("keys", reader.NAMESPACE, store.variables(store.KEY))
        for node in NODES:
            nodes.label(node, {"ossc/model": "true"})

    def install(self, **values: object) -> Release:
        """A release in an empty cluster. Its drivers are ready, but its models may wait for their store."""
        self.prepare()
        installed = Release(values)
        installed.install()
        if not installed.previous:
            installed.wait()
        return installed

    def configure(self, **values: object) -> Release:
        """As `install`, but upgrades the release of an earlier test if there is one. Its models are still on the nodes."""
        files = [release.agent(release.tests_previous()), *(ROOT / "packaging/helm").rglob("*")]
        version = json.dumps([(str(file), file.stat().st_mtime_ns) for file in files])
        self.addCleanup(self.delete_readers)
        if not (cluster.is_running() and SHARED.exists() and SHARED.read_text() == version):
            installed = self.install(**values)
            SHARED.write_text(version)
            return installed
        cluster.enter()
        installed = Release(values)
        if installed.values != release.installed_values():
            installed.upgrade()
            if not installed.previous:
                installed.wait()
        return installed

    def use_shared_release(self) -> None:
        """A release without models."""
        volumes = {"endpoints": [store.endpoint(store.SECOND_PORT)], "identityNamespaces": ["trusted"]}
        self.configure(volumes=volumes, metrics={"enabled": True})

    def delete_readers(self) -> None:
        for pod in api.items("pods", labelSelector="app=reader"):
            api.delete(f"pods/{pod['metadata']['name']}", pod["metadata"]["namespace"])

    def serve(self, *models: Model, **settings: Any) -> Store:
        server = Store(models, **settings)
        self.addCleanup(server.stop)
        return server

    def report(self, text: str) -> None:
        """Prints a measurement."""
        print(f"\n    {text}", end=" ", file=sys.stderr, flush=True)

    def expect_clean(self, *names: str) -> None:
        """Waits until the pods of an uninstalled release have left these nodes. Nothing else may be left."""
        wait_for("the pods of the release to end", lambda: not any(release.pods("", node) for node in names))
        self.assertEqual({node: nodes.remains(node) for node in names}, {node: [] for node in names})

    def save_state(self) -> None:
        with (LOGS / "objects.log").open("a") as log:
            command = ["kubectl", "get", "pods,events,pvc,pv", "--all-namespaces", "--output=wide"]
            subprocess.run(command, stdout=log, stderr=log, check=False)

    def run(self, result: Any = None) -> Any:
        began, failed = time.monotonic(), len(result.failures + result.errors)
        super().run(result)
        print(f"    {time.monotonic() - began:.0f} s", file=sys.stderr)
        if len(result.failures + result.errors) > failed and LOGS.exists():
            print((result.failures + result.errors)[-1][1].strip().splitlines()[-1][:300], file=sys.stderr)
            self.save_state()
            folder = FAILURES / self.id()
            shutil.rmtree(folder, ignore_errors=True)
            shutil.copytree(LOGS, folder)
            for node in NODES:
                for log in (STATE / node / "log/pods").glob("*/*/*.log"):
                    shutil.copy(log, folder / f"{node}-{log.parts[-3]}-{log.parts[-2]}-{log.name}")
            print(f"    logs: {folder}", file=sys.stderr)
        return result
