"""The parts of the status document that come from the catalog alone, whether the daemon runs or not."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.catalog.lost_segments import LostSegments
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, uncovered
from tierd.config.topic_settings import DAY_MS
from tierd.remote.status.views import RemotePartition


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
