"""Records deletes that the bucket refused because of permissions or Object Lock. They are retried after a day."""

import json
import threading
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.catalog.schema import CatalogSegment
from tierd.archive.catalog.segment_lifecycle import CopyState
from tierd.base.clock import format_utc
from tierd.base.ids import ID_CHARS, PartitionId, Uuid
from tierd.base.text import counted
from tierd.remote.status.failures import Failure, Operation
from tierd.remote.store import DeleteOutcome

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
            found = [self._summarize(part) for part in map(_parse_partition_id, sorted(self._parts))]
            return [refused for refused in (*found, self._sweep) if refused is not None]

    def failures(self) -> list[Failure]:
        return [_failure(refused) for refused in self.current()]

    def list_segments(self) -> list[CatalogSegment]:
        with self._lock:
            return [row for part in map(_parse_partition_id, self._parts) for row in self._refused_rows(part)]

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


def _parse_partition_id(name: str) -> PartitionId:
    return PartitionId(Uuid.parse(name[:ID_CHARS]), int(name[ID_CHARS + 1 :]))
