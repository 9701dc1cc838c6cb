"""The problems of partitions and the causes of refused writes, for `tierd status`, /health and the metrics."""

import shlex
from collections.abc import Iterator, Sequence
from typing import Protocol

from tierd.base.ids import TopicPartition
from tierd.broker.common.ports import RemoteTier, is_fenced
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.partitions.bucket_commit import BucketCommitter
from tierd.broker.partitions.data_dirs import DataDir
from tierd.broker.partitions.log_startup import list_logged_gaps
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.config.model import Settings
from tierd.config.modes import mode_of
from tierd.remote.format.failures import Failure, Operation
from tierd.status.problems import Problem, ProblemKind
from tierd.status.stored_problems import StoredOffsets, find_stored_problems
from tierd.status.text import size
from tierd.storage.logdir.log_directory import NO_TOPIC_ID

# --- The list of current partition problems, shared by `tierd status`, /health and the metrics.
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


# --- Reports the partitions that cannot be uploaded, because they are offline, have failed or have no topic id.
def unarchived_partitions(partitions: PartitionManager) -> Iterator[Failure]:
    """Yield a failure for each tiered partition that is offline, has failed or has no topic id.

    Without a bucket, no topic is tiered, so nothing is yielded. Event loop thread only.
    """
    for topic in partitions.topics():
        if topic.settings.remote_storage_enable:
            for number, outage in topic.offline.items():
                yield _failure(TopicPartition(topic.name, number), f"the partition is offline: {outage.reason}")
            for partition in topic.partitions.values():
                if partition.log.failed is not None and partition.tiered:
                    yield _failure(partition.name, f"the log has failed: {partition.log.failed}; restart tierd")
    for directory in partitions.directories:
        for name, path in directory.unidentified.items():
            if _has_tiered_records(partitions, name, opened=name in directory.read_only):
                yield _failure(name, f"{path} has no topic id; stop tierd and run `tierd assign-ids`")


def _has_tiered_records(partitions: PartitionManager, name: TopicPartition, *, opened: bool) -> bool:
    """Return whether the partition is tiered and has records. One that was not *opened* is assumed to have some."""
    partition = partitions.get(name.topic, name.partition) if opened else None
    if partition is not None and partition.log.log_end == partition.log.log_start:
        return False
    return partitions.defaults.resolve(name.topic, adopted=True).remote_storage_enable


def _failure(name: TopicPartition, reason: str) -> Failure:
    return Failure(operation=Operation.ARCHIVE, error=reason, topic=name.topic, partition=name.partition)


# --- What the health needs of the daemon's monitor of its Kafka credentials.
class LoginState(Protocol):
    @property
    def problem(self) -> Problem | None:
        """Why new connections to the archived cluster fail, or would after a restart."""


# --- Every lasting cause for which valid writes are refused, and what it means for the health. Event loop thread only.
#     Refused are                    Because                                               Health
#     all writes                     another instance owns the bucket                      failing
#                                    the daemon restarts to repair an outdated host        degraded
#     those to a data directory      it lacks space, inodes or file descriptors            failing; degraded in a mirror
#     those to some partitions       their log has failed, or their directory is offline   degraded, with a problem
#                                    their startup or their durability needs the bucket    degraded, with a problem
#                                    the settings cannot provide their durability          degraded, with a problem
#
# The health is never ok while writes are refused, not even if the operator has caused that. A liveness probe restarts a
# failing daemon, which would interrupt the partitions that work, or delay the uploads that free a mirror's disk.
def list_refusal_conditions(
    partitions: PartitionManager,
    tier: RemoteTier | None,
    settings: Settings,
    serve_options: Sequence[str],
    *,
    is_mirror: bool,
) -> tuple[list[str], list[str]]:
    """Return the reasons for FAILING and for DEGRADED that concern the daemon or a data directory."""
    failing, degraded = list[str](), list[str]()
    if is_mirror:
        degraded += _describe_directories(partitions, settings, "fetching is paused")
    else:
        failing += _describe_directories(partitions, settings, "Produce requests are rejected")
    if tier is not None and is_fenced(tier) and tier.claim.is_outdated:
        degraded.append(f"{tier.claim.describe_state()}: {tier.claim.detail}; restarting to repair it")
    elif tier is not None and is_fenced(tier):
        flags = ["--take-over"] if any(partitions.topics()) else ["--recover", "--take-over"]
        command = shlex.join(["tierd", "serve", *flags, *serve_options])
        remedy = f"if this daemon is to continue instead, stop both, and run `{command}`"
        failing.append(f"the bucket has another owner: {tier.claim.detail}; {remedy}")
    degraded += [
        f"{data_dir.path} is offline: {data_dir.reason}; mount or repair its disk, and restart tierd"
        for data_dir in partitions.data_dirs.offline
    ]
    return failing, degraded


def _describe_directories(partitions: PartitionManager, settings: Settings, effect: str) -> Iterator[str]:
    for data_dir in partitions.data_dirs:
        if (refusal := data_dir.find_refusal()) is None:
            continue
        if refusal.is_full:
            advice = _advise_on_space(data_dir, settings)
            yield f"{data_dir.path} is full: {effect}: {refusal.detail}; {advice}"
        else:
            yield f"{data_dir.path} refuses writes: {effect}: {refusal.detail}"


def describe_throttling(settings: Settings) -> str:
    return "fetching is throttled" if mode_of(settings).mirrors_cluster else "producers are throttled"


def _advise_on_space(data_dir: DataDir, settings: Settings) -> str:
    """Name only a remedy that can free enough."""
    space = data_dir.measure()
    missing_bytes = 0 if space is None else max(settings.disk_reserve_bytes - space.free_bytes, 0)
    if (low_space := data_dir.low_space) is not None and low_space.pending_bytes > missing_bytes:
        return f"tierd frees {size(low_space.pending_bytes)} as soon as the bucket has confirmed those segments"
    logs = [] if data_dir.directory is None else list(data_dir.directory.logs.values())
    if (local_bytes := sum(local_log.size_bytes for local_log in logs)) <= missing_bytes:
        return f"records take only {size(local_bytes)}, so delete other files or add space"
    can_evict = mode_of(settings).owns_logs and settings.remote.url is not None
    if can_evict and (settings.disk_evict_bytes or 0) <= settings.disk_reserve_bytes:
        return "run `tierd copy --wait --roll` and `tierd evict`, or raise tierd.disk.evict.bytes"
    return "delete records or other files, or add space"


def find_failed_log(partition: Partition) -> Problem | None:
    if partition.log.failed is None:
        return None
    detail = f"rejects writes: {partition.log.failed}; restart tierd to recover the log"
    return Problem.of_partition(ProblemKind.FAILED, partition.name, detail)


def iter_unwritable_partitions(partitions: PartitionManager) -> Iterator[Problem]:
    """Yield the refusals that need no scan of all partitions."""
    for topic in partitions.topics():
        if not topic.read_only and (conflict := partitions.defaults.find_durability_conflict(topic.settings)):
            for number in topic.partitions:
                name = TopicPartition(topic.name, number)
                yield Problem.of_partition(ProblemKind.FAILED, name, f"rejects writes: {conflict}")
        for number, outage in topic.offline.items():
            name = TopicPartition(topic.name, number)
            yield Problem.of_partition(ProblemKind.OFFLINE, name, f"the partition is offline: {outage.reason}")
    for part in partitions.waiting:
        if (partition := partitions.by_id(part)) is not None:
            detail = "is not served until the bucket is reachable, because it may have later records"
            yield Problem.of_partition(ProblemKind.WAITING, partition.name, detail)


def list_unacknowledged_topics(committer: BucketCommitter | None, *, is_paused: bool) -> list[Problem]:
    """Return a problem for each topic whose writes wait for the bucket in vain."""
    if committer is None:
        return []
    if is_paused:
        refusing = committer.list_bucket_partitions()
        cause = "while uploads are paused; run `tierd resume`"
    else:
        refusing = committer.list_refusing_partitions()
        cause = "until the write-ahead log makes progress"
    detail = f"rejects writes with acks=all (tierd.acks.durability=bucket) {cause}"
    topics = sorted({partition.name.topic for partition in refusing})
    return [Problem(ProblemKind.WAITING, detail, topic=topic) for topic in topics]
