"""Decides whether a target topic would keep the records. No I/O."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from tierd.archive.records.plan import ReadPlan
from tierd.archive.records.selection import Selection
from tierd.base.errors import StartRefused
from tierd.base.text import counted
from tierd.config.cleanup_policy import CleanupPolicy
from tierd.config.value_types import LONG_MAX
from tierd.tools.restore.topic_settings import SkipKind

RENAME_TARGET = "choose another target with --to-topic or --topic-prefix"
_KAFKA_MAX_MESSAGE_BYTES = 1_048_588
_BEFORE, _AFTER, _DIFFERENCE = (f"message.timestamp.{name}.max.ms" for name in ("before", "after", "difference"))


@dataclass(frozen=True, slots=True)
class TargetTopic:
    name: str
    topic_id: str | None
    """None if the cluster has no topic ids, or the topic is only planned."""
    partitions: int
    settings: Mapping[str, str]
    requested: Mapping[str, str] | None = None
    """The settings to create the topic with. None if it exists."""
    refused: Mapping[str, tuple[str, SkipKind]] = field(default_factory=dict)
    """Why this run creates the topic without a setting, by its name."""
    replicas: int | None = None
    """The replication factor. None if the topic is planned with a default that is not readable."""
    requested_replicas: int | None = None
    """The factor to create the topic with. None for the cluster's default."""
    overridden: frozenset[str] = frozenset()
    """The names of the settings that an existing topic sets itself."""

    @property
    def is_planned(self) -> bool:
        return self.requested is not None

    @property
    def is_compacted(self) -> bool:
        return CleanupPolicy.of(self.settings).is_compacted

    @property
    def max_message_bytes(self) -> int:
        return int(self.settings.get("max.message.bytes", _KAFKA_MAX_MESSAGE_BYTES))

    @property
    def max_batch_bytes(self) -> int:
        """A broker also rejects a batch that is larger than a segment."""
        return min(
            self.max_message_bytes, *(self._limit(f"{kind}segment.bytes") or LONG_MAX for kind in ("", "internal."))
        )

    @property
    def retention_bytes(self) -> int | None:
        return self._retention("retention.bytes")

    @property
    def max_age(self) -> tuple[int, str] | None:
        """The age in milliseconds beyond which a record is deleted or rejected, and the setting responsible."""
        limits = {name: self._limit(name) for name in (_BEFORE, _DIFFERENCE)}
        return _lowest(limits | {"retention.ms": self._retention("retention.ms")})

    @property
    def max_lead(self) -> tuple[int, str] | None:
        """How many milliseconds a timestamp may be in the future, and the setting responsible."""
        return _lowest({name: self._limit(name) for name in (_AFTER, _DIFFERENCE)})

    def _retention(self, name: str) -> int | None:
        return self._limit(name) if CleanupPolicy.of(self.settings).may_have_retention else None

    def _limit(self, name: str) -> int | None:
        value = int(self.settings.get(name, -1))
        return value if 0 <= value < LONG_MAX else None


def _lowest(limits: Mapping[str, int | None]) -> tuple[int, str] | None:
    return min(((value, name) for name, value in limits.items() if value is not None), default=None)


def check_target(target: TargetTopic, plans: list[ReadPlan], selection: Selection) -> None:
    """Raise StartRefused for what is certain without reading records. `RecordChecker` finds the rest."""
    needed = max((plan.log.partition + 1 for plan in plans), default=0)
    if target.partitions < needed:
        raise StartRefused(
            f"topic {target.name} has {counted(target.partitions, 'partition')}, but the records keep their partition "
            f"and need {needed}; add partitions to it, select fewer, or {RENAME_TARGET}"
        )
    if target.settings.get("message.timestamp.type") == "LogAppendTime":
        raise StartRefused(
            f"topic {target.name} has message.timestamp.type=LogAppendTime, which would replace every timestamp; "
            f"set it to CreateTime, or {RENAME_TARGET}"
        )
    for plan in plans if target.retention_bytes is not None else ():  # measuring lists the selected segments
        check_size(target, plan.log.partition, _fully_selected_bytes(plan, selection))


def check_size(target: TargetTopic, partition: int, size_bytes: int) -> None:
    if target.retention_bytes is not None and size_bytes > target.retention_bytes:
        raise StartRefused(
            f"topic {target.name} has retention.bytes={target.retention_bytes}, but partition {partition} would get at "
            f"least {size_bytes} bytes, so its oldest records would be deleted at once; set retention.bytes=-1, or "
            "select fewer records"
        )


def check_progress_topic(topic: TargetTopic) -> None:
    """Raise StartRefused unless the topic keeps every checkpoint."""
    if CleanupPolicy.of(topic.settings) is not CleanupPolicy.COMPACT:
        raise StartRefused(
            f"the progress topic {topic.name} must have cleanup.policy=compact, or it could lose progress; "
            "change that, or choose another with --progress-topic"
        )


def target_warnings(target: TargetTopic, partitions: int, archived: Mapping[str, str]) -> Iterator[str]:
    if target.partitions > partitions:
        yield (
            f"{target.name} has {target.partitions} partitions and the archived topic {partitions}, so producers will "
            "send a key to another partition than its replayed records"
        )
    if target.is_compacted and not CleanupPolicy.of(archived).is_compacted:
        yield f"{target.name} is compacted, unlike the archived topic, so it will keep only the last record of each key"


def _fully_selected_bytes(plan: ReadPlan, selection: Selection) -> int:
    """Return the size of the segments that are known to pass all filters."""
    if selection.filters_contents or selection.limit is not None:
        return 0
    return sum(
        segment.size_bytes
        for read in plan.reads
        if (read.start, read.stop) == ((segment := read.row.remote).base, segment.next_base)
        and (selection.since_ms is None or (segment.smallest_timestamp_ms or -1) >= selection.since_ms)
        and (selection.until_ms is None or (segment.largest_timestamp_ms or LONG_MAX) < selection.until_ms)
    )
