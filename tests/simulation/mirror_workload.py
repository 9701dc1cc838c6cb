"""Changes in Kafka whose boundaries are at or next to a mirror's position.

A *plot* is a generator for one partition. The mirror fetches what it writes before its `yield`, and may miss the rest.
"""

from simulation.kafka.workload import Workload
from simulation.kernel import kernel

_KEYS = (b"a", b"b", b"c", b"d")


class PlottedWorkload(Workload):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.positions = {}
        """By partition, the offset at which the mirror will continue."""

    def choose_plot(self, partition):
        plots = [self._grow, self._split_transactions, self._split_transactions, self._end_transactions_late]
        plots += (
            [self._delete_keys] * 4 if partition.topic.is_compacted else [self._rewind, self._end_transactions_late]
        )
        plot = self._rng.choice([*plots, self._rewind])
        kernel.count(f"plot: {plot.__name__.strip('_')}")
        return plot(partition)

    def write(self, partition, batches=1, transaction=None):
        for _ in range(batches):
            self._write(partition, partition.state.leader, transaction)
        self._replicate(partition)

    def remove_around_position(self, partition):
        """Follow a plot with a clean election, with retention, with both or with neither."""
        rng = self._rng
        if rng.random() < 0.25:
            self._elect(partition)
            self._replicate(partition)
        if partition.topic.has_retention and rng.random() < 0.6:
            position = self.positions.get(partition, 0)
            self.trim(partition, position + rng.choice([-1, 0, 1, 1, 2, 3, 5, 100]))

    def trim(self, partition, stop):
        # An election leaves no trace if the new log ends at the mirror's position, and all of it expires.
        limit = partition.leader.high_watermark - partition.is_rewound
        self.cluster.delete_records(partition, min(stop, limit))
        self._replicate(partition)
        self._log(f"{partition}: DeleteRecords; the log starts at {partition.leader.log_start}")

    def close_segments(self):
        """Let the cleaner reach all that is written so far."""
        for partition in (partition for partition in self.cluster.partitions if partition.topic.is_compacted):
            for replica in partition.replicas.values():
                replica.roll(replica.end)
            if self._rng.random() < 0.5:
                self._expire_producers(partition)

    def end_first_transactions(self):
        """Call it after the plots have begun. The last producer's transaction hides these markers from the mirror."""
        for transaction in self._transactions[:-1]:
            self._finish(transaction)
        for partition in self.cluster.partitions:
            self._replicate(partition)

    def spread_transactions(self):
        """End transactions a segment after their first records, so that these are uploaded without their markers."""
        self._finish_all()
        for partition in self.cluster.partitions:
            self.write(partition, 1, self._transactions[0])
            self.write(partition, 3, self._rng.choice([None, *self._transactions]))
        self._finish_all()
        for partition in self.cluster.partitions:
            self._replicate(partition)

    def _write_mixed(self, partition, batches):
        for _ in range(batches):
            self.write(partition, 1, self._rng.choice([None, *self._transactions]))
            if self._rng.random() < 0.4:
                self._end_transaction(partition)
        self._replicate(partition)

    # --- plots -------------------------------------------------------------------------------------------------------
    def _grow(self, partition):
        self.write(partition, self._rng.randint(0, 2))
        yield
        self._write_mixed(partition, self._rng.randint(0, 5))

    def _split_transactions(self, partition):
        """The mirror has records without their markers. Their producers go on with other transactions."""
        for transaction in self._transactions:
            self.write(partition, 1, transaction)
        if self._rng.random() < 0.3:
            self.write(partition, 1, self._transactions[0])
        yield
        self._finish_all()
        self._continue_producers(partition)

    def _end_transactions_late(self, partition):
        """The records are likely to be in the bucket, and their markers only on the mirror's disk."""
        for transaction in self._transactions[:-1]:
            self.write(partition, 1, transaction)
        self.write(partition, 3)
        yield
        self._continue_producers(partition)

    def _continue_producers(self, partition):
        if partition.topic.is_compacted and self._rng.random() < 0.6:
            self.cluster.produce(partition, _KEYS)
        for transaction in self._rng.sample(self._transactions, self._rng.randint(0, 2)):
            self.write(partition, 1, transaction)
        self._finish_all()
        self.write(partition, self._rng.randint(0, 1))

    def _delete_keys(self, partition):
        rng = self._rng
        self.cluster.produce(partition, [key := b"once%d" % partition.leader.end])
        self._replicate(partition)
        yield
        self._finish_all()
        self.write(partition, rng.choice([0, 0, 1]))
        self._log(f"{partition}: a tombstone at {partition.leader.end}")
        self.cluster.produce(partition, [key], is_tombstone=True)
        self.write(partition, rng.randint(0, 2))

    def _rewind(self, partition):
        """After an unclean election, the new log is shorter than the mirror's, as long, or longer."""
        rng = self._rng
        self.write(partition, rng.randint(0, 1))
        self._elect_unclean(partition)  # the first call only lets a follower drop out
        self.write(partition, rng.randint(1, 3))
        yield
        self._elect_unclean(partition)
        end = self.positions.get(partition, 0) + rng.choice([-1, 0, 1, 2, 4])
        while (lacking := end - partition.leader.end) > 0:
            self.cluster.produce(partition, rng.choices(_KEYS, k=min(lacking, rng.randint(1, 3))))
        self._log(f"{partition} grows to {partition.leader.end}")
        self._replicate(partition)
