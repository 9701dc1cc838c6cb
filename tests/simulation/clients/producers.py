"""An idempotent and a transactional producer."""

from collections import Counter
from contextlib import suppress

from simulation import kafka_client
from simulation.clients.exact_ledger import Transaction
from simulation.kafka.formats import Batch, Record
from simulation.kernel import Violation, kernel

_LONG_TIMEOUT_MS, _SHORT_TIMEOUT_MS = 900_000, 5_000


class Producer:
    name = None
    """The transactional id."""

    def __init__(self, connection, ledger):
        self._connection, self._ledger = connection, ledger
        self._initialize()

    def _initialize(self, timeout_ms=_LONG_TIMEOUT_MS):
        self._begin_epoch(self._connection.call(kafka_client.init_producer, self.name, timeout_ms))

    def _begin_epoch(self, identity):
        self._identity = identity
        self._sequences = Counter()
        self._last_batches = {}
        """By topic and partition, the batch and its base offset."""

    def send(self, entries):
        place = entries[0].topic, entries[0].partition
        batch = Batch(
            base=0,
            stop=len(entries),
            leader_epoch=0,
            records=tuple(Record(at, one.timestamp_ms, one.key, one.value) for at, one in enumerate(entries)),
            max_timestamp_ms=max(entry.timestamp_ms for entry in entries),
            producer_id=self._identity[0],
            producer_epoch=self._identity[1],
            sequence=self._sequences[place],
            is_transactional=self.name is not None,
        )
        base = self._connection.call(kafka_client.produce, *place, batch, self.name)
        kernel.record(self.name or "producer", f"writes {place} [{base}, {base + len(entries)})")
        self._ledger.append(entries, base, len(batch.raw))
        self._sequences[place] += len(entries)
        self._last_batches[place] = batch, base

    def repeat_last_batches(self):
        """Act as if their responses had been lost, unless the records have been deleted since."""
        for place, (batch, base) in self._last_batches.items():
            if base < self._ledger.logs[place].start:
                continue
            kernel.count("repeated batch")
            if (again := self._connection.call(kafka_client.produce, *place, batch, self.name)) != base:
                raise Violation(f"13: the batch at offset {base} of {place} was appended again at {again}")


class TransactionalProducer(Producer):
    """It also commits offsets, for a group of its own name."""

    def __init__(self, connection, ledger, name, *, bumps_epoch):
        self.name = name
        self._bumps_epoch = bumps_epoch
        self._transaction = Transaction()
        super().__init__(connection, ledger)

    def send(self, entries):
        place = entries[0].topic, entries[0].partition
        self._connection.call(kafka_client.add_partition, self.name, self._identity, *place)
        for entry in entries:
            entry.transaction, entry.is_transactional, entry.may_be_committed = self._transaction, True, False
        super().send(entries)
        self._transaction.entries += entries

    def send_offset(self, place, offset):
        request = kafka_client.commit_offset_in_transaction
        self._connection.call(request, self.name, self._identity, self.name, place, offset)
        self._transaction.group_offsets[self.name, *place] = offset
        self._ledger.group_offsets.setdefault((self.name, *place), None)

    def end(self, *, commit):
        if self._transaction.entries or self._transaction.group_offsets:
            self._connection.call(self._request_end, commit=commit)
            self._record_end(commit=commit)

    def restart(self, timeout_ms=_LONG_TIMEOUT_MS):
        """A new instance aborts the open transaction."""
        self._initialize(timeout_ms)
        self._record_end(commit=False)

    def commit_too_late(self, entries):
        """The commit may fail. If it succeeds, the records must be there."""
        self.restart(_SHORT_TIMEOUT_MS)
        self.send(entries)
        kernel.sleep(_SHORT_TIMEOUT_MS / 1000 + 2)
        with suppress(kafka_client.KafkaError):
            self._request_end(self._connection.node, commit=True)
            self._record_end(commit=True)
        self.restart()

    def _request_end(self, node, *, commit):
        if self._bumps_epoch:
            self._begin_epoch(kafka_client.end_transaction_v2(node, self.name, self._identity, commit=commit))
        else:
            kafka_client.end_transaction(node, self.name, self._identity, commit=commit)

    def _record_end(self, *, commit):
        transaction, self._transaction = self._transaction, Transaction()
        kernel.record(self.name, "commits" if commit else "aborts")
        self._last_batches.clear()
        transaction.markers = {}
        for entry in transaction.entries:
            entry.is_committed = entry.may_be_committed = commit
        if commit:
            self._ledger.group_offsets |= transaction.group_offsets
        for place in dict.fromkeys((entry.topic, entry.partition) for entry in transaction.entries):
            log = self._ledger.logs[place]
            transaction.markers[place] = range(log.end, self._connection.call(self._find_end, place))
            log.end = transaction.markers[place].stop

    def _find_end(self, node, place):
        """The marker follows the response."""
        if (end := kafka_client.latest_offset(node, *place)) <= self._ledger.logs[place].end:
            raise BlockingIOError("the marker is not written")
        return end
