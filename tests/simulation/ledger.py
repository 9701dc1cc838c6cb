"""What the clients have written, what tierd has reported about it, and what may have been removed."""

from collections import defaultdict
from dataclasses import dataclass

from simulation.kernel import kernel

_TAKEOVER_MS = 120_000
"""Of takeovers that begin within this time, any may win."""


@dataclass(eq=False)
class Entry:
    """A data record. Its value is unique."""

    topic: str
    partition: int
    key: bytes
    value: bytes
    timestamp_ms: int
    offset: int | None = None
    """None if the write was not acknowledged."""
    is_transactional: bool = False
    may_be_committed: bool = True
    """False until a client has asked to commit its transaction."""
    archived_by: str | None = None
    """The first report that it is in the bucket."""
    is_stable: bool = False
    """Whether it is committed, and a report covers the markers of all transactions that began up to its offset."""
    removed_by: str | None = None
    """Why it need not be readable."""
    damaged_by: str | None = None
    """The mishap after which it need not be readable, if tierd reports that."""
    run_started_ms: int = 0
    """When the daemon that received it was started."""
    acknowledged_ms: int | None = None
    """A time by which it had been acknowledged."""
    node: str | None = None
    """In own mode, the node that received it."""
    is_deleted_in_kafka: bool = False
    is_compacted_in_kafka: bool = False
    is_erased: bool = False
    """Whether a completed erasure covers it, so that it must not be readable."""

    def __str__(self):
        return f"{self.value.decode()} ({self.topic}-{self.partition} offset {self.offset})"


class Ledger:
    def __init__(self):
        self.entries = {}
        """By value."""
        self.topics = {}
        """The partition count of each topic, by the name under which `tierd cat` finds it."""
        self.retention_ms = {}
        self.deleted_topics = set()
        self.accepted_losses = set()
        """The partitions, as `topic-0`, that have an accepted gap."""
        self.damaged_objects = set()
        """The keys of manifests that a mishap has damaged. Only some readers need a manifest."""
        self.deleted_below = defaultdict(int)
        """The highest offset that an erasure has named, by topic and partition."""
        self.deletions = defaultdict(list)
        """The DeleteRecords requests in own mode: the offset, and the start of the daemon. They spare later owners."""
        self.takeovers = []
        """The start time and the node of each takeover."""
        self.spliced_at = {}
        """By topic and partition, the offset below which the archive may keep records that an election discarded."""

    def add(self, entry):
        assert entry.value not in self.entries
        self.entries[entry.value] = entry
        return entry

    def identify(self, topic, value):
        """Return the key in `entries` of a value that a reader has found in *topic*."""
        return value

    def of(self, topic, partition):
        return [entry for entry in self.entries.values() if (entry.topic, entry.partition) == (topic, partition)]

    def report_archived(self, entries, reporter):
        for entry in entries:
            if entry.archived_by is None:
                entry.archived_by = f"{reporter} at {kernel.format_time()}"

    def is_removable(self, entry):
        return entry.damaged_by is not None or self.is_removable_on_request(entry)

    def is_removable_on_request(self, entry):
        retention_ms = self.retention_ms.get(entry.topic)
        return (
            entry.removed_by is not None
            or entry.topic in self.deleted_topics
            or entry.offset < self.deleted_below[entry.topic, entry.partition]
            or any(
                entry.offset < offset and entry.run_started_ms <= started_ms
                for offset, started_ms in self.deletions[entry.topic, entry.partition]
            )
            or (retention_ms is not None and entry.timestamp_ms + retention_ms < kernel.now_ms)
        )

    def list_written(self):
        """Return the acknowledged records that a complete read must either return or account for."""
        return [entry for entry in self.entries.values() if entry.acknowledged_ms is not None]

    def may_be_discarded(self, entry):
        """Whether it can have left the log before its upload: by compaction, or because its owner was replaced."""
        if self.is_removable(entry) or entry.is_compacted_in_kafka:
            return True
        if entry.offset < self.spliced_at.get((entry.topic, entry.partition), 0):
            return True  # the manual's limit: discarded records keep these offsets
        last_ms = max((at_ms for at_ms, _ in self.takeovers), default=0)
        contenders = {node for at_ms, node in self.takeovers if at_ms > last_ms - _TAKEOVER_MS}
        return entry.run_started_ms < last_ms or bool(contenders - {entry.node})

    def expected(self, *, committed):
        """Return the entries that a reader must find, unless they are removable by the time it has finished."""
        entries = self.entries.values()
        with_transactions = {
            (entry.topic, entry.partition) for entry in entries if committed and entry.is_transactional
        }
        return [
            entry
            for entry in entries
            if entry.archived_by and (entry.is_stable or (entry.topic, entry.partition) not in with_transactions)
        ]
