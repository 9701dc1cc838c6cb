"""Applies Kafka's rules to the entries of one partition of `__consumer_offsets`. Pure.

A transactional batch takes effect with its producer's next marker, if that is a commit. Of the offsets in effect for a
group and partition, the one whose batch is last in the log wins, wherever its marker is.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from tierd.config.topic_settings import DAY_MS
from tierd.remote.metadata.commit_files import CommitBatch, Entry, TransactionMarker

OffsetKey = tuple[str, str, int]
"""The group, topic and partition."""

_KEEP_TOMBSTONES_MS = 2 * DAY_MS


class Commit(NamedTuple):
    batch: CommitBatch
    marker: TransactionMarker | None
    """None for a batch without a transaction, or of an open one."""

    @property
    def is_transactional(self) -> bool:
        return self.batch.producer_id is not None

    @property
    def is_open(self) -> bool:
        return self.is_transactional and self.marker is None

    @property
    def is_aborted(self) -> bool:
        return self.marker is not None and not self.marker.is_commit


def iter_newest_first(entries: Sequence[Entry]) -> Iterator[Commit]:
    next_markers: dict[int | None, TransactionMarker] = {}
    for entry in reversed(entries):
        if isinstance(entry, TransactionMarker):
            next_markers[entry.producer_id] = entry
        else:
            yield Commit(entry, next_markers.get(entry.producer_id))


def compact(entries: Sequence[Entry]) -> list[Entry]:
    """Keep only the offsets that are in effect, with their markers, and those that may still take effect."""
    kept: dict[int, Entry] = {}
    decided: set[OffsetKey] = set()
    for commit in iter_newest_first(entries):
        if commit.is_aborted:
            continue
        batch, marker = commit
        latest = {item[:3]: item for item in batch.offsets if item[:3] not in decided}
        if not commit.is_open:
            decided.update(latest)
        keeps_tombstones = entries[-1].time_ms - batch.time_ms < _KEEP_TOMBSTONES_MS
        if offsets := tuple(item for item in latest.values() if item.offset is not None or keeps_tombstones):
            kept[batch.base_offset] = batch._replace(offsets=offsets)
            if marker is not None:
                kept[marker.base_offset] = marker
    return [kept[offset] for offset in sorted(kept)]
