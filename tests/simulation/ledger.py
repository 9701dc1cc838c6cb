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
    is_committed: bool = False
    """Whether it is transactional, and the commit has been acknowledged."""
    transaction: object = None
    """What the records of one transaction share."""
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
    appended_ms: int | None = None
    """When Kafka appended it. Retention goes by this time if the timestamp is later."""
    node: str | None = None
    """In own mode, the node that received it."""
    is_deleted_in_kafka: bool = False
    is_erased: bool = False
    """Whether a completed erasure covers it, so that it must not be readable."""

    def __str__(self):
        return f"{(self.value or b'a tombstone').decode()} ({self.topic}-{self.partition} offset {self.offset})"


class Ledger:
    def __init__(self):
        self.entries = {}
        """By value."""
        self.topics = {}
        """The partition count of each topic, by the name under which `tierd cat` finds it."""
        self.retention_ms = {}
        self.compacted = set()
        """The topics that tierd itself compacts."""
        self.deleted_topics = set()
        self.accepted_losses = set()
        """The partitions, as `topic-0`, that have an accepted gap."""
        self.damaged_objects = set()
        """The keys of manifests that a mishap has damaged. Only some readers need a manifest."""
        self.deleted_below = defaultdict(int)
        """The highest offset that an erasure has named, by topic and partition."""
        self.deletions = defaultdict(list)
        """The DeleteRecords requests in own mode: the offset, and the start of the daemon. They spare later owners."""
        self.key_erasures = []
        """A `KeyErasure` for each run of `tierd erase --key`."""
        self.takeovers = []
        """The start time and the node of each takeover."""
        self.observers = []
        """Functions that update the entries from the disks of the hosts."""
        self.monitor = None
        """The `PromiseMonitor`, if the scenario has one."""

    def refresh(self):
        for observe in self.observers:
            observe()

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
        new = [entry for entry in entries if entry.archived_by is None]
        for entry in new:
            entry.archived_by = f"{reporter} at {kernel.format_time()}"
        if self.monitor is not None:
            self.monitor.require(new, f"which was reported by {reporter}")

    def is_removable(self, entry):
        return entry.damaged_by is not None or self.is_removable_on_request(entry)

    def is_removable_on_request(self, entry):
        return (
            entry.removed_by is not None
            or entry.topic in self.deleted_topics
            or entry.offset < self.deleted_below[entry.topic, entry.partition]
            or any(
                entry.offset < offset and entry.run_started_ms <= started_ms
                for offset, started_ms in self.deletions[entry.topic, entry.partition]
            )
            or self.has_expired(entry)
            or self.may_be_compacted(entry)
            or self.may_have_erased_key(entry)
        )

    def may_have_erased_key(self, entry):
        return any(erasure.may_remove(entry) for erasure in self.key_erasures)

    def had_transactions(self, topic):
        return any(entry.transaction is not None for entry in self.entries.values() if entry.topic == topic)

    def has_expired(self, entry):
        retention_ms = self.retention_ms.get(entry.topic)
        aged_from_ms = min(entry.timestamp_ms, entry.appended_ms or entry.acknowledged_ms or entry.timestamp_ms)
        return retention_ms is not None and aged_from_ms + retention_ms < kernel.now_ms

    def may_be_compacted(self, entry):
        """The final value of a key must stay. A write that was not acknowledged may be at any offset."""
        if entry.topic not in self.compacted:
            return False
        is_aborted = entry.is_transactional and not entry.is_committed
        others = (other for other in self.of(entry.topic, entry.partition) if other.key == entry.key)
        return is_aborted or any(
            other.may_be_committed and (other.offset is None or other.offset > entry.offset) for other in others
        )

    def has_hidden_damage(self, topic, partition, start, stop):
        """Whether `verify` may fail these offsets although they are readable.

        Only some readers need a manifest, and the write-ahead log may still have the records of a damaged segment.
        """
        name = topic.partition(".")[0]
        places = (key.split("/") for key in self.damaged_objects)
        return any(at[0][:-23] == name and int(at[1]) == partition and int(at[2][:20]) < stop for at in places)

    def follow_cluster(self):
        """Record what Kafka has got since the last call. In own mode, the clients record their writes themselves."""

    def list_written(self):
        """Return the acknowledged records that a complete read must either return or account for."""
        self.refresh()
        return [entry for entry in self.entries.values() if entry.acknowledged_ms is not None]

    def may_be_discarded(self, entry):
        """Whether it need never reach the archive. A takeover gives up what the replaced owner had not uploaded."""
        if self.is_removable(entry):
            return True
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
