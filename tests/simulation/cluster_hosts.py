"""What the scenarios with a modelled Kafka cluster share."""

from simulation import readers
from simulation.hosts import SKIPPED_S, Hosts
from simulation.kafka.cluster import Cluster
from simulation.kernel import Violation, kernel
from simulation.programs import Node, start
from simulation.timestamps import Timestamps
from simulation.watch_ledger import qualify

_MAX_FINAL_REQUESTS = 6_000
_FINAL_REQUESTS_PER_OBJECT = 3
"""A node checks every object whose ETag has changed, and again after a restart."""
_RETENTION_LIMITS = {"ms": (20_000, 60_000, *[1000 * SKIPPED_S + 120_000] * 3), "bytes": (1_500, 3_000)}
"""With the longest time, only the last minutes of a seed outlast the day that passes at its end."""
_FIRST_CONTACT_S = 12


class ClusterHosts(Hosts):
    """A subclass sets `ledger` and `workload`."""

    has_rewrites = False
    """Whether several nodes replace segments all the time, and build the key index again after that."""

    def __init__(self, rng, root, brokers=None):
        super().__init__(rng, root)
        self.root = root
        brokers, delete_delay_ms = brokers or rng.choice([2, 2, 2, 3]), rng.choice([1_000, 5_000, 5_000, 60_000])
        self.cluster = Cluster(rng, lambda: kernel.now_ms, root, brokers=brokers, delete_delay_ms=delete_delay_ms)
        self._slow_kafka_rate = 0

    def create_topics(self, settings, general_table):
        """Create Kafka's topics, and add tierd's retention to *settings*. *general_table* applies to all topics."""
        rng = self.rng
        self.cluster.choose_timestamp = Timestamps(rng).choose
        for name in rng.choice([["events"], ["table"]] + [["events", "table"]] * 4):
            self.workload.create_topic(name, rng.choice([1, 1, 2]))
        for unit, limits in _RETENTION_LIMITS.items():
            if rng.random() < 0.5:
                name, limit = rng.choice(["*", "*", "*", "events", "table"]), rng.choice(limits)
                settings[f"{general_table if name == '*' else f'topics.{name}'}.retention.{unit}"] = limit
                self.ledger.retain(name, unit, limit)
                kernel.count(f"total retention in {unit}")

    def begin_archiving(self, start_nodes):
        """In most seeds, the nodes first run without faults, so that it is known what they must archive."""
        if is_exact := self.rng.random() < 0.8:
            self.workload.settle()
        self.ledger.follow_cluster()
        start_nodes()
        if is_exact:
            kernel.sleep(_FIRST_CONTACT_S)
            self.ledger.begin()
        self.start_faults()

    def prefill(self):
        """Give Kafka a past."""
        for _ in range(self.rng.choice([0, 20, 40])):
            self._step_kafka()
        if self.rng.random() < 0.4:
            self.workload.fill_and_remove(self.rng.choice(self.cluster.partitions))
        self.ledger.follow_cluster()

    # --- changes in Kafka, which the next step of the workload applies -----------------------------------------------
    def request(self, name, change):
        kernel.count(f"Kafka: {name}")
        self.workload.requested.append(change)

    def add_partition(self, _):
        self.request("new partition or topic", self.workload.add_partition)

    def delete_topic(self, _):
        """Its last records are only moments old."""

        def delete():
            self.workload.fill(partition := self.rng.choice(self.cluster.partitions))
            self.ledger.follow_cluster()
            self.workload.delete_topic(partition.topic)

        self.request("topic deletion", delete)

    def change_kafka_unseen(self, duration_s):
        """Wait while tierd does not follow Kafka, which meanwhile loses what tierd has never read."""
        rng, workload = self.rng, self.workload
        if rng.random() < 0.5:
            self.request("removal in a new partition", lambda: workload.fill_and_remove(workload.add_partition()))
        if rng.random() < 0.6:
            self.request("removal", lambda: workload.fill_and_remove(rng.choice(self.cluster.partitions)))
        if rng.random() < 0.3:
            self.delete_topic(None)
        kernel.sleep(duration_s - 1)
        self.request("compaction of all replicas", workload.clean_everywhere)
        kernel.sleep(1)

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

        objects = len(self.bucket.keys())
        allowed = _MAX_FINAL_REQUESTS + _FINAL_REQUESTS_PER_OBJECT * objects * len(self.nodes)
        allowed *= 2 if self.has_rewrites else 1
        limit = count_requests() + allowed
        while count_requests() < limit:
            self.workload.checkpoint_if_due()
            kernel.sleep(1)
        raise Violation(f"3: the nodes do not come to rest within {allowed} requests after the faults")

    def fetch_from_archive(self):
        """Consume all topics from `tierd archive`, except the displaced ones."""
        node, topics = self.start_archive()
        histories = {row["name"]: qualify(row["name"], row["topic_id"]) for row in topics}
        # `ls` also has the partitions that only Kafka's archived settings name.
        counts = {
            row["name"]: max((one["partition"] + 1 for one in row["partitions"] if one["stop"]), default=0)
            for row in topics
            if histories[row["name"]] is not None
        }
        reading = readers.fetch(node, counts)
        node.crash()
        return reading.rename(lambda name, _: histories[name])

    def start_archive(self):
        """Start `tierd archive`. Return its node, and the topics that `tierd ls` lists."""
        node = Node("archive", self.root, self.bucket, {})
        node.daemon = start(node.name, "archive", "--remote", self.bucket.url, "--state", node.state)
        if not node.wait_until_ready():
            raise Violation(f"3: `tierd archive` does not start: {node.daemon.err}")
        return node, readers.list_topics(self.bucket)
