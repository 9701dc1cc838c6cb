"""What the daemon has acknowledged to its clients and its operator. It imports nothing of tierd."""

from dataclasses import dataclass, field


@dataclass(eq=False)
class Record:
    topic: str
    partition: int
    offset: int
    key: bytes
    value: bytes
    """Unique in the ledger."""
    acknowledged_us: int
    is_aborted: bool = False
    marker_offset: int | None = None
    """Of its transaction. Without the marker, no reader can tell that it was committed."""
    deleted_by: str | None = None
    """The request after which no reader may return it."""
    may_be_removed: bool = False
    """By compaction or by its topic's retention."""
    is_in_source: bool = False
    """Whether a mirror can fetch it again."""
    is_local: bool = False
    """This field and the next two describe the time of the mishap."""
    is_uploaded: bool = False
    is_known_to_bucket: bool = False
    """Whether an upload or a claim covers its offset."""

    @property
    def place(self):
        return self.topic, self.partition

    @property
    def must_be_readable(self):
        return not (self.is_aborted or self.deleted_by or self.may_be_removed)


@dataclass(frozen=True)
class Commit:
    """A group's offset in partition 0 of `topic`."""

    topic: str
    offset: int | None
    """None if the group was deleted."""
    stored_at: int
    """The offset of its record in `__consumer_offsets`."""


@dataclass
class Ledger:
    records: list[Record] = field(default_factory=list)
    """In the order of their acknowledgement."""
    topics: dict[str, int] = field(default_factory=dict)
    """The partition count of each topic that was not deleted."""
    deleted_topics: set[str] = field(default_factory=set)
    groups: dict[str, Commit] = field(default_factory=dict)

    @property
    def places(self):
        return [(topic, partition) for topic, count in self.topics.items() for partition in range(count)]

    def of(self, topic, partition):
        return [record for record in self.records if record.place == (topic, partition)]

    def delete_records(self, topic, request, below=2**63):
        for record in self.records:
            if record.topic == topic and record.offset < below:
                record.deleted_by = record.deleted_by or request
