"""The store revokes the key of a running load. Readers with a valid key get no error."""

from harness import api, reader
from harness.case import ClusterTest
from harness.reader import volume
from harness.store import KEY, MIB, OTHER_KEY, Model, variables


class Failover(ClusterTest):
    def setUp(self) -> None:
        self.use_shared_release()
        self.model = Model(32)
        self.server = self.serve(self.model, rate=MIB // 16, keys=[KEY, OTHER_KEY])
        reader.add_tenant("first", KEY)
        self.first = reader.start(volume(self.model), namespace="first")
        self.first.wait_for("started")

    def test_the_load_takes_the_key_of_another_tenant(self) -> None:
        reader.add_tenant("other", OTHER_KEY)
        second = reader.start(volume(self.model), namespace="other")
        second.wait_for("started")
        self.server.restart(keys=[OTHER_KEY], rate=40 * MIB)
        second.expect(self.model)

    def test_readers_wait_for_a_replaced_key(self) -> None:
        api.set_secret("keys", "first", variables(OTHER_KEY))
        self.server.restart(keys=[OTHER_KEY], rate=40 * MIB)
        self.first.expect(self.model)
        self.assertIn(403, [each["status"] for each in self.server.requests()])
