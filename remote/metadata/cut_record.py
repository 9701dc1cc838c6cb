"""The cut at which own mode has continued the archive of a Kafka cluster, stored as `tierd/cut.json`.

It is written once, when the records after the cut are in their displaced topics, and before any log is truncated. An
interrupted promotion continues from it on any host. `tierd/tools/restore/in_place/procedure.py` explains the rule.
"""

from base64 import b64decode
from dataclasses import dataclass

from tierd.base.ids import PartitionId
from tierd.remote.errors import NotFound
from tierd.remote.metadata.claims import TopicStart
from tierd.remote.metadata.json_document import DocumentCodec, Id
from tierd.remote.object_keys import Keys
from tierd.remote.store import ObjectStore


@dataclass(frozen=True, slots=True, kw_only=True)
class TruncatedLog:
    """A partition that had offsets after the cut, in the bucket or on the mirror's disk."""

    topic: str
    topic_id: Id
    partition: int
    end: int
    kept_segments: tuple[Id, ...] = ()
    """The segments whose records after `end` are in the displaced topic, so that they can be deleted."""
    has_losses: bool = False
    """Whether the bucket lacks records that the mirror's disk may have."""

    @property
    def part(self) -> PartitionId:
        return PartitionId(self.topic_id, self.partition)


@dataclass(frozen=True, slots=True, kw_only=True)
class EndedTopic:
    topic: str
    topic_id: Id


@dataclass(frozen=True, slots=True, kw_only=True)
class CutRecord:
    time_ms: int
    topics: tuple[TopicStart, ...]
    """Where each log continues."""
    truncated: tuple[TruncatedLog, ...] = ()
    ended_topics: tuple[EndedTopic, ...] = ()
    """The topics that did not exist at the cut. They stay in the bucket, but are not served."""
    groups: str | None = None
    """The group offsets at the cut: a group file in Base64."""
    notes: tuple[str, ...] = ()
    """What the operator must know about the cut."""

    @property
    def group_file(self) -> bytes | None:
        return None if self.groups is None else b64decode(self.groups)


CUT_RECORD = DocumentCodec(CutRecord)


def read_cut_record(store: ObjectStore, keys: Keys) -> CutRecord | None:
    """Raises CorruptFile, NewerFormat, RemoteUnavailable."""
    try:
        return CUT_RECORD.get(store, keys.cut_record)[0]
    except NotFound:
        return None
