"""A mirror raises no alarm during routine work on Kafka. See `routine`."""

from simulation import routine
from simulation.mirror_scenario import Mirror
from simulation.source_client import Network, connect_source
from simulation.wal.setup import INTERVAL


class Scenario(routine.Scenario):
    interval_ms = 60_000

    def __init__(self, rng, root):
        super().__init__(rng, root)
        settings = {INTERVAL: 5_000, "defaults.segment.index.bytes": 4096}
        self.nodes = [Mirror("m", root, self.bucket, settings, ledger=None)]
        connect_source(self.cluster, Network(), rng)

    def start_node(self, node):
        node.start_mirror()


def run(rng, root):
    Scenario(rng, root).run()
