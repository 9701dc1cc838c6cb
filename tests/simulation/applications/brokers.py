"""Kafka as the applications see it. It elects, fails and compacts, but never loses an acknowledged record."""

from simulation.kafka.groups import OffsetsTopic
from simulation.kafka.workload import Workload
from simulation.kernel import kernel

_RETRY_S = 0.2


class Brokers(Workload):
    def __init__(self, cluster, rng, pause):
        super().__init__(cluster, rng, lambda text: kernel.record("kafka", text), pause)
        self.offsets = OffsetsTopic(cluster, rng.choice([2, 3]))
        self.cleanings = {partition: [] for partition in self.offsets.partitions}
        """When the cleaner began a round on any replica, and the offset up to which it went."""
        self._roll_bytes = {broker: rng.choice([600, 2_000]) for broker in cluster.brokers}
        self._lag_rate = rng.choice([0, 0.1])
        self._weights = {self._recover: 3, self._delete_purged: 3}
        for operation, weight in ((self._elect_any, 2), (self._disconnect, 0.3), (self._clean_offsets, 2)):
            if rng.random() < 0.65:
                self._weights[operation] = weight

    def produce(self, partition, values, transaction=None, timestamp_ms=None):
        """Return the records, or None if they are lost."""
        keys, roll_bytes = [b"key"] * len(values), self._roll_bytes[partition.state.leader]
        written = self.cluster.produce(
            partition, keys, transaction, values=values, timestamp_ms=timestamp_ms, roll_bytes=roll_bytes
        )
        return written if self.await_outcome(partition, written) else None

    def await_outcome(self, partition, written):
        """Wait until a batch is acknowledged or an election has discarded it. Return whether it is acknowledged."""
        self._lag()
        while written and partition.is_current(written[0]):
            self._replicate(partition)
            if written[0].is_acknowledged:
                return True
            kernel.sleep(_RETRY_S)
        return False

    def deliver_marker(self, partition, transaction):
        """Wait until the marker of a decided transaction is replicated."""
        while True:
            self.cluster.send_marker(partition, transaction)
            self._lag()
            self._replicate(partition)
            leader = partition.leader
            if leader.high_watermark == leader.end and not leader.is_in_transaction(transaction.producer_id):
                return
            kernel.sleep(_RETRY_S)

    def purge(self, partition, stop):
        if self.cluster.brokers[partition.state.leader].is_running and stop > partition.leader.log_start:
            kernel.count("applications: purge")
            self._log(f"{partition}: purged below {stop}")
            self.cluster.delete_records(partition, stop)
            self._replicate(partition)

    def _lag(self):
        kernel.sleep(self._rng.uniform(0.001, 0.3 if self._rng.random() < self._lag_rate else 0.003))

    def _elect_any(self, partition):
        partition = self._rng.choice([partition, *self.offsets.partitions])
        self._elect(partition)
        self._replicate(partition)

    def _recover(self, partition):
        super()._recover(partition)
        for other in self.cluster.all_partitions:
            self._replicate(other)

    def _clean_offsets(self, _):
        self._clean(self._rng.choice(self.offsets.partitions))

    def _clean_replica(self, partition, broker):
        self.cleanings[partition].append((kernel.now_ms, partition.replicas[broker].find_cleanable_end()))
        super()._clean_replica(partition, broker)

    def _delete_purged(self, partition):
        for broker in self._list_running(partition):
            self.cluster.apply_retention(partition, broker, 0)
