"""Restores, replays, exports and windowed reads of a mirror's archive that has many overlapping transactions.

The mirror has no faults, so nearly all of a seed's time goes to these commands. As in Kafka, the markers of one
transaction are written at different times, and the partitions are archived up to different times.
"""

from simulation import mirror_scenario
from simulation.kafka.cluster import Transaction
from simulation.kernel import kernel
from simulation.operations import Operations
from simulation.programs import command
from simulation.source_client import Network
from simulation.timestamps import Timestamps

_KEYS = (b"a", b"b", b"c", b"d", b"e")
_ROUNDS = 3


class Scenario(mirror_scenario.Scenario):
    host_names = "m"

    def create_topics(self, settings, _):
        rng = self.rng
        self.cluster.choose_timestamp = Timestamps(rng).choose
        self.cluster.delete_retention_ms = 86_400_000
        self.cluster.create_topic("events", rng.choice([1, 2]))
        self.cluster.create_topic("table", 1, is_compacted=True)
        settings["mirror.refresh.interval.ms"] = 2_000
        settings["remote.head.interval.ms"] = 1_000
        settings["remote.groups.interval.ms"] = rng.choice([1_000, 4_000])
        settings["defaults.internal.segment.bytes"] = rng.choice([500, 2_000])
        settings["defaults.tierd.archive.max.age.ms"] = 3_000

    def run(self):
        vars(self.network).update(vars(Network()))
        operations = Operations(self)
        self._write_compacted_past()
        writers = [kernel.spawn(lambda number=number: self._transact(number)) for number in range(3)]
        writers += [self.repeat(0.8, self._write), self.repeat(0.3, operations.commit)]
        kernel.sleep(self.rng.choice([0, 8, 8]))  # a backlog puts several transactions of a producer into one response
        self.mirror.start_mirror()
        self.mirror.wait_until_ready()
        self.ledger.begin()
        archives = []
        for _ in range(_ROUNDS):
            kernel.sleep(self.rng.uniform(4, 6))
            if self.rng.random() < 0.3:
                command("indexer", "index", self.rng.choice(["events", "table"]), "--remote", self.bucket.url)
            archives.append(operations.freeze())
        self.is_stopping = True
        for writer in writers:
            writer.join()
        self.copy(self.mirror)
        self.mirror.crash()
        self.check_archive()
        operations.use_series(archives)

    def _write_compacted_past(self):
        table = self.cluster.partitions[-1]
        for _ in range(self.rng.choice([0, 8])):
            self._write(table, roll_bytes=300)
        self.workload.clean_everywhere()

    def _write(self, partition=None, transaction=None, roll_bytes=4_000):
        rng = self.rng
        partition = partition or rng.choice(self.cluster.partitions)
        keys = rng.choices(_KEYS, k=rng.randint(1, 4))
        self.cluster.produce(partition, keys, transaction, is_tombstone=rng.random() < 0.05, roll_bytes=roll_bytes)
        self._replicate(partition)

    def _replicate(self, partition):
        for follower in [*self.cluster.brokers] * 2:
            self.cluster.fetch(partition, follower)
        self.ledger.follow_cluster()

    def _transact(self, producer_id):
        rng, epoch = self.rng, 0
        bumps_epoch = rng.random() < 0.5
        while not self.is_stopping:
            transaction = Transaction(producer_id, epoch, bumps_epoch)
            for _ in range(rng.randint(1, 4)):
                kernel.sleep(rng.uniform(0.02, rng.choice([0.1, 2])))
                self._write(transaction=transaction)
            kernel.sleep(rng.uniform(0.02, 1))
            self._end(transaction)
            epoch += bumps_epoch

    def _end(self, transaction):
        transaction.is_committed = self.rng.random() < 0.7
        for partition in transaction.partitions:
            self.cluster._write_marker(partition, transaction)
            kernel.record("kafka", f"{partition}: marker {partition.leader.end - 1} of {transaction.producer_id}")
            self._replicate(partition)
            kernel.sleep(self.rng.choice([0, 0.003, 0.3, 0.7] if transaction.bumps_epoch else [0, 0.001]))


def run(rng, root):
    Scenario(rng, root).run()
