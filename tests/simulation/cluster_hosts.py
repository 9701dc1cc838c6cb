"""What the scenarios with a modelled Kafka cluster share."""

import json

from simulation.hosts import Hosts
from simulation.kafka.cluster import Cluster
from simulation.kernel import Violation, kernel
from simulation.programs import Node, command, start

_MAX_FINAL_REQUESTS = 3_000


class ClusterHosts(Hosts):
    """A subclass sets `ledger` and `workload`."""

    def __init__(self, rng, root, brokers=None):
        super().__init__(rng, root)
        self.root = root
        brokers, delete_delay_ms = brokers or rng.choice([2, 2, 2, 3]), rng.choice([1_000, 5_000, 5_000, 60_000])
        self.cluster = Cluster(rng, lambda: kernel.now_ms, root, brokers=brokers, delete_delay_ms=delete_delay_ms)
        self._slow_kafka_rate = 0

    def _step_kafka(self):
        self.workload.step()
        self.ledger.follow_cluster()
        self.ledger.follow_heads()

    def _pause_kafka(self):
        if self.rng.random() < 0.05:
            kernel.sleep(self.rng.uniform(0, 1))

    def _delay_kafka_request(self):
        kernel.sleep(self.rng.uniform(0, 3 if self.rng.random() < self._slow_kafka_rate else 0.005))

    def _keep_checkpointing(self):
        def count_requests():
            return sum(self.bucket.requests[node.name] for node in self.nodes)

        limit = count_requests() + _MAX_FINAL_REQUESTS
        while count_requests() < limit:
            self.workload.checkpoint_if_due()
            kernel.sleep(1)
        raise Violation(f"3: the nodes do not come to rest within {_MAX_FINAL_REQUESTS} requests after the faults")

    def start_archive(self):
        """Start `tierd archive`. Return its node, and the topics that `tierd ls` lists."""
        node = Node("archive", self.root, self.bucket, {})
        node.daemon = start(node.name, "archive", "--remote", self.bucket.url, "--state", node.state)
        if not node.wait_until_ready():
            raise Violation(f"3: `tierd archive` does not start: {node.daemon.err}")
        return node, json.loads(command("reader/ls", "ls", "--remote", self.bucket.url, "--json").out)["topics"]
