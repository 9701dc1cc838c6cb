"""Exactly-once applications are recovered from an archive of watch mode. See `applications`."""

import shutil

from simulation.applications import scenario
from simulation.kafka.cluster import Permission
from simulation.kernel import kernel
from simulation.watch_progress import require_watch_progress
from simulation.watch_scenario import Watcher


class Scenario(scenario.Scenario):
    needed_permissions = (Permission.DESCRIBE,)

    def __init__(self, rng, root):
        super().__init__(rng, root)
        settings = {**self.settings, "watch.rescan.interval.ms": 3_000, "remote.refresh.interval.ms": 4_000}
        self.nodes = [Watcher(broker, root, self.bucket, settings) for broker in self.cluster.brokers.values()]

    def run(self):
        super().run()
        self.cluster.denied.clear()
        require_watch_progress(self, self.cluster)

    def start_node(self, node):
        node.start()

    def lose_state(self, node):
        node.crash()
        for directory in self.rng.choice([[node.state], [node.state, node.pins]]):
            kernel.record(node.name, f"loses {directory.name}")
            shutil.rmtree(directory, ignore_errors=True)


def run(rng, root):
    Scenario(rng, root).run()
