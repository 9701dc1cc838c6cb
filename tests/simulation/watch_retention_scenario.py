"""Watch mode: the nodes restart in turn with lower and higher limits, while leaders change."""

import shutil

from simulation.programs import Node
from simulation.retention.cluster_scenario import ClusterRetentionScenario
from simulation.retention.scenario import SETTINGS
from simulation.watch_progress import require_watch_progress

_WATCH_SETTINGS = {"watch.rescan.interval.ms": 3_000, "remote.refresh.interval.ms": 3_000}


class Scenario(ClusterRetentionScenario):
    serves_archive_start = False  # a node also serves Kafka's files

    def __init__(self, rng, root):
        super().__init__(rng, root)
        self.events += [self.change_leaders] * 2
        self._broker_ids = {}
        for broker in self.cluster.brokers.values():
            node = Node(f"w{broker.id}", root, self.bucket, SETTINGS | _WATCH_SETTINGS)
            node.data = broker.files.path
            self.nodes.append(node)
            self._broker_ids[node] = broker.id

    def run(self):
        super().run()
        require_watch_progress(self, self.cluster)

    def list_flags(self, node):
        return "--mode", "watch", "--bootstrap", f"127.0.0.1:{self._broker_ids[node]}"

    def lose_host(self):
        """Kafka replicates its logs to the new host, but tierd's state and pins are lost."""
        node = self.rng.choice(self.nodes)
        node.crash()
        shutil.rmtree(node.state)
        shutil.rmtree(node.data.with_name(f"{node.data.name}.tierd-pins"))


def run(rng, root):
    Scenario(rng, root).run()
