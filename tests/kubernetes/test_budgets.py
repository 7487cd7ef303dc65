"""Unused copies are deleted, least recently used first, when a budget needs their space."""

from harness import cgroups, nodes, reader
from harness.case import ClusterTest
from harness.machine import Machine
from harness.process import wait_for
from harness.reader import volume
from harness.store import MIB, Model

# Two models of the test fit, and three do not.
BUDGET = 80


class Budgets(ClusterTest):
    def check(self, **place: str) -> None:
        """Ends with two of the models on the node."""
        self.install(volumes={"diskBudget": f"{BUDGET}M", "memoryBudget": f"{BUDGET}M"})
        first, second, third, huge = Model(32), Model(32), Model(32), Model(BUDGET + 16)
        server = self.serve(first, second, third, huge)

        def use(model: Model) -> reader.Reader:
            pod = reader.start(volume(model, **place))
            pod.expect(model)
            return pod

        def expect_copies(*models: Model) -> None:
            def labels() -> set[str]:
                return {key for key in nodes.metadata("node1", "labels") if key.startswith("model.ossc/")}

            wait_for("the node to have these models", lambda: labels() == {model.label for model in models}, 60)

        for model in (first, second, first):
            use(model).delete()
        self.report(reader.start(volume(huge, **place)).expect_refusal("Budget"))
        expect_copies(first, second)
        third_pod = use(third)
        expect_copies(first, third)
        before = server.sent()
        first_pod = use(first)
        self.assertLess(server.sent() - before, 1024)
        # Copies in use are not deleted, so this pod waits.
        waiting = reader.start(volume(second, **place))
        self.report(waiting.expect_refusal("Budget"))
        third_pod.delete()
        waiting.expect(second)
        first_pod.expect_again(first)
        expect_copies(first, second)

    def on_disk(self) -> int:
        return int(Machine("node1").shell("du -sxB1 /var/lib/ossc-models").split()[0])

    def test_on_disk(self) -> None:
        self.check()
        self.assertTrue(64 * MIB <= self.on_disk() < BUDGET * MIB, self.on_disk())

    def test_in_memory(self) -> None:
        self.check(inMemory="true")
        self.assertLess(self.on_disk(), 8 * MIB)
        self.assertTrue(64 * MIB <= cgroups.shared_memory("node1") < BUDGET * MIB, cgroups.shared_memory("node1"))

    def test_a_load_that_fails_on_a_full_disk_has_no_label(self) -> None:
        self.install()
        unused, model, node = Model(16), Model(8), Machine("node2")
        self.serve(unused, model)
        pod = reader.start(volume(unused), "node2")
        pod.expect(unused)
        pod.delete()
        # The eviction only frees blocks that are reserved for root, so the agent starts and fails.
        self.addCleanup(node.shell, "rm -f /var/lib/ossc-models/filler")
        node.shell("fallocate -l 5G /var/lib/ossc-models/filler || true")
        reader.start(volume(model), "node2").expect_refusal("not enough space")
        wait_for("the label to go", lambda: model.label not in nodes.metadata("node2", "labels"), 60)
