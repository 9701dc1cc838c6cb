"""Builds or extends the key index of a topic, one partition after another. Blocking."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import tee

from tierd.archive.inventory.temporary_inventory import open_inventory
from tierd.archive.key_index.format import IndexedRange
from tierd.archive.key_index.objects import HashSecret, group_index_objects
from tierd.archive.records.archive_reader import ArchiveReader
from tierd.archive.records.downloads import ReadAhead
from tierd.archive.records.events import UNREADABLE, MissingRecords, explain
from tierd.archive.records.plan import SegmentRead
from tierd.archive.records.selection import Selection
from tierd.base.ids import PartitionId
from tierd.config.model import Settings
from tierd.remote.errors import NotFound
from tierd.remote.store_factory import Bucket
from tierd.remote.transfer.priority import Priority
from tierd.remote.wrappers.read_only import ReadOnlyStore
from tierd.tiering.indexing.partition_index import PartitionIndex
from tierd.tiering.indexing.range_hasher import hash_ranges
from tierd.tiering.indexing.report import IndexReport

_WINDOW_BYTES = 16 * 1024 * 1024
"""One thread hashes the keys, so a larger window would only hold more memory."""

ProgressCallback = Callable[[int, int, int], None]
"""Takes a partition, and how many of its bytes are read and are to be read."""


@contextmanager
def open_for_indexing(settings: Settings, url: str) -> Iterator[tuple[Bucket, ArchiveReader]]:
    """Yield the writable bucket, and a reader that shares its connections."""
    with open_inventory(settings, url) as inventory:
        assert isinstance(inventory.bucket.store, ReadOnlyStore)
        yield replace(inventory.bucket, store=inventory.bucket.store.plain), ArchiveReader(inventory)


def index_topic(
    bucket: Bucket,
    archive: ArchiveReader,
    name: str,
    partitions: tuple[int, ...] | None = None,
    *,
    dry_run: bool = False,
    check: bool = False,
    on_progress: ProgressCallback = lambda *_: None,
    on_planned: Callable[[SegmentRead], object] = lambda _: None,
    on_missing: Callable[[Sequence[MissingRecords]], object] = lambda _: None,
) -> IndexReport:
    """Index what *archive* finds of a topic, and write to *bucket*. Raises UsageError and the store's errors.

    A dry run passes each read that it omits to *on_planned*. *on_missing* gets each partition's unreadable offsets.
    """
    topic, report = archive.topic(name), IndexReport()
    logs = [plan.log for plan in archive.read(name, Selection(partitions=partitions)).plans]
    folder = bucket.keys.index_prefix(topic.original_name, topic.topic_id)
    listed = group_index_objects(bucket.keys, bucket.store.list(folder))
    while logs:
        log = logs.pop(0)  # which frees its segments afterwards
        head = archive.inventory.heads.get(PartitionId(topic.topic_id, log.partition))
        index = PartitionIndex(bucket, topic, log, 0 if head is None else head.erased_end, listed[log.partition])
        index.load(check=check)
        if dry_run:
            for read in index.find_unindexed(index.plan()):
                on_planned(read)
                report.segments += 1
                report.source_bytes += read.size_bytes
        else:
            on_missing(_extend(archive.inventory.bucket, index, report, on_progress))
        index.add_totals(report)
    return report


def _extend(
    bucket: Bucket, index: PartitionIndex, report: IndexReport, on_progress: ProgressCallback
) -> list[MissingRecords]:
    """Report and return the offsets that cannot be read, but raise the errors of writing the index."""
    plan = index.plan()
    log, before_bytes, total_bytes = plan.log, report.source_bytes, plan.size_bytes
    missing: list[MissingRecords] = []

    def count_bytes(size_bytes: int) -> None:
        report.source_bytes += size_bytes
        on_progress(log.partition, report.source_bytes - before_bytes, total_bytes)

    def read_ranges(read: SegmentRead) -> Iterator[tuple[IndexedRange, bytes, HashSecret]]:
        segment, offset = read.row.remote, read.start
        try:
            secret = HashSecret.derive(bucket.ring, segment.key_id, segment.part.topic_id)
            for item, hashes in hash_ranges(read, downloads, secret.value):
                yield item, hashes, secret
                offset = item.stop
            report.segments += 1
        except UNREADABLE as error:
            cause, detail = explain(error)
            if missing and (missing[-1].stop, missing[-1].detail) == (offset, detail):
                offset = missing.pop().start
            missing.append(MissingRecords(log.topic, log.partition, offset, read.stop, cause, detail))

    group, (reads, ahead) = bucket.transfers.group(Priority.BULK), tee(index.find_unindexed(plan))
    downloads = ReadAhead(bucket, group, ahead, count_bytes, _WINDOW_BYTES)
    try:
        index.delete_unused()
        for read in reads:
            for found in read_ranges(read):
                index.add(*found)
        index.flush()
    except NotFound as error:
        report.add_problem(f"{error}; it was deleted while it was being indexed, so repeat the command")
    finally:
        group.shutdown(wait=False, cancel_futures=True)
    for problem in (*missing, *index.problems):
        report.add_problem(problem)
    return missing
