"""The list of current partition problems, shared by `tierd status`, /health and the metrics."""

from collections.abc import Iterator

from tierd.broker.common.tasks import iter_yielding
from tierd.broker.monitoring.refused_writes import find_failed_log, iter_unwritable_partitions
from tierd.broker.partitions.gap_resolver import list_logged_gaps
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.status.problems import Problem, ProblemKind
from tierd.status.stored_problems import StoredOffsets, find_stored_problems
from tierd.storage.logdir.log_directory import NO_TOPIC_ID

PARTITIONS_PER_TURN = 25
"""The number of partitions to examine before yielding to the event loop."""
_NO_ID = (
    f"{NO_TOPIC_ID}; if Kafka never assigned one, stop tierd and run `tierd assign-ids`; otherwise start with the "
    "--state and --remote that belong to this directory, or restore the file (docs/setup/import.md)"
)


def list_problems(partitions: PartitionManager) -> list[Problem]:
    """Return all current problems. Fast and free of side effects. Event loop thread only."""
    now_ms = partitions.clock.monotonic_ms()
    served = (*partitions, *partitions.read_only)
    found = [problem for partition in served for problem in _partition_problems(partitions, partition, now_ms)]
    return _complete_problems(partitions, found)


async def scan_problems(partitions: PartitionManager) -> list[Problem]:
    """Like `list_problems`, but yield to the event loop regularly."""
    now_ms, found = partitions.clock.monotonic_ms(), list[Problem]()
    async for partition in iter_yielding((*partitions, *partitions.read_only), PARTITIONS_PER_TURN):
        found += _partition_problems(partitions, partition, now_ms)
    return _complete_problems(partitions, found)


def _complete_problems(partitions: PartitionManager, found: list[Problem]) -> list[Problem]:
    if partitions.repair_log.has_losses:
        found += partitions.repair_log.list_problems(partitions.list_topic_ids())
    return sorted((*found, *_availability_problems(partitions)), key=lambda problem: (problem.where, problem.kind))


def _partition_problems(partitions: PartitionManager, partition: Partition, now_ms: int) -> Iterator[Problem]:
    yield from find_stored_problems(collect_stored_offsets(partition, is_mirrored=partitions.defaults.mirrored))
    if (failed := find_failed_log(partition)) is not None:
        yield failed
    for kind, detail in _runtime_problems(partition, now_ms):
        yield Problem.of_partition(kind, partition.name, detail)
    for load_error in partition.load_errors:
        replayed = (partition.log.log_start, partition.log.log_end)
        yield Problem.of_partition(ProblemKind.UNREADABLE, partition.name, load_error, replayed)


def collect_stored_offsets(partition: Partition, *, is_mirrored: bool = False) -> StoredOffsets:
    local_log = partition.log
    remote = partition.remote
    lost = remote.lost if remote is not None and partition.archived else ()
    return StoredOffsets(
        name=partition.name,
        remote=remote,
        local_start=local_log.local_start,
        gaps=local_log.gaps,
        unresolved=local_log.found_gaps,
        logged=list_logged_gaps(partition),
        undecided=local_log.undecided_ranges,
        accepted_locally=[(gap.start, gap.stop) for gap in local_log.accepted_gaps],
        is_mirrored=is_mirrored,
        is_tiered=partition.tiered,
        is_bucket_only=partition.archived,
        is_upload_disabled=local_log.settings.remote_log_copy_disable,
        awaited_starts=[start for start, _ in lost if local_log.remote_end(start, committed=False) == start],
    )


def _runtime_problems(partition: Partition, now_ms: int) -> Iterator[tuple[ProblemKind, str]]:
    """Yield the problems that only a running daemon knows."""
    local_log = partition.log
    if partition.view_error is not None:
        yield ProblemKind.UNREADABLE, f"offset {local_log.log_start}: {partition.view_error}"
    elif partition.corrupt_reads and (read := partition.corrupt_reads.find_first(local_log.log_start)) is not None:
        yield ProblemKind.UNREADABLE, f"offset {read.offset}: {read.detail}"
    frozen = partition.frozen_read
    if frozen is not None and frozen.offset >= local_log.log_start and frozen.is_recent(now_ms):
        yield ProblemKind.FROZEN, f"offset {frozen.offset}: {frozen.detail}"
    if partition.is_remote_unavailable(now_ms):
        yield ProblemKind.REFUSED, "remote reads have gone unanswered for 30 s, so fetches fail"
    if (reason := local_log.compaction.problem) is not None:
        yield ProblemKind.UNCLEANABLE, f"compaction failed: {reason}"


def _availability_problems(partitions: PartitionManager) -> Iterator[Problem]:
    yield from iter_unwritable_partitions(partitions)
    for directory in partitions.directories:
        for name, path in directory.unidentified.items():
            served = partitions.get(name.topic, name.partition)
            is_open = served is not None and served.log.directory == path
            detail = f"{'read-only' if is_open else 'not opened'}: {_NO_ID}"
            yield Problem.of_partition(ProblemKind.UNIDENTIFIED, name, detail, path=str(path))
