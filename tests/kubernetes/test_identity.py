"""A volume loads with the tokens of its pod's service account, which the STS of MinIO checks."""

import json
import time

from harness import api, minio, nodes, reader
from harness.case import ClusterTest
from harness.minio import Minio
from harness.process import run
from harness.reader import NAMESPACE, Reader
from harness.store import MIB, Model

ANNOTATION = "eks.amazonaws.com/role-arn"
# This namespace may have the driver's keys, which are those of MinIO's administrator.
REFUSED = "trusted"
VOLUMES = {
    "podIdentity": {"aws": True},
    "endpoints": [minio.ENDPOINT],
    "identityNamespaces": [REFUSED],
    "env": {"AWS_ENDPOINT_URL_STS": minio.ENDPOINT},
}


def start(model: Model, account: str = "engine", namespace: str = NAMESPACE, node: str = "node1") -> Reader:
    if not api.get(f"serviceaccounts/{account}", namespace):
        api.create("serviceaccounts", namespace, {"metadata": {"name": account, "annotations": {ANNOTATION: minio.ROLE}}})
    pod = reader.manifest(reader.volume(model, secret="", identity="pod", endpoint=minio.ENDPOINT), node)
    pod["spec"]["serviceAccountName"] = account
    return reader.create(pod, namespace)


def set_token_seconds(seconds: int | None) -> None:
    patch = {"spec": {"tokenRequests": [{"audience": minio.AUDIENCE, "expirationSeconds": seconds}]}}
    run("kubectl", "patch", "csidriver", "ossc", "--type=merge", f"--patch={json.dumps(patch)}")


class Identity(ClusterTest):
    def serve_minio(self, *models: Model) -> Minio:
        self.configure(volumes=VOLUMES)
        server = Minio(list(models), [f"{NAMESPACE}:{name}" for name in ("engine", "leaver", "heir")])
        self.addCleanup(server.stop)
        return server

    def test_only_an_account_that_may_read_gets_the_copy(self) -> None:
        model = Model()
        server = self.serve_minio(model)
        start(model).expect(model)
        nodes.wait_for_label("node1", model.label, "complete")
        api.add_namespace(REFUSED, "restricted")
        refused = {
            start(model, namespace=REFUSED): "AccessDenied",
            start(model, "default"): ANNOTATION,
            reader.start(reader.volume(model, secret="", endpoint=minio.ENDPOINT)): "AccessDenied",
        }
        for pod, cause in refused.items():
            self.report(pod.expect_refusal(cause))
        self.assertIn(f"system:serviceaccount:{REFUSED}:engine", [token["sub"] for token in server.tokens])
        server.kill()
        self.report(start(model, namespace=REFUSED).expect_refusal("no credentials"))
        start(model).expect(model)

    def test_a_load_outlasts_its_token_and_its_first_pod(self) -> None:
        kept, inherited = Model(128, shards=8), Model(128, shards=8)
        server = self.serve_minio(kept, inherited)
        server.rate = MIB // 4
        # The shortest life that Kubernetes allows.
        set_token_seconds(600)
        self.addCleanup(set_token_seconds, None)
        pod, leaver = start(kept, node="node2"), start(inherited, "leaver", node="node3")
        pod.wait_for("started")
        leaver.wait_for("started")
        heir = start(inherited, "heir", node="node3")
        heir.wait_for("started")
        leaver.delete()
        # The driver may still try the token of an earlier test's pod.
        names = {each.name for each in (pod, leaver, heir)}

        def tokens() -> list[api.Object]:
            return [token for token in server.tokens if token["kubernetes.io"]["pod"]["name"] in names]

        expiry = max(token["exp"] for token in tokens())
        self.assertLess(expiry, time.time() + 600)
        time.sleep(expiry + 2 - time.time())
        self.assertNotIn("done", pod.output() | heir.output())
        server.end_sessions()
        server.rate = 100 * MIB
        pod.expect(kept)
        heir.expect(inherited)
        renewed = {token["sub"].split(":")[-1] for token in tokens() if token["exp"] > expiry}
        self.assertEqual(renewed, {"engine", "heir"})
