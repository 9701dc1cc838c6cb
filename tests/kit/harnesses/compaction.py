"""Compacts a log in the test process, as broker and worker would together, and reads back the result."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from tierd.base.files import Disk
from tierd.config.topic_settings import MIB, TopicSettings
from tierd.storage.compaction.cleaner import Cleaner
from tierd.storage.compaction.job import CleanedGroup, CleanJob, CleanPlan, CleanReport
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.file_names import MAX_OFFSET
from tierd.storage.format.records import Record, iter_records
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.storage.log.log import Log

COMPACTED = TopicSettings(
    cleanup_policy=frozenset({"compact"}),
    internal_segment_bytes=4096,
    index_interval_bytes=256,
    segment_index_bytes=2048,
    min_cleanable_dirty_ratio=0.0,
    file_delete_delay_ms=0,
    remote_storage_enable=False,
    tierd_acks_durability="cache",
)


def run_job(job: CleanJob, disk: Disk | None = None) -> tuple[CleanReport, list[CleanedGroup]]:
    """Write all `.cleaned` files of a job."""
    groups: list[CleanedGroup] = []
    return Cleaner(job, disk or PosixDisk(), groups.append, lambda: False).run(), groups


def flush(log: Log, *, active: bool = False) -> None:
    """Flush the log, because only flushed segments can be compacted."""
    job = log.durability.unflushed(active=active)
    if job is not None:
        job.run()
        log.durability.flushed(job)


def plan(log: Log, now_ms: int, earlier_end: int = 0) -> CleanPlan | None:
    flush(log)
    return log.compaction.plan(earlier_end, now_ms)


def clean(
    log: Log,
    now_ms: int,
    *,
    earlier_end: int = 0,
    keep_deletes_from: int = MAX_OFFSET,
    memory_bytes: int = MIB,
    disk: Disk | None = None,
) -> CleanReport | None:
    """Run one complete compaction pass, if one is due."""
    planned = plan(log, now_ms, earlier_end)
    if planned is None:
        return None
    job = log.compaction.job(
        planned, now_ms=now_ms, keep_deletes_from=keep_deletes_from, memory_bytes=memory_bytes, reserve_bytes=0
    )
    flush(log, active=True)
    report, groups = run_job(job, disk)
    for group in groups:
        assert log.compaction.swap_in(group)
    log.compaction.flush()
    log.compaction.finished(report)
    return report


def batches(directory: Path) -> Iterator[tuple[BatchHeader, bytes]]:
    """Every batch in the `.log` files of a partition."""
    for path in sorted(directory.glob("*.log")):
        raw = path.read_bytes()
        for position, header in iter_batches(raw, str(path)):
            yield header, raw[position : position + header.size_bytes]


def records(directory: Path) -> list[Record]:
    """Return all stored records except transaction markers."""
    return [record for header, raw in batches(directory) if not header.control for record in iter_records(raw, header)]


def markers(directory: Path) -> list[int]:
    """Offsets of the control batches that hold a record."""
    return [header.base_offset for header, _ in batches(directory) if header.control and header.count]


def shapes(directory: Path) -> list[BatchHeader]:
    """Return the batch headers without the fields that a rewrite may change: delete horizon, CRC and compressed
    size."""
    return [
        replace(
            header,
            crc=0,
            size_bytes=0 if header.codec else header.size_bytes,
            base_timestamp_ms=0 if header.delete_horizon else header.base_timestamp_ms,
        )
        for header, _ in batches(directory)
    ]
