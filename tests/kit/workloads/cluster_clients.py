"""Clients of a Kafka cluster that record what was acknowledged and what was consumed.

`compare` checks any other source of the same records against them.
"""

import threading
from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from zlib import crc32

import confluent_kafka
from confluent_kafka import KafkaError, KafkaException, TopicPartition

WAIT_S = 120
VALUE_BYTES = 500
_REST_S, _RECORDS_PER_BURST, _MAX_IN_FLIGHT = 0.25, 25, 500
_TRANSACTION_RECORDS = 70
"""The number of records in a transaction."""
_CLIENT = {
    "log_level": 0,
    "reconnect.backoff.max.ms": 500,
    "topic.metadata.refresh.interval.ms": 5_000,
}

_PRODUCER = {**_CLIENT, "linger.ms": 5, "batch.size": 16_000, "message.timeout.ms": WAIT_S * 1000}
"""Kafka refuses a batch that is larger than a segment."""

Part = tuple[str, int]
Row = tuple[int, bytes, int]
"""Offset, key, CRC-32 of the value."""


@dataclass
class Ledger:
    """For each partition, the key at each acknowledged offset. Uncertain outcomes are not recorded."""

    acknowledged: dict[Part, dict[int, bytes]] = field(default_factory=lambda: defaultdict(dict))
    failed: list[str] = field(default_factory=list)

    def record(self, rows: Iterable[tuple[Part, int, bytes]]) -> None:
        for part, offset, key in rows:
            before = self.acknowledged[part].setdefault(offset, key)
            if before != key:
                self.failed.append(f"{part} {offset} was given to {before!r} and to {key!r}")

    @property
    def count(self) -> int:
        return sum(map(len, self.acknowledged.values()))

    def end(self, part: Part) -> int:
        """Return the offset after the last acknowledged record."""
        return max(self.acknowledged[part], default=-1) + 1


class _ProducerThread(threading.Thread):
    """Writes to the partitions in turn until `finish`."""

    def __init__(self, name: str, ledger: Ledger, parts: list[Part]) -> None:
        super().__init__(name=name, daemon=True)
        self.ledger = ledger
        self.parts = parts
        self.stopping = threading.Event()
        self.number = 0

    def record(self) -> tuple[Part, bytes, bytes]:
        """Return the partition, key and value of the next record."""
        self.number += 1
        key = b"%s-%d" % (self.name.encode(), self.number)
        return self.parts[self.number % len(self.parts)], key, (key + b"|") * (VALUE_BYTES // len(key))

    def finish(self) -> None:
        self.stopping.set()
        self.join(2 * WAIT_S)
        assert not self.is_alive(), f"{self.name} did not end"


class IdempotentProducerThread(_ProducerThread):
    """An idempotent producer with acks=all. It retries until `finish`, because the length of a Kafka outage depends on
    the speed of the machine."""

    def __init__(self, bootstrap: str, ledger: Ledger, parts: list[Part]) -> None:
        super().__init__("steady", ledger, parts)
        config = {"bootstrap.servers": bootstrap, "enable.idempotence": True, "message.timeout.ms": 0}
        self._producer = confluent_kafka.Producer({**_PRODUCER, **config})
        self.start()

    def run(self) -> None:
        while not self.stopping.wait(_REST_S):
            for _ in range(_RECORDS_PER_BURST):
                (topic, partition), key, value = self.record()
                self._producer.produce(topic, value, key, partition=partition, on_delivery=self._on_delivery)
            self._producer.poll(0)
            while len(self._producer) > _MAX_IN_FLIGHT and not self.stopping.is_set():
                self._producer.poll(0.05)
        if left := self._producer.flush(WAIT_S):
            self.ledger.failed.append(f"{left} records without a response")

    def _on_delivery(self, error: KafkaError | None, m: confluent_kafka.Message) -> None:
        if error is None:
            self.ledger.record(_acknowledged(m))
        else:
            self.ledger.failed.append(f"{m.key()!r}: {error}")


class TransactionalProducerThread(_ProducerThread):
    """A transactional producer that aborts every third transaction. Those with an unknown outcome are not recorded."""

    def __init__(self, bootstrap: str, ledger: Ledger, parts: list[Part]) -> None:
        super().__init__("transactions", ledger, parts)
        self._cluster = bootstrap
        self._written: list[tuple[Part, int, bytes]] = []
        self._producer: confluent_kafka.Producer | None = None
        self.start()

    def run(self) -> None:
        turn = 0
        while not self.stopping.wait(_REST_S):
            turn += 1
            try:
                self._run_transaction(commit=turn % 3 != 0)
            except KafkaException as error:
                self._recover(error)

    def _run_transaction(self, *, commit: bool) -> None:
        """Raises KafkaException."""
        if self._producer is None:
            config = {"bootstrap.servers": self._cluster, "transactional.id": self.name}
            self._producer = confluent_kafka.Producer({**_PRODUCER, **config, "transaction.timeout.ms": WAIT_S * 1000})
            self._producer.init_transactions(WAIT_S)
        self._written.clear()
        self._producer.begin_transaction()
        for _ in range(_TRANSACTION_RECORDS):
            (topic, partition), key, value = self.record()
            self._producer.produce(topic, value, key, partition=partition, on_delivery=self._on_delivery)
        self._producer.flush(WAIT_S)
        if not commit:
            self._producer.abort_transaction(WAIT_S)
            return
        self._producer.commit_transaction(WAIT_S)
        self.ledger.record(self._written)

    def _recover(self, error: KafkaException) -> None:
        """Abort, or create a new producer with the same transactional id, which aborts the old one's transaction."""
        producer, self._producer = self._producer, None
        if producer is not None and error.args[0].txn_requires_abort():
            with suppress(KafkaException):
                producer.abort_transaction(WAIT_S)
                self._producer = producer

    def _on_delivery(self, error: KafkaError | None, m: confluent_kafka.Message) -> None:
        if error is None:
            self._written += _acknowledged(m)


def _position(m: confluent_kafka.Message) -> tuple[Part, int]:
    topic, partition, offset = m.topic(), m.partition(), m.offset()
    assert topic is not None
    assert partition is not None
    assert offset is not None
    return (topic, partition), offset


def _position_and_key(m: confluent_kafka.Message) -> tuple[Part, int, bytes]:
    key = m.key()
    assert isinstance(key, bytes)
    return (*_position(m), key)


def _acknowledged(m: confluent_kafka.Message) -> list[tuple[Part, int, bytes]]:
    """The response to a duplicate batch may have no offset. The consumer still sees that record."""
    return [] if m.offset() is None else [_position_and_key(m)]


class Reader:
    """Reads the committed records of partitions from their start, and keeps them."""

    def __init__(self, bootstrap: str, parts: Iterable[Part]) -> None:
        self.rows: dict[Part, list[Row]] = {part: [] for part in parts}
        self.next: dict[Part, int] = dict.fromkeys(self.rows, 0)
        """The next offset of each partition, which also advances over markers and aborted records."""
        self._consumer = confluent_kafka.Consumer(
            {
                "bootstrap.servers": bootstrap,
                "group.id": "witness",
                "enable.auto.commit": False,
                "isolation.level": "read_committed",
                "auto.offset.reset": "error",
                "enable.partition.eof": True,
                "fetch.wait.max.ms": 500,
                **_CLIENT,
            }
        )
        self._consumer.assign([TopicPartition(topic, partition, 0) for topic, partition in self.rows])

    def read(self, timeout_s: float = 0.5) -> int:
        """Consume the available records and return their number."""
        taken = 0
        for m in self._consumer.consume(1000, timeout_s):
            error = m.error()
            if error is None:
                self._append(*_position_and_key(m), m.value() or b"")
                taken += 1
            elif error.code() == KafkaError._PARTITION_EOF:
                part, end = _position(m)
                self.next[part] = end
            else:
                assert error.retriable() or error.code() in _TRANSIENT_ERRORS, error
        return taken

    def _append(self, part: Part, offset: int, key: bytes, value: bytes) -> None:
        rows = self.rows[part]
        assert not rows or rows[-1][0] < offset, f"{part}: {offset} came after {rows[-1][0]}"
        rows.append((offset, key, crc32(value)))
        self.next[part] = offset + 1

    def read_to(self, ends: Mapping[Part, int]) -> None:
        """Read until each partition has reached its offset in *ends*."""
        silent_s = 0.0
        while any(self.next[part] < end for part, end in ends.items()):
            silent_s = 0.0 if self.read(1) else silent_s + 1
            missing = {part: (self.next[part], end) for part, end in ends.items() if self.next[part] < end}
            assert silent_s < WAIT_S, f"nothing for {WAIT_S} s: {missing}"

    def close(self) -> None:
        self._consumer.close()


_TRANSIENT_ERRORS = frozenset({KafkaError._ALL_BROKERS_DOWN, KafkaError._TRANSPORT, KafkaError._RESOLVE})


class LiveConsumer(threading.Thread):
    """A Reader in a thread that runs concurrently with the producers."""

    def __init__(self, bootstrap: str, parts: Iterable[Part]) -> None:
        super().__init__(daemon=True)
        self.reader = Reader(bootstrap, parts)
        self.stopping = threading.Event()
        self._failed: BaseException | None = None
        self.start()

    def run(self) -> None:
        try:
            while not self.stopping.is_set():
                self.reader.read()
        except BaseException as error:  # noqa: BLE001 - `finish` raises it
            self._failed = error

    def check(self) -> None:
        """Raise the exception that ended the thread, if any."""
        if self._failed is not None:
            raise self._failed

    def finish(self, ends: Mapping[Part, int]) -> dict[Part, list[Row]]:
        """Stop, read on to at least *ends*, and return the records of each partition."""
        self.stopping.set()
        self.join(WAIT_S)
        self.check()
        self.reader.read_to(ends)
        self.reader.close()
        return self.reader.rows


def offsets(bootstrap: str, parts: Iterable[Part]) -> dict[Part, tuple[int, int]]:
    """Return the log start offset and the high watermark of each partition."""
    consumer = confluent_kafka.Consumer({"bootstrap.servers": bootstrap, "group.id": "offsets", **_CLIENT})
    try:
        return {part: consumer.get_watermark_offsets(TopicPartition(*part), timeout=WAIT_S) for part in parts}
    finally:
        consumer.close()


def read_all(bootstrap: str, ends: Mapping[Part, int]) -> dict[Part, list[Row]]:
    """Return the records that *bootstrap* serves below each partition's end."""
    reader = Reader(bootstrap, ends)
    try:
        reader.read_to(ends)
        return {part: [row for row in rows if row[0] < ends[part]] for part, rows in reader.rows.items()}
    finally:
        reader.close()


def compare(found: Mapping[Part, list[Row]], seen: Mapping[Part, list[Row]], ledger: Ledger) -> int:
    """Assert that *found* equals what was consumed live and includes every acknowledged record once. Returns the
    count."""
    assert not ledger.failed, ledger.failed[:3]
    total = 0
    for part, rows in found.items():
        wanted = seen[part]
        if rows != wanted:
            odd = sorted(set(rows) ^ set(wanted))[:5]
            raise AssertionError(
                f"{part}: {len(rows)} records, {len(wanted)} were consumed live; first differences: {odd}"
            )
        keys = {offset: key for offset, key, _ in rows}
        assert len(set(keys.values())) == len(rows), f"{part}: a record is duplicated"
        lost = {offset for offset, key in ledger.acknowledged[part].items() if keys.get(offset) != key}
        assert not lost, f"{part}: acknowledged but missing: {sorted(lost)[:5]} of {len(lost)}"
        total += len(rows)
    return total
