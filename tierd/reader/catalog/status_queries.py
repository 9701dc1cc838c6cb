"""What the catalog contributes to the status, including the deletes that the bucket has refused."""

import json
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

from tierd.base.clock import format_utc
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, uncovered
from tierd.base.text import counted
from tierd.config.topic_settings import DAY_MS
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.lost_segments import LostSegments
from tierd.reader.catalog.schema import CatalogSegment, CopyState
from tierd.remote.format.failures import Failure, Operation
from tierd.remote.format.views import RemotePartition
from tierd.remote.store import DeleteOutcome


# --- The parts of the status document that come from the catalog alone, whether the daemon runs or not.
@dataclass(frozen=True, slots=True, kw_only=True)
class DeletedTopic:
    """A deleted topic whose segments are still in the bucket. Field names are JSON keys."""

    topic: str
    topic_id: str
    partitions: int
    remote_bytes: int
    deleted_ms: int
    due_ms: int
    """When `tierd.delete.delay.ms` has passed for all its segments."""


def list_deleted_topics(catalog: Catalog) -> tuple[DeletedTopic, ...]:
    """Return the topics that are pending deletion, most recently deleted first. Blocking."""
    return tuple(
        DeletedTopic(
            topic=topic,
            topic_id=str(topic_id),
            partitions=partitions,
            remote_bytes=size_bytes,
            deleted_ms=deleted_ms,
            due_ms=deleted_ms + delay_ms,
        )
        for topic, topic_id, partitions, deleted_ms, size_bytes, delay_ms in catalog.deleted_topics_with_segments(
            DAY_MS
        )
    )


def read_uploaded_partition(catalog: Catalog, losses: LostSegments, part: PartitionId) -> RemotePartition:
    """Return the remote state of a partition from the catalog of its uploader, with the losses that it records."""
    remote = catalog.remote_partition(part)
    return replace(
        remote,
        lost=tuple(sorted((*losses.ranges(part), *_iter_open_holes(catalog, part, remote.log_start or 0)))),
        accepted=list_accepted_gaps(catalog, part),
        purged=catalog.purged.spans(part),
        never_uploaded=tuple(span for span in catalog.never_uploaded.spans(part) if span[1] > (remote.log_start or 0)),
        is_loading=not catalog.is_loaded(part),
    )


def _iter_open_holes(catalog: Catalog, part: PartitionId, log_start: int) -> Iterator[Span]:
    if holes := catalog.holes.spans(part):
        closed = [*catalog.list_spans(part), *list_accepted_gaps(catalog, part)]
        for start, stop in holes:
            yield from uncovered(closed, max(start, log_start), stop)


def describe_missing_keys(catalog: Catalog, key_ids: Iterable[str]) -> str | None:
    """Return the problem to report if a loaded segment is encrypted with a key other than *key_ids*."""
    if missing := sorted(set(catalog.list_key_ids()).difference(key_ids)):
        return f"cannot read segments encrypted with {', '.join(missing)}; check remote.encryption.key.files"
    return None


def read_scanned_partition(catalog: Catalog, part: PartitionId) -> RemotePartition:
    """Return the remote state of a partition from the catalog of a bucket scan, which has only readable segments."""
    remote = catalog.remote_partition(part)
    lost = uncovered(catalog.list_spans(part), remote.log_start or 0, remote.copied_to or 0)
    return replace(remote, lost=tuple(lost), purged=catalog.purged.spans(part))


def list_accepted_gaps(catalog: Catalog, part: PartitionId) -> tuple[tuple[int, int], ...]:
    """Return the value of `RemoteStatus.accepted_gaps`."""
    return (*catalog.gaps.spans(part), *((gap.start, gap.stop) for gap in catalog.list_dropped(part)))


# --- Records deletes that the bucket refused because of permissions or Object Lock. They are retried after a day.
_META_KEY = "refused_deletes"
REFUSED_RETRY_MS = 86_400_000


@dataclass(frozen=True, slots=True, kw_only=True)
class RefusedDelete:
    """The refused deletes of one partition or of the sweep."""

    where: str
    """The partition, as in "orders-0", or the text "the sweep"."""
    objects: str
    """A description such as "3 segments"."""
    bytes: int
    why: str
    until_ms: int | None
    """The end of the object lock, if the server reported it."""
    again_ms: int
    """The time of the next attempt."""
    topic: str | None = None
    partition: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchRefusal:
    key: str
    why: str
    until_ms: int | None

    @classmethod
    def of(cls, outcomes: Iterable[DeleteOutcome]) -> BatchRefusal | None:
        """Return the first refusal among *outcomes*, with the latest lock expiry of any of them."""
        refused = [outcome for outcome in outcomes if outcome.refused is not None]
        if not refused:
            return None
        until_ms = max((outcome.until_ms for outcome in refused if outcome.until_ms is not None), default=None)
        return cls(key=refused[0].key, why=refused[0].refused or "", until_ms=until_ms)


class RefusedDeletes:
    """Tracks the deletes that the bucket has refused, and when to retry them. Stored in the catalog. Thread-safe."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._lock = threading.Lock()
        stored = json.loads(catalog.get(_META_KEY) or "{}")
        self._parts: dict[str, dict[str, Any]] = stored.get("parts", {})
        """For each partition: `why`, `until_ms`, and in `due` the retry times that identify its refused segments."""
        self._sweep: RefusedDelete | None = RefusedDelete(**stored["sweep"]) if stored.get("sweep") else None

    def record_batch(self, refusals: Mapping[PartitionId, BatchRefusal | None], due_ms: int) -> None:
        """Record the result of one batch of deletes for each of its partitions. None means that all succeeded."""
        with self._lock:
            changed = {part: refusal for part, refusal in refusals.items() if refusal or str(part) in self._parts}
            for part, refusal in changed.items():
                self._record(part, refusal, due_ms)
            if changed:
                self._save()

    def _record(self, part: PartitionId, refusal: BatchRefusal | None, due_ms: int) -> None:
        if refusal is not None:
            due = self._parts.get(str(part), {}).get("due", [])
            self._parts[str(part)] = {"due": [*due, due_ms], "why": refusal.why, "until_ms": refusal.until_ms}
            pending = {row.due_ms for row in self._refused_rows(part)}
            self._parts[str(part)]["due"] = sorted(pending | {due_ms})
        elif not self._refused_rows(part):
            del self._parts[str(part)]

    def record_sweep(self, swept: RefusedDelete | None) -> None:
        with self._lock:
            if swept != self._sweep:
                self._sweep = swept
                self._save()

    def current(self) -> list[RefusedDelete]:
        with self._lock:
            found = [self._summarize(part) for part in map(PartitionId.parse, sorted(self._parts))]
            return [refused for refused in (*found, self._sweep) if refused is not None]

    def failures(self) -> list[Failure]:
        return [_failure(refused) for refused in self.current()]

    def list_segments(self) -> list[CatalogSegment]:
        with self._lock:
            return [row for part in map(PartitionId.parse, self._parts) for row in self._refused_rows(part)]

    def _summarize(self, part: PartitionId) -> RefusedDelete | None:
        record, rows = self._parts[str(part)], self._refused_rows(part)
        if not rows:
            return None
        return RefusedDelete(
            where=f"{rows[0].remote.topic}-{part.partition}",
            objects=counted(len(rows), "segment"),
            bytes=sum(row.remote.size_bytes for row in rows),
            why=record["why"],
            until_ms=record["until_ms"],
            again_ms=min(row.due_ms for row in rows if row.due_ms is not None),
            topic=rows[0].remote.topic,
            partition=part.partition,
        )

    def _refused_rows(self, part: PartitionId) -> Sequence[CatalogSegment]:
        """Return the refused segments. Superseded segments are also DELETE_STARTED, but have other due times."""
        due = set(self._parts[str(part)]["due"])
        return [row for row in self._catalog.segments(part, CopyState.DELETE_STARTED) if row.due_ms in due]

    def _save(self) -> None:
        sweep = None if self._sweep is None else asdict(self._sweep)
        self._catalog.put(_META_KEY, json.dumps({"parts": self._parts, "sweep": sweep}))


def _failure(refused: RefusedDelete) -> Failure:
    locked = "" if refused.until_ms is None else f"; locked until {format_utc(refused.until_ms)}"
    error = f"{refused.objects}: {refused.why}{locked}"
    return Failure(operation=Operation.REFUSED_DELETE, error=error, topic=refused.topic, partition=refused.partition)
