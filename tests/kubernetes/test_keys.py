"""A pod gets a model only with keys that may read it, also if its node has a copy."""

from harness import api, nodes, reader, store
from harness.case import ClusterTest
from harness.reader import volume
from harness.store import Model

OTHER = "other"


class Keys(ClusterTest):
    def setUp(self) -> None:
        """Another namespace has loaded the model, and still uses it."""
        self.use_shared_release()
        self.model = Model()
        self.server = self.serve(self.model)
        reader.start(volume(self.model)).expect(self.model)
        nodes.wait_for_label("node1", self.model.label, "complete")
        api.add_namespace(OTHER, "restricted")

    def start(self, secret: dict[str, str], **attributes: str) -> reader.Reader:
        """A pod of the other namespace, with a secret of its own."""
        name = f"keys-{len(api.items('secrets', OTHER))}" if secret else ""
        if secret:
            api.set_secret(name, OTHER, secret)
        return reader.start(volume(self.model, name, **attributes), namespace=OTHER)

    def test_wrong_keys_get_no_byte(self) -> None:
        pods = {
            "SignatureDoesNotMatch": self.start(store.variables((store.KEY[0], "wrong"))),
            "InvalidAccessKeyId": self.start(store.variables(("unknown", "wrong"))),
            "AWS_ACCESS_KEY_ID": self.start({"password": "of another kind"}),
            # The chart has the right key, but not for this namespace.
            "AccessDenied": self.start({}),
        }
        for word, pod in pods.items():
            self.report(pod.expect_refusal(word))
        self.start(store.variables(store.KEY)).expect(self.model)
        self.assertEqual([pod.output() for pod in pods.values()], [{}] * len(pods))

    def test_keys_that_may_list_but_not_read_get_no_byte(self) -> None:
        key = ("lister", "secret")
        for pattern in ("*", "*/model-1.bin"):
            self.server.stop()
            self.server = self.serve(
                self.model, keys=[key], options=[f"--fault=error=403:AccessDenied,op=get,key={pattern}"]
            )
            pod = self.start(store.variables(key))
            self.report(pod.expect_refusal("AccessDenied"))
            self.assertIn(("list", 200), [(each["operation"], each["status"]) for each in self.server.requests()])
            pod.delete()

    def test_only_listed_namespaces_have_the_identity_of_the_node(self) -> None:
        api.add_namespace("trusted", "restricted")
        reader.start(volume(self.model, secret=""), namespace="trusted").expect(self.model)
        self.start({}).expect_refusal("AccessDenied")
        # The kubelet sets this attribute itself.
        self.start({}, **{"csi.storage.k8s.io/pod.namespace": "trusted"}).expect_refusal("AccessDenied")

    def test_a_pod_cannot_pass_its_volume_off_as_a_claim(self) -> None:
        forged = {"csi.storage.k8s.io/ephemeral": "false", "model": self.model.name}
        self.report(self.start({}, **forged).expect_refusal("volume attribute model"))

    def test_only_listed_endpoints_are_asked(self) -> None:
        port = store.HUB_PORT + 1
        unlisted, keys = self.serve(self.model, port=port), store.variables(store.KEY)
        self.report(self.start(keys, endpoint=store.endpoint(port)).expect_refusal("volumes.endpoints"))
        self.start(keys | {"AWS_ENDPOINT_URL": store.endpoint(port)}).expect_refusal("volumes.endpoints")
        self.assertEqual(unlisted.requests(), [])

    def test_the_same_url_at_another_endpoint_is_another_model(self) -> None:
        namesake, key = Model(name=self.model.name), ("second", "secret")
        self.serve(namesake, port=store.SECOND_PORT, keys=[key])
        self.start(store.variables(key), endpoint=store.endpoint(store.SECOND_PORT)).expect(namesake)

    def test_a_corrected_secret_starts_the_pod(self) -> None:
        api.set_secret(self.model.name, OTHER, store.variables((store.KEY[0], "wrong")))
        pod = reader.start(volume(self.model, self.model.name), namespace=OTHER)
        pod.expect_refusal("SignatureDoesNotMatch")
        api.set_secret(self.model.name, OTHER, store.variables(store.KEY))
        pod.expect(self.model)
