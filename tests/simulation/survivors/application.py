"""A read-process-write loop that handles errors as real clients do, and records every response."""

from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum

from simulation import kafka_client
from simulation.kafka.formats import Batch, Record
from simulation.kafka_client import KafkaError
from simulation.kernel import Violation, kernel
from simulation.ledger import Entry
from tierd.protocol.codes import ErrorCode

INPUT = "input", 0
RESULTS = "results"
TIMEOUT_MS = 120_000
"""That of a transaction, and of a request with all its retries."""
_RETRIABLE = (
    ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
    ErrorCode.LEADER_NOT_AVAILABLE,
    ErrorCode.NOT_LEADER_OR_FOLLOWER,
    ErrorCode.REQUEST_TIMED_OUT,
    ErrorCode.COORDINATOR_LOAD_IN_PROGRESS,
    ErrorCode.COORDINATOR_NOT_AVAILABLE,
    ErrorCode.NOT_COORDINATOR,
    ErrorCode.NOT_ENOUGH_REPLICAS,
    ErrorCode.CONCURRENT_TRANSACTIONS,
    ErrorCode.KAFKA_STORAGE_ERROR,
)
_UNKNOWN_PRODUCER = ErrorCode.INVALID_PRODUCER_ID_MAPPING, ErrorCode.UNKNOWN_PRODUCER_ID
_ABORTABLE = ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER, ErrorCode.TRANSACTION_ABORTABLE, ErrorCode.UNKNOWN_PRODUCER_ID
_ABORTABLE_BY_VERSION = {
    1: (*_ABORTABLE, ErrorCode.INVALID_PRODUCER_ID_MAPPING),
    2: (*_ABORTABLE, ErrorCode.INVALID_PRODUCER_EPOCH),
}
"""Version 1 follows librdkafka, and version 2 the Java client. Any other error is fatal."""


class Outcome(Enum):
    OPEN = "never asked to commit"
    UNKNOWN = "asked to commit"
    COMMITTED = "notified that it is committed"
    ABORTED = "notified that it is aborted"


@dataclass(eq=False)
class Transaction:
    group: str
    input_offset: int
    began_ms: int
    entries: list = field(default_factory=list)
    outcome: Outcome = Outcome.OPEN
    commit_ms: int | None = None
    """When the commit was first requested."""

    def set_outcome(self, outcome):
        self.outcome = outcome
        for entry in self.entries:
            entry.may_be_committed = outcome in (Outcome.UNKNOWN, Outcome.COMMITTED)
        kernel.record(self.group, str(self))

    def __str__(self):
        records = ", ".join(map(str, self.entries))
        return f"the transaction for input {self.input_offset} with [{records}] ({self.outcome.value})"


class Application:
    """Its name is its transactional id and its group. After a fatal error, it continues with a new producer.

    Its entries have no `acknowledged_ms`, because the response to a batch promises nothing before the commit.
    """

    def __init__(self, scenario, version):
        self.name = f"application{version}"
        self.transactions = []
        self._scenario = scenario
        self._version = version
        self._producer = None
        self._sequences = Counter()
        self._position = 0
        self._known_mishaps = 0
        """How many mishaps the daemon had recovered from when the producer got its id."""

    def transact(self, partitions, pause=lambda: None, *, commit=True):
        """Process the next input, and call *pause* after each batch. Return whether that has ended without an error."""
        began_ms = kernel.now_ms
        try:
            if self._producer is None:
                self._start_producer()
            transaction = Transaction(self.name, self._position, kernel.now_ms)
            self.transactions.append(transaction)
            try:
                self._run(transaction, partitions, pause, commit=commit)
            except KafkaError as error:
                if error.code not in _ABORTABLE_BY_VERSION[self._version]:
                    raise
                self._require_cause(error, began_ms)
                self._abort_after_error(transaction)
                return False
        except OSError as error:
            self._require_cause(error, began_ms)
            self._producer = None
            kernel.count("application: fatal error")
            return False
        return True

    def _require_cause(self, error, began_ms):
        kernel.record(self.name, f"fails with {error!r}")
        has_timed_out = kernel.now_ms - began_ms >= TIMEOUT_MS
        if not has_timed_out and self._known_mishaps == len(self._scenario.mishaps.times_ms):
            raise Violation(f"25: {self.name} fails with {error!r}, although its producer has seen no mishap")

    def _start_producer(self):
        self._begin_epoch(self._call(self._request_producer))
        self._position = self._call(kafka_client.committed_offset, self.name, *INPUT) or 0
        kernel.record(self.name, f"is producer {self._producer}, and resumes at input {self._position}")

    def _request_producer(self, node):
        self._known_mishaps = self._scenario.mishaps.count_recovered()
        return kafka_client.init_producer(node, self.name, TIMEOUT_MS)

    def _begin_epoch(self, producer):
        self._producer = producer
        self._sequences.clear()

    def _run(self, transaction, partitions, pause, *, commit):
        for partition in partitions:
            self._send(transaction, partition)
            pause()
        requests = {1: kafka_client.commit_offset_in_transaction, 2: kafka_client.commit_offset_in_transaction_v2}
        self._call(requests[self._version], self.name, self._producer, self.name, INPUT, self._position + 1)
        if commit:
            transaction.commit_ms = kernel.now_ms
            transaction.set_outcome(Outcome.UNKNOWN)
        self._end(commit=commit)
        transaction.set_outcome(Outcome.COMMITTED if commit else Outcome.ABORTED)
        self._position += commit

    def _send(self, transaction, partition):
        now_ms = kernel.now_ms
        value = f"v{self._version}.{len(self.transactions)}.{len(transaction.entries)}".encode()
        entry = Entry(RESULTS, partition, b"k", value, now_ms, is_transactional=True, may_be_committed=False)
        entry.transaction = transaction
        is_first = all(earlier.partition != partition for earlier in transaction.entries)
        transaction.entries.append(self._scenario.ledger.add(entry))
        batch = Batch(
            base=0,
            stop=1,
            leader_epoch=0,
            records=(Record(0, now_ms, entry.key, value),),
            max_timestamp_ms=now_ms,
            producer_id=self._producer[0],
            producer_epoch=self._producer[1],
            sequence=self._sequences[partition],
            is_transactional=True,
        )
        if self._version == 1 and is_first:
            self._call(kafka_client.add_partition, self.name, self._producer, RESULTS, partition)
        requests = {1: kafka_client.produce, 2: kafka_client.produce_in_transaction_v2}
        entry.offset = self._call(requests[self._version], RESULTS, partition, batch, self.name)
        self._sequences[partition] += 1

    def _end(self, *, commit):
        if self._version == 1:
            self._call(kafka_client.end_transaction, self.name, self._producer, commit=commit)
        else:
            self._begin_epoch(self._call(kafka_client.end_transaction_v2, self.name, self._producer, commit=commit))

    def _abort_after_error(self, transaction):
        """In version 1, the abort succeeds if the producer gets a new epoch, even if its id was unknown."""
        try:
            self._end(commit=False)
        except KafkaError as error:
            if self._version != 1 or error.code not in _UNKNOWN_PRODUCER:
                raise
        if self._version == 1:
            self._begin_epoch(self._call(kafka_client.bump_epoch, self.name, self._producer, TIMEOUT_MS))
        transaction.set_outcome(Outcome.ABORTED)
        kernel.count("application: abortable error")

    def _call(self, request, *arguments, **options):
        """Repeat a request after a lost connection or a retriable error. Raise OSError."""
        deadline_ms = kernel.now_ms + TIMEOUT_MS
        backoff_s = 0.05
        while True:
            try:
                return request(self._scenario.owner, *arguments, **options)
            except OSError as error:
                is_retriable = not isinstance(error, KafkaError) or error.code in _RETRIABLE
                if not is_retriable or kernel.now_ms >= deadline_ms:
                    raise
            kernel.sleep(backoff_s)
            backoff_s = min(2 * backoff_s, 1)
            self._scenario.supervise()
            with suppress(OSError):
                kafka_client.find_transaction_coordinator(self._scenario.owner, self.name)
