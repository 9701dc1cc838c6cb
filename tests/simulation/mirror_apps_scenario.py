"""Exactly-once applications are recovered from a mirror's archive. See `applications`."""

from simulation.applications import scenario
from simulation.kernel import kernel
from simulation.mirror_scenario import Mirror
from simulation.source_client import Network, connect_source


class Scenario(scenario.Scenario):
    is_mirror = True

    def __init__(self, rng, root):
        super().__init__(rng, root)
        settings = {
            **self.settings,
            "mirror.refresh.interval.ms": 2_000,
            "defaults.segment.index.bytes": 4096,
            "tierd.disk.reserve.bytes": 0,
        }
        self.nodes = [Mirror("m", root, self.bucket, settings, ledger=None)]
        self.network = Network(max_batches=rng.choice([3, 1000]))
        connect_source(self.cluster, self.network, rng)

    def start_faults(self):
        super().start_faults()
        vars(self.network).update(vars(Network.choose(self.rng, self.cluster)))

    def suspend_faults(self):
        super().suspend_faults()
        self.network.slow_rate = self.network.failure_rate = 0

    def start_node(self, node):
        if node.daemon is not None and "tierd ready" in node.daemon.out:
            node.needs_recovery = False
        node.start_mirror()

    def lose_state(self, node):
        node.crash()
        if self.rng.random() < 0.3:
            kernel.record(node.name, "loses power")
            node.disk.cut_power(self.rng)
        else:
            kernel.record(node.name, "loses its disk")
            node.needs_recovery = True
            node.start_mirror()


def run(rng, root):
    Scenario(rng, root).run()
