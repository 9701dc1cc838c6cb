"""Watch mode raises no alarm during routine work on Kafka. See `routine`."""

from simulation import routine
from simulation.watch_scenario import Watcher


class Scenario(routine.Scenario):
    interval_ms = 3_600_000

    def __init__(self, rng, root):
        super().__init__(rng, root)
        self.nodes = [Watcher(broker, root, self.bucket, {}) for broker in self.cluster.brokers.values()]

    def start_node(self, node):
        node.start()


def run(rng, root):
    Scenario(rng, root).run()
