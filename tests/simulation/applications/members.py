"""Members of consumer groups. No two members of a group read the same partition."""

from collections import defaultdict
from functools import partial
from itertools import count
from typing import NamedTuple

from simulation.kafka.cluster import Transaction
from simulation.kafka.groups import publish_offsets
from simulation.kernel import kernel

PRODUCER_IDS = count(100)
_ATTEMPTS = count()


class Commit(NamedTuple):
    """A successful commit."""

    offsets: dict
    """All offsets of the member afterwards, by partition."""
    outputs: list
    """The `Written` records of its transaction."""
    requested_ms: int
    completed_ms: int


def parse_payment(value):
    """A value has the number of a payment, and after a slash whatever makes the record unique."""
    return int(value.partition(b"/")[0])


class Member:
    def __init__(self, brokers, rng, group, inputs):
        self._brokers, self._rng = brokers, rng
        self.group, self.inputs = group, inputs
        self.commits = [Commit({}, [], 0, 0)]
        self._coordinator = brokers.offsets.find_partition(group)

    @property
    def offsets(self):
        return self.commits[-1].offsets

    def _poll(self, partition):
        """Return the next committed records, and the position after them."""
        start, stop = self.offsets.get(partition) or 0, partition.leader.last_stable
        unread = [item for item in partition.written if start <= item.record.offset < stop]
        records = [item.record for item in unread if item.is_committed and partition.is_current(item)]
        polled = records[: self._rng.choice([1, 3, 20])]
        return polled, max(start, stop) if polled == records else polled[-1].offset + 1

    def _send_offsets(self, offsets, transaction=None):
        written = self._brokers.offsets.append_offsets(self.group, offsets, transaction)
        return self._brokers.await_outcome(self._coordinator, written)

    def _record(self, offsets, outputs, requested_ms):
        self.commits.append(Commit(self.offsets | offsets, outputs, requested_ms, kernel.now_ms))
        positions = {str(partition): offset for partition, offset in offsets.items()}
        kernel.record(self.group, f"commit {len(self.commits) - 1}: {positions}", "detail")


class Consumer(Member):
    """It commits without a transaction."""

    def consume(self):
        self._commit({partition: self._poll(partition)[1] for partition in self.inputs})
        if self._rng.random() < 0.2:
            self._write_group(len(self.commits))

    def delete_group(self):
        self._commit(dict.fromkeys(self.inputs))
        self._write_group(None)

    def _commit(self, offsets):
        requested_ms = kernel.now_ms
        if self._send_offsets(offsets):
            publish_offsets(self.group, offsets)
            self._record(offsets, [], requested_ms)

    def _write_group(self, generation):
        self._brokers.await_outcome(self._coordinator, self._brokers.offsets.append_group(self.group, generation))


class Processor(Member):
    """Like a thread of Kafka Streams, it commits its output and its offsets in one transaction.

    *route* returns the output partition for an input partition and a payment, or None to drop the payment.
    """

    def __init__(self, brokers, rng, group, inputs, route, *, bumps_epoch):
        super().__init__(brokers, rng, group, inputs)
        self._route, self._bumps_epoch = route, bumps_epoch
        self._producer_id, self._epoch = next(PRODUCER_IDS), 0
        self._keeps_timestamps = rng.random() < 0.7
        self._marker_delays_s = rng.choice([[0, 0.001], [0, 0.001, 0.003, 0.3, 0.7]])

    def process(self):
        offsets, outputs = self._read_input()
        if not offsets:
            return
        transaction = Transaction(self._producer_id, self._epoch, self._bumps_epoch)
        batches = [self._forward(records, partition, transaction) for partition, records in outputs.items()]
        self._pause()
        is_sent = all(batches) and self._send_offsets(offsets, transaction)
        self._pause()
        requested_ms = kernel.now_ms
        transaction.is_committed = is_sent and self._rng.random() < 0.85
        ends = [partial(self._end, partition, transaction, offsets) for partition in transaction.partitions]
        for task in [kernel.spawn(end) for end in ends]:
            task.join()
        if transaction.is_committed:
            kernel.count(f"applications: transaction {'with' if batches else 'without'} output")
            self._record(offsets, [item for batch in batches for item in batch], requested_ms)
        self._choose_next_producer()

    def _read_input(self):
        """Return the new positions, and the input records by output partition."""
        offsets, outputs = {}, defaultdict(list)
        for partition in self.inputs:
            records, position = self._poll(partition)
            if records:
                offsets[partition] = position
            for record in records:
                if target := self._route(partition, parse_payment(record.value)):
                    outputs[target].append(record)
        return offsets, outputs

    def _forward(self, records, partition, transaction):
        values = [b"%d/%d" % (parse_payment(record.value), next(_ATTEMPTS)) for record in records]
        timestamp_ms = records[-1].timestamp_ms if self._keeps_timestamps else None
        return self._brokers.produce(partition, values, transaction, timestamp_ms)

    def _pause(self):
        kernel.sleep(self._rng.uniform(0.002, self._rng.choice([0.01, 0.01, 0.1, 1.5])))

    def _end(self, partition, transaction, offsets):
        kernel.sleep(self._rng.choice(self._marker_delays_s))
        outcome = "COMMIT" if transaction.is_committed else "ABORT"
        producer = f"{transaction.producer_id}/{transaction.producer_epoch}"
        kernel.record("kafka", f"{partition}: {outcome} of {producer} at {partition.leader.end}", "detail")
        self._brokers.deliver_marker(partition, transaction)
        if transaction.is_committed and partition is self._coordinator:
            publish_offsets(self.group, offsets)

    def _choose_next_producer(self):
        """A restart keeps the producer id and bumps its epoch. After a rebalance, another producer continues."""
        is_restarted, is_rebalanced = self._rng.random() < 0.03, self._rng.random() < 0.03
        self._epoch += self._bumps_epoch + is_restarted
        if is_rebalanced:
            self._producer_id, self._epoch = next(PRODUCER_IDS), 0
