"""No pod can change a model, whatever its manifest says."""

from harness import api, reader, store
from harness.case import ClusterTest
from harness.layout import NODES
from harness.release import entry
from harness.store import Model

# Prints each change that succeeds.
WRITE = """
for change in 'echo x >>config.json' 'rm model-0.bin' 'chmod 0 config.json' 'touch new' 'mv model-1.bin x'; do
  (cd /model && eval "$change") 2>/dev/null && echo "$change"
done
true
"""


class ReadOnly(ClusterTest):
    def test_root_cannot_write_without_read_only(self) -> None:
        model = Model()
        installed = self.configure()
        api.add_namespace("lax", "baseline")
        api.set_secret("keys", "lax", store.variables(store.KEY))
        self.serve(model)
        installed.upgrade(models=[entry(model, namespaces=[reader.NAMESPACE, "lax"])])
        installed.wait()
        sources = {"claim": reader.claim(model), "volume": reader.volume(model)}
        del sources["claim"]["persistentVolumeClaim"]["readOnly"], sources["volume"]["csi"]["readOnly"]
        if installed.previous:
            del sources["volume"]
        # Since 1.2, runc remounts such a volume writable. The last node has such a version.
        for node in (NODES[0], NODES[-1]):
            for kind, source in sources.items():
                with self.subTest(node=node, kind=kind):
                    manifest = reader.manifest(source, node, root=True)
                    # The kubelet would give the files of a writable volume to this group.
                    manifest["spec"]["securityContext"] = {"fsGroup": 2000}
                    pod = reader.create(manifest, "lax")
                    pod.expect(model)
                    self.assertEqual(pod.shell(WRITE), "")
                    self.assertEqual(pod.shell("stat -Lc %g /model/config.json").strip(), "0")
                    self.assertEqual(pod.shell("find -L /model -name .ossc"), "")
            reader.start(reader.claim(model), node).expect(model)
